//! Blobs: values too large for a row, each stored in its own immutable file.
//!
//! ```text
//! blobs/<id in hex>    blocks of 4,096 bytes, the last one shorter; each followed by its xxh3 (8 bytes)
//! ```
//!
//! In the WAL and the tables, such values would be written at least twice, delay other writes, and occupy disk space long after
//! deletion. Each checksum is seeded with the blob id and block number, so misplaced blocks are detected. A blob is synced before
//! any row refers to it. The caller tracks which blobs are in use.

use std::fs::{self, File};
use std::io::{self, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::capacity::DiskCapacity;
use super::damage::is_data_loss;
use super::disk_waits::DiskWaits;
use super::format::{parse_file_names, sync_dir};
use super::{Damage, DamagedPart, StoreError};

const BLOCK_BYTES: usize = 4096;
const CHECKSUM_BYTES: usize = 8;
/// Bytes written between syncs. A single large sync would stall the file system's journal, and thus the WAL.
const SYNC_INTERVAL_BYTES: u64 = 8 << 20;

/// The blobs of a store. All methods may block on a disk, and a failure concerns that blob alone.
pub trait Blobs: Send + Sync {
    /// Creates a blob of `len` bytes. `id` must never have been used.
    fn create(&self, id: u64, len: usize) -> Result<Box<dyn BlobWriter>, StoreError>;

    /// Reads a range of a finished blob. Fails if the range extends past its end.
    fn read(&self, id: u64, range: Range<usize>) -> Result<Bytes, StoreError>;

    /// Deletes a blob, finished or not, if it exists.
    fn remove(&self, id: u64) -> Result<(), StoreError>;

    /// Lists the ids of all blobs.
    fn list(&self) -> Result<Vec<u64>, StoreError>;
}

/// A blob that is being written.
pub trait BlobWriter: Send {
    fn write(&mut self, bytes: &[u8]) -> Result<(), StoreError>;

    /// Completes the blob and syncs it to disk.
    fn finish(self: Box<Self>) -> Result<(), StoreError>;
}

/// The blobs in a directory.
#[derive(Debug)]
pub(super) struct BlobFiles {
    dir: PathBuf,
    bytes: Arc<AtomicU64>,
    damage: Arc<Damage>,
    waits: Arc<DiskWaits>,
}

struct FileWriter {
    file: File,
    dir: PathBuf,
    id: u64,
    blocks: u64,
    /// Bytes that do not fill a block yet.
    rest: Vec<u8>,
    unsynced: u64,
    all_bytes: Arc<AtomicU64>,
}

impl BlobFiles {
    /// Opens the existing blob directory `dir`.
    pub(crate) fn open(
        dir: PathBuf,
        damage: Arc<Damage>,
        waits: Arc<DiskWaits>,
    ) -> io::Result<BlobFiles> {
        let mut bytes = 0;
        for entry in fs::read_dir(&dir)? {
            bytes += entry?.metadata()?.len();
        }
        let bytes = Arc::new(AtomicU64::new(bytes));
        Ok(BlobFiles {
            dir,
            bytes,
            damage,
            waits,
        })
    }

    /// Returns the total size of the blob files.
    pub(crate) fn disk_bytes(&self) -> u64 {
        self.bytes.load(Relaxed)
    }

    fn path(&self, id: u64) -> PathBuf {
        self.dir.join(format!("{id:016x}"))
    }

    /// Reads the blocks that overlap `range`, with their checksums.
    fn read_blocks(&self, id: u64, range: &Range<usize>) -> io::Result<Vec<u8>> {
        let file = File::open(self.path(id))?;
        let (first, end) = (range.start / BLOCK_BYTES, range.end.div_ceil(BLOCK_BYTES));
        let mut raw = vec![0; (end - first) * (BLOCK_BYTES + CHECKSUM_BYTES)];
        let mut filled = 0;
        while filled < raw.len() {
            let at = first * (BLOCK_BYTES + CHECKSUM_BYTES) + filled;
            match file.read_at(&mut raw[filled..], at as u64)? {
                0 => break,
                read => filled += read,
            }
        }
        raw.truncate(filled);
        Ok(raw)
    }
}

impl Blobs for BlobFiles {
    fn create(&self, id: u64, len: usize) -> Result<Box<dyn BlobWriter>, StoreError> {
        // Keep some space free: a full disk would fail the WAL and stop all writes.
        if let Ok(DiskCapacity { free, size }) = DiskCapacity::measure(&self.dir)
            && free.saturating_sub(len as u64) < (size / 20).min(1 << 30)
        {
            let why = format!("the disk has no space for a value of {len} bytes");
            return Err(StoreError::NoSpace(why.into()));
        }
        let file = File::create_new(self.path(id)).map_err(write_error)?;
        Ok(Box::new(FileWriter {
            file,
            dir: self.dir.clone(),
            id,
            blocks: 0,
            rest: Vec::new(),
            unsynced: 0,
            all_bytes: self.bytes.clone(),
        }))
    }

    fn read(&self, id: u64, range: Range<usize>) -> Result<Bytes, StoreError> {
        if range.is_empty() {
            return Ok(Bytes::new());
        }
        let what = |why: &str| format!("{}: {why}", self.path(id).display());
        let damaged = |why: &str| {
            self.damage
                .record_failed_read(DamagedPart::Value(id), what(why))
        };
        let blocks = self.waits.read(|| self.read_blocks(id, &range));
        let mut raw = blocks.map_err(|error| {
            if is_data_loss(&error) {
                damaged(&error.to_string())
            } else {
                StoreError::Unreachable(what(&error.to_string()).into())
            }
        })?;
        let mut len = 0;
        for (at, number) in (0..raw.len())
            .step_by(BLOCK_BYTES + CHECKSUM_BYTES)
            .zip(range.start as u64 / BLOCK_BYTES as u64..)
        {
            let block = &raw[at..raw.len().min(at + BLOCK_BYTES + CHECKSUM_BYTES)];
            let data = match block.split_last_chunk() {
                Some((data, sum)) if *sum == checksum(id, number, data) => data.len(),
                _ => return Err(damaged("a block does not match its checksum")),
            };
            raw.copy_within(at..at + data, len);
            len += data;
        }
        let skipped = range.start % BLOCK_BYTES;
        if len < skipped + range.len() {
            return Err(damaged("the file is too short"));
        }
        Ok(Bytes::from(raw).slice(skipped..skipped + range.len()))
    }

    fn remove(&self, id: u64) -> Result<(), StoreError> {
        let path = self.path(id);
        let len = match fs::metadata(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            found => found.map_err(write_error)?.len(),
        };
        fs::remove_file(&path).map_err(write_error)?;
        let less = |bytes: u64| Some(bytes.saturating_sub(len));
        let _ = self.bytes.try_update(Relaxed, Relaxed, less);
        Ok(())
    }

    fn list(&self) -> Result<Vec<u64>, StoreError> {
        let unread = |error: io::Error| StoreError::Unreachable(format!("blobs: {error}").into());
        let id = |name: &str| u64::from_str_radix(name, 16).ok();
        parse_file_names(&self.dir, |name| id(name).filter(|_| name.len() == 16)).map_err(unread)
    }
}

impl FileWriter {
    fn put_block(&mut self, data: &[u8], out: &mut Vec<u8>) {
        out.extend_from_slice(data);
        out.extend_from_slice(&checksum(self.id, self.blocks, data));
        self.blocks += 1;
    }

    fn append(&mut self, out: &[u8]) -> io::Result<()> {
        self.all_bytes.fetch_add(out.len() as u64, Relaxed);
        self.file.write_all(out)?;
        self.unsynced += out.len() as u64;
        if self.unsynced >= SYNC_INTERVAL_BYTES {
            self.unsynced = 0;
            self.file.sync_data()?;
        }
        Ok(())
    }
}

impl BlobWriter for FileWriter {
    fn write(&mut self, bytes: &[u8]) -> Result<(), StoreError> {
        let mut out =
            Vec::with_capacity((bytes.len() / BLOCK_BYTES + 1) * (BLOCK_BYTES + CHECKSUM_BYTES));
        let (filling, bytes) = bytes.split_at(bytes.len().min(BLOCK_BYTES - self.rest.len()));
        self.rest.extend_from_slice(filling);
        if self.rest.len() == BLOCK_BYTES {
            let mut block = std::mem::take(&mut self.rest);
            self.put_block(&block, &mut out);
            let (blocks, rest) = bytes.as_chunks::<BLOCK_BYTES>();
            block.clear();
            block.extend_from_slice(rest);
            self.rest = block;
            blocks
                .iter()
                .for_each(|block| self.put_block(block, &mut out));
        }
        self.append(&out).map_err(write_error)
    }

    fn finish(mut self: Box<Self>) -> Result<(), StoreError> {
        let (rest, mut out) = (std::mem::take(&mut self.rest), Vec::new());
        if !rest.is_empty() {
            self.put_block(&rest, &mut out);
        }
        self.append(&out)
            .and_then(|()| self.file.sync_data())
            .and_then(|()| sync_dir(&self.dir))
            .map_err(write_error)
    }
}

fn checksum(id: u64, block: u64, data: &[u8]) -> [u8; CHECKSUM_BYTES] {
    xxh3_64_with_seed(data, id ^ block.rotate_left(40)).to_be_bytes()
}

fn write_error(error: io::Error) -> StoreError {
    StoreError::NoSpace(format!("a large value cannot be written: {error}").into())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn written(dir: &tempfile::TempDir, pieces: &[usize]) -> (BlobFiles, Vec<u8>) {
        let blobs = BlobFiles::open(dir.path().to_owned(), Arc::default(), Arc::default()).unwrap();
        let all: Vec<u8> = (0..pieces.iter().sum())
            .map(|at: usize| (at % 251) as u8)
            .collect();
        let mut writer = blobs.create(7, all.len()).unwrap();
        let mut left = &all[..];
        for piece in pieces {
            writer.write(left.split_off(..*piece).unwrap()).unwrap();
        }
        writer.finish().unwrap();
        (blobs, all)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn reading_any_blob_range_returns_the_written_bytes(
            pieces in prop::collection::vec(prop_oneof![0..9usize, Just(BLOCK_BYTES), 0..3 * BLOCK_BYTES], 1..6),
            ends: [prop::sample::Index; 2],
        ) {
            let dir = tempfile::tempdir().unwrap();
            let (blobs, all) = written(&dir, &pieces);
            let [one, other] = ends.map(|end| end.index(all.len() + 1));
            let range = one.min(other)..one.max(other);
            prop_assert_eq!(blobs.read(7, range.clone()).unwrap(), &all[range]);
            prop_assert_eq!(blobs.read(7, 0..all.len()).unwrap(), &all[..]);
            prop_assert!(blobs.read(7, 0..all.len() + 1).is_err());
        }
    }

    #[test]
    fn flipped_bit_fails_only_reads_of_its_block() {
        let dir = tempfile::tempdir().unwrap();
        let (blobs, all) = written(&dir, &[3 * BLOCK_BYTES]);
        let mut raw = fs::read(blobs.path(7)).unwrap();
        raw[BLOCK_BYTES + CHECKSUM_BYTES + 5] ^= 1;
        fs::write(blobs.path(7), raw).unwrap();
        assert_eq!(blobs.read(7, 0..BLOCK_BYTES).unwrap(), all[..BLOCK_BYTES]);
        let spoiled = blobs.read(7, BLOCK_BYTES - 1..BLOCK_BYTES + 1);
        assert!(matches!(spoiled, Err(StoreError::Damaged(_))));
    }

    #[test]
    fn a_removed_blob_is_neither_listed_nor_counted() {
        let dir = tempfile::tempdir().unwrap();
        let (blobs, _) = written(&dir, &[10]);
        assert_eq!((blobs.list(), blobs.disk_bytes()), (Ok(vec![7]), 18));
        blobs.remove(7).and(blobs.remove(7)).unwrap();
        assert_eq!((blobs.list(), blobs.disk_bytes()), (Ok(Vec::new()), 0));
    }
}
