//! Tests that the row cache avoids store reads and never changes a result.

use super::collections::{add, members, remove, sweep};
use super::*;
use redynamo_base::rng::Rng;
use redynamo_storage::{DiskOptions, DiskStore};

fn on_disk(dir: &tempfile::TempDir) -> Replica {
    let store = DiskStore::open(dir.path(), DiskOptions::default()).unwrap();
    Replica::open(Arc::new(store), options(1)).unwrap()
}

fn evict_all(replica: &Replica) {
    replica.row_cache().resize(0);
    replica.row_cache().resize(1 << 16);
}

#[test]
fn a_small_collection_is_cached_as_one_packed_row_until_it_grows() {
    let (_, replica) = new(1);
    let grow = |n| {
        add(&replica, "k", &format!("m{n}")).unwrap();
        replica.row_cache().memory_bytes()
    };
    let bytes = Vec::from_iter((0..9).map(grow));
    assert!(bytes[7] < 300 && bytes[8] > 3 * bytes[7], "{bytes:?}");
    assert_eq!(members(&replica, "k").len(), 9);
}

#[test]
fn an_evicted_small_collection_returns_with_one_read_of_the_store() {
    let dir = tempfile::tempdir().unwrap();
    let replica = on_disk(&dir);
    (0..5).for_each(|n| drop(add(&replica, "k", &format!("m{n}")).unwrap()));
    let cache = replica.row_cache();
    let (bytes, misses) = (cache.memory_bytes(), cache.misses());
    evict_all(&replica);
    assert_eq!(members(&replica, "k").len(), 5);
    assert!(!remove(&replica, "k", "absent").unwrap().0);
    assert_eq!((cache.memory_bytes(), cache.misses()), (bytes, misses + 1));
}

#[test]
fn cached_collection_needs_no_store_reads_after_many_adds_and_removes() {
    let (store, replica) = new(1);
    add(&replica, "k", "kept").unwrap();
    let replica = stop_and_start(&store, &replica, 2);
    assert_eq!(members(&replica, "k"), ["kept"]);
    let (misses, bytes) = (
        replica.row_cache().misses(),
        replica.row_cache().memory_bytes(),
    );
    assert!(misses > 0, "the first read after a start");
    for n in 0..1_000 {
        add(&replica, "k", &format!("m{}", n + 1)).unwrap();
        remove(&replica, "k", &format!("m{n}")).unwrap();
    }
    assert_eq!(members(&replica, "k"), ["kept", "m1000"]);
    assert_eq!(replica.row_cache().misses(), misses);
    assert!(replica.row_cache().memory_bytes() < bytes + 1_000);
}

#[test]
fn reading_a_recreated_key_does_not_scan_its_deleted_rows() {
    let deletions: [fn(&Replica); 2] = [
        |replica| drop(run(replica, |draft| draft.remove(b"k")).unwrap()),
        |replica| assert!(replica.clear_region(REGION, false, drop).unwrap().is_some()),
    ];
    for delete in deletions {
        let (_, replica) = new(1);
        (0..100).for_each(|n| drop(add(&replica, "k", &format!("m{n}")).unwrap()));
        delete(&replica);
        add(&replica, "k", "z").unwrap();
        let (from, to) = (row("k"), RowKey::key_upper_bound(&row("k")));
        let (rows, next) = replica
            .reader()
            .locked_region_rows(&replica.regions.lock(REGION))
            .range(&from, &to, 2)
            .unwrap();
        assert_eq!(
            (rows.len(), next, replica.row_cache().misses()),
            (1, None, 0)
        );
    }
}

#[test]
fn uncommitted_elements_stay_readable_after_cache_eviction() {
    for seed in 0..40 {
        // Only the store on disk returns whole keys. With few names a key is packed, or outgrows that now and then.
        let (dir, names) = (tempfile::tempdir().unwrap(), [40, 12][seed as usize % 2]);
        let replica = if seed < 30 { new(1).1 } else { on_disk(&dir) };
        let (mut rng, mut model) = (Rng::new(seed), BTreeSet::new());
        for _ in 0..400 {
            let (name, choice) = (format!("m{}", rng.below(names)), rng.below(100));
            let change = |draft: &mut Draft| {
                let (kind, ttl) = (Kind::Set, Ttl::Set(Deadline::Never));
                let (done, expected) = match choice {
                    0..=1 => (draft.remove(b"k")?, !std::mem::take(&mut model).is_empty()),
                    2..=39 => (
                        draft.remove_element(b"k", kind, name.as_bytes())?,
                        model.remove(&name),
                    ),
                    _ => {
                        draft.open_key_for_write(b"k", kind)?;
                        (
                            draft.put_element(b"k", kind, name.as_bytes(), Bytes::new(), ttl)?,
                            model.insert(name),
                        )
                    }
                };
                assert_eq!(done, expected, "seed {seed}");
                Ok::<(), Fault>(())
            };
            replica
                .update(REGION, 0, change, None::<fn(Delta, bool)>)
                .unwrap();
            match rng.below(20) {
                0 => sweep(&replica),
                1..=2 => drop(replica.committer.commit_pending()),
                3..=5 => replica.row_cache().resize(rng.below(6_000)),
                6..=9 => assert!(members(&replica, "k").iter().eq(&model), "seed {seed}"),
                10 => evict_all(&replica),
                _ => {}
            }
        }
    }
}

#[test]
fn a_whole_key_is_not_read_from_the_store_while_edits_without_its_head_are_queued() {
    let dir = tempfile::tempdir().unwrap();
    let replica = on_disk(&dir);
    for member in ["a", "b"] {
        add(&replica, "k", member).unwrap();
    }
    let removal = (
        RowKey::element(&row("k"), Kind::Set.tag(), b"a"),
        Arc::default(),
    );
    (replica.row_writer())
        .store_elements(&mut replica.regions.lock(REGION), [removal])
        .unwrap();
    assert_eq!(members(&replica, "k"), ["b"]);
    evict_all(&replica);
    assert_eq!(members(&replica, "k"), ["b"]);
}
