//! Tests the purge after a flush, beside writes that its pages of stored rows do not show yet.

use super::*;
use redynamo_storage::{DiskOptions, DiskStore};

const KEYS: u64 = 4;

type Sets = BTreeMap<String, BTreeSet<String>>;

/// Adds or removes some members, without a commit.
fn write_some(replica: &Replica, sets: &mut Sets, rng: &mut Rng, count: u64) {
    let key = format!("k{}", rng.below(KEYS));
    for _ in 0..count {
        let (name, is_added) = (rng.below(20).to_string(), rng.chance(0.8));
        let (key, member) = (key.as_bytes(), name.as_bytes());
        let write = |draft: &mut Draft| {
            if !is_added {
                return draft.remove_element(key, SET, member);
            }
            draft.open_key_for_write(key, SET)?;
            draft.put_element(key, SET, member, Bytes::new(), Ttl::Set(Deadline::Never))
        };
        let (answer, _) = (replica.update(REGION, 0, write, Some(|_: Delta, _: bool| ()))).unwrap();
        let set = sets.entry(String::from_utf8_lossy(key).into()).or_default();
        let has_changed = if is_added {
            set.insert(name)
        } else {
            set.remove(&name)
        };
        assert_eq!(answer, has_changed);
    }
}

fn purge_beside_writes(replica: &Replica, seed: u64) {
    let (mut rng, mut sets) = (Rng::new(seed), Sets::new());
    let reclaimer = replica.reclaimer();
    (0..6).for_each(|_| write_some(replica, &mut sets, &mut rng, 1 + seed % 12));
    let flush = |sets: &mut Sets| {
        replica.clear_region(REGION, false, |_| ()).unwrap();
        sets.clear();
    };
    flush(&mut sets);
    let mut flushes_left = seed % 3;
    while let Some(ticket) = reclaimer.commit_to_await_before_purge(REGION) {
        let mut from = Some(Bytes::new());
        while let Some(row) = from {
            replica.committer.commit_pending();
            if rng.chance(0.4) {
                write_some(replica, &mut sets, &mut rng, 3);
            }
            if flushes_left > 0 && rng.chance(0.4) {
                flushes_left -= 1;
                flush(&mut sets);
            }
            let limit = [1, 4, 30][seed as usize / 3 % 3];
            from = (reclaimer.purge_tombstoned_rows(REGION, ticket, &row, limit)).unwrap();
        }
    }
    replica.committer.commit_pending();
    reclaimer.drop_range_tombstone(REGION).unwrap();
    sets.retain(|_, set| !set.is_empty());
    let rows: usize = sets.values().map(|set| 1 + set.len()).sum();
    assert_eq!(stored(replica), rows, "seed {seed}");
    for (key, set) in sets {
        assert_eq!(BTreeSet::from_iter(members(replica, &key)), set);
    }
    replica.audit_memory_against_store();
}

#[test]
fn a_purge_removes_all_hidden_rows_and_no_others() {
    (0..60).for_each(|seed| purge_beside_writes(&new(1).1, seed));
}

/// Only this store trusts a list that claims to be whole, and drops the rows that it leaves out.
#[test]
fn a_purge_on_disk_accounts_for_every_row() {
    for seed in 0..12 {
        let dir = tempfile::tempdir().unwrap();
        let store = DiskStore::open(dir.path(), DiskOptions::default()).unwrap();
        purge_beside_writes(&Replica::open(Arc::new(store), options(1)).unwrap(), seed);
    }
}
