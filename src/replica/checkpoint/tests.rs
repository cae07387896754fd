//! A replica that starts from checkpoints must equal one that scans its rows.

use super::*;
use crate::Options;
use crate::tests::{REGION, options};
use redynamo_base::rng::Rng;
use redynamo_causality::expiry::Deadline;
use redynamo_model::{Delta, Draft, SizeThresholds, Ttl};
use redynamo_storage::{Durability, MemoryStore, Store};

fn open(store: &Arc<MemoryStore>, actor: u64) -> Replica {
    let text_sizes = SizeThresholds {
        edited: 20,
        paged: 20,
        blob: 60,
        long_rows: 4,
        ..SizeThresholds::default()
    };
    let replica = Replica::open(
        store.clone(),
        Options {
            text_sizes,
            ..options(actor)
        },
    )
    .unwrap();
    replica.identity().confirm_actor();
    replica
}

fn change(replica: &Replica, command: impl FnOnce(&mut Draft) -> Result<(), Fault>) {
    replica
        .update(REGION, 0, command, None::<fn(Delta, bool)>)
        .unwrap();
    replica.committer.commit_pending();
}

fn set(replica: &Replica, key: u64, len: usize, deadline: Deadline) {
    change(replica, |draft| {
        draft.set(
            &key.to_be_bytes(),
            vec![b'v'; len].into(),
            Ttl::Set(deadline),
        )
    });
}

fn length_of(replica: &Replica, key: u64) -> Option<usize> {
    replica
        .with_region_view(REGION, 0, |view| view.string_bytes(&key.to_be_bytes()))
        .unwrap()
        .map(|it| it.len())
}

fn checkpoint(replica: &Replica) {
    replica.checkpoints().write().unwrap();
    replica.committer.commit_pending();
}

fn totals(replica: &Replica) -> impl PartialEq + std::fmt::Debug + use<> {
    let state = replica.regions.lock(REGION);
    (
        state.tree.branches(),
        state.key_counts().to_array(),
        state.size,
        state.expiry_index.deadline_sum(),
    )
}

/// Returns a store with ten keys that expire at 100 to 109 ms. The last five were written after the checkpoint.
fn ten_keys() -> Arc<MemoryStore> {
    let store = Arc::new(MemoryStore::new());
    let replica = open(&store, 1);
    (0..5).for_each(|key| set(&replica, key, 1, Deadline::At(100 + key)));
    checkpoint(&replica);
    (5..10).for_each(|key| set(&replica, key, 1, Deadline::At(100 + key)));
    store
}

#[test]
fn random_writes_survive_kills_between_checkpoints() {
    let mut restored = 0;
    for seed in 0..20 {
        let (mut rng, store) = (Rng::new(seed), Arc::new(MemoryStore::new()));
        let (mut replica, mut lengths) = (open(&store, 1), BTreeMap::new());
        for turn in 2..200 {
            let (key, len) = (rng.below(16), rng.below(80) as usize);
            match rng.below(100) {
                0..45 => {
                    let deadline = if rng.chance(0.5) {
                        Deadline::Never
                    } else {
                        Deadline::At(100 + rng.below(9))
                    };
                    set(&replica, key, len, deadline);
                    lengths.insert(key, len);
                }
                45..55 => {
                    change(&replica, |draft| draft.remove(&key.to_be_bytes()).map(drop));
                    lengths.remove(&key);
                }
                55..68 => checkpoint(&replica),
                68..89 => _ = replica.checkpoints().warm_cache_with_next_batch().unwrap(),
                89 => {
                    replica.clear_region(REGION, false, drop).unwrap();
                    replica.committer.commit_pending();
                    lengths.clear();
                }
                _ => {
                    let before = totals(&replica);
                    replica = open(&store, turn);
                    assert_eq!(totals(&replica), before, "seed {seed}");
                    restored += usize::from(replica.row_cache.is_warming_up());
                    while replica.pages.delete_next_garbage_batch().unwrap() {}
                }
            }
            assert_eq!(
                length_of(&replica, key),
                lengths.get(&key).copied(),
                "seed {seed}"
            );
        }
    }
    assert!(restored > 50, "{restored}");
}

#[test]
fn startup_trusts_the_checkpoint_and_the_scrub_corrects_a_wrong_key_count() {
    let store = ten_keys();
    let row = RowKey::head(REGION.db, &7u64.to_be_bytes());
    store
        .write(vec![Change::remove(Space::Data, row)], Durability::Synced)
        .unwrap();
    let keys = |replica: &Replica| replica.regions.lock(REGION).key_counts().keys;
    let replica = open(&store, 2);
    assert_eq!(keys(&replica), 10);
    replica
        .checkpoints()
        .verify_and_repair_region(REGION)
        .unwrap();
    replica.committer.commit_pending();
    assert_eq!((keys(&replica), keys(&open(&store, 3))), (9, 9));
}

#[test]
fn keys_restored_from_a_checkpoint_expire_before_the_cache_is_warmed() {
    let replica = open(&ten_keys(), 2);
    assert_eq!(
        replica
            .reader()
            .keys_expiring(REGION, 103..107)
            .unwrap()
            .len(),
        4
    );
    let mut expired = std::collections::BTreeSet::new();
    for _ in 0..10 {
        for found in replica.reclaimer().expired_keys(REGION, 107, 100).unwrap() {
            change(&replica, |draft| draft.remove(&found.key).map(drop));
            expired.insert(found.key);
        }
    }
    assert_eq!(expired.len(), 7);
}

#[test]
fn warm_up_after_a_restart_fills_the_row_cache_and_expiry_index() {
    let replica = open(&ten_keys(), 2);
    while replica.checkpoints().warm_cache_with_next_batch().unwrap() {}
    assert_eq!(
        (0..20).filter_map(|key| length_of(&replica, key)).count(),
        10
    );
    assert_eq!(replica.row_cache.misses(), 0);
    let index = &replica.regions.lock(REGION).expiry_index;
    assert_eq!(
        (
            index.expired_tokens(107, 100).len(),
            index.leaves_due_for_scan(107).len()
        ),
        (7, 0)
    );
}

#[test]
fn tombstones_are_counted_once_if_they_are_made_before_or_during_the_warm_up() {
    let store = Arc::new(MemoryStore::new());
    let delete = |replica: &Replica, key: u8| change(replica, |it| it.remove(&[key]).map(drop));
    let replica = open(&store, 1);
    for key in 0..30 {
        change(&replica, |draft| {
            assert_eq!(draft.increment(&[key], 1), Ok(1));
            Ok(())
        });
    }
    checkpoint(&replica);
    let replica = open(&store, 2);
    (0..10).for_each(|key| delete(&replica, key));
    let replica = open(&store, 3);
    assert!(replica.row_cache.is_warming_up());
    for key in 10..30 {
        delete(&replica, key);
        replica.checkpoints().warm_cache_with_next_batch().unwrap();
    }
    assert_eq!(replica.reclaimer().tombstones().counters, 30);
}

#[test]
fn a_checkpoint_with_another_hash_seed_is_ignored() {
    let replica = Replica::open(
        ten_keys(),
        Options {
            hash_seed: 2,
            ..options(2)
        },
    )
    .unwrap();
    let state = replica.regions.lock(REGION);
    assert_eq!(
        (state.checkpoint, state.key_counts().keys),
        (CheckpointState::Absent, 10)
    );
}
