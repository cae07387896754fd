//! Tests of the tables under low disk space, and shared test helpers.

mod planted;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use ::fjall::config::CompressionPolicy;

use super::manifest::MAX_RUNS;
use super::merging::{RUNS_BEHIND, RUNS_CONGESTED, RUNS_FULL, level_0_runs};
use super::moving::MIN_FREE_BYTES_TO_COPY;
use super::*;
use crate::memtable::Memtable;
use crate::memtable::Row;
use redynamo_base::rng::Rng;

type Changes = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

/// So little free disk space that compaction copies only 128 KB at a time.
pub(crate) const LITTLE: DiskCapacity = DiskCapacity {
    free: MIN_FREE_BYTES_TO_COPY,
    size: 1 << 30,
};

pub(crate) fn open(path: &Path) -> (DataDir, Tables) {
    open_with(path, DiskOptions::default().index_bytes)
}

pub(crate) fn open_with(path: &Path, index_bytes: u64) -> (DataDir, Tables) {
    let mut dir = DataDir::open(path).unwrap();
    let tables = Tables::open(
        &dir,
        &DiskOptions {
            cache_bytes: 1 << 20,
            index_bytes,
            ..DiskOptions::default()
        },
    )
    .unwrap();
    dir.install_format_file().unwrap();
    (dir, tables)
}

pub(crate) fn memtable(rows: &BTreeMap<Vec<u8>, Option<Vec<u8>>>) -> Memtable {
    let mut memtable = Memtable::default();
    for (key, value) in rows {
        let bytes = [key.clone(), value.clone().unwrap_or_default()].concat();
        memtable.put(
            Space::Data,
            Row::new(bytes.into(), key.len() as u16, value.is_none()),
        );
    }
    memtable
}

pub fn all(tables: &Tables) -> BTreeMap<Vec<u8>, Vec<u8>> {
    let moment = tables.snapshot();
    let rows: Vec<_> = tables
        .rows(&moment, &Span::all(Space::Data))
        .map(Result::unwrap)
        .collect();
    let mut back: Vec<_> = tables
        .rows(&moment, &Span::all(Space::Data).descending())
        .map(Result::unwrap)
        .collect();
    back.reverse();
    assert_eq!(rows, back);
    rows.into_iter()
        .map(|(key, value)| (key.to_vec(), value.to_vec()))
        .collect()
}

const NO_ROOM: DiskCapacity = DiskCapacity { free: 0, ..LITTLE };
const ROOM_TO_MOVE: DiskCapacity = DiskCapacity {
    free: 2 * MIN_FREE_BYTES_TO_COPY,
    ..LITTLE
};

/// Creates a temporary directory, on tmpfs if available, because these tests sync thousands of times.
pub(crate) fn quick_dir() -> tempfile::TempDir {
    tempfile::tempdir_in("/dev/shm")
        .or_else(|_| tempfile::tempdir())
        .unwrap()
}

/// Makes the keyspaces of `spaces` in `rows` as versions up to 0.2 did.
pub(crate) fn make_former_database(rows: &Path, spaces: &[Space]) -> (Database, Vec<Keyspace>) {
    let db = Database::builder(rows).worker_threads_unchecked(0);
    let db = db.open().unwrap();
    let policy = || CompressionPolicy::new(policies::LEGACY_COMPRESSION);
    let options = || KeyspaceCreateOptions::default().data_block_compression_policy(policy());
    let make = |space: &Space| db.keyspace(space.name(), options).unwrap();
    let trees = spaces.iter().map(make).collect();
    (db, trees)
}

/// Ingests a sorted run into a tree, bypassing the limit on runs.
pub(crate) fn add_run(tree: &Keyspace, rows: impl IntoIterator<Item = (Vec<u8>, Vec<u8>)>) {
    let mut ingestion = tree.start_ingestion().unwrap();
    for (key, value) in rows {
        ingestion.write(key, value).unwrap();
    }
    ingestion.finish().unwrap();
}

pub(crate) fn key(number: u64) -> Vec<u8> {
    number.to_be_bytes().to_vec()
}

/// Returns a 1 KB value that compresses to about a quarter of its size.
pub(crate) fn document(number: u64) -> Vec<u8> {
    noise(number, 200).repeat(5)
}

pub(crate) fn noise(seed: u64, bytes: usize) -> Vec<u8> {
    let mut rng = Rng::new(seed);
    let mut noise = Vec::with_capacity(bytes + 8);
    while noise.len() < bytes {
        noise.extend_from_slice(&rng.next_u64().to_be_bytes());
    }
    noise.truncate(bytes);
    noise
}

fn bytes_below(path: &Path) -> u64 {
    let bytes = |entry: fs::DirEntry| match entry.metadata().unwrap() {
        file if file.is_file() => file.len(),
        _ => bytes_below(&entry.path()),
    };
    fs::read_dir(path).unwrap().flatten().map(bytes).sum()
}

/// A simulated disk that starts 10% free and records its minimum observed free space.
struct Disk {
    trees: PathBuf,
    capacity: u64,
    size: u64,
    least_free: AtomicU64,
}

impl Disk {
    fn with_free(path: &Path, free: u64) -> Disk {
        let trees = path.join("rows/keyspaces");
        Disk {
            capacity: bytes_below(&trees) + free,
            trees,
            size: 10 * free,
            least_free: free.into(),
        }
    }

    fn capacity(&self) -> DiskCapacity {
        let free = self.capacity.saturating_sub(bytes_below(&self.trees));
        self.least_free.fetch_min(free, Ordering::Relaxed);
        let size = self.size;
        DiskCapacity { free, size }
    }

    fn tidy(&self, tables: &Tables) {
        tables
            .compact(&|| self.capacity(), &|| false, &|| false)
            .unwrap();
    }
}

fn flush(tables: &Tables, changes: impl IntoIterator<Item = (Vec<u8>, Option<Vec<u8>>)>) {
    let changes: Changes = changes.into_iter().collect();
    tables
        .ingest(&memtable(&changes), FlushPosition::default())
        .unwrap();
}

fn tidy(tables: &Tables, capacity: DiskCapacity) {
    tables.compact(&|| capacity, &|| false, &|| false).unwrap();
}

const DOCUMENTS: u64 = 20_000;
const FREE: u64 = 3 << 20;

/// Creates a version 0.2 directory with 20 MB of rows in compressed tables of 256 KB.
fn with_documents(path: &Path) -> (DataDir, Tables) {
    let mut dir = DataDir::open(path).unwrap();
    let (db, trees) = make_former_database(&dir.tables_dir(), &Space::ALL);
    add_run(&trees[0], (0..DOCUMENTS).map(|n| (key(n), document(n))));
    trees[0].tree.major_compact(256 << 10, 0).unwrap();
    dir.install_format_file().unwrap();
    drop((trees, db, dir));
    open(path)
}

fn remove_tenths(tables: &Tables, tenths: u64) {
    let removed = (0..DOCUMENTS).filter(|n| n % 10 < tenths);
    flush(tables, removed.map(|n| (key(n), None)));
}

#[test]
fn deleting_compressed_rows_frees_disk_space_with_little_temporary_space() {
    for tenths in [1, 5, 10] {
        let tmp = quick_dir();
        let (_dir, tables) = with_documents(tmp.path());
        let (before, disk) = (
            tables.usage(LITTLE).disk_bytes,
            Disk::with_free(tmp.path(), FREE),
        );
        remove_tenths(&tables, tenths);
        disk.tidy(&tables);
        let (least, free) = (
            disk.least_free.load(Ordering::Relaxed),
            disk.capacity().free,
        );
        assert!(
            least > FREE / 4 * 3,
            "{tenths} tenths: only {least} bytes were free"
        );
        assert!(
            free > FREE + before * tenths / 10 / 2,
            "{tenths} tenths of {before} bytes: {free} are free"
        );
        let kept = (0..DOCUMENTS).filter(|n| n % 10 >= tenths);
        assert!(
            all(&tables)
                .into_iter()
                .eq(kept.map(|n| (key(n), document(n))))
        );
    }
}

#[test]
fn an_idle_store_frees_the_space_of_a_deleted_clock_log() {
    let path = quick_dir();
    let (_dir, tables) = open(path.path());
    for length in [4_000, 0] {
        let mut memtable = Memtable::default();
        for number in 1..1_000 {
            let bytes = [key(number), noise(number, length)].concat();
            let row = Row::new(bytes.into(), key(number).len() as u16, length == 0);
            memtable.put(Space::Clocks, row);
        }
        tables.ingest(&memtable, FlushPosition::default()).unwrap();
        tidy(
            &tables,
            DiskCapacity {
                free: 1 << 29,
                ..LITTLE
            },
        );
    }
    let bytes = tables.tree(Space::Clocks, 0).disk_space();
    assert!(bytes < 100_000, "{bytes}");
}

#[test]
fn merging_new_rows_into_compressed_tables_keeps_them_compressed() {
    let tmp = quick_dir();
    let (_dir, tables) = with_documents(tmp.path());
    let before = tables.usage(LITTLE).disk_bytes;
    for _ in 0..10 {
        flush(&tables, [0, DOCUMENTS].map(|n| (key(n), Some(document(n)))));
    }
    let plenty = DiskCapacity {
        free: 1 << 40,
        size: 1 << 40,
    };
    tidy(&tables, plenty);
    let after = tables.usage(LITTLE).disk_bytes;
    assert!(
        tables.is_fully_merged() && after < before / 10 * 11,
        "{before} bytes became {after}"
    );
}

#[test]
fn compaction_on_a_nearly_full_disk_waits_for_a_reader_that_pins_old_tables() {
    let tmp = quick_dir();
    let (_dir, tables) = with_documents(tmp.path());
    let disk = Disk::with_free(tmp.path(), FREE);
    let reader = tables.snapshot();
    remove_tenths(&tables, 2);
    (0..5).for_each(|_| disk.tidy(&tables));
    let free = disk.capacity().free;
    assert!(free > FREE / 4 * 3, "{free} bytes are free");
    drop(reader);
    (0..2).for_each(|_| disk.tidy(&tables));
    assert!(disk.capacity().free > FREE && !tables.is_copying(Space::Data));
}

#[test]
fn writes_need_not_leave_space_for_a_merge_of_most_rows() {
    let tmp = quick_dir();
    let (_dir, tables) = open(tmp.path());
    for first in (0..4_000).step_by(100) {
        flush(
            &tables,
            (first..first + 100).map(|n| (key(n), Some(noise(n, 1_000)))),
        );
    }
    let stored = tables.disk_bytes();
    let disk = DiskCapacity {
        free: stored / 2,
        size: stored / 2 * 3,
    };
    assert!(tables.disk_bytes_for_merge(tables.tree(Space::Data, 0), disk) > disk.free);
    assert!(tables.usage(disk).merge_bytes < disk.free / 2);
}

#[test]
fn full_compaction_starts_only_with_enough_disk_space_to_finish() {
    let tmp = quick_dir();
    let (_dir, tables) = open(tmp.path());
    // Put all rows in one table, so that compaction can free no disk space until it has copied all of them.
    flush(&tables, (0..DOCUMENTS).map(|n| (key(n), Some(document(n)))));
    let disk = Disk::with_free(tmp.path(), FREE);
    assert!(tables.usage(disk.capacity()).merge_bytes > FREE);
    remove_tenths(&tables, 1);
    disk.tidy(&tables);
    assert!(
        disk.capacity().free > FREE / 10 * 9,
        "{:?}",
        disk.capacity()
    );
    remove_tenths(&tables, 8);
    disk.tidy(&tables);
    assert!(disk.capacity().free > FREE / 2 * 3, "{:?}", disk.capacity());
}

#[test]
fn overwriting_few_compressed_rows_does_not_trigger_a_full_compaction() {
    let tmp = quick_dir();
    let (_dir, tables) = with_documents(tmp.path());
    let rewrite = |rows| flush(&tables, (0..rows).map(|n| (key(n), Some(document(n)))));
    let half_empty = DiskCapacity {
        free: 1 << 29,
        size: 1 << 30,
    };
    rewrite(DOCUMENTS / 4);
    assert!(!tables.is_worth_rewriting(Space::Data, 0, half_empty, true));
    (0..4).for_each(|_| rewrite(DOCUMENTS));
    assert!(tables.is_worth_rewriting(Space::Data, 0, half_empty, true));
}

#[test]
fn memtable_flushes_stop_at_the_level_0_run_limit_until_compaction_has_disk_space() {
    let tmp = quick_dir();
    let (dir, tables) = open(tmp.path());
    let mut flushes = 0;
    while !tables.is_merging_behind() {
        assert_eq!(
            tables.usage(NO_ROOM).is_congested,
            flushes >= RUNS_CONGESTED
        );
        flush(&tables, [(key(0), Some(key(flushes as u64)))]);
        tidy(&tables, NO_ROOM);
        flushes += 1;
        assert!(flushes <= MAX_RUNS);
    }
    assert_eq!(flushes, RUNS_FULL);
    let unasked = (0..10).map(|_| tables.ingest(&Memtable::default(), FlushPosition::default()));
    assert_eq!(
        unasked.take_while(Result::is_ok).count(),
        MAX_RUNS - RUNS_FULL
    );
    drop((tables, dir));
    let (_dir, tables) = open(tmp.path());
    tidy(&tables, LITTLE);
    assert!(
        !tables.is_merging_behind()
            && !tables.usage(LITTLE).is_congested
            && tables.is_fully_merged()
    );
    assert_eq!(all(&tables)[&key(0)], key(flushes as u64 - 1));
}

#[test]
fn rows_are_compacted_incrementally_when_a_leveled_merge_lacks_disk_space() {
    let tmp = quick_dir();
    let (_dir, tables) = open(tmp.path());
    let rows = |numbers: std::ops::Range<u64>| numbers.map(|n| (key(n), Some(noise(n, 1_000))));
    flush(&tables, rows(0..6_000));
    let data = tables.tree(Space::Data, 0);
    data.tree.major_compact(256 << 10, 0).unwrap();
    for _ in 0..RUNS_BEHIND {
        assert!(tables.disk_bytes_for_merge(data, ROOM_TO_MOVE) > ROOM_TO_MOVE.free);
        flush(&tables, rows(0..1));
        tidy(&tables, ROOM_TO_MOVE);
    }
    assert!(tables.is_fully_merged());
    assert_eq!(all(&tables).len(), 6_000);
}

#[test]
fn repeated_file_cleanup_keeps_the_number_of_level_0_runs_bounded() {
    let tmp = quick_dir();
    let (_dir, tables) = open(tmp.path());
    (0..MAX_RUNS + 10).for_each(|_| tables.delete_obsolete_files().unwrap());
    assert!(level_0_runs(tables.tree(Space::Node, 0)) <= RUNS_BEHIND);
}

#[test]
fn manifest_with_too_many_runs_is_repaired_without_losing_rows() {
    const RUNS: u64 = 300;
    let tmp = quick_dir();
    let (dir, tables) = open(tmp.path());
    let mut model = BTreeMap::new();
    for run in 1..=RUNS {
        let rows = [0, 1 + run % 280, 999].map(|n| (key(n), key(run)));
        add_run(tables.tree(Space::Data, 0), rows.clone());
        add_run(tables.tree(Space::Clocks, 0), [(key(0), key(run))]);
        model.extend(rows);
    }
    drop((tables, dir));
    let check = |tables: &Tables| {
        assert_eq!(all(tables), model);
        let get = |space, key: &[u8]| tables.get(space, key).unwrap().unwrap();
        assert!(
            model
                .iter()
                .all(|(key, value)| get(Space::Data, key) == value)
        );
        assert_eq!(get(Space::Clocks, &key(0)), key(RUNS));
    };
    check(&open(tmp.path()).1);
    let (dir, tables) = open(tmp.path());
    assert!(!tables.is_fully_merged());
    tidy(&tables, ROOM_TO_MOVE);
    assert!(tables.is_fully_merged());
    drop((tables, dir));
    check(&open(tmp.path()).1);
}

#[test]
fn missing_manifest_fails_the_open_without_deleting_tables() {
    for tree in ["0", "1"] {
        let tmp = quick_dir();
        flush(&open(tmp.path()).1, [(key(0), Some(key(1)))]);
        let current = tmp.path().join("rows/keyspaces").join(tree).join("current");
        fs::rename(&current, tmp.path().join("aside")).unwrap();
        let dir = DataDir::open(tmp.path()).unwrap();
        let error = Tables::open(&dir, &DiskOptions::default()).err().unwrap();
        assert!(error.to_string().ends_with("current is missing"), "{error}");
        drop(dir);
        fs::rename(tmp.path().join("aside"), current).unwrap();
        assert_eq!(all(&open(tmp.path()).1).len(), 1);
    }
}

#[test]
fn tombstones_that_take_little_space_are_compacted_once_reads_keep_meeting_them() {
    let dir = quick_dir();
    let (_dir, tables) = open(dir.path());
    let flush = |rows: Changes| {
        tables
            .ingest(&memtable(&rows), FlushPosition::default())
            .unwrap()
    };
    let capacity = || DiskCapacity {
        free: LITTLE.size,
        ..LITTLE
    };
    let tombstones_after_tidying = || {
        tables.compact(&capacity, &|| false, &|| false).unwrap();
        tables.tombstone_count(Space::Data)
    };
    flush((1..30_000).map(|at| (key(at), Some(vec![1]))).collect());
    flush((1..=20_000).map(|at| (key(at), None)).collect());
    assert_eq!(tombstones_after_tidying(), 20_000);
    let is_clean_after_read = |_| {
        let first = tables
            .rows(&tables.snapshot(), &Span::all(Space::Data))
            .next();
        assert_eq!(first.unwrap().unwrap().0, key(20_001));
        tombstones_after_tidying() == 0
    };
    assert!((0..1_000).any(is_clean_after_read));
    assert_eq!(all(&tables).len(), 9_999);
}

/// Returns the bytes that the current thread has read from files.
fn bytes_read() -> u64 {
    let counters = fs::read_to_string("/proc/thread-self/io").unwrap();
    counters.split_whitespace().nth(1).unwrap().parse().unwrap()
}

#[test]
fn a_lookup_in_a_large_table_reads_a_few_blocks_also_in_an_upgraded_directory() {
    for prepare in [open, with_documents] {
        let tmp = quick_dir();
        let (_dir, tables) = prepare(tmp.path());
        add_run(
            &tables.trees[0],
            (0..100_000).map(|n| (key(n), vec![1; 100])),
        );
        let before = bytes_read();
        let value = tables.get(Space::Data, &key(50_000)).unwrap();
        let read = bytes_read() - before;
        assert_eq!(value.unwrap(), vec![1; 100]);
        assert!((4_000..16_000).contains(&read), "{read} bytes");
    }
}

/// Long keys make index partitions short, and the merges keep all versions of a row.
#[test]
fn lookups_and_ranges_are_exact_at_the_borders_of_index_partitions() {
    let tmp = quick_dir();
    let (_dir, tables) = open(tmp.path());
    let long_key = |n| [key(n), vec![7; 900]].concat();
    let (mut rng, mut model) = (Rng::new(1), Changes::new());
    for round in 0..10 {
        let mut change = |n: u64| {
            (
                long_key(2 * n),
                rng.chance(0.8).then(|| noise(round, 1_000)),
            )
        };
        let changes: Changes = (0..100).map(&mut change).collect();
        flush(&tables, changes.clone());
        model.extend(changes);
        if round % 2 == 1 {
            tables.trees[0].tree.major_compact(1 << 30, 0).unwrap();
        }
        let moment = tables.snapshot();
        for n in 0..200 {
            let (from, to) = (long_key(n), long_key(n + 1 + rng.below(9)));
            let found = tables.get(Space::Data, &from).unwrap();
            assert!(
                found.map(Vec::from) == model.get(&from).cloned().flatten(),
                "round {round}, key {n}"
            );
            let expected = model
                .range(from.clone()..to.clone())
                .filter_map(|(key, value)| {
                    Some((Bytes::from(key.clone()), Bytes::from(value.clone()?)))
                });
            let rows = |descends| {
                tables
                    .rows(
                        &moment,
                        &Span {
                            descends,
                            ..Span::new(Space::Data, &from, &to)
                        },
                    )
                    .map(Result::unwrap)
            };
            assert!(rows(false).eq(expected.clone()), "round {round}, from {n}");
            assert!(rows(true).eq(expected.rev()), "round {round}, back to {n}");
        }
    }
}

impl Tables {
    /// Flushes in one step.
    pub(crate) fn ingest(&self, memtable: &Memtable, marker: FlushPosition) -> Result<(), String> {
        self.ingest_step(memtable, marker, &FlushStep::ALL)
            .map(drop)
    }

    pub(crate) fn count_stored_rows(&self) -> usize {
        let trees = self.trees_by_index(Space::Data);
        self.snapshot()
            .stored_rows(trees, Space::Data, b"", b"")
            .count()
    }

    /// Counts tombstones and overwritten rows too.
    pub(crate) fn count_entries(&self) -> usize {
        self.trees_of(Space::Data)
            .map(Keyspace::approximate_len)
            .sum()
    }

    pub(crate) fn set_stored_row(&self, row: &Bytes, value: Option<Bytes>) {
        ingest(self.tree(Space::Data, 0), None, |write| {
            write(row.clone(), value)
        })
        .unwrap();
    }

    pub(crate) fn first_data_file(&self) -> std::path::PathBuf {
        let mut files = std::fs::read_dir(self.tree(Space::Data, 0).path().join("tables")).unwrap();
        files.next().unwrap().unwrap().path()
    }
}
