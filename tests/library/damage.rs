//! Corruption handling without a running node: bit flips in a closed store, quarantining a damaged store, and interrupted
//! replies.

use std::fs;
use std::path::{Path, PathBuf};

use futures_util::FutureExt;
use redynamo::resp::{Long, Reply, ReplyShape};
use redynamo::storage::{
    Change, DiskOptions, DiskStore, Durability, OpenError, Space, Store, StoreError,
    StoreFileVerifier, aside,
};

fn open(dir: &Path) -> Result<DiskStore, OpenError> {
    DiskStore::open(dir, DiskOptions::default())
}

/// A closed store with two tables, of which the newer one hides the older.
fn overwritten() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path()).unwrap();
    for value in ["old", "new"] {
        let change = Change::put(Space::Data, "key", value);
        store.write(vec![change], Durability::Synced).unwrap();
        store.begin_flush();
        while store.usage().flushes_pending > 0 {
            store.run_maintenance().unwrap();
            std::thread::sleep(std::time::Duration::from_millis(5));
        }
    }
    drop(store);
    // Reopening deletes obsolete table manifests.
    drop(open(dir.path()).unwrap());
    dir
}

fn files(path: PathBuf) -> Vec<PathBuf> {
    match fs::read_dir(&path) {
        Ok(entries) => entries
            .flat_map(|entry| files(entry.unwrap().path()))
            .collect(),
        Err(_) => vec![path],
    }
}

#[test]
fn a_bit_flip_in_a_table_or_manifest_is_detected_and_never_alters_a_row() {
    let dir = overwritten();
    let dir = dir.path();
    assert!(StoreFileVerifier::start(dir).all(|step| step.is_ok()));
    let paths = files(dir.join("rows/keyspaces/1"));
    assert_eq!(paths.len(), 4, "{paths:?}");
    for path in paths {
        let good = fs::read(&path).unwrap();
        for at in (0..good.len()).step_by(good.len() / 60 + 1) {
            let mut bad = good.clone();
            bad[at] ^= 0x40;
            fs::write(&path, bad).unwrap();
            let found = StoreFileVerifier::start(dir).find_map(Result::err);
            assert!(
                found.is_some_and(|bad| bad.is_damaged()),
                "{path:?}, byte {at}"
            );
            match open(dir).map(|store| store.range(Space::Data, b"", b"", 9)) {
                Ok(Ok(rows)) => assert_eq!(rows, [("key".into(), "new".into())]),
                Ok(Err(StoreError::Damaged(_))) | Err(OpenError::Damaged { .. }) => {}
                other => panic!("{path:?}, byte {at}: {other:?}"),
            }
        }
        fs::write(&path, good).unwrap();
    }
}

#[test]
fn quarantining_a_damaged_store_resumes_after_any_interruption() {
    let names = ["FORMAT", "rows", "journal", "blobs"];
    for moved in 0..=names.len() {
        let dir = overwritten();
        let dir = dir.path();
        aside::write_node_rows(dir, &[Change::put(Space::Node, "id", "7")]).unwrap();
        aside::request_replacement(dir, "a test").unwrap();
        for name in &names[..moved] {
            fs::rename(dir.join(name), dir.join("damaged.new").join(name)).unwrap();
        }
        for _ in 0..2 {
            let store = open(dir).unwrap();
            assert!(store.damage().is_refilling());
            assert_eq!(store.get(Space::Data, b"key"), Ok(None));
            assert_eq!(store.get(Space::Node, b"id"), Ok(Some("7".into())));
        }
        let kept = open(&dir.join("damaged/store-1")).unwrap();
        assert_eq!(kept.get(Space::Data, b"key"), Ok(Some("new".into())));
        drop(kept);
        aside::truncate_damaged_stores(dir).unwrap();
        assert!(
            aside::has_damaged_store(dir).unwrap() && !dir.join("damaged/store-1/rows").exists()
        );
    }
}

#[test]
fn an_interrupted_reply_resumes_only_if_the_retry_matches_its_length_and_sent_bytes() {
    let resumed = |second: &'static str| {
        let pieces = [Reply::bulk("ab"), Reply::error("ERR damaged")];
        let first = Long::new(ReplyShape::Bulk, 6, pieces.into_iter());
        let second = Reply::Long(Long::of_bytes(second.into(), 2));
        first.resume_from(std::future::ready(Some(second)).boxed());
        first.gathered().now_or_never().unwrap()
    };
    assert_eq!(resumed("abcdef"), Reply::bulk("abcdef"));
    for changed in ["aXcdef", "abcd", "abcdefgh", ""] {
        assert!(resumed(changed).is_error(), "{changed}");
    }
}
