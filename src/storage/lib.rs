//! The storage engine: ordered byte keys and values in a few keyspaces, written in atomic batches.
//!
//! Writes go through the [`Committer`], which combines the changes of many callers into one [`Store::write`] and then wakes them.
//! Reads go directly to the [`Store`]. [`DiskStore`] and the simulator's [`MemoryStore`] pass the same test suite. [`HashTree`]
//! is the Merkle tree of a region that replicas compare; it is kept in memory and rebuilt with [`Store::visit`].
//!
//! Durability of the on-disk store:
//!
//! | | process crash | power failure |
//! |---|---|---|
//! | a completed buffered write | survives | survives if a sync followed it |
//! | a completed synced write, or one covered by a sync | survives | survives |
//! | a failed write | fully present or absent after reopening | the same |
//! | corruption | detected by checksum on read; in the WAL, on open | the same |
//!
//! Readers see rows. The store knows which rows of [`Space::Data`] belong to one key: it logs their changes as one list ([`edits`]),
//! and [packs](pack) a key into one stored row, or into blocks.
//!
//! This module does not interpret values (cells, clocks, Redis types) or decide when they may be deleted. Only the on-disk store
//! spawns threads; callers supply those for [`Committer::run`] and [`Committer::run_sync_loop`]. Only waiting for a commit is async. A
//! network thread may do point reads, and buffered writes while the store [`is ready`](Store::can_write_without_stall), but no other operations.

// The simulator runs this crate: see `clippy.toml`.
#![cfg_attr(not(test), warn(clippy::disallowed_types))]

pub mod aside;
pub mod backup;
mod blobs;
pub mod capacity;
mod closable;
mod committer;
mod damage;
mod disk;
mod disk_options;
mod disk_waits;
pub mod edits;
mod file_check;
pub mod format;
pub mod map;
pub mod memory;
mod memtable;
mod notes;
pub mod pack;
mod segment;
mod span;
mod staged;
#[cfg(test)]
mod suite;
mod tables;
pub mod tree;
pub mod wait_group;
mod waiters;
mod wal;

use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use bytes::Bytes;

pub use blobs::BlobWriter;
pub use blobs::Blobs;
pub use closable::ClosableStore;
pub use committer::{CommitTicket, CommitWait};
pub use committer::{Committer, SyncPolicy};
pub use damage::{DAMAGE_HELP, Damage, DamagedPart};
pub use disk::DiskStore;
pub use disk_options::DiskOptions;
pub use edits::{EditList, EditListWriter};
pub use file_check::StoreFileVerifier;
pub use format::Fingerprint;
pub use format::{FORMAT_VERSION, OpenError};
pub use memory::MemoryStore;
pub use notes::replay_notes;
pub use redynamo_base::store_error::StoreError;
pub use staged::StagedBatch;
pub use tree::HashTree;

use redynamo_base::limits;
use redynamo_base::limits::MAX_ROW_KEY_BYTES;

/// A key reserved in every keyspace for the store's own metadata.
pub(crate) const RESERVED_KEY: [u8; 16] = [0xff; 16];

/// An independently sorted keyspace. Names and numbers are part of the on-disk format, so only append new variants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Space {
    /// User data.
    Data = 0,
    /// Per-region metadata, and the log of clock updates.
    Clocks = 1,
    /// Writes kept for unreachable owners (hinted handoff).
    Hints = 2,
    /// Node metadata: identity, members and layouts.
    Node = 3,
    /// The bytes of large values.
    Pages = 4,
    /// The search indexes, which are derived from the data.
    Search = 5,
}

impl Space {
    /// All keyspaces in numeric order.
    pub const ALL: [Space; 6] = [
        Space::Data,
        Space::Clocks,
        Space::Hints,
        Space::Node,
        Space::Pages,
        Space::Search,
    ];

    /// Returns the keyspace's name on disk.
    pub fn name(self) -> &'static str {
        match self {
            Space::Data => "data",
            Space::Clocks => "clocks",
            Space::Hints => "hints",
            Space::Node => "node",
            Space::Pages => "pages",
            Space::Search => "search",
        }
    }
}

/// A write or deletion of one row, or the [`edits`] of a key's elements.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    pub space: Space,
    /// The row's key, at most [`MAX_ROW_KEY_BYTES`], not empty, not [`RESERVED_KEY`].
    pub key: Bytes,
    /// The row's new content, at most 4 GiB; `None` removes the row.
    pub value: Option<Bytes>,
    /// Whether `key` is a head row, and `value` an [`EditList`].
    pub is_edit_list: bool,
}

impl Change {
    pub fn put(space: Space, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        Change {
            space,
            key: key.into(),
            value: Some(value.into()),
            is_edit_list: false,
        }
    }

    /// Creates a deletion. The row need not exist.
    pub fn remove(space: Space, key: impl Into<Bytes>) -> Self {
        Change {
            space,
            key: key.into(),
            value: None,
            is_edit_list: false,
        }
    }

    /// Returns the size of the key and value in bytes.
    #[inline]
    pub fn size_bytes(&self) -> usize {
        self.key
            .len()
            .saturating_add(self.value.as_ref().map_or(0, Bytes::len))
    }

    /// Validates the key and the value's size. Stores call this before writing any part of a batch.
    pub fn validate(&self) -> Result<(), StoreError> {
        check_key(&self.key)?;
        if self.space == Space::Data && tables::is_block_row(&self.key) {
            return Err(StoreError::KeyReserved);
        }
        let key_len = self.key.len().saturating_sub(1);
        let too_long = |list: EditList| list.name_len_above(MAX_ROW_KEY_BYTES - key_len);
        if let Some(name_len) = self.edit_list().and_then(too_long) {
            return Err(StoreError::KeyLength(key_len + name_len));
        }
        match &self.value {
            Some(value) if u32::try_from(value.len()).is_err() => {
                Err(StoreError::ValueTooLong(value.len()))
            }
            _ => Ok(()),
        }
    }
}

/// Changes that are stored atomically. The last change to a row wins.
pub type Batch = Vec<Change>;

/// The durability of a batch when its write returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// The batch survives a process crash, but not necessarily a power failure.
    Buffered,
    /// The batch survives a power failure.
    Synced,
}

/// A store's resource usage and activity, for metrics. Unsupported fields are 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct StoreUsage {
    /// Bytes on disk, write-ahead log segments included.
    pub disk_bytes: u64,
    /// Bytes of the write-ahead log on disk.
    pub wal_bytes: u64,
    /// Segments of the write-ahead log.
    pub wal_segments: u64,
    /// The size of the unflushed rows in memtables, excluding their index.
    pub memtable_bytes: u64,
    /// The number of sealed WAL segments that await flushing.
    pub flushes_pending: u64,
    /// The number of sorted tables (SSTables) on disk.
    pub tables: u64,
    /// The temporary disk space that the next compaction needs before it deletes its input.
    pub merge_bytes: u64,
    /// Compaction is so far behind for lack of disk space that writes will soon block. Callers should refuse new writes.
    pub is_congested: bool,
    /// Compactions running now.
    pub compactions_running: u64,
    /// Compactions done since opening.
    pub compactions_done: u64,
    /// Time spent compacting since opening, in microseconds.
    pub compaction_micros: u64,
    /// Bytes in the block cache.
    pub cache_bytes: u64,
    /// The capacity of the block cache.
    pub cache_limit_bytes: u64,
    /// The memory that table indexes need outside the block cache.
    pub index_bytes: u64,
    /// The memory that the store was given for table indexes.
    pub index_limit_bytes: u64,
}

/// An ordered key-value store.
///
/// Keys sort bytewise. A batch is atomic across keyspaces, both in a crash and for a single `range` or `visit` call. Separate
/// calls may see different states. All methods may block on disk I/O.
pub trait Store: Send + Sync + 'static {
    /// Reads one row. The value may pin a larger buffer, so copy it before keeping it for long.
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, StoreError>;

    /// Calls `visit` with each row of `[from, to)` in key order until it breaks, without an allocation per row where the
    /// engine allows. An empty `to` means no upper end.
    fn visit(
        &self,
        space: Space,
        from: &[u8],
        to: &[u8],
        visit: &mut Visitor<'_>,
    ) -> Result<(), StoreError>;

    /// Like [`Store::visit`], for the head rows of [`Space::Data`] alone.
    fn visit_heads(
        &self,
        from: &[u8],
        to: &[u8],
        visit: &mut Visitor<'_>,
    ) -> Result<(), StoreError> {
        self.visit(
            Space::Data,
            from,
            to,
            &mut |row, value| match edits::split_element_row(row) {
                Some(_) => ControlFlow::Continue(()),
                None => visit(row, value),
            },
        )
    }

    /// Reads a head row of [`Space::Data`], with its key's elements if that costs little more.
    fn get_key(&self, head: &[u8]) -> Result<Option<StoredKey>, StoreError> {
        let elements = None;
        let head = self.get(Space::Data, head)?;
        Ok(head.map(|head| StoredKey { head, elements }))
    }

    /// Returns up to `limit` rows of `[from, to)` in key order. An empty `to` means no upper bound.
    fn range(&self, space: Space, from: &[u8], to: &[u8], limit: usize) -> RangeResult;

    /// Returns the last `limit` rows of `[from, to)` in descending order.
    fn range_back(&self, space: Space, from: &[u8], to: &[u8], limit: usize) -> RangeResult;

    /// Like `range` or `range_back`, but also stops once it has read [`max_page_bytes`].
    fn page(
        &self,
        space: Space,
        range: Range<&[u8]>,
        descends: bool,
        limit: usize,
    ) -> Result<StoredPage, StoreError> {
        let read = if descends {
            Self::range_back
        } else {
            Self::range
        };
        let rows = read(self, space, range.start, range.end, limit)?;
        StoredPage::from_rows(rows.into_iter().map(Ok), limit)
    }

    /// Iterates over a snapshot of `[from, to)`. The iterator pins its data on disk until it is dropped.
    fn iter_range(&self, space: Space, from: &[u8], to: &[u8]) -> RowIterator {
        match self.range(space, from, to, usize::MAX) {
            Ok(rows) => Box::new(rows.into_iter().map(Ok)),
            Err(error) => Box::new(std::iter::once(Err(error))),
        }
    }

    /// Iterates over a snapshot of `[from, to)` in descending key order.
    fn iter_range_back(&self, space: Space, from: &[u8], to: &[u8]) -> RowIterator {
        match self.range_back(space, from, to, usize::MAX) {
            Ok(rows) => Box::new(rows.into_iter().map(Ok)),
            Err(error) => Box::new(std::iter::once(Err(error))),
        }
    }

    /// Writes a batch atomically. Nothing is written if any change fails [`Change::validate`].
    fn write(&self, batch: Batch, durability: Durability) -> Result<(), StoreError>;

    /// Takes a snapshot of a keyspace for random access. The snapshot pins its data on disk until it is dropped.
    fn snapshot_keyspace(&self, space: Space) -> Result<Arc<dyn KeyspaceSnapshot>, StoreError> {
        let rows = self.range(space, b"", b"", usize::MAX)?;
        Ok(Arc::new(rows.into_iter().collect::<BTreeMap<_, _>>()))
    }

    /// Does the slow part of writing a large batch on the caller's thread, without blocking other writers.
    fn stage(&self, batch: Batch) -> Result<StagedBatch, StoreError> {
        batch.iter().try_for_each(Change::validate)?;
        Ok(StagedBatch(staged::Stage::Plain(batch)))
    }

    /// Atomically writes a batch prepared by this store's `stage`, followed by `batch`.
    fn write_staged(
        &self,
        staged: StagedBatch,
        batch: Batch,
        durability: Durability,
    ) -> Result<(), StoreError> {
        match staged.0 {
            staged::Stage::Plain(first) => self.write([first, batch].concat(), durability),
            staged::Stage::File(_) => Err(StoreError::Failed(
                "the batch was staged in a different store".into(),
            )),
        }
    }

    /// Returns the storage for values that are too large for a row.
    fn blobs(&self) -> Arc<dyn Blobs>;

    /// Returns the registry of corrupt data. It is always empty for a store without files.
    fn damage(&self) -> Arc<Damage> {
        Arc::default()
    }

    /// Begins to write the newest [format](FORMAT_VERSION), which the former release cannot read. Does nothing if it has begun.
    fn raise_format(&self) -> Result<(), StoreError> {
        Ok(())
    }

    /// Returns whether the store may hold what the former release cannot read.
    fn is_format_raised(&self) -> bool {
        true
    }

    /// Starts flushing the current WAL segment to tables even though it is not full.
    fn begin_flush(&self) {}

    /// Blocks until no full segment of the write-ahead log waits for its flush, or until the timeout.
    fn await_flushes(&self, _timeout: std::time::Duration) {}

    /// Returns whether a buffered write would proceed without waiting for a flush, and may thus run on a network thread.
    fn can_write_without_stall(&self) -> bool {
        true
    }

    /// Returns whether the latest lookups waited for the disk so long that further ones should not run on a network thread.
    fn has_slow_lookups(&self) -> bool {
        false
    }

    /// Returns whether some thread probably waits for the disk at this moment, and has handed its other tasks over.
    fn has_waiting_read(&self) -> bool {
        false
    }

    /// Makes all completed writes survive a power failure.
    fn sync(&self) -> Result<(), StoreError>;

    /// Reads the `MARK` file: a small durable value outside the database, by which a node detects that the database lost data.
    /// `None` if it was never set.
    fn mark(&self) -> Result<Option<Bytes>, StoreError>;

    /// Atomically and durably replaces the `MARK` file, by which a node detects that its database has lost data.
    fn set_mark(&self, value: &[u8]) -> Result<(), StoreError>;

    /// Returns an identifier of the machine and disk that hold the store: see rule 6 (amnesia).
    fn fingerprint(&self) -> Fingerprint;

    /// Returns the machine's boot id, or 0 if unknown. Unsynced writes are certain to survive a process restart only within the
    /// same boot.
    fn boot_id(&self) -> u128 {
        0
    }

    fn usage(&self) -> StoreUsage;

    /// Performs periodic maintenance and reports background failures. Call it about once a second, even on an idle node.
    fn run_maintenance(&self) -> Result<(), StoreError>;
}

/// The value of a head row, and perhaps all other rows of its key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredKey {
    pub head: Bytes,
    /// The bytes of a [run](pack::PackedRun).
    pub elements: Option<Bytes>,
}

/// A read-only snapshot of one keyspace.
pub trait KeyspaceSnapshot: Send + Sync {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError>;

    /// Returns the rows of `[from, to)` in key order.
    fn iter_range(&self, from: &[u8], to: &[u8]) -> RowIterator;

    fn range(&self, from: &[u8], to: &[u8]) -> RangeResult {
        self.iter_range(from, to).collect()
    }
}

impl KeyspaceSnapshot for BTreeMap<Bytes, Bytes> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        Ok(BTreeMap::get(self, key).cloned())
    }

    fn iter_range(&self, from: &[u8], to: &[u8]) -> RowIterator {
        let rows = BTreeMap::range(self, Bytes::copy_from_slice(from)..);
        let rows = rows.take_while(|(key, _)| key[..] < *to);
        Box::new(Vec::from_iter(rows.map(|(key, raw)| Ok((key.clone(), raw.clone())))).into_iter())
    }
}

/// A lazy iterator over sorted rows.
pub type RowIterator = Box<dyn Iterator<Item = RowResult> + Send>;

/// A row's key and value, or the error that prevented reading them.
pub type RowResult = Result<(Bytes, Bytes), StoreError>;

/// The size at which a page of rows ends early. Unit tests use a small one, to check that all readers continue after a short page.
#[inline]
pub fn max_page_bytes() -> usize {
    if cfg!(test) || limits::are_shrunk() {
        2_000
    } else {
        1 << 20
    }
}

/// The first rows of a range.
#[derive(Default)]
pub struct StoredPage {
    pub rows: Vec<(Bytes, Bytes)>,
    /// The key of the last row, if more rows may follow.
    pub stopped_at: Option<Bytes>,
}

impl StoredPage {
    fn from_rows(rows: impl Iterator<Item = RowResult>, limit: usize) -> Result<Self, StoreError> {
        let (mut page, mut bytes) = (StoredPage::default(), 0);
        for row in rows.take(limit) {
            let (key, value) = row?;
            bytes += key.len() + value.len();
            let is_full = page.rows.len() + 1 == limit || bytes >= max_page_bytes();
            page.stopped_at = is_full.then(|| Bytes::copy_from_slice(&key));
            page.rows.push((key, value));
            if is_full {
                break;
            }
        }
        Ok(page)
    }
}

/// The rows of a range as (key, value), or the error that ended the read.
pub type RangeResult = Result<Vec<(Bytes, Bytes)>, StoreError>;

/// The callback of [`Store::visit`], which receives a key and a value.
pub type Visitor<'a> = dyn FnMut(&[u8], &[u8]) -> ControlFlow<()> + 'a;

/// Rejects empty, oversized and reserved keys.
fn check_key(key: &[u8]) -> Result<(), StoreError> {
    if key.is_empty() || key.len() > MAX_ROW_KEY_BYTES {
        return Err(StoreError::KeyLength(key.len()));
    }
    if key == RESERVED_KEY {
        Err(StoreError::KeyReserved)
    } else {
        Ok(())
    }
}
