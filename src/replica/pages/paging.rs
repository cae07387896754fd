//! Writes a row's large values into pages, and frees the pages of removed values.

use std::sync::Arc;

use bytes::Bytes;
use smallvec::SmallVec;

use super::blob::{Blob, BlobTable};
use super::layout::{
    self, PAGE_BYTES, PageRows, PageSource, SECTOR_BYTES, deletion_marker_key, page_key, sector_key,
};
use super::{LargeValueStore, may_be_paged};
use redynamo_causality::text::{Extent, LargeString, PagedString, Patch, copy_overlap};
use redynamo_causality::{Cell, CellRef, Dot, StringData};
use redynamo_model::Fault;
use redynamo_model::text::load_without_memory_budget;
use redynamo_storage::{Change, Damage, Space};

/// If a deleted value has at most this many pages and no sectors, its pages are removed in the same write batch. Otherwise they
/// are removed later, in the background.
const MAX_PAGES_REMOVED_INLINE: usize = 128;

/// The page and blob changes of one batch. They take effect in [`LargeValueStore::record_submitted_changes`].
#[derive(Default)]
pub(crate) struct PageChanges {
    pub(super) rows: PageRows,
    pub(super) adopted: Vec<Arc<Blob>>,
    pub(super) released: Vec<u64>,
    /// The ids of deleted values whose pages [`LargeValueStore::reclaim`] removes later.
    pub(super) deleted: Vec<u64>,
}

impl PageChanges {
    pub(crate) fn is_empty(&self) -> bool {
        self.rows.is_empty() && self.adopted.is_empty() && self.released.is_empty()
    }

    pub(crate) fn to_store_changes(&self) -> impl Iterator<Item = Change> {
        self.rows.iter().map(|(key, value)| Change {
            space: Space::Pages,
            key: key.clone(),
            value: value.clone(),
            is_edit_list: false,
        })
    }

    /// Frees the pages and blobs of all values in a stored cell.
    pub(crate) fn free_pages_of_cell(&mut self, stored: &Cell) {
        let all = stored.value_data().filter_map(StringData::as_paged);
        all.for_each(|paged| self.free(paged));
    }

    fn free(&mut self, paged: &PagedString) {
        self.released
            .extend(paged.extents.iter().map(|extent| extent.blob));
        if paged.has_sectors || paged.has_pages && paged.len > MAX_PAGES_REMOVED_INLINE * PAGE_BYTES
        {
            self.rows
                .insert(deletion_marker_key(paged.id), Some(Bytes::new()));
            self.deleted.push(paged.id);
        } else if paged.has_pages {
            let pages = (0..paged.len).step_by(PAGE_BYTES);
            self.rows
                .extend(pages.map(|page| (page_key(paged.id, page), None)));
        }
    }
}

/// Writes pages of large values into `changes`. Its reads see those uncommitted changes on top of the stored pages.
struct PageWriter<'a> {
    pages: &'a LargeValueStore,
    changes: &'a mut PageChanges,
}

impl LargeValueStore {
    /// Returns whether a cell has a large value, which [`LargeValueStore::move_large_values_to_pages`] must process.
    #[inline]
    pub(crate) fn needs_paging<'c>(&self, cell: impl Into<CellRef<'c>>) -> bool {
        cell.into().has_value_above(self.sizes.paged)
    }

    /// Moves the large values of `cell` into pages. `stored` is the row's current cell, including hidden versions. A surviving
    /// version keeps its pages, a patch takes over those of its base, and all other pages are freed.
    pub(crate) fn move_large_values_to_pages(
        &self,
        changes: &mut PageChanges,
        (row, stored): (&Bytes, &Cell),
        cell: &mut Arc<Cell>,
    ) -> Result<(), Fault> {
        let mut going: SmallVec<Dot, 2> =
            stored.dots().filter(|it| !cell.contains_dot(*it)).collect();
        let mut writer = PageWriter {
            pages: self,
            changes,
        };
        for (dot, text) in Arc::make_mut(cell).dots_and_value_data_mut() {
            if let Some(kept) = stored
                .value_data_of(dot)
                .filter(|kept| kept.as_paged().is_some())
            {
                if !text.is_directly_readable() || self.damaged_parts(kept).is_empty() {
                    *text = kept.clone();
                    continue;
                }
                // The new bytes repair a damaged copy of this version, so free the old pages.
                going.push(dot);
            }
            let mut paged = PagedString::new(self.new_id());
            match (text.as_large(), may_be_paged(row)) {
                (None, false) => continue,
                (None, true) if text.len() <= self.sizes.paged => continue,
                (None | Some(LargeString::Open(_)), true) => writer.write(&mut paged, 0, text)?,
                (Some(LargeString::Patch(patch)), true) => {
                    let base = patch.base.map(|base| {
                        let at = going.iter().position(|dot| *dot == base);
                        at.and_then(|at| stored.value_data_of(going.swap_remove(at)))
                            .ok_or_else(|| Fault::NoBase(row.clone()))
                    });
                    writer.patch(&mut paged, base.transpose()?, patch)?;
                }
                _ => {
                    return Err(Fault::Store(
                        "a large value cannot be stored because its contents are not loaded".into(),
                    ));
                }
            }
            *text = LargeString::Paged(paged).into();
        }
        let gone = going
            .into_iter()
            .filter_map(|dot| stored.value_data_of(dot));
        gone.filter_map(StringData::as_paged)
            .for_each(|paged| changes.free(paged));
        Ok(())
    }
}

impl PageWriter<'_> {
    fn patch(
        &mut self,
        paged: &mut PagedString,
        base: Option<&StringData>,
        patch: &Patch,
    ) -> Result<(), Fault> {
        match base.map(|base| (base, base.as_paged())) {
            Some((_, Some(base))) => *paged = base.clone(),
            Some((whole, None)) => self.write(paged, 0, whole)?,
            None => {}
        }
        for (offset, text) in &patch.writes {
            self.write(paged, *offset, text)?;
        }
        paged.is_dense &= patch.len <= paged.len;
        paged.len = paged.len.max(patch.len);
        Ok(())
    }

    /// Writes `text` into a paged value at `offset`.
    fn write(
        &mut self,
        paged: &mut PagedString,
        offset: usize,
        text: &StringData,
    ) -> Result<(), Fault> {
        let len = text.len();
        paged.is_dense &= offset <= paged.len;
        // Store large data as a blob only when appending. Reads prefer pages to blobs, so within the existing value an old page
        // could hide the new data.
        if len >= self.pages.sizes.blob && offset >= paged.len {
            let blob = self.pages.get_or_write_blob(text)?;
            paged.extents.push(Extent {
                offset,
                len,
                blob: blob.id,
            });
            paged.len = offset + len;
            self.changes.adopted.push(blob);
            return Ok(());
        }
        let (mut left, mut at) = (load_without_memory_budget(text)?, offset);
        while !left.is_empty() {
            let replaces_page = at.is_multiple_of(PAGE_BYTES)
                && (left.len() >= PAGE_BYTES || at + left.len() >= paged.len);
            let unit = if replaces_page {
                PAGE_BYTES
            } else {
                SECTOR_BYTES
            };
            let bytes = left.split_to(left.len().min(unit - at % unit));
            let end = at + bytes.len();
            if replaces_page {
                self.write_page(paged, at, bytes);
            } else {
                self.write_sector(paged, at, bytes)?;
            }
            (at, paged.len) = (end, paged.len.max(end));
        }
        Ok(())
    }

    fn write_page(&mut self, paged: &mut PagedString, page: usize, bytes: Bytes) {
        if paged.has_sectors {
            let sectors = (page..paged.len.min(page + PAGE_BYTES)).step_by(SECTOR_BYTES);
            let removed = sectors.map(|sector| (sector_key(paged.id, sector), None));
            self.changes.rows.extend(removed);
        }
        let key = page_key(paged.id, page);
        self.changes.rows.insert(key, Some(bytes));
        paged.has_pages = true;
    }

    fn write_sector(
        &mut self,
        paged: &mut PagedString,
        at: usize,
        bytes: Bytes,
    ) -> Result<(), Fault> {
        let sector = at - at % SECTOR_BYTES;
        let had = paged.len.clamp(sector, sector + SECTOR_BYTES);
        let end = had.max(at + bytes.len());
        let row = if bytes.len() == end - sector {
            bytes
        } else {
            let mut row = Vec::with_capacity(end - sector);
            if had > sector {
                row.extend_from_slice(&layout::read(self, paged, sector..had)?);
            }
            row.resize(end - sector, 0);
            copy_overlap(&mut row, sector, (at, &bytes));
            row.into()
        };
        let key = sector_key(paged.id, sector);
        self.changes.rows.insert(key, Some(row));
        paged.has_sectors = true;
        Ok(())
    }
}

impl PageSource for PageWriter<'_> {
    fn get(&self, key: &Bytes) -> Result<Option<Bytes>, Fault> {
        match self.changes.rows.get(key) {
            Some(row) => Ok(row.clone()),
            None => self.pages.get(key),
        }
    }

    fn range(&self, from: &Bytes, to: &Bytes) -> Result<Vec<(Bytes, Bytes)>, Fault> {
        let own = self.changes.rows.range::<Bytes, _>(from..to);
        Ok(layout::merge_pending(self.pages.range(from, to)?, own))
    }

    fn known_damage(&self) -> &Damage {
        self.pages.known_damage()
    }

    fn blob_table(&self) -> BlobTable {
        let mut blobs = self.pages.blob_table();
        let adopted = self.changes.adopted.iter().cloned();
        adopted.for_each(|blob| blobs.add(blob));
        blobs
    }
}
