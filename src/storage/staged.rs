//! Staged batches: batches so large that appending them to the WAL would stall other writers.
//!
//! The caller's thread sorts the batch, writes and syncs it as a separate file in the WAL directory, and builds its memtable. The
//! commit is then a small frame at the start of a new segment that refers to the file:
//!
//! ```text
//! journal/staged-<number>    one WAL frame, whose checksum is seeded with the number
//! the commit frame           first row: the reserved key of the `node` keyspace → number (8 bytes)
//! ```
//!
//! A staged file is deleted with the segment that refers to it. An unreferenced file was never committed, and is deleted when the
//! store is opened.

use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use bytes::{Bytes, BytesMut};

use super::format::sync_dir;
use super::memtable::{Memtable, Row};
use super::{Batch, Change, RESERVED_KEY, Space, segment};

const PREFIX: &str = "staged-";
/// Bytes written between syncs, so that no single sync stalls the file system for long.
const SYNC_INTERVAL_BYTES: usize = 8 << 20;

/// A batch prepared by [`Store::stage`](super::Store::stage). It takes effect only when passed to `write_staged`.
#[derive(Debug)]
pub struct StagedBatch(pub(super) Stage);

#[derive(Debug)]
pub(super) enum Stage {
    /// The unchanged batch, for a store that needs no preparation.
    Plain(Batch),
    File(Box<StagedFile>),
}

/// A staged batch that has been written to its own file and synced, with a memtable of the same rows.
#[derive(Debug)]
pub(super) struct StagedFile {
    pub(crate) number: u64,
    pub(crate) bytes: u64,
    pub(crate) memtable: Memtable,
}

impl StagedFile {
    /// Writes a validated batch to a new file in `dir`.
    pub(crate) fn write(dir: &Path, batch: Batch) -> io::Result<StagedFile> {
        let number = RandomState::new().hash_one(batch.len());
        let mut frame = BytesMut::with_capacity(segment::frame_len(&batch, &[]));
        segment::put_frame(&mut frame, number, 0, 0, (&batch, &[]));
        drop(batch);
        let (frame, path) = (frame.freeze(), path_of(dir, number));
        let written = File::create_new(&path).and_then(|mut file| {
            for part in frame.chunks(SYNC_INTERVAL_BYTES) {
                file.write_all(part)?;
                file.sync_data()?;
            }
            sync_dir(dir)
        });
        if let Err(error) = written {
            // If this removal fails, the file is deleted when the store is next opened.
            let _ = fs::remove_file(&path);
            return Err(error);
        }
        let mut memtable = Memtable::default();
        let rows = frame.slice(segment::FRAME_HEADER_BYTES..);
        segment::read_rows(&rows, |space, row| memtable.put(space, row))
            .map_err(io::Error::other)?;
        Ok(StagedFile {
            number,
            bytes: frame.len() as u64,
            memtable,
        })
    }

    /// Returns the WAL row that refers to this file and thereby commits it.
    pub(crate) fn wal_reference(&self) -> Change {
        let key = Bytes::from_static(&RESERVED_KEY);
        Change::put(Space::Node, key, self.number.to_be_bytes().to_vec())
    }
}

/// If a WAL row is a reference to a staged batch, returns the number of that batch's file.
pub(super) fn referenced_file(space: Space, row: &Row) -> Option<u64> {
    let value = (space == Space::Node && row.key() == RESERVED_KEY).then(|| row.value())??;
    Some(u64::from_be_bytes(value[..].try_into().ok()?))
}

/// Loads a committed staged file into a memtable. Returns the file's size.
pub(super) fn replay(dir: &Path, number: u64, memtable: &mut Memtable) -> io::Result<u64> {
    let raw = Bytes::from(fs::read(path_of(dir, number))?);
    let frame = segment::frame_at(&raw, 0, number).ok_or_else(|| {
        io::Error::other(format!("{PREFIX}{number:016x} does not match its checksum"))
    })?;
    segment::read_rows(&frame.rows, |space, row| memtable.put(space, row))
        .map_err(io::Error::other)?;
    Ok(raw.len() as u64)
}

/// Lists the staged files in `dir` that are not in `committed`.
pub(super) fn uncommitted_files(dir: &Path, committed: &[u64]) -> io::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let is_staged = entry.file_name().to_string_lossy().starts_with(PREFIX);
        let path = entry.path();
        if is_staged && !committed.iter().any(|kept| path_of(dir, *kept) == path) {
            paths.push(path);
        }
    }
    Ok(paths)
}

pub(super) fn path_of(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{PREFIX}{number:016x}"))
}
