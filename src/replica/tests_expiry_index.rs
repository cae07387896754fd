//! Tests the expiry index against a scan of all rows.

use super::*;
use crate::cache::row_cache::copy_and_decode_cell;
use redynamo_causality::expiry::key_level_deadline;

/// An operation on one key or on the whole replica.
#[derive(Debug, Clone, Copy)]
enum Step {
    Set(Option<u64>),
    Increment,
    Expire(Option<u64>),
    Delete,
    Reap,
    Clear,
    /// Delivers all unsent deltas to the other replica.
    Broadcast,
    Restart,
    /// Trims the expiry index to this many entries.
    Spill(u64),
    /// Searches for one expired key without deleting it.
    FindExpired,
}

fn any_step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => proptest::option::of(1..40u64).prop_map(Step::Set),
        2 => Just(Step::Increment),
        4 => proptest::option::of(1..40u64).prop_map(Step::Expire),
        1 => Just(Step::Delete),
        1 => Just(Step::Reap),
        1 => Just(Step::Clear),
        3 => Just(Step::Broadcast),
        1 => Just(Step::Restart),
        2 => (0..3u64).prop_map(Step::Spill),
        2 => Just(Step::FindExpired),
    ]
}

struct Side {
    store: Arc<MemoryStore>,
    replica: Replica,
    untold: Vec<Delta>,
}

impl Side {
    fn new(actor: u64) -> Side {
        let (store, replica) = super::new(actor);
        Side {
            store,
            replica,
            untold: Vec::new(),
        }
    }

    fn step(&mut self, step: Step, key: &str, now: u64, other: &Side) {
        match step {
            Step::Clear => {
                let cleared = self
                    .replica
                    .clear_region(REGION, false, |delta| delta)
                    .unwrap();
                self.untold.extend(cleared.map(|(_, delta)| delta));
            }
            Step::Broadcast => self
                .untold
                .drain(..)
                .for_each(|delta| apply(&other.replica, &delta)),
            Step::Restart => self.replica = stop_and_start(&self.store, &self.replica, 9),
            Step::Spill(kept) => self.replica.reclaimer().trim_expiry_indexes(kept * 8 * 32),
            Step::FindExpired => drop(
                self.replica
                    .reclaimer()
                    .expired_keys(REGION, now, 1)
                    .unwrap(),
            ),
            _ => self.change(step, key, now),
        }
        self.replica.committer.commit_pending();
    }

    fn change(&mut self, step: Step, key: &str, now: u64) {
        let key = key.as_bytes();
        let change = |draft: &mut Draft| {
            match step {
                Step::Set(end) => draft.set(key, "v".into(), Ttl::Set(end.into()))?,
                Step::Increment => drop(draft.increment(key, 1)),
                Step::Expire(end) => drop(draft.set_deadline(key, end.into())?),
                Step::Reap => drop(draft.delete_expired(key, |_| true)?),
                _ => drop(draft.remove(key)?),
            }
            Ok::<(), Fault>(())
        };
        let (_, commit) = self
            .replica
            .update(REGION, now, change, Some(|delta, _| delta))
            .unwrap();
        self.untold
            .extend(commit.and_then(|commit| commit.replicated));
    }

    /// Deletes expired keys until the index reports none, and returns them.
    fn reap_all(&mut self, now: u64) -> BTreeSet<Bytes> {
        let mut reaped = BTreeSet::new();
        for _ in 0..2_000 {
            if !(1..now).contains(&self.replica.key_counts(REGION).next_deadline) {
                return reaped;
            }
            for expired in self
                .replica
                .reclaimer()
                .expired_keys(REGION, now, 2)
                .unwrap()
            {
                self.change(Step::Reap, str::from_utf8(&expired.key).unwrap(), now);
                reaped.insert(expired.key);
            }
            self.replica.committer.commit_pending();
        }
        panic!("something stays due after {reaped:?}");
    }

    /// Returns the keys to reap by scanning every row: those that have expired, and those whose expiry has outlived a removal.
    fn scan(&self, now: u64) -> BTreeSet<Bytes> {
        let clear = self
            .replica
            .regions
            .lock_existing(REGION)
            .and_then(|state| state.clear.clone());
        let rows = self.store.range(Space::Data, &[], &[], usize::MAX).unwrap();
        let expired = rows.into_iter().filter(|(_, raw)| {
            let mut cell = copy_and_decode_cell(raw).unwrap();
            cell.retain(|version| {
                !clear
                    .as_ref()
                    .is_some_and(|clear| clear.contains(version.dot))
            });
            let exists_at = |now| VisibleRow::from_versions(cell.versions(), now).is_some();
            let is_left_over = key_level_deadline(cell.versions()) < Deadline::At(now);
            !exists_at(now) && (exists_at(0) || is_left_over)
        });
        expired
            .map(|(row, _)| RowKey::decode(row).unwrap().key)
            .collect()
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    #[test]
    fn expiry_index_finds_the_same_keys_as_a_full_scan(
        steps in proptest::collection::vec((any::<bool>(), any_step(), 0..6u8, 0..30u64), 1..40),
        moments in proptest::collection::vec(0..50u64, 3),
    ) {
        let mut sides = [Side::new(1), Side::new(2)];
        let has_spilled = steps.iter().any(|(_, step, ..)| matches!(step, Step::Spill(_)));
        for (second, step, key, now) in steps {
            let [here, there] = &mut sides;
            let (here, there) = if second { (there, here) } else { (here, there) };
            here.step(step, &format!("k{key}"), now, there);
        }
        for side in &mut sides {
            let first = side.replica.key_counts(REGION).next_deadline;
            let until = if first == 0 { u64::MAX } else { first };
            prop_assert!(side.scan(until).is_empty());
            prop_assert!(first == 0 || has_spilled || !side.scan(first + 1).is_empty());
            for now in &moments {
                let found = side.replica.reclaimer().expired_keys(REGION, *now, usize::MAX).unwrap();
                let mut keys: BTreeSet<_> = found.iter().map(|expired| expired.key.clone()).collect();
                prop_assert_eq!(found.len(), keys.len(), "each once");
                if has_spilled {
                    keys = side.reap_all(*now);
                    prop_assert_eq!(side.scan(*now), BTreeSet::new(), "after {:?}", keys);
                } else {
                    prop_assert_eq!(keys, side.scan(*now));
                }
            }
        }
    }
}

#[test]
fn an_expiry_that_outlives_its_key_is_reaped_at_its_deadline() {
    let (mut here, mut there) = (Side::new(1), Side::new(2));
    here.step(Step::Increment, "k", 0, &there);
    here.step(Step::Broadcast, "k", 0, &there);
    here.step(Step::Clear, "k", 0, &there);
    there.step(Step::Expire(Some(5)), "k", 0, &here);
    there.step(Step::Broadcast, "k", 0, &here);

    assert_eq!(here.replica.key_counts(REGION).keys, 0);
    assert_eq!((here.scan(5), here.reap_all(5)), Default::default());
    let due = BTreeSet::from([Bytes::from("k")]);
    assert_eq!((here.scan(6), here.reap_all(6)), (due.clone(), due));
    assert_eq!(here.scan(u64::MAX), BTreeSet::new());
}

#[test]
fn keys_trimmed_from_the_expiry_index_still_expire_on_time() {
    let mut side = Side::new(1);
    // A third of the keys share a hash slot, and so only a few Merkle leaves.
    let name = |key: u64| format!("{}{key}", if key.is_multiple_of(3) { "{tag}" } else { "k" });
    for key in 0..600 {
        side.change(Step::Set(Some(10 + key)), &name(key), 0);
    }
    side.replica.reclaimer().trim_expiry_indexes(50 * 8 * 32);
    let entries = |side: &Side| side.replica.regions.lock(REGION).expiry_index.entry_count();
    assert_eq!(
        (entries(&side), side.replica.deadline_sum(REGION).keys),
        (50, 600)
    );
    assert_eq!(
        side.reap_all(310),
        (0..300).map(|key| name(key).into()).collect()
    );
    assert_eq!(side.replica.key_counts(REGION).next_deadline, 310);
    assert_eq!((side.reap_all(1_000).len(), entries(&side)), (300, 0));
    let left = (
        side.replica.key_counts(REGION),
        side.replica.deadline_sum(REGION),
    );
    assert_eq!(left, Default::default());
}

#[test]
fn expiry_index_returns_only_expired_keys_up_to_the_limit() {
    let (_, replica) = new(1);
    for key in 0..2_000u64 {
        let end = if key % 200 == 0 {
            Some(10)
        } else {
            (key % 2 == 0).then_some(1_000_000)
        };
        let set = |draft: &mut Draft| {
            draft.set(
                format!("k{key}").as_bytes(),
                "v".into(),
                Ttl::Set(end.into()),
            )
        };
        run(&replica, set).unwrap();
    }
    let due = replica
        .regions
        .lock_existing(REGION)
        .unwrap()
        .expiry_index
        .expired_tokens(20, usize::MAX);
    assert_eq!(due.len(), 10, "so many places are looked at");
    assert_eq!(
        replica
            .reclaimer()
            .expired_keys(REGION, 20, usize::MAX)
            .unwrap()
            .len(),
        10
    );
    assert_eq!(
        replica
            .reclaimer()
            .expired_keys(REGION, 20, 4)
            .unwrap()
            .len(),
        4
    );
    assert_eq!(replica.key_counts(REGION).next_deadline, 10);
}

#[test]
fn expiry_index_tracks_two_keys_with_the_same_token_and_deadline() {
    let mut ends = super::super::expiry_index::ExpiryIndex::default();
    let token = redynamo_ring::slot::Token::MAX;
    ends.update_deadline(token, None, Some(5));
    ends.update_deadline(token, None, Some(5));
    ends.update_deadline(token, Some(5), Some(9));
    assert_eq!(
        (ends.earliest_deadline(), ends.expired_tokens(6, 9).len()),
        (Some(5), 1)
    );
    ends.update_deadline(token, Some(5), None);
    assert_eq!(
        (
            ends.earliest_deadline(),
            ends.expired_tokens(6, 9).len(),
            ends.expired_tokens(10, 9).len()
        ),
        (Some(9), 0, 1)
    );
}

#[test]
fn range_tombstones_dropped_from_memory_are_reloaded_and_cleaned_up() {
    let (_, replica) = new(1);
    for key in (0..7).map(|key| [key]) {
        let add = |draft: &mut Draft| {
            draft.open_key_for_write(&key, Kind::Set)?;
            let ttl = Ttl::Set(Deadline::Never);
            let put = |name| draft.put_element(&key, Kind::Set, &[name], Bytes::new(), ttl);
            // A smaller key would be removed at once.
            (0..17).map(put).try_for_each(|put| put.map(drop))
        };
        run(&replica, add).unwrap();
        run(&replica, |draft| draft.remove(&key)).unwrap();
    }
    let all = replica.reclaimer().keys_to_purge(REGION);
    replica.reclaimer().shrink_region_caches();
    assert_eq!(
        (all.len(), replica.reclaimer().keys_to_purge(REGION).len()),
        (7, 1)
    );
    let mut listed = BTreeSet::new();
    for _ in 0..7 {
        listed.extend(replica.reclaimer().keys_to_purge(REGION));
        collections::sweep(&replica);
        assert_eq!(
            replica.reclaimer().keys_to_purge(REGION),
            Vec::<Bytes>::new()
        );
        replica.reclaimer().reload_purge_list().unwrap();
    }
    assert_eq!(listed, collections::deleted_keys(&replica));
    assert_eq!(listed, all.into_iter().collect());
}

#[test]
fn a_collection_expires_once_the_last_element_that_outlived_its_deadline_is_removed() {
    let write = |replica: &Replica, now, change: &dyn Fn(&mut Draft) -> Result<(), Fault>| {
        let (_, commit) = (replica.update(REGION, now, change, Some(|delta, _| delta))).unwrap();
        commit.unwrap().replicated.unwrap()
    };
    let put = |draft: &mut Draft, field: &[u8]| {
        draft.open_key_for_write(b"k", Kind::Hash)?;
        let ttl = Ttl::Set(Deadline::Never);
        (draft.put_element(b"k", Kind::Hash, field, "1".into(), ttl)).map(drop)
    };
    let remove = |draft: &mut Draft, field| draft.remove_element(b"k", Kind::Hash, field).map(drop);
    let is_expired = |replica: &Replica| {
        replica.committer.commit_pending();
        let due = replica.reclaimer().expired_keys(REGION, 90, 9).unwrap();
        let (listed, _) = replica.reader().scan_keys(REGION, 0, 9, 90, None).unwrap();
        assert_eq!(due.len() + listed.len(), 1);
        listed.is_empty()
    };
    let [one, other] = [1, 2].map(|actor| new(actor).1);
    apply(&other, &write(&one, 10, &|draft| put(draft, b"old")));
    let expiry = write(&one, 10, &|draft| {
        draft.set_deadline(b"k", Deadline::At(20)).map(drop)
    });
    // The removal of a counter leaves a tombstone, which is later than the deadline too.
    let late = [
        write(&other, 30, &|draft| put(draft, b"late")),
        write(&other, 30, &|draft| {
            draft
                .increment_element(b"k", Kind::Hash, b"count", 1)
                .unwrap();
            Ok(())
        }),
        write(&other, 40, &|draft| remove(draft, b"count")),
        write(&other, 40, &|draft| remove(draft, b"late")),
    ];
    for (delta, is_last) in late.iter().zip([false, false, false, true]) {
        apply(&one, delta);
        assert_eq!(is_expired(&one), is_last);
    }
    apply(&other, &expiry);
    assert!(is_expired(&other));
}
