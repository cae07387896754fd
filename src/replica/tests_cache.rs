//! Tests that the row cache avoids store reads and never changes a result.

use super::collections::{add, members, remove, sweep};
use super::*;
use redynamo_base::rng::Rng;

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
    for seed in 0..30 {
        let (mut rng, (_, replica), mut model) = (Rng::new(seed), new(1), BTreeSet::new());
        for _ in 0..400 {
            let (name, choice) = (format!("m{}", rng.below(40)), rng.below(100));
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
                _ => {}
            }
        }
    }
}
