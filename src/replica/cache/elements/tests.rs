//! Tests the element cache against a map that models the store.

use super::*;
use redynamo_base::rng::Rng;
use redynamo_storage::EditListWriter;

type Model = BTreeMap<Vec<u8>, Vec<u8>>;

/// Returns a random name. Names may be prefixes of each other, end in zeros, or differ only after the sixteenth byte.
fn any_name(rng: &mut Rng) -> Vec<u8> {
    let mut name = vec![1; [0, 15, 40][rng.below(3) as usize]];
    for _ in 0..rng.below(4) {
        name.push(rng.below(3) as u8);
    }
    name
}

/// Checks ascending and descending iteration against the model. Returns whether the range was completely cached.
fn check_walks(cached: &CachedRows, model: &Model, from: &[u8], to: &[u8]) -> bool {
    let of = |from: &[u8], to: &[u8]| -> Vec<_> {
        model
            .range(from.to_vec()..to.to_vec())
            .map(|(name, value)| (name.clone(), value.clone()))
            .collect()
    };
    let (mut up, mut down) = (Vec::new(), Vec::new());
    let upper = cached.scan_ascending(from, to, |name, value| {
        up.push((name.to_vec(), value.to_vec()));
        true
    });
    let lower = cached.scan_descending(from, to, |name, value| {
        down.insert(0, (name.to_vec(), value.to_vec()));
        true
    });
    match (&upper, &lower) {
        (WalkEnd::Complete, WalkEnd::Complete) => {
            assert_eq!((up, down), (of(from, to), of(from, to)))
        }
        (WalkEnd::Unknown(upper), WalkEnd::Unknown(lower)) => {
            assert_eq!((up, down), (of(from, upper), of(lower, to)))
        }
        ends => panic!("{ends:?}"),
    }
    upper == WalkEnd::Complete
}

#[test]
fn cached_ranges_match_the_store_under_writes_rewrites_fills_and_eviction() {
    for seed in 0..60 {
        let (mut rng, mut model) = (Rng::new(seed), Model::new());
        let mut cached = CachedRows::new(seed % 2 == 0);
        for turn in 0..600 {
            let (from, to) = (any_name(&mut rng), any_name(&mut rng));
            match rng.below(12) {
                0 if from < to => {
                    let rows = model.range(from.clone()..to.clone());
                    cached.cache_range(
                        &from,
                        &to,
                        rows.map(|(name, value)| (&name[..], &value[..])),
                    );
                    assert!(check_walks(&cached, &model, &from, &to));
                }
                0..=2 if seed % 4 > 0 => {
                    (0..rng.below(20)).for_each(|_| _ = cached.try_evict_next_block())
                }
                3 if turn % 20 == 0 => {
                    let mut list = EditListWriter::default();
                    list.begin_whole();
                    list.push(&from, None);
                    model.remove(&from);
                    model.retain(|name, _| !name.is_empty() && rng.chance(0.9));
                    (model.iter().rev()).for_each(|(name, value)| list.push(name, Some(value)));
                    cached.apply(&list.take());
                    assert!(check_walks(&cached, &model, b"", &[9]));
                }
                0..=5 => {
                    model.remove(&from);
                    cached.put(&from, b"");
                    assert_eq!(cached.get(&from), Some(&b""[..]));
                }
                _ => {
                    let value = vec![turn as u8; [1, 2, 30, 300][rng.below(4) as usize]];
                    cached.put(&from, &value);
                    assert_eq!(cached.get(&from), Some(&value[..]));
                    model.insert(from.clone(), value);
                }
            }
            let stored = model.get(&to).map_or(&[][..], Vec::as_slice);
            assert!(cached.get(&to).is_none_or(|value| value == stored));
            assert!(from >= to || check_walks(&cached, &model, &from, &to) || seed % 4 > 0);
        }
        let pieces = cached.others.values().chain([&cached.first]);
        assert_eq!(
            cached.memory_bytes(),
            pieces.map(RowBlock::memory_bytes).sum::<usize>()
        );
        (0..3).for_each(|_| while cached.try_evict_next_block() {});
        assert_eq!(cached.memory_bytes(), CachedRows::new(false).memory_bytes());
    }
}

#[test]
fn cached_queue_uses_no_memory_for_removed_rows() {
    for name in [
        u64::to_be_bytes,
        |n: u64| (!n).to_be_bytes(),
        |n| Rng::new(n).next_u64().to_be_bytes(),
    ] {
        let mut cached = CachedRows::new(true);
        for n in 0..20_000 {
            cached.put(&name(n + 10), b"value");
            cached.put(&name(n), b"");
            assert!(
                cached.memory_bytes() < 6_000,
                "{} after {n}",
                cached.memory_bytes()
            );
        }
    }
}
