//! Large values, kept outside of their rows.
//!
//! ```text
//! row of a key:  version ─▶ Paged { id, length, extents } ─┬▶ rows in the space `pages`: see `layout`
//!                                                          └▶ blobs: see `blob`
//! ```
//!
//! Pages are a local storage format for a version, and have no dots. Each page belongs to one version, and changes only in the
//! batch that changes the version's row. So a version is replaced, kept as a sibling, expired and synced as a whole, and only
//! rule 13 (patches) concerns pages. A patch supersedes its base version, and may therefore overwrite the base's pages.
//!
//! Under the region's lock, a value is read from the store, overlaid with uncommitted pages. A reader that continues without the
//! lock first [opens](LargeValueStore::open) a snapshot.
//!
//! Live versions never share pages: siblings and copies are rare, and reference counting would slow every write.

mod blob;
mod frozen;
mod layout;
mod paging;
mod pieces;
mod reclaim;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;

pub(crate) use self::blob::NewBlob;
use self::blob::{Blob, BlobStore, BlobTable};
pub(super) use self::frozen::PagesSnapshot;
pub use self::frozen::load_paged_values;
use self::layout::{PageRows, PageSource};
pub(super) use self::paging::PageChanges;
use self::reclaim::DeletedLargeValues;
use redynamo_base::kind::{Kind, RowTag};
use redynamo_base::memory::Budget;
use redynamo_causality::StringData;
use redynamo_causality::text::{LargeString, PagedString};
use redynamo_model::text::{load_without_memory_budget, split_range};
use redynamo_model::{Fault, RowKey, SizeThresholds};
use redynamo_storage::{CommitTicket, Committer, Damage, DamagedPart, Space, Store};

pub struct LargeValueStore {
    store: Arc<dyn Store>,
    committer: Committer,
    sizes: SizeThresholds,
    budget: Arc<Budget>,
    next_id: AtomicU64,
    pending: Mutex<UncommittedPages>,
    blob_store: Arc<BlobStore>,
    blobs: Mutex<BlobTable>,
    /// Blobs written in advance for large command arguments, keyed by the argument's address and length.
    prepared: Mutex<BTreeMap<(usize, usize), Arc<Blob>>>,
    garbage: Mutex<DeletedLargeValues>,
    damage: Arc<Damage>,
}

/// Pages that were submitted to storage and may not be committed yet.
#[derive(Default)]
struct UncommittedPages {
    rows: BTreeMap<Bytes, (Option<Bytes>, CommitTicket)>,
    order: VecDeque<(CommitTicket, Bytes)>,
}

/// A guard for a blob file that was written in advance for the large value `bytes`. While the guard lives, storing that value
/// reuses the file.
pub struct PreparedBlob {
    pages: Arc<LargeValueStore>,
    bytes: Bytes,
}

impl LargeValueStore {
    /// Creates the storage for large values. Their ids count up from `first_id`, which must be random to differ between runs.
    pub(super) fn new(
        store: Arc<dyn Store>,
        committer: Committer,
        sizes: SizeThresholds,
        first_id: u64,
    ) -> LargeValueStore {
        LargeValueStore {
            blob_store: BlobStore::new(&*store),
            damage: store.damage(),
            store,
            committer,
            sizes,
            budget: Arc::default(),
            next_id: AtomicU64::new(first_id),
            pending: Mutex::default(),
            blobs: Mutex::default(),
            prepared: Mutex::default(),
            garbage: Mutex::default(),
        }
    }

    /// Returns the size thresholds at which values move into pages and blobs.
    pub fn size_thresholds(&self) -> SizeThresholds {
        self.sizes
    }

    /// Returns this node's memory budget for large data in transit.
    pub fn memory_budget(&self) -> &Arc<Budget> {
        &self.budget
    }

    pub(super) fn known_damage(&self) -> &Damage {
        &self.damage
    }

    /// Returns the parts of a stored value that are known to be damaged.
    pub(super) fn damaged_parts(&self, text: &StringData) -> Vec<DamagedPart> {
        let Some(paged) = text.as_paged() else {
            return Vec::new();
        };
        let ids = paged.extents.iter().map(|it| it.blob).chain([paged.id]);
        let parts = ids.map(DamagedPart::Value);
        parts.filter(|part| self.damage.has(part)).collect()
    }

    /// Starts writing a blob of `len` bytes. Blocks.
    pub fn new_blob(&self, len: usize) -> Result<NewBlob, Fault> {
        self.committer.add_bulk_bytes(len);
        NewBlob::begin(&self.blob_store, self.new_id(), len)
    }

    /// Returns whether `bytes` is large enough for a blob and has none yet. If so, write it in advance, to avoid writing the
    /// blob under the region's lock.
    #[inline]
    pub fn needs_new_blob(&self, bytes: &Bytes) -> bool {
        bytes.len() >= self.sizes.blob
            && !self
                .prepared
                .lock()
                .contains_key(&buffer_address_and_len(bytes))
    }

    /// Writes the blob for bytes that a command is about to store. Blocks.
    pub fn write_blob_in_advance(self: &Arc<Self>, bytes: Bytes) -> Result<PreparedBlob, Fault> {
        let blob = self.get_or_write_blob(&bytes.clone().into())?;
        self.prepared
            .lock()
            .insert(buffer_address_and_len(&bytes), blob);
        let pages = self.clone();
        Ok(PreparedBlob { pages, bytes })
    }

    /// Converts part of a new value for sending in a delta: into a blob, which peers fetch from disk, if it is large enough, and
    /// otherwise into bytes in memory. Returns `None` if no conversion is needed.
    pub(super) fn convert_piece_for_sending(
        &self,
        piece: &StringData,
    ) -> Result<Option<StringData>, Fault> {
        match piece.as_large() {
            _ if piece.len() >= self.sizes.blob => Ok(Some(StringData::from_source(
                self.get_or_write_blob(piece)?,
            ))),
            Some(LargeString::Open(_)) => Ok(Some(load_without_memory_budget(piece)?.into())),
            _ => Ok(None),
        }
    }

    /// Reads a range of a value. The caller must hold the region's lock.
    pub(super) fn read(&self, paged: &PagedString, range: Range<usize>) -> Result<Bytes, Fault> {
        layout::read(self, paged, range)
    }

    /// Returns a snapshot handle for one value, which keeps only that value's blobs alive. The caller must hold the region's
    /// lock.
    pub(super) fn snapshot_value(&self, paged: &PagedString) -> Result<StringData, Fault> {
        let (all, mut blobs) = (self.blob_table(), BlobTable::default());
        for extent in &paged.extents {
            blobs.add(all.get(extent.blob)?);
        }
        let pending = self.uncommitted_pages_in(&layout::value_key_range(paged.id));
        let has_rows = paged.has_pages || paged.has_sectors;
        let stored = has_rows.then(|| self.store.snapshot_keyspace(Space::Pages));
        let frozen = PagesSnapshot {
            stored: stored.transpose()?,
            pending,
            blobs,
            damage: self.damage.clone(),
        };
        Ok(Arc::new(frozen).open_paged_value(paged))
    }

    /// Returns a snapshot of all paged values of a region whose lock the caller holds.
    pub(super) fn snapshot(&self) -> Result<Arc<PagesSnapshot>, Fault> {
        let pending = self.uncommitted_pages_in(&(Bytes::new()..Bytes::from_static(&[u8::MAX])));
        Ok(Arc::new(PagesSnapshot {
            stored: Some(self.store.snapshot_keyspace(Space::Pages)?),
            pending,
            blobs: self.blob_table(),
            damage: self.damage.clone(),
        }))
    }

    /// Updates the in-memory state for page changes that were submitted with `ticket`.
    #[inline]
    pub(super) fn record_submitted_changes(&self, changes: PageChanges, ticket: CommitTicket) {
        if changes.is_empty() {
            return;
        }
        let committed = self.committer.committed();
        let mut pending = self.pending.lock();
        pending.drop_committed(committed);
        if ticket > committed {
            for (key, row) in changes.rows {
                pending.order.push_back((ticket, key.clone()));
                pending.rows.insert(key, (row, ticket));
            }
        }
        drop(pending);
        let mut blobs = self.blobs.lock();
        changes.adopted.into_iter().for_each(|blob| blobs.add(blob));
        let released = changes.released.into_iter();
        let released: Vec<_> = released.filter_map(|id| blobs.release(id)).collect();
        drop(blobs);
        if !released.is_empty() || !changes.deleted.is_empty() {
            self.garbage.lock().add(released, changes.deleted, ticket);
        }
    }

    fn new_id(&self) -> u64 {
        self.next_id.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns a blob with the bytes of `text`. Blocks to write one if none exists.
    fn get_or_write_blob(&self, text: &StringData) -> Result<Arc<Blob>, Fault> {
        let known = match text {
            StringData::Whole(bytes) => self
                .prepared
                .lock()
                .get(&buffer_address_and_len(bytes))
                .cloned(),
            large => Blob::backing_blob_of(large, &self.blob_store),
        };
        if let Some(blob) = known {
            return Ok(blob);
        }
        let mut blob = self.new_blob(text.len())?;
        for part in split_range(0..text.len(), self.sizes.part) {
            blob.write(&text.read(part)?)?;
        }
        blob.finish_as_blob()
    }

    /// Returns the possibly uncommitted pages of a range. Call it before reading the store, so that a page committed in between
    /// is not missed.
    fn uncommitted_pages_in(&self, keys: &Range<Bytes>) -> PageRows {
        let latest = self.latest_readable_ticket();
        let pending = self.pending.lock();
        let rows = pending.rows.range::<Bytes, _>(&keys.start..&keys.end);
        rows.filter(|(_, (_, ticket))| *ticket <= latest)
            .map(|(key, (row, _))| (key.clone(), row.clone()))
            .collect()
    }

    /// Returns the ticket of the latest write that reads may see. After a commit failure, only committed writes are visible.
    fn latest_readable_ticket(&self) -> CommitTicket {
        if self.committer.has_failed() {
            self.committer.committed()
        } else {
            CommitTicket(u64::MAX)
        }
    }
}

impl PageSource for LargeValueStore {
    fn get(&self, key: &Bytes) -> Result<Option<Bytes>, Fault> {
        let pending = self.pending.lock().rows.get(key).cloned();
        match pending.filter(|(_, ticket)| *ticket <= self.latest_readable_ticket()) {
            Some((row, _)) => Ok(row),
            None => Ok(self.store.get(Space::Pages, key)?),
        }
    }

    fn range(&self, from: &Bytes, to: &Bytes) -> Result<Vec<(Bytes, Bytes)>, Fault> {
        let pending = self.uncommitted_pages_in(&(from.clone()..to.clone()));
        let stored = self.store.range(Space::Pages, from, to, usize::MAX);
        Ok(layout::merge_pending(stored?, pending.iter()))
    }

    fn known_damage(&self) -> &Damage {
        &self.damage
    }

    fn blob_table(&self) -> BlobTable {
        self.blobs.lock().clone()
    }
}

impl UncommittedPages {
    fn drop_committed(&mut self, committed: CommitTicket) {
        while let Some((ticket, key)) = self.order.front().filter(|(it, _)| *it <= committed) {
            if self.rows.get(key).is_some_and(|(_, last)| last == ticket) {
                self.rows.remove(key);
            }
            self.order.pop_front();
        }
    }
}

impl Drop for PreparedBlob {
    fn drop(&mut self) {
        let buffer = buffer_address_and_len(&self.bytes);
        self.pages.prepared.lock().remove(&buffer);
    }
}

/// Returns whether a row can hold a client's large value. All other rows are small, and never have pages.
pub(super) fn may_be_paged(row: &[u8]) -> bool {
    RowKey::tag_and_element(row).is_some_and(|(tag, _)| may_have_pages(tag))
}

pub(super) fn may_have_pages(tag: RowTag) -> bool {
    let holders = [
        RowTag::HEAD,
        Kind::Hash.tag(),
        Kind::List.tag(),
        Kind::Stream.tag(),
        Kind::Json.tag(),
    ];
    holders.contains(&tag)
}

/// Returns a buffer's address and length, which identify it for as long as it is alive.
#[inline]
fn buffer_address_and_len(bytes: &Bytes) -> (usize, usize) {
    (bytes.as_ptr().addr(), bytes.len())
}

#[cfg(test)]
mod tests;
