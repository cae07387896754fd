//! Tests of the fjall and lsm-tree behaviour that the tables rely on. If a new version fails a test, update the code named in
//! that test's comment.

use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

use ::fjall::config::CompressionPolicy;
use ::fjall::{AbstractTree, CompressionType, Database, Keyspace, KeyspaceCreateOptions, Readable};

use super::block_size::BLOCK_SIZES;
use super::manifest::MAX_RUNS;
use super::merging::{RUNS_TO_MERGE, level_0_runs, leveled_strategy};
use super::tests::{add_run, document, key, noise, quick_dir};
use redynamo_base::limits::MAX_ROW_KEY_BYTES;

const TABLE: u64 = 16 << 10;

fn database(path: &Path) -> ::fjall::Result<Database> {
    Database::builder(path).worker_threads_unchecked(0).open()
}

fn open(path: &Path) -> (Database, Keyspace) {
    let db = database(path).unwrap();
    let tree = db.keyspace("tree", KeyspaceCreateOptions::default).unwrap();
    (db, tree)
}

fn add_random_rows(tree: &Keyspace, keys: impl IntoIterator<Item = u64>) {
    add_run(tree, keys.into_iter().map(|n| (key(n), noise(n, 1_000))));
}

fn table_file_count(tree: &Keyspace) -> usize {
    fs::read_dir(tree.path().join("tables")).unwrap().count()
}

/// The ids of the tables of each level.
fn table_ids_by_level(tree: &Keyspace) -> Vec<Vec<u64>> {
    let version = tree.tree.current_version();
    let levels = version.iter_levels();
    levels
        .map(|level| level.list_ids().into_iter().collect())
        .collect()
}

/// Runs one compaction step. Returns whether the manifest changed.
fn merge(tree: &Keyspace, table_bytes: u64) -> bool {
    let before = tree.tree.current_version().id();
    tree.tree.compact(leveled_strategy(table_bytes), 0).unwrap();
    tree.tree.current_version().id() != before
}

/// This fjall defect is the reason for repairing manifests (`manifest`) and for limiting level 0 runs (`merging`).
#[test]
fn fjall_ingests_more_than_255_runs_but_then_cannot_reopen() {
    let tmp = quick_dir();
    let (db, tree) = open(tmp.path());
    (0..MAX_RUNS).for_each(|_| add_random_rows(&tree, [0]));
    drop((tree, db));
    let (db, tree) = open(tmp.path());
    assert_eq!(level_0_runs(&tree), MAX_RUNS);
    add_random_rows(&tree, [0]);
    drop((tree, db));
    assert!(!matches!(
        catch_unwind(|| database(tmp.path()).is_ok()),
        Ok(true)
    ));
}

/// fjall keeps the compression policy with which a keyspace was created. That is why the `compression` module has to rewrite the
/// stored policy of old keyspaces.
#[test]
fn ingested_tables_use_the_level_1_compression_set_at_keyspace_creation() {
    use CompressionType::{Lz4, None};
    for policy in [[None, Lz4, None], [Lz4, None, Lz4]] {
        let tmp = quick_dir();
        let options = || {
            let policy = CompressionPolicy::new(policy);
            KeyspaceCreateOptions::default().data_block_compression_policy(policy)
        };
        drop(
            database(tmp.path())
                .unwrap()
                .keyspace("tree", options)
                .unwrap(),
        );
        let (_db, tree) = open(tmp.path());
        add_run(&tree, (0..100).map(|n| (key(n), document(n))));
        assert_eq!(tree.disk_space() < 50_000, policy[1] == Lz4);
    }
}

/// Snapshot reads (`Tables::snapshot`) and the estimate of obsolete data (`ingest_and_count_stale`) rely on this fjall behaviour.
#[test]
fn an_ingestion_has_one_new_sequence_number_which_older_snapshots_do_not_see() {
    let tmp = quick_dir();
    let (db, tree) = open(tmp.path());
    add_run(&tree, [(key(0), key(1))]);
    drop((tree, db));
    let (db, tree) = open(tmp.path());
    let (older, before) = (db.snapshot(), db.seqno());
    add_run(&tree, [(key(0), key(2)), (key(1), key(2))]);
    let version = tree.tree.current_version();
    let is_new = version
        .iter_tables()
        .map(|table| table.global_seqno() >= before);
    assert!(is_new.eq([true, false]));
    let values = |snapshot: &::fjall::Snapshot| -> Vec<_> {
        let rows = snapshot.iter(&tree);
        rows.map(|row| row.value().unwrap().to_vec()).collect()
    };
    assert_eq!(values(&older), [key(1)]);
    assert_eq!(values(&db.snapshot()), [key(2), key(2)]);
}

/// Key validation (`Change::check`) and the truncation of range bounds (`bounds`) rely on these fjall limits.
#[test]
fn keys_must_ascend_and_have_1_to_65535_bytes() {
    let takes = |keys: &[Vec<u8>]| {
        let tmp = quick_dir();
        let (_db, tree) = open(tmp.path());
        let rows = keys.iter().map(|key| (key.clone(), Vec::new()));
        catch_unwind(AssertUnwindSafe(|| add_run(&tree, rows))).is_ok()
    };
    assert!(takes(&[vec![1], vec![1; MAX_ROW_KEY_BYTES]]));
    assert!(!takes(&[vec![1; 65_536]]) && !takes(&[Vec::new()]));
    assert!(!takes(&[vec![2], vec![1]]) && !takes(&[vec![1], vec![1]]));
}

/// The estimates of obsolete data (`Stale::of`) and of compaction space (`overlap`) rely on these fjall statistics.
#[test]
fn item_count_includes_tombstones_and_blocks_are_sized_before_compression() {
    let tmp = quick_dir();
    let (_db, tree) = open(tmp.path());
    let mut ingestion = tree.start_ingestion().unwrap();
    let half_a_block = vec![0; BLOCK_SIZES[0] as usize / 2 - key(0).len()];
    (0..10).for_each(|n| ingestion.write(key(n), half_a_block.clone()).unwrap());
    (10..13).for_each(|n| ingestion.write_tombstone(key(n)).unwrap());
    ingestion.finish().unwrap();
    tree.tree.drop_range(key(99)..).unwrap();
    let version = tree.tree.current_version();
    let table = &version.iter_tables().next().unwrap().metadata;
    let counts = (
        table.item_count,
        table.tombstone_count,
        table.data_block_count,
    );
    assert_eq!(counts, (13, 3, 6));
    assert_eq!(tree.disk_space(), table.file_size);
}

/// Dropping compacted tables (`drop_tables`) and forcing a manifest rewrite (`Tables::rewrite_manifests`) rely on this fjall behaviour.
#[test]
fn drop_range_removes_only_whole_tables_and_always_writes_a_manifest() {
    let tmp = quick_dir();
    let (_db, tree) = open(tmp.path());
    add_random_rows(&tree, 0..10);
    add_random_rows(&tree, 10..20);
    let before = tree.tree.current_version().id();
    tree.tree
        .drop_range::<&[u8], _>(&b""[..]..=&b""[..])
        .unwrap();
    assert_eq!(tree.tree.current_version().id(), before + 1);
    tree.tree.drop_range(..key(19)).unwrap();
    assert_eq!(tree.len().unwrap(), 10);
}

/// `drop_old_manifests`, which deletes obsolete table files, relies on fjall keeping a dropped table until all snapshots are closed and
/// an ingestion has run.
#[test]
fn dropped_tables_are_deleted_only_after_snapshots_close_and_an_ingestion_runs() {
    let tmp = quick_dir();
    let (db, tree) = open(tmp.path());
    let other = db
        .keyspace("other", KeyspaceCreateOptions::default)
        .unwrap();
    let tracker = &db.supervisor.snapshot_tracker;
    let files_left = || {
        let mut lists = tree.tree.get_version_history_lock();
        let unseen = tracker.get_seqno_safe_to_gc();
        lists.maintenance(tree.path(), unseen).unwrap();
        drop(lists);
        (
            table_file_count(&tree),
            tree.tree.version_free_list_len() > 0,
        )
    };
    add_random_rows(&tree, [0]);
    let reader = db.snapshot();
    tree.tree.drop_range::<&[u8], _>(..).unwrap();
    add_random_rows(&other, [0]);
    assert_eq!((files_left(), tracker.open_snapshots()), ((1, true), 1));
    drop(reader);
    assert_eq!((files_left(), tracker.open_snapshots()), ((1, true), 0));
    add_random_rows(&other, [0]);
    assert_eq!(files_left(), (0, false));
}

/// The estimate of a merge's temporary disk space (`disk_bytes_for_merge`) relies on this fjall behaviour.
#[test]
fn level_0_is_not_merged_into_a_last_level_larger_than_eight_tables() {
    for (rows, is_merged_with) in [(100, true), (140, false)] {
        let tmp = quick_dir();
        let (_db, tree) = open(tmp.path());
        add_random_rows(&tree, 0..rows);
        assert!(
            merge(&tree, TABLE),
            "the first table goes to the last level"
        );
        let last = table_ids_by_level(&tree).remove(6);
        for _ in 0..RUNS_TO_MERGE {
            assert!(!merge(&tree, TABLE));
            add_random_rows(&tree, [0, rows]);
        }
        assert!(merge(&tree, TABLE) && level_0_runs(&tree) == 0);
        assert_eq!(table_ids_by_level(&tree)[6] != last, is_merged_with);
    }
}

/// The estimate of a merge's disk space (`disk_bytes_for_merge`) and the target table size rely on this behaviour.
#[test]
fn compaction_picks_the_fullest_level_and_skips_tables_over_50_times_target_size() {
    let tmp = quick_dir();
    let (_db, tree) = open(tmp.path());
    add_random_rows(&tree, 0..1_000);
    assert!(merge(&tree, TABLE));
    let large = tree.disk_space();
    let add_runs = |rows| (0..RUNS_TO_MERGE).for_each(|_| add_random_rows(&tree, 0..rows));
    add_runs(50);
    assert!(merge(&tree, TABLE) && !table_ids_by_level(&tree)[5].is_empty());
    add_runs(1);
    assert!(
        !merge(&tree, large / 51),
        "the next level is too large to merge into"
    );
    assert!(merge(&tree, large / 49) && level_0_runs(&tree) == usize::from(RUNS_TO_MERGE));
}

/// fjall would silently lose data here, so `check_files` and `manifest::verify_and_repair` check for missing files before it opens.
#[test]
fn fjall_deletes_a_keyspace_without_a_manifest_and_recreates_a_missing_database() {
    for missing in ["keyspaces/1/current", "keyspaces/0/current", ""] {
        let tmp = quick_dir();
        let rows = tmp.path().join("rows");
        let (db, tree) = open(&rows);
        add_random_rows(&tree, [0]);
        drop((tree, db));
        fs::rename(rows.join(missing), tmp.path().join("aside")).unwrap();
        assert!(
            !database(&rows).unwrap().keyspace_exists("tree"),
            "{missing}"
        );
        assert!(!rows.join("keyspaces/1").exists());
    }
}

/// `Tables::run_update` relies on fjall deleting the table files of a failed update when the database is reopened, and no earlier.
#[test]
fn table_missing_from_the_manifest_is_deleted_on_open() {
    let tmp = quick_dir();
    let (db, tree) = open(tmp.path());
    let mut unfinished = tree.start_ingestion().unwrap();
    unfinished.write(key(0), key(0)).unwrap();
    drop(unfinished);
    assert_eq!(table_file_count(&tree), 1);
    drop((tree, db));
    assert_eq!(table_file_count(&open(tmp.path()).1), 0);
}

/// `block_cache` relies on how the cache weighs, admits and evicts blocks.
#[test]
fn blocks_without_data_displace_all_others_from_the_cache_and_can_be_removed() {
    let tmp = quick_dir();
    let builder = Database::builder(tmp.path()).cache_size(2 << 20);
    let db = builder.worker_threads_unchecked(0).open().unwrap();
    let tree = db.keyspace("tree", KeyspaceCreateOptions::default).unwrap();
    add_random_rows(&tree, 0..1_500);
    for _ in 0..2 {
        for number in (0..4).flat_map(|_| 0..1_500) {
            assert_eq!(
                tree.get(key(number)).unwrap().unwrap(),
                noise(number, 1_000)
            );
        }
        assert!(db.cache_size() > 1 << 20, "{}", db.cache_size());
        super::block_cache::empty(&tree.tree.tree_config().cache);
        assert_eq!(db.cache_size(), 0);
    }
}
