//! Setting a damaged store aside, so that an empty one takes its place in the same directory.
//!
//! ```text
//! NODE                 a copy of the node's metadata (id, members, users), as one WAL frame
//! damaged.new/WHY      the request to set the store aside when it is next opened
//! damaged/store-N/     the damaged store's files, kept until the new store is refilled
//! ```
//!
//! The whole store is replaced because rows and clocks must stay together: anti-entropy treats a version that is in the clock but
//! in no row as deleted, and would delete it on all nodes. The request is durable before the first file moves, so the next open
//! completes a move that a crash interrupted.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use bytes::{Bytes, BytesMut};

use super::format::{STORE_FILES, ignore_not_found, parse_file_names, replace_file, sync_dir};
use super::{Batch, Change, segment};
use redynamo_base::metrics;

pub(super) const NODE_FILE: &str = "NODE";
const NODE_TEMP_FILE: &str = "NODE.new";
const REPLACEMENT_REQUEST: &str = "damaged.new";
const REASON_FILE: &str = "WHY";
/// The directory that holds damaged stores after they are replaced.
pub const DAMAGED_DIR: &str = "damaged";
const PREFIX: &str = "store-";

/// Replaces the `NODE` file, a spare copy of the node's metadata rows.
pub fn write_node_rows(dir: &Path, rows: &[Change]) -> io::Result<()> {
    let mut frame = BytesMut::new();
    segment::put_frame(&mut frame, 0, 0, 0, (rows, &[]));
    replace_file(dir, NODE_TEMP_FILE, NODE_FILE, &frame)
}

/// Reads the spare copy of the node's metadata rows; `None` if it is missing or unreadable.
pub fn read_node_rows(dir: &Path) -> Option<Batch> {
    let raw = Bytes::from(fs::read(dir.join(NODE_FILE)).ok()?);
    let mut rows = Batch::new();
    segment::read_rows(&segment::frame_at(&raw, 0, 0)?.rows, |space, row| {
        rows.extend(
            row.value()
                .map(|value| Change::put(space, row.key_bytes(), value)),
        );
    })
    .ok()?;
    Some(rows)
}

/// Durably requests that the store be moved to `damaged/` when it is next opened.
pub fn request_replacement(dir: &Path, why: &str) -> io::Result<()> {
    let order = dir.join(REPLACEMENT_REQUEST);
    fs::create_dir_all(&order)?;
    sync_dir(dir)?;
    let line = format!("{why}\n");
    replace_file(&order, "WHY.new", REASON_FILE, line.as_bytes())
}

/// Returns whether the store will be moved to `damaged/` when it is next opened.
pub fn is_replacement_requested(dir: &Path) -> bool {
    dir.join(REPLACEMENT_REQUEST).join(REASON_FILE).is_file()
}

/// Moves the store's files to `damaged/`. The caller holds the directory lock.
pub(super) fn move_damaged_store(dir: &Path) -> io::Result<()> {
    let (order, aside) = (dir.join(REPLACEMENT_REQUEST), dir.join(DAMAGED_DIR));
    for name in STORE_FILES {
        ignore_not_found(fs::rename(dir.join(name), order.join(name)))?;
    }
    fs::create_dir_all(&aside)?;
    sync_dir(&order)?;
    sync_dir(dir)?;
    let number = damaged_store_numbers(dir)?.into_iter().max().unwrap_or(0);
    fs::rename(&order, damaged_store_path(dir, number.saturating_add(1)))?;
    metrics::STORES_REPLACED.increment();
    sync_dir(&aside)?;
    sync_dir(dir)
}

/// Returns whether `damaged/` holds a store.
pub fn has_damaged_store(dir: &Path) -> io::Result<bool> {
    Ok(!damaged_store_numbers(dir)?.is_empty())
}

/// Frees disk space by deleting the data of the stores in `damaged/`. [`has_damaged_store`] still returns true afterwards.
pub fn truncate_damaged_stores(dir: &Path) -> io::Result<()> {
    for number in damaged_store_numbers(dir)? {
        let paths = STORE_FILES.map(|name| damaged_store_path(dir, number).join(name));
        let mut folders = paths.iter().filter(|path| path.is_dir());
        folders.try_for_each(fs::remove_dir_all)?;
    }
    Ok(())
}

/// Deletes the stores in `damaged/`.
pub fn remove_damaged_stores(dir: &Path) -> io::Result<()> {
    for number in damaged_store_numbers(dir)? {
        fs::remove_dir_all(damaged_store_path(dir, number))?;
    }
    // Ignore a failure to remove `damaged/` itself: it may contain unrelated files, which are kept.
    let _ = fs::remove_dir(dir.join(DAMAGED_DIR));
    Ok(())
}

fn damaged_store_numbers(dir: &Path) -> io::Result<Vec<u64>> {
    let aside = dir.join(DAMAGED_DIR);
    if !aside.try_exists()? || aside.is_file() {
        return Ok(Vec::new());
    }
    parse_file_names(&aside, |name| name.strip_prefix(PREFIX)?.parse().ok())
}

fn damaged_store_path(dir: &Path, number: u64) -> PathBuf {
    dir.join(DAMAGED_DIR).join(format!("{PREFIX}{number}"))
}
