//! Reintroduces storage bugs of version 0.2.0, and checks that seeded workloads under low disk space detect them. These workloads
//! need more flushes and data than the crash tests in `disk/crashes` can record.

use super::*;
use crate::tables::moving::tree_name;

/// A deliberate bug that a workload must detect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Plant {
    /// Flushes ignore the limit on unmerged runs.
    FlushWithoutBound,
    /// Compaction uses the compression policy of version 0.2, which writes the copied rows uncompressed.
    MoveUnpacks,
}

/// Flushes repeatedly with no disk space for merges. fjall must be able to open the result without manifest repair.
fn flush_without_room(seed: u64, plant: Option<Plant>) -> Result<(), String> {
    let (tmp, mut rng) = (quick_dir(), Rng::new(seed));
    let (dir, tables) = open(tmp.path());
    let mut model = BTreeMap::new();
    for number in 0..MAX_RUNS as u64 + 2 + rng.below(20) {
        let rows = [0, 1 + rng.below(100)].map(|n| (key(n), key(number)));
        if plant == Some(Plant::FlushWithoutBound) {
            add_run(tables.tree(Space::Data, 0), rows.clone());
        } else if tables.is_merging_behind() {
            break;
        } else {
            flush(&tables, rows.clone().map(|(key, value)| (key, Some(value))));
            tidy(&tables, NO_ROOM);
        }
        model.extend(rows);
    }
    drop(tables);
    let tables = catch_open_panic(&dir, || open_database(&dir, &DiskOptions::default()));
    let rows = all(&tables.map_err(|error| error.to_string())?);
    (rows == model).then_some(()).ok_or("rows differ".into())
}

/// Deletes a random share of compressed rows, and checks that compaction frees disk space while using little extra.
fn delete_a_share(seed: u64, plant: Option<Plant>) -> Result<(), String> {
    let (tmp, mut rng) = (quick_dir(), Rng::new(seed));
    let (_dir, tables) = with_documents(tmp.path());
    if plant == Some(Plant::MoveUnpacks) {
        let policy = CompressionPolicy::new(policies::LEGACY_COMPRESSION);
        let options = || KeyspaceCreateOptions::default().data_block_compression_policy(policy);
        let name = tree_name(Space::Data, 1);
        tables.db.keyspace(&name, options).unwrap();
    }
    let (disk, percent) = (Disk::with_free(tmp.path(), FREE), 15 + rng.below(40));
    let removed = (0..DOCUMENTS).filter(|_| rng.below(100) < percent);
    flush(&tables, removed.map(|n| (key(n), None)));
    disk.tidy(&tables);
    let (free, least) = (
        disk.capacity().free,
        disk.least_free.load(Ordering::Relaxed),
    );
    if least > FREE / 4 * 3 && free > FREE {
        return Ok(());
    }
    Err(format!(
        "{percent} %: {least} bytes were free, and {free} are"
    ))
}

fn assert_found(history: fn(u64, Option<Plant>) -> Result<(), String>, plant: Plant, seeds: u64) {
    for seed in 0..seeds {
        assert_eq!(history(seed, None), Ok(()), "seed {seed}");
        assert!(history(seed, Some(plant)).is_err(), "seed {seed}");
    }
}

#[test]
fn planted_bug_of_unbounded_level_0_runs_is_detected() {
    assert_found(flush_without_room, Plant::FlushWithoutBound, 1);
}

#[test]
fn planted_bug_of_uncompressed_compaction_output_is_detected() {
    assert_found(delete_a_share, Plant::MoveUnpacks, 2);
}
