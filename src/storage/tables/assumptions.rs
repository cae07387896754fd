//! What the tables assume of fjall and lsm-tree, tested on those libraries alone. If a new version fails one of these tests,
//! the code that the test names has to be changed with it.

use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

use ::fjall::config::CompressionPolicy;
use ::fjall::{AbstractTree, CompressionType, Database, Keyspace, KeyspaceCreateOptions, Readable};

use super::manifest::MOST_RUNS;
use super::merging::{UNMERGED, leveled, runs};
use super::stale::BLOCK_BYTES;
use super::tests::{add_run, document, key, noise, quick_dir};
use crate::base::limits::MAX_ROW_KEY_BYTES;

const TABLE: u64 = 16 << 10;

fn database(path: &Path) -> ::fjall::Result<Database> {
    Database::builder(path).worker_threads_unchecked(0).open()
}

fn open(path: &Path) -> (Database, Keyspace) {
    let db = database(path).unwrap();
    let tree = db.keyspace("tree", KeyspaceCreateOptions::default).unwrap();
    (db, tree)
}

fn add_noise(tree: &Keyspace, keys: impl IntoIterator<Item = u64>) {
    add_run(tree, keys.into_iter().map(|n| (key(n), noise(n, 1_000))));
}

fn files(tree: &Keyspace) -> usize {
    fs::read_dir(tree.path().join("tables")).unwrap().count()
}

/// The ids of the tables of each level.
fn levels(tree: &Keyspace) -> Vec<Vec<u64>> {
    let version = tree.tree.current_version();
    let levels = version.iter_levels();
    levels
        .map(|level| level.list_ids().into_iter().collect())
        .collect()
}

/// Takes a step of merging, and says whether the list of tables has a new number.
fn merge(tree: &Keyspace, table_bytes: u64) -> bool {
    let before = tree.tree.current_version().id();
    tree.tree.compact(leveled(table_bytes), 0).unwrap();
    tree.tree.current_version().id() != before
}

/// For `manifest` and the bounds in `merging`.
#[test]
fn a_list_of_tables_holds_255_runs_and_nothing_slows_ingestion_down_before() {
    let tmp = quick_dir();
    let (db, tree) = open(tmp.path());
    (0..MOST_RUNS).for_each(|_| add_noise(&tree, [0]));
    drop((tree, db));
    let (db, tree) = open(tmp.path());
    assert_eq!(runs(&tree), MOST_RUNS);
    add_noise(&tree, [0]);
    drop((tree, db));
    assert!(!matches!(
        catch_unwind(|| database(tmp.path()).is_ok()),
        Ok(true)
    ));
}

/// For `compression`.
#[test]
fn ingested_tables_follow_level_1_of_the_policy_that_the_keyspace_was_made_with() {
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

/// For `Tables::snapshot` and `count_stale`.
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

/// For `Change::check` and `bounds`.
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

/// For `Stale::of` and `overlap`.
#[test]
fn a_table_counts_its_removals_among_its_items_and_its_blocks_by_uncompressed_size() {
    let tmp = quick_dir();
    let (_db, tree) = open(tmp.path());
    let mut ingestion = tree.start_ingestion().unwrap();
    let half_a_block = vec![0; BLOCK_BYTES as usize / 2 - key(0).len()];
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

/// For `drop_tables` and `Tables::confirm`.
#[test]
fn dropping_a_range_takes_only_whole_tables_and_always_writes_a_list() {
    let tmp = quick_dir();
    let (_db, tree) = open(tmp.path());
    add_noise(&tree, 0..10);
    add_noise(&tree, 10..20);
    let before = tree.tree.current_version().id();
    tree.tree
        .drop_range::<&[u8], _>(&b""[..]..=&b""[..])
        .unwrap();
    assert_eq!(tree.tree.current_version().id(), before + 1);
    tree.tree.drop_range(..key(19)).unwrap();
    assert_eq!(tree.len().unwrap(), 10);
}

/// For `forget_lists`.
#[test]
fn dropped_tables_are_deleted_after_the_last_older_snapshot_and_an_ingestion() {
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
        (files(&tree), tree.tree.version_free_list_len() > 0)
    };
    add_noise(&tree, [0]);
    let reader = db.snapshot();
    tree.tree.drop_range::<&[u8], _>(..).unwrap();
    add_noise(&other, [0]);
    assert_eq!((files_left(), tracker.open_snapshots()), ((1, true), 1));
    drop(reader);
    assert_eq!((files_left(), tracker.open_snapshots()), ((1, true), 0));
    add_noise(&other, [0]);
    assert_eq!(files_left(), (0, false));
}

/// For `space_to_merge`.
#[test]
fn the_last_level_is_merged_with_new_tables_only_while_it_has_the_size_of_eight() {
    for (rows, is_merged_with) in [(100, true), (140, false)] {
        let tmp = quick_dir();
        let (_db, tree) = open(tmp.path());
        add_noise(&tree, 0..rows);
        assert!(
            merge(&tree, TABLE),
            "the first table goes to the last level"
        );
        let last = levels(&tree).remove(6);
        for _ in 0..UNMERGED {
            assert!(!merge(&tree, TABLE));
            add_noise(&tree, [0, rows]);
        }
        assert!(merge(&tree, TABLE) && runs(&tree) == 0);
        assert_eq!(levels(&tree)[6] != last, is_merged_with);
    }
}

/// For `space_to_merge` and `table_size`.
#[test]
fn the_fullest_level_is_merged_first_and_not_at_all_into_tables_of_fifty_times_the_size() {
    let tmp = quick_dir();
    let (_db, tree) = open(tmp.path());
    add_noise(&tree, 0..1_000);
    assert!(merge(&tree, TABLE));
    let large = tree.disk_space();
    let add_runs = |rows| (0..UNMERGED).for_each(|_| add_noise(&tree, 0..rows));
    add_runs(50);
    assert!(merge(&tree, TABLE) && !levels(&tree)[5].is_empty());
    add_runs(1);
    assert!(
        !merge(&tree, large / 51),
        "the next level is too large to merge into"
    );
    assert!(merge(&tree, large / 49) && runs(&tree) == usize::from(UNMERGED));
}

/// For `check_files` and `manifest::prepare`.
#[test]
fn a_keyspace_without_a_list_is_deleted_and_a_missing_database_is_made_anew() {
    for missing in ["keyspaces/1/current", "keyspaces/0/current", ""] {
        let tmp = quick_dir();
        let rows = tmp.path().join("rows");
        let (db, tree) = open(&rows);
        add_noise(&tree, [0]);
        drop((tree, db));
        fs::rename(rows.join(missing), tmp.path().join("aside")).unwrap();
        assert!(
            !database(&rows).unwrap().keyspace_exists("tree"),
            "{missing}"
        );
        assert!(!rows.join("keyspaces/1").exists());
    }
}

/// For `Tables::change`: only opening the store again frees what a failed change has written.
#[test]
fn a_table_that_no_list_names_is_deleted_when_the_database_is_opened() {
    let tmp = quick_dir();
    let (db, tree) = open(tmp.path());
    let mut unfinished = tree.start_ingestion().unwrap();
    unfinished.write(key(0), key(0)).unwrap();
    drop(unfinished);
    assert_eq!(files(&tree), 1);
    drop((tree, db));
    assert_eq!(files(&open(tmp.path()).1), 0);
}
