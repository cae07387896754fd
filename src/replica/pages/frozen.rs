//! Snapshots of paged values, for readers that continue after the region's lock is released.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::blob::BlobTable;
use super::layout::{self, PageRows, PageSource};
use redynamo_causality::text::{PagedString, StringReadError, TextSource};
use redynamo_causality::{Cell, StringData};
use redynamo_model::Fault;
use redynamo_model::text::load_without_memory_budget;
use redynamo_storage::{Damage, KeyspaceSnapshot, Space, Store};

/// A snapshot of a region's paged values, taken under its lock.
pub(crate) struct PagesSnapshot {
    /// A snapshot of the store's pages; `None` if only blobs will be read.
    pub(super) stored: Option<Arc<dyn KeyspaceSnapshot>>,
    pub(super) pending: PageRows,
    pub(super) blobs: BlobTable,
    pub(super) damage: Arc<Damage>,
}

struct SnapshotString {
    pages: Arc<PagesSnapshot>,
    paged: PagedString,
}

impl PagesSnapshot {
    /// Returns a handle that reads a value from this snapshot.
    pub(crate) fn open_paged_value(self: &Arc<Self>, paged: &PagedString) -> StringData {
        StringData::from_source(Arc::new(SnapshotString {
            pages: self.clone(),
            paged: paged.clone(),
        }))
    }

    /// Loads a cell's paged values into memory. Values of at least `min_streamed_bytes` bytes become read handles instead.
    pub(crate) fn load_or_stream_paged_values(
        self: &Arc<Self>,
        cell: &mut Cell,
        min_streamed_bytes: usize,
    ) -> Result<(), Fault> {
        for text in cell.value_data_mut() {
            if let Some(open) = text.as_paged().map(|paged| self.open_paged_value(paged)) {
                *text = if open.len() < min_streamed_bytes {
                    load_without_memory_budget(&open)?.into()
                } else {
                    open
                };
            }
        }
        Ok(())
    }
}

/// Loads a cell's paged values into memory, reading only their pages from `store`, which must not change meanwhile.
pub fn load_paged_values(store: &dyn Store, cell: &mut Cell) -> Result<(), Fault> {
    if !cell.has_large_value() {
        return Ok(());
    }
    let mut blobs = BlobTable::default();
    blobs.add_references(cell, &super::blob::BlobStore::new(store));
    let damage = store.damage();
    let pages = StoredPages {
        store,
        blobs,
        damage,
    };
    for text in cell.value_data_mut() {
        if let Some(paged) = text.as_paged() {
            *text = layout::read(&pages, paged, 0..paged.len)?.into();
        }
    }
    Ok(())
}

struct StoredPages<'a> {
    store: &'a dyn Store,
    blobs: BlobTable,
    damage: Arc<Damage>,
}

impl PageSource for StoredPages<'_> {
    fn get(&self, key: &Bytes) -> Result<Option<Bytes>, Fault> {
        Ok(self.store.get(Space::Pages, key)?)
    }

    fn range(&self, from: &Bytes, to: &Bytes) -> Result<Vec<(Bytes, Bytes)>, Fault> {
        Ok(self.store.range(Space::Pages, from, to, usize::MAX)?)
    }

    fn known_damage(&self) -> &Damage {
        &self.damage
    }

    fn blob_table(&self) -> BlobTable {
        self.blobs.clone()
    }
}

impl PageSource for PagesSnapshot {
    fn get(&self, key: &Bytes) -> Result<Option<Bytes>, Fault> {
        match (self.pending.get(key), &self.stored) {
            (Some(row), _) => Ok(row.clone()),
            (None, Some(stored)) => Ok(stored.get(key)?),
            (None, None) => Ok(None),
        }
    }

    fn range(&self, from: &Bytes, to: &Bytes) -> Result<Vec<(Bytes, Bytes)>, Fault> {
        let stored = self.stored.as_ref().map(|stored| stored.range(from, to));
        let stored = stored.transpose()?.unwrap_or_default();
        let pending = self.pending.range::<Bytes, _>(from..to);
        Ok(layout::merge_pending(stored, pending))
    }

    fn known_damage(&self) -> &Damage {
        &self.damage
    }

    fn blob_table(&self) -> BlobTable {
        self.blobs.clone()
    }
}

impl TextSource for SnapshotString {
    fn size(&self) -> usize {
        self.paged.len
    }

    fn read(&self, range: Range<usize>) -> Result<Bytes, StringReadError> {
        layout::read(&*self.pages, &self.paged, range)
            .map_err(|fault| StringReadError::Store(fault.to_string()))
    }
}
