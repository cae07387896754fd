//! Large values, kept outside of their rows.
//!
//! ```text
//! row of a key:  version ─▶ Paged { id, length, extents } ─┬▶ rows in the space `pages`: see `layout`
//!                                                          └▶ blobs: see `blob`
//! ```
//!
//! Pages are this replica's own way to store a version, and have no dots. A version owns its pages alone, and they change
//! only in the batch that changes its row. So a version is replaced, kept as a sibling, expired and synced as a whole, and
//! rule 13 (patches) is all that causality knows of pages. A patch supersedes its base, and so may write into the base's pages.
//!
//! Under its region's lock a text is read from the store, below what is on its way there. Any other reader first
//! [opens](Pages::open) it.
//!
//! Deliberately absent: pages that two live versions share. Siblings and copies are rare, and counting references would
//! cost every write.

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

pub use self::blob::NewBlob;
use self::blob::{Blob, BlobStore, BlobTable};
pub(super) use self::frozen::FrozenPages;
pub use self::frozen::load_stored;
use self::layout::{PageRows, PageSource};
pub(super) use self::paging::PageChanges;
use self::reclaim::Garbage;
use crate::base::kind::{Kind, Tag};
use crate::causality::Text;
use crate::causality::text::{LargeText, Paged};
use crate::memory::Budget;
use crate::model::text::{load_open, parts_of};
use crate::model::{Fault, RowKey, TextSizes};
use crate::storage::{Committer, Damage, DamagedPart, Space, Store, StoreError, Ticket};

/// The pages and blobs of a replica.
pub struct Pages {
    store: Arc<dyn Store>,
    committer: Committer,
    sizes: TextSizes,
    budget: Arc<Budget>,
    next_id: AtomicU64,
    pending: Mutex<Pending>,
    blob_store: Arc<BlobStore>,
    blobs: Mutex<BlobTable>,
    /// Blobs that were written ahead for arguments, by the place of those in memory.
    prepared: Mutex<BTreeMap<(usize, usize), Arc<Blob>>>,
    garbage: Mutex<Garbage>,
    damage: Arc<Damage>,
}

/// Rows that were submitted, and that the store may not have yet.
#[derive(Default)]
struct Pending {
    rows: BTreeMap<Bytes, (Option<Bytes>, Ticket)>,
    order: VecDeque<(Ticket, Bytes)>,
}

/// As long as it lives, storing these very bytes takes no time.
pub struct Prepared {
    pages: Arc<Pages>,
    bytes: Bytes,
}

impl Pages {
    /// Ids count up from `first_id`, which is random: no two lives of a directory give the same.
    pub(super) fn new(
        store: Arc<dyn Store>,
        committer: Committer,
        sizes: TextSizes,
        first_id: u64,
    ) -> Pages {
        Pages {
            blob_store: BlobStore::of(&*store),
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

    /// The sizes at which texts change their form.
    pub fn sizes(&self) -> TextSizes {
        self.sizes
    }

    /// The memory that large things in flight may take on this node.
    pub fn budget(&self) -> &Arc<Budget> {
        &self.budget
    }

    /// What is known to be damaged in the store.
    pub(super) fn damage(&self) -> &Damage {
        &self.damage
    }

    /// The parts of a stored text that are known to be damaged.
    pub(super) fn damaged_parts(&self, text: &Text) -> Vec<DamagedPart> {
        let Some(paged) = text.paged() else {
            return Vec::new();
        };
        let ids = paged.extents.iter().map(|it| it.blob).chain([paged.id]);
        let parts = ids.map(DamagedPart::Value);
        parts.filter(|part| self.damage.has(part)).collect()
    }

    /// Begins a blob. Blocks.
    pub fn new_blob(&self, len: usize) -> Result<NewBlob, Fault> {
        NewBlob::begin(&self.blob_store, self.new_id(), len)
    }

    /// Whether storing these bytes would have to write a blob under the region's lock.
    #[inline]
    pub fn needs_preparing(&self, bytes: &Bytes) -> bool {
        bytes.len() >= self.sizes.blob && !self.prepared.lock().contains_key(&place(bytes))
    }

    /// Writes the blob for bytes that a command is about to store. Blocks.
    pub fn prepare(self: &Arc<Self>, bytes: Bytes) -> Result<Prepared, Fault> {
        let blob = self.blob_of(&bytes.clone().into())?;
        self.prepared.lock().insert(place(&bytes), blob);
        let pages = self.clone();
        Ok(Prepared { pages, bytes })
    }

    /// The form in which a piece of a new version leaves in a delta, if that is another: a blob if it is large enough,
    /// which peers then fetch from the disk, or else whole.
    pub(super) fn to_send(&self, piece: &Text) -> Result<Option<Text>, Fault> {
        match piece.large() {
            _ if piece.len() >= self.sizes.blob => Ok(Some(Text::open(self.blob_of(piece)?))),
            Some(LargeText::Open(_)) => Ok(Some(load_open(piece)?.into())),
            _ => Ok(None),
        }
    }

    /// Reads a range of a text whose region's lock is held.
    pub(super) fn read(&self, paged: &Paged, range: Range<usize>) -> Result<Bytes, Fault> {
        layout::read(self, paged, range)
    }

    /// Opens a text whose region's lock is held. It keeps no more from being deleted than it needs.
    pub(super) fn open(&self, paged: &Paged) -> Result<Text, Fault> {
        let (all, mut blobs) = (self.blobs(), BlobTable::default());
        for extent in &paged.extents {
            blobs.add(all.get(extent.blob)?);
        }
        let pending = self.pending_in(&layout::all_keys(paged.id));
        let has_rows = paged.has_pages || paged.has_sectors;
        let stored = has_rows.then(|| self.store.freeze(Space::Pages));
        let frozen = FrozenPages {
            stored: stored.transpose().map_err(store_fault)?,
            pending,
            blobs,
            damage: self.damage.clone(),
        };
        Ok(Arc::new(frozen).open(paged))
    }

    /// All texts of a region whose lock is held, as they are now.
    pub(super) fn freeze(&self) -> Result<Arc<FrozenPages>, Fault> {
        let pending = self.pending_in(&(Bytes::new()..Bytes::from_static(&[u8::MAX])));
        Ok(Arc::new(FrozenPages {
            stored: Some(self.store.freeze(Space::Pages).map_err(store_fault)?),
            pending,
            blobs: self.blobs(),
            damage: self.damage.clone(),
        }))
    }

    /// Takes changes into memory that the committer has under `ticket`.
    #[inline]
    pub(super) fn submitted(&self, changes: PageChanges, ticket: Ticket) {
        if changes.is_empty() {
            return;
        }
        let committed = self.committer.committed();
        let mut pending = self.pending.lock();
        pending.forget_until(committed);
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
            self.garbage.lock().note(released, changes.deleted, ticket);
        }
    }

    fn new_id(&self) -> u64 {
        self.next_id.fetch_add(1, Ordering::Relaxed)
    }

    /// A blob with the bytes of a text that is whole or open. Blocks, unless there is one.
    fn blob_of(&self, text: &Text) -> Result<Arc<Blob>, Fault> {
        let known = match text {
            Text::Whole(bytes) => self.prepared.lock().get(&place(bytes)).cloned(),
            large => Blob::of(large, &self.blob_store),
        };
        if let Some(blob) = known {
            return Ok(blob);
        }
        let mut blob = self.new_blob(text.len())?;
        for part in parts_of(0..text.len(), self.sizes.part) {
            blob.write(&text.read(part)?)?;
        }
        blob.finish_blob()
    }

    /// The rows of a range that the store may not have yet. They are read before the store is: one that is forgotten here
    /// in between is there.
    fn pending_in(&self, keys: &Range<Bytes>) -> PageRows {
        let latest = self.latest();
        let pending = self.pending.lock();
        let rows = pending.rows.range::<Bytes, _>(&keys.start..&keys.end);
        rows.filter(|(_, (_, ticket))| *ticket <= latest)
            .map(|(key, (row, _))| (key.clone(), row.clone()))
            .collect()
    }

    /// The latest submission that reads may see. After a failure, that is the last committed one.
    fn latest(&self) -> Ticket {
        if self.committer.has_failed() {
            self.committer.committed()
        } else {
            Ticket(u64::MAX)
        }
    }
}

impl PageSource for Pages {
    fn get(&self, key: &Bytes) -> Result<Option<Bytes>, Fault> {
        let pending = self.pending.lock().rows.get(key).cloned();
        match pending.filter(|(_, ticket)| *ticket <= self.latest()) {
            Some((row, _)) => Ok(row),
            None => self.store.get(Space::Pages, key).map_err(store_fault),
        }
    }

    fn range(&self, from: &Bytes, to: &Bytes) -> Result<Vec<(Bytes, Bytes)>, Fault> {
        let pending = self.pending_in(&(from.clone()..to.clone()));
        let stored = self.store.range(Space::Pages, from, to, usize::MAX);
        Ok(layout::merged(stored.map_err(store_fault)?, pending.iter()))
    }

    fn damage(&self) -> &Damage {
        &self.damage
    }

    fn blobs(&self) -> BlobTable {
        self.blobs.lock().clone()
    }
}

impl Pending {
    fn forget_until(&mut self, committed: Ticket) {
        while let Some((ticket, key)) = self.order.front().filter(|(it, _)| *it <= committed) {
            if self.rows.get(key).is_some_and(|(_, last)| last == ticket) {
                self.rows.remove(key);
            }
            self.order.pop_front();
        }
    }
}

impl Drop for Prepared {
    fn drop(&mut self) {
        self.pages.prepared.lock().remove(&place(&self.bytes));
    }
}

/// Whether a row holds what a client stored. All others are small, and are read without asking for pages.
pub(super) fn may_be_paged(row: &[u8]) -> bool {
    let holders = [
        Tag::HEAD,
        Kind::Hash.tag(),
        Kind::List.tag(),
        Kind::Stream.tag(),
        Kind::Json.tag(),
    ];
    RowKey::split(row).is_some_and(|(tag, _)| holders.contains(&tag))
}

/// Tells bytes apart from all others for as long as they are held.
fn place(bytes: &Bytes) -> (usize, usize) {
    (bytes.as_ptr().addr(), bytes.len())
}

fn store_fault(error: StoreError) -> Fault {
    Fault::Store(error.to_string())
}

#[cfg(test)]
mod tests;
