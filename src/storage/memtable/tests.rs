//! Tests that compare the memtable with an ordered map.

use super::*;
use proptest::prelude::*;
use redynamo_base::rng::Rng;
use std::collections::BTreeMap;

fn row(key: &[u8], value: Option<&[u8]>) -> Row {
    let bytes = [key, value.unwrap_or_default()].concat();
    Row::new(bytes.into(), key.len() as u16, value.is_none())
}

fn listed(rows: Rows) -> Vec<(Bytes, Option<Bytes>)> {
    rows.map(|row| (row.key_bytes(), row.value())).collect()
}

/// Generates short keys from a small alphabet, so that shared prefixes and duplicates are common.
fn key() -> impl Strategy<Value = Vec<u8>> {
    let short = prop::collection::vec(prop::sample::select(&[0u8, 1, 0xff][..]), 1..5);
    let alike =
        prop::collection::vec(any::<u8>(), 0..3).prop_map(|end| [&[7; 8][..], &end].concat());
    prop_oneof![short, alike]
}

proptest! {
    #[test]
    fn memtable_behaves_like_an_ordered_map(
        rows in prop::collection::vec((key(), prop::option::of(prop::collection::vec(any::<u8>(), 0..4))), 0..400),
        from in key(), to in key(),
    ) {
        let (mut memtable, mut model) = (Memtable::default(), BTreeMap::new());
        memtable.put_all(rows.iter().map(|(key, value)| (Space::Hints, row(key, value.as_deref()))));
        for (key, value) in &rows {
            model.insert(Bytes::from(key.clone()), value.clone().map(Bytes::from));
        }
        prop_assert_eq!(memtable.row_count(Space::Hints), model.len());
        prop_assert_eq!(memtable.row_count(Space::Node), 0);
        for (key, _) in &rows {
            prop_assert_eq!(memtable.get(Space::Hints, key), model.get(&key[..]).cloned());
        }
        prop_assert_eq!(memtable.get(Space::Hints, &from), model.get(&from[..]).cloned());
        let within = model.iter().filter(|(k, _)| from[..] <= k[..] && k[..] < to[..]);
        let expected: Vec<_> = within.map(|(k, v)| (k.clone(), v.clone())).collect();
        prop_assert_eq!(&listed(memtable.range(Space::Hints, &from, &to)), &expected);
        let mut back = memtable.range(Space::Hints, &from, &to).into_descending();
        for (key, value) in expected.iter().rev() {
            prop_assert_eq!(back.next().map(|row| (row.key_bytes(), row.value())), Some((key.clone(), value.clone())));
                    }
        prop_assert!(back.next().is_none());
        prop_assert_eq!(listed(memtable.range(Space::Hints, b"", b"")), model.into_iter().collect::<Vec<_>>());
    }
}

#[test]
fn rows_are_sorted_regardless_of_insertion_order() {
    let ascending: Vec<u64> = (0..40_000).collect();
    let mut shuffled = ascending.clone();
    Rng::new(3).shuffle(&mut shuffled);
    let descending: Vec<u64> = ascending.iter().rev().copied().collect();
    // Three key shapes: a shared prefix, no prefix, and several large collections among other keys.
    let ways: [fn(&u64) -> Vec<u8>; 3] = [
        |n| [&[9; 8][..], &n.to_be_bytes()].concat(),
        |n| n.to_be_bytes().to_vec(),
        |n| match n / 10_000 {
            0 => n.to_be_bytes().to_vec(),
            1 => [&b"a collection: "[..], &n.to_be_bytes()].concat(),
            2 => [&b"a collection: and more of it: "[..], &n.to_be_bytes()].concat(),
            _ => [&b"another"[..], &n.to_be_bytes()].concat(),
        },
    ];
    for key in ways {
        for order in [&ascending, &shuffled, &descending] {
            let mut memtable = Memtable::default();
            order
                .iter()
                .for_each(|n| memtable.put(Space::Hints, row(&key(n), Some(b"v"))));
            let keys: Vec<_> = memtable
                .range(Space::Hints, b"", b"")
                .map(|row| row.key().to_vec())
                .collect();
            assert_eq!(keys, ascending.iter().map(key).collect::<Vec<_>>());
            let mut back = memtable
                .range(Space::Hints, &key(&100), &key(&39_000))
                .into_descending();
            for n in (100..39_000).rev() {
                assert_eq!(back.next().unwrap().key(), &key(&n)[..]);
            }
            assert!(back.next().is_none());
            assert_eq!(memtable.row_count(Space::Hints), ascending.len());
            assert!(
                order
                    .iter()
                    .all(|n| memtable.get(Space::Hints, &key(n)).is_some())
            );
        }
    }
}

#[test]
fn range_iterator_does_not_see_later_writes() {
    let mut memtable = Memtable::default();
    (0..200u8).for_each(|n| memtable.put(Space::Hints, row(&[n], Some(b"old"))));
    let rows = memtable.range(Space::Hints, &[10], &[20]);
    (0..200u8).for_each(|n| memtable.put(Space::Hints, row(&[n], None)));
    (0..200u8).for_each(|n| memtable.put(Space::Hints, row(&[n, 1], Some(b"new"))));
    let expected: Vec<_> = (10..20u8)
        .map(|n| (Bytes::from(vec![n]), Some(Bytes::from("old"))))
        .collect();
    assert_eq!(listed(rows), expected);
    assert_eq!(memtable.row_count(Space::Hints), 400);
}
