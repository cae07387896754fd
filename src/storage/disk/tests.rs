//! Tests of the on-disk store with tiny WAL segments, corruption and I/O failures.

use std::fs::{self, File};
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::time::Duration;

use super::early_flush::EARLY_FLUSH_TOMBSTONES;
use super::*;
use crate::disk_options::MIB;
use redynamo_base::rng::Rng;

const SMALL: DiskOptions = DiskOptions {
    cache_bytes: MIB,
    segment_bytes: 2_000,
    segments_waiting: 3,
    table_bytes: 64 * MIB,
    index_bytes: 64 * MIB,
    compress: true,
};

fn open(path: &Path) -> Result<DiskStore, OpenError> {
    DiskStore::open(path, SMALL)
}

fn with_large_segments(path: &Path) -> DiskStore {
    DiskStore::open(
        path,
        DiskOptions {
            segment_bytes: MIB,
            ..SMALL
        },
    )
    .unwrap()
}

fn put(store: &DiskStore, space: Space, key: impl Into<Bytes>, value: &str) {
    store
        .write(
            vec![Change::put(space, key, value.to_owned())],
            Durability::Buffered,
        )
        .unwrap();
}

fn filled(path: &Path) -> DiskStore {
    let store = with_large_segments(path);
    (0..200u32).for_each(|n| put(&store, Space::Data, n.to_be_bytes().to_vec(), "value"));
    store
}

fn all(store: &DiskStore, space: Space) -> Vec<(Bytes, Bytes)> {
    let mut rows = Vec::new();
    let each = &mut |key: &[u8], value: &[u8]| {
        rows.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
        ControlFlow::Continue(())
    };
    store.visit(space, b"", b"", each).unwrap();
    rows
}

/// Waits until `is_so` returns true, and panics after a timeout.
fn eventually(store: &DiskStore, what: &str, is_so: impl Fn() -> bool) {
    let began = Instant::now();
    while !is_so() {
        store.run_maintenance().unwrap();
        let is_late = began.elapsed() > Duration::from_secs(120);
        assert!(!is_late, "never {what}: {:?}", store.usage());
        thread::sleep(Duration::from_millis(2));
    }
}

#[test]
fn a_row_within_a_logged_intent_is_not_logged_again_unless_it_differs_or_the_segment_has_ended() {
    let (tmp, value) = (tempfile::tempdir().unwrap(), "v".repeat(1_000));
    let intent = Bytes::from(format!("..a{value}b{value}c{value}d{value}"));
    let store = with_large_segments(tmp.path());
    let bytes_for = |store: &DiskStore, space, key, value: Bytes| {
        let (before, batch) = (store.shared.wal.len(), vec![Change::put(space, key, value)]);
        store.write(batch, Durability::Buffered).unwrap();
        store.shared.wal.len() - before
    };
    let key = |number: usize| intent.slice(2 + 1_001 * number..).slice(..1);
    let (same, other) = (Bytes::from(value), Bytes::from("w".repeat(1_000)));
    bytes_for(&store, Space::Node, "intent".into(), intent.clone());
    assert!(bytes_for(&store, Space::Data, key(0), same.clone()) < 100);
    assert!(bytes_for(&store, Space::Data, key(1), other.clone()) > 1_000);
    store.begin_flush();
    assert!(bytes_for(&store, Space::Data, key(2), same.clone()) > 1_000);
    bytes_for(&store, Space::Node, "intent".into(), intent.clone());
    assert!(bytes_for(&store, Space::Data, key(3), same.clone()) < 100);

    let values = [same.clone(), other, same.clone(), same];
    let expected = Vec::from_iter((0..4).map(key).zip(values));
    assert_eq!(all(&store, Space::Data), expected);
    drop(store);
    assert_eq!(all(&with_large_segments(tmp.path()), Space::Data), expected);

    DiskStore::downgrade(tmp.path(), SMALL, |_| ()).unwrap();
    let former = with_large_segments(tmp.path());
    bytes_for(&former, Space::Node, "intent".into(), intent.clone());
    assert!(bytes_for(&former, Space::Data, key(0), expected[0].1.clone()) > 1_000);
}

/// Waits until all sealed segments are flushed.
fn flushed(store: &DiskStore) {
    eventually(store, "flushed", || store.usage().flushes_pending == 0);
}

fn segments(path: &Path) -> Vec<PathBuf> {
    let mut files: Vec<_> = fs::read_dir(path.join("journal"))
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .collect();
    files.sort();
    files
}

/// Copies a directory including its unsynced data, as a killed process would leave it.
fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), target).unwrap();
        }
    }
}

#[test]
fn reads_return_the_same_rows_before_during_and_after_a_flush() {
    let tmp = tempfile::tempdir().unwrap();
    let store = open(tmp.path()).unwrap();
    let mut rng = Rng::new(1);
    let mut model = std::collections::BTreeMap::new();
    for round in 0..600u32 {
        let key = Bytes::copy_from_slice(&(rng.below(50) as u32).to_be_bytes());
        let value = (rng.below(4) > 0).then(|| Bytes::from(round.to_string()));
        let batch = vec![Change {
            space: Space::Data,
            key: key.clone(),
            value: value.clone(),
            is_edit_list: false,
        }];
        store.write(batch, Durability::Buffered).unwrap();
        match value {
            Some(value) => drop(model.insert(key.clone(), value)),
            None => drop(model.remove(&key)),
        }
        assert_eq!(
            store.get(Space::Data, &key).unwrap(),
            model.get(&key).cloned()
        );
        if round % 50 == 0 {
            assert_eq!(
                all(&store, Space::Data),
                model.clone().into_iter().collect::<Vec<_>>()
            );
        }
    }
    flushed(&store);
    assert_eq!(
        all(&store, Space::Data),
        model.clone().into_iter().collect::<Vec<_>>()
    );
    assert!(store.usage().tables > 0);
    drop(store);
    let store = open(tmp.path()).unwrap();
    flushed(&store);
    assert_eq!(
        all(&store, Space::Data),
        model.into_iter().collect::<Vec<_>>()
    );
}

#[test]
fn readers_see_batches_atomically_during_flushes() {
    let tmp = tempfile::tempdir().unwrap();
    let store = open(tmp.path()).unwrap();
    thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for round in 0..150u32 {
                let rows = (0..20u8)
                    .map(|n| Change::put(Space::Data, vec![n], round.to_be_bytes().to_vec()));
                store.write(rows.collect(), Durability::Buffered).unwrap();
            }
        });
        while !writer.is_finished() {
            let rows = all(&store, Space::Data);
            assert!(rows.len() == 20 || rows.is_empty());
            assert!(
                rows.windows(2).all(|pair| pair[0].1 == pair[1].1),
                "two rounds in one visit"
            );
        }
    });
}

#[test]
fn crash_during_a_flush_neither_loses_nor_resurrects_rows() {
    let tmp = tempfile::tempdir().unwrap();
    let (live, killed) = (tmp.path().join("live"), tmp.path().join("killed"));
    let store = with_large_segments(&live);
    for space in Space::ALL {
        put(&store, space, "kept", "1");
        put(&store, space, "gone", "1");
    }
    drop(store);
    let store = open(&live).unwrap();
    flushed(&store);
    for space in Space::ALL {
        put(&store, space, "kept", "2");
        store
            .write(vec![Change::remove(space, "gone")], Durability::Buffered)
            .unwrap();
    }
    copy(&live, &killed);
    drop(store);
    let expected = [("kept".into(), "2".into())];
    let check = |path: &Path, what: &str| {
        let store = open(path).unwrap();
        assert!(
            Space::ALL
                .iter()
                .all(|space| all(&store, *space) == expected),
            "{what}"
        );
        flushed(&store);
        assert!(
            Space::ALL
                .iter()
                .all(|space| all(&store, *space) == expected),
            "{what}, carried over"
        );
    };
    let wal = segments(&killed);
    let aside: Vec<_> = wal.iter().map(|path| fs::read(path).unwrap()).collect();
    check(&killed, "before anything was carried over");
    let put_back = || {
        wal.iter()
            .zip(&aside)
            .for_each(|(path, raw)| fs::write(path, raw).unwrap())
    };
    put_back();
    check(&killed, "between the tables and the end of the segment");
    let half = tmp.path().join("half");
    copy(&live, &half);
    {
        // Simulate a partial flush: only one keyspace reaches the tables, and the flush position is not recorded.
        let dir = DataDir::open(&half).unwrap();
        let tables = Tables::open(&dir, &SMALL).unwrap();
        let found =
            wal::recover(&dir.wal_dir(), tables.flush_position().unwrap(), boot_id()).unwrap();
        tables
            .ingest_space(
                Space::Hints,
                &found.sealed[0].memtable,
                None,
                &FlushStep::ALL,
            )
            .unwrap();
    }
    check(&half, "between two spaces");
}

#[test]
fn a_reader_does_not_see_what_is_written_after_it_began() {
    let tmp = tempfile::tempdir().unwrap();
    let store = filled(tmp.path());
    let mut seen = 0;
    let each = &mut |_: &[u8], value: &[u8]| {
        if seen == 0 {
            (0..200u32).for_each(|n| put(&store, Space::Data, n.to_be_bytes().to_vec(), "later"));
            put(&store, Space::Data, vec![0xee], "later");
        }
        seen += 1;
        assert_eq!(value, b"value");
        ControlFlow::Continue(())
    };
    store.visit(Space::Data, b"", b"", each).unwrap();
    assert_eq!((seen, all(&store, Space::Data).len()), (200, 201));
}

#[test]
fn pending_flushes_and_memtable_size_stay_bounded_under_writes() {
    let tmp = tempfile::tempdir().unwrap();
    let options = DiskOptions {
        segments_waiting: 1,
        ..SMALL
    };
    // Open the store without its flush thread, so that writes stall once one WAL segment awaits flushing and the next is full.
    let store = DiskStore::open_without_threads(tmp.path(), options, boot_id()).unwrap();
    let write = || put(&store, Space::Data, vec![0; 4], "a value of some length");
    while store.usage().flushes_pending == 0
        || !store.shared.is_segment_full(&store.shared.wal.writer())
    {
        store.shared.wal.ensure_spare_segment().unwrap();
        assert!(store.can_write_without_stall());
        write();
    }
    assert!(store.shared.wal.writer().has_spare() && !store.can_write_without_stall());
    thread::scope(|scope| {
        let writer = scope.spawn(write);
        thread::sleep(Duration::from_millis(200));
        assert!(!writer.is_finished(), "the write did not wait for a flush");
        let oldest = store.shared.rows.read().sealed[0].clone();
        store.shared.flush_one(Some(&oldest)).unwrap();
    });
    assert!(store.can_write_without_stall());

    // With a flush thread, writes block until it catches up, which bounds the memtable size.
    let tmp = tempfile::tempdir().unwrap();
    let store = DiskStore::open(tmp.path(), options).unwrap();
    for n in 0..600u32 {
        put(
            &store,
            Space::Data,
            n.to_be_bytes().to_vec(),
            "a value of some length",
        );
        let usage = store.usage();
        assert!(usage.flushes_pending <= 1 && usage.wal_segments == usage.flushes_pending + 1);
        assert!(usage.memtable_bytes < 2 * 2_100, "{usage:?}");
    }
    flushed(&store);
    eventually(&store, "ready", || store.can_write_without_stall());
    assert_eq!(all(&store, Space::Data).len(), 600);
}

#[test]
fn compaction_continues_after_writes_stop() {
    let tmp = tempfile::tempdir().unwrap();
    let store = open(tmp.path()).unwrap();
    for n in 0..900u32 {
        put(
            &store,
            Space::Data,
            (n % 90).to_be_bytes().to_vec(),
            &format!("a value of some length, the {n}th"),
        );
    }
    flushed(&store);
    // Check each tree separately: the total table count depends on the timing of merges.
    eventually(&store, "merged", || store.shared.tables.is_fully_merged());
    assert!(store.usage().compactions_done > 0);
    let rows = all(&store, Space::Data);
    assert_eq!(rows.len(), 90);
    assert!(
        rows.iter()
            .enumerate()
            .all(|(n, (_, value))| value.ends_with(format!("the {}th", 810 + n).as_bytes()))
    );
}

#[test]
fn compacted_tables_are_deleted_when_their_last_reader_finishes() {
    let tmp = tempfile::tempdir().unwrap();
    let store = open(tmp.path()).unwrap();
    let files = || -> usize {
        let trees = fs::read_dir(tmp.path().join("rows/keyspaces")).unwrap();
        let tables = |tree: fs::DirEntry| fs::read_dir(tree.path().join("tables")).ok();
        trees
            .flatten()
            .filter_map(tables)
            .map(Iterator::count)
            .sum()
    };
    put(&store, Space::Data, "first", "v");
    eventually(&store, "flushed", || {
        put(&store, Space::Data, "k", "a value of some length");
        store.usage().tables > 0
    });
    let reader = store.snapshot_keyspace(Space::Data).unwrap();
    (0..2_000).for_each(|_| put(&store, Space::Data, "k", "a value of some length"));
    flushed(&store);
    eventually(&store, "merged", || store.shared.tables.is_fully_merged());
    thread::sleep(2 * MERGE_INTERVAL);
    let kept = files();
    assert!(kept > 80, "{kept} files");
    drop(reader);
    eventually(&store, "deleted", || files() < kept / 2);
    eventually(&store, "at rest", || {
        !store.shared.tables.has_deletable_files()
    });
}

#[test]
fn failed_flush_returns_an_error_to_the_writer_instead_of_blocking_it() {
    let tmp = tempfile::tempdir().unwrap();
    let store = DiskStore::open(
        tmp.path(),
        DiskOptions {
            segments_waiting: 1,
            ..SMALL
        },
    )
    .unwrap();
    // Make all table writes fail.
    fs::remove_dir_all(tmp.path().join("rows")).unwrap();
    let failed = (0..10_000u32)
        .find_map(|n| {
            store
                .write(
                    vec![Change::put(Space::Data, n.to_be_bytes().to_vec(), "v")],
                    Durability::Buffered,
                )
                .err()
        })
        .unwrap();
    assert!(
        failed
            .to_string()
            .contains("rows cannot be written into tables"),
        "{failed}"
    );
    assert_eq!(store.run_maintenance(), Err(failed));
}

#[test]
fn failed_append_or_sync_makes_the_store_read_only_until_reopened() {
    for synced in [false, true] {
        let tmp = tempfile::tempdir().unwrap();
        let store = filled(tmp.path());
        let full = File::options().write(true).open("/dev/full").unwrap();
        let change = || vec![Change::put(Space::Data, "k", "v")];
        let failed = if synced {
            put(&store, Space::Data, "l", "v");
            store.shared.wal.writer().redirect_writes_to(full);
            store.sync().unwrap_err()
        } else {
            store.shared.wal.writer().redirect_writes_to(full);
            store.write(change(), Durability::Buffered).unwrap_err()
        };
        assert!(
            failed
                .to_string()
                .starts_with("the store takes no more writes: the journal cannot be"),
            "{failed}"
        );
        assert_eq!(store.sync(), Err(failed.clone()));
        assert_eq!(store.run_maintenance(), Err(failed.clone()));
        assert_eq!(store.write(change(), Durability::Synced), Err(failed));
        assert_eq!(all(&store, Space::Data).len(), 200 + usize::from(synced));
        drop(store);
        let again = open(tmp.path()).unwrap();
        again.write(change(), Durability::Synced).unwrap();
        assert_eq!(all(&again, Space::Data).len(), 201 + usize::from(synced));
    }
}

#[test]
fn segment_whose_sync_failed_is_not_flushed_even_on_retry() {
    let tmp = tempfile::tempdir().unwrap();
    let store = DiskStore::open_without_threads(tmp.path(), SMALL, 1).unwrap();
    put(&store, Space::Data, "first", &"v".repeat(2_000));
    let full = File::options().write(true).open("/dev/full").unwrap();
    store.shared.wal.writer().redirect_writes_to(full);
    put(&store, Space::Data, "second", "v");
    let oldest = store.shared.rows.read().sealed[0].clone();
    for _ in 0..2 {
        let error = store.shared.flush_one(Some(&oldest)).unwrap_err();
        assert!(error.starts_with("the journal cannot be synced"), "{error}");
    }
    assert!(store.sync().is_err());
    assert_eq!(store.usage().tables, 0);
}

#[test]
fn rows_created_and_deleted_between_flushes_do_not_grow_the_tables() {
    let tmp = tempfile::tempdir().unwrap();
    let store = with_large_segments(tmp.path());
    let flush = || {
        store.begin_flush();
        flushed(&store);
        store
            .shared
            .tables
            .usage(store.shared.capacity())
            .disk_bytes
    };
    let key = |n| Rng::new(n).next_u64().to_be_bytes().to_vec();
    put(&store, Space::Data, key(7), "flushed");
    let before = flush();
    for n in 0..3_000 {
        put(&store, Space::Data, key(n), "value");
        store
            .write(
                vec![Change::remove(Space::Data, key(n))],
                Durability::Buffered,
            )
            .unwrap();
    }
    assert!(flush() < before + 8_000);
    assert_eq!(all(&store, Space::Data), []);
}

#[test]
fn file_descriptors_of_flushed_wal_segments_are_closed_without_an_explicit_sync() {
    let tmp = tempfile::tempdir().unwrap();
    let store = open(tmp.path()).unwrap();
    (0..6).for_each(|_| put(&store, Space::Data, "k", &"v".repeat(2_000)));
    flushed(&store);
    let descriptors = fs::read_dir("/proc/self/fd").unwrap().flatten();
    let files = descriptors.filter_map(|fd| fs::read_link(fd.path()).ok());
    let wal = tmp.path().canonicalize().unwrap().join("journal");
    let held: Vec<_> = files.filter(|file| file.parent() == Some(&wal)).collect();
    assert!(
        matches!(held.len(), 1 | 2),
        "the active one and a spare: {held:?}"
    );
}

#[test]
fn a_directory_is_held_by_one_store_at_a_time() {
    let tmp = tempfile::tempdir().unwrap();
    let store = open(tmp.path()).unwrap();
    assert!(matches!(open(tmp.path()), Err(OpenError::InUse(_))));
    drop(store);
    open(tmp.path()).unwrap();
}

#[test]
fn missing_files_are_reported_as_corruption_on_open() {
    for missing in [
        "rows",
        "rows/version",
        "rows/0.jnl",
        "rows/keyspaces",
        "journal/segment-000000000001",
    ] {
        let tmp = tempfile::tempdir().unwrap();
        drop(filled(tmp.path()));
        fs::rename(tmp.path().join(missing), tmp.path().join("aside")).unwrap();
        if missing.starts_with("journal") {
            // Remove the remaining WAL segment too, an empty one created in advance, so that the whole log is missing.
            segments(tmp.path())
                .iter()
                .for_each(|path| fs::remove_file(path).unwrap());
        }
        let error = open(tmp.path()).unwrap_err();
        assert!(
            matches!(error, OpenError::Damaged { .. }),
            "{missing}: {error}"
        );
        assert_eq!(error.to_string().lines().count(), 1);
    }
}

#[test]
fn flipped_bit_in_the_wal_fails_the_open_without_destroying_data() {
    let tmp = tempfile::tempdir().unwrap();
    drop(filled(tmp.path()));
    let wal = tmp.path().join("journal/segment-000000000001");
    let good = fs::read(&wal).unwrap();
    for at in (20..8_000).step_by(1997) {
        let mut bad = good.clone();
        bad[at] ^= 0x10;
        fs::write(&wal, bad).unwrap();
        let error = open(tmp.path()).unwrap_err();
        assert!(
            error
                .to_string()
                .contains("is damaged: segment-000000000001 of the journal"),
            "{error}"
        );
    }
    fs::write(&wal, good).unwrap();
    assert_eq!(all(&open(tmp.path()).unwrap(), Space::Data).len(), 200);
}

#[test]
fn a_row_that_is_often_rewritten_does_not_keep_a_large_memtable() {
    let dir = tempfile::tempdir().unwrap();
    let store = DiskStore::open(dir.path(), DiskOptions::default()).unwrap();
    (0..1_000).for_each(|n| put(&store, Space::Data, "hot", &format!("{n:12000}")));
    let began = Instant::now();
    while store.usage().memtable_bytes > 8 * MIB {
        assert!(began.elapsed() < Duration::from_secs(60));
        thread::sleep(Duration::from_millis(20));
    }
    assert!(all(&store, Space::Data)[0].1.ends_with(b" 999"));
}

/// On an idle store the WAL segment never fills up, so the deletions must trigger an early flush.
#[test]
fn idle_store_frees_the_memtable_memory_of_deleted_rows() {
    let dir = tempfile::tempdir().unwrap();
    let store = DiskStore::open(
        dir.path(),
        DiskOptions {
            segment_bytes: 64 * MIB,
            ..SMALL
        },
    )
    .unwrap();
    let keys = || (0..2 * EARLY_FLUSH_TOMBSTONES as u32).map(|n| n.to_be_bytes().to_vec());
    store
        .write(
            keys()
                .map(|key| Change::put(Space::Data, key, "value"))
                .collect(),
            Durability::Buffered,
        )
        .unwrap();
    store
        .write(
            keys().map(|key| Change::remove(Space::Data, key)).collect(),
            Durability::Buffered,
        )
        .unwrap();
    let began = Instant::now();
    while store.usage().memtable_bytes > 100_000 {
        assert!(
            began.elapsed() < Duration::from_secs(60),
            "{:?}",
            store.usage()
        );
        thread::sleep(Duration::from_millis(20));
    }
    assert!(all(&store, Space::Data).is_empty());
}

#[test]
fn idle_store_frees_the_tables_of_a_deleted_clock_log() {
    let dir = tempfile::tempdir().unwrap();
    let options = DiskOptions {
        segment_bytes: 64 * MIB,
        ..SMALL
    };
    let (store, mut rng) = (DiskStore::open(dir.path(), options).unwrap(), Rng::new(1));
    let keys = || (0..1_000u32).map(|n| n.to_be_bytes().to_vec());
    let mut noise = || Vec::from_iter((0..500).flat_map(|_| rng.next_u64().to_be_bytes()));
    let notes = keys().map(|key| Change::put(Space::Clocks, key, noise()));
    store.write(notes.collect(), Durability::Buffered).unwrap();
    store.begin_flush();
    store.await_flushes(Duration::from_secs(60));
    let table_bytes = || store.shared.tables.disk_bytes();
    assert!(table_bytes() > 3 * MIB);
    let removals = keys().map(|key| Change::remove(Space::Clocks, key));
    store
        .write(removals.collect(), Durability::Buffered)
        .unwrap();
    let began = Instant::now();
    while table_bytes() > MIB {
        assert!(
            began.elapsed() < Duration::from_secs(60),
            "{}",
            table_bytes()
        );
        thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn usage_reports_memtable_wal_and_cache_sizes() {
    let tmp = tempfile::tempdir().unwrap();
    let store = filled(tmp.path());
    let usage = store.usage();
    assert!(
        usage.memtable_bytes > 200 * 9
            && usage.wal_segments == 1
            && usage.disk_bytes >= usage.wal_bytes
    );
    assert_eq!(
        usage.wal_bytes,
        fs::metadata(tmp.path().join("journal/segment-000000000001"))
            .unwrap()
            .len()
    );
    assert_eq!(usage.cache_limit_bytes, MIB);
}
