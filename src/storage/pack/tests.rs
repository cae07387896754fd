//! Tests of packed runs against a map, and of their format.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;
use redynamo_model::name::with_hash_prefix;

fn pack<'a>(elements: impl IntoIterator<Item = (&'a [u8], &'a [u8])>) -> Vec<u8> {
    let mut packer = Packer::default();
    for (name, value) in elements {
        packer.push(name, value);
    }
    packer.take()
}

fn hashed(member: &[u8]) -> Vec<u8> {
    [&[1], &with_hash_prefix(member)[..]].concat()
}

/// Hashed or not, with many shared bytes.
fn any_name() -> impl Strategy<Value = Vec<u8>> {
    let name = (any::<bool>(), prop::collection::vec(0..3u8, 0..4));
    name.prop_map(|(is_hashed, name)| if is_hashed { hashed(&name) } else { name })
}

/// Shorter or longer than the mask, with many shared bytes.
fn any_value() -> impl Strategy<Value = Vec<u8>> {
    prop::collection::vec(prop_oneof![4 => Just(0), 1 => 1..3u8], 0..40)
}

proptest! {
    #[test]
    fn joined_runs_unpack_unchanged(
        elements in prop::collection::vec(
            (any::<bool>(), prop::collection::vec(0..3u8, 0..12), prop::collection::vec(0..2u8, 0..40)),
            0..30,
        ),
        head: Vec<u8>,
        cut in 0..30usize,
    ) {
        let named = |(is_hashed, name, value): (bool, Vec<u8>, _)| (if is_hashed { hashed(&name) } else { name }, value);
        let elements: BTreeMap<Vec<u8>, Vec<u8>> = elements.into_iter().map(named).collect();
        let all = || elements.iter().map(|(name, value)| (&name[..], &value[..]));
        let packed = Bytes::from([pack(all().take(cut)), pack(all().skip(cut))].concat());
        for (name, value) in all() {
            prop_assert_eq!(find_packed(&packed, name), Ok(Some(value.to_vec().into())));
            prop_assert_eq!(find_packed(&packed, &[name, &[9]].concat()), Ok(None));
        }
        let rows = unpack(b"key", &packed).unwrap();
        let read = rows.iter().map(|row| (row.key()[3..].to_vec(), row.value().unwrap().to_vec()));
        prop_assert_eq!(Vec::from_iter(read), Vec::from_iter(elements));
        for head in [[&MAGIC, &head[..]].concat(), head] {
            let packed = [StoredElements::Packed, StoredElements::Blocks].map(|state| state(packed.clone()));
            for elements in [StoredElements::Loose, StoredElements::Lost].into_iter().chain(packed) {
                let stored = StoredHead { head: head.clone().into(), elements };
                prop_assert_eq!(StoredHead::decode(stored.clone().encode()), Ok(stored));
            }
        }
    }

    #[test]
    fn an_edited_run_reads_like_an_edited_map(
        rounds in prop::collection::vec(prop::collection::btree_map(any_name(), prop::option::weighted(0.7, any_value()), 0..12), 1..8),
        (from, to) in (any_name(), any_name()),
        taken in 1..40usize,
    ) {
        let (mut model, mut packed) = (BTreeMap::new(), Vec::new());
        for edits in rounds {
            let mut edited = b"before".to_vec();
            let sorted = edits.iter().map(|(name, value)| (&name[..], value.as_deref()));
            PackedRun::new(&packed).put_edited(sorted, &mut edited);
            packed = edited.strip_prefix(b"before").unwrap().to_vec();
            let run = PackedRun::new(&packed);
            for (name, value) in edits {
                prop_assert_eq!(run.with_value(&name, |it| it.map(<[u8]>::to_vec)), value.clone());
                match value {
                    Some(value) => model.insert(name, value),
                    None => model.remove(&name),
                };
            }
            let rows = unpack(b"", &packed).unwrap();
            let read = rows.iter().map(|row| (row.key().to_vec(), row.value().unwrap().to_vec()));
            prop_assert_eq!(Vec::from_iter(read), Vec::from_iter(model.clone()));

            let mut within = Vec::from_iter(model.clone().into_iter().filter(|(name, _)| (&from..&to).contains(&name)));
            for descends in [false, true] {
                let mut found = Vec::new();
                let has_ended = run.scan((&from, &to), descends, |name, value| {
                    found.push((name.to_vec(), value.to_vec()));
                    found.len() < taken
                });
                prop_assert_eq!((&found[..], has_ended), (&within[..taken.min(within.len())], within.len() < taken));
                within.reverse();
            }
        }
    }

    #[test]
    fn random_bytes_do_not_panic(raw in prop::collection::vec(prop_oneof![0..6u8, any::<u8>()], 0..60)) {
        let _ = unpack(b"key", &raw);
        let _ = find_packed(&raw, &[1]);
        let run = PackedRun::new(&raw);
        run.scan((b"", &[9]), true, |_, _| true);
        run.put_edited([(&[1][..], None), (&[2], Some(&[3; 30][..]))].into_iter(), &mut Vec::new());
        let _ = StoredHead::decode([&MAGIC, &raw[..]].concat().into());
    }
}

#[test]
fn the_format_is_stable() {
    let packed = pack([(&hashed(b"ab")[..], &b"xyz"[..]), (b"\x01ac", b"xYz!")]);
    let elements = StoredElements::Packed(packed.into());
    let stored = StoredHead {
        head: "head".into(),
        elements,
    }
    .encode();
    assert_eq!(
        stored[..],
        *b"\x80\0\x01\x04head\x01\x03\x01ab\x03\0\0\0xyz\x04\x01c\x04\x05\0\0Y!"
    );
}

#[test]
fn a_run_that_is_built_edit_by_edit_stays_dense() {
    let value = |counter: u8| [&[7; 10][..], &[counter], &[7; 11]].concat();
    let (mut packed, mut all) = (Vec::new(), BTreeMap::new());
    for counter in 0..60 {
        let (name, value, mut edited) = (hashed(&[counter]), value(counter), Vec::new());
        let edit = [(&name[..], Some(&value[..]))];
        PackedRun::new(&packed).put_edited(edit.into_iter(), &mut edited);
        packed = edited;
        all.insert(name, value);
    }
    let at_once = pack(all.iter().map(|(name, value)| (&name[..], &value[..])));
    assert!(packed.len() < at_once.len() * 5 / 4, "{}", packed.len());
}
