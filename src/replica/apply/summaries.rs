//! Turns the edits of a key into its new head row and the lists for the log and the cache, with the summary, index rows and rank counts that
//! follow from them.

use std::sync::Arc;

use bytes::Bytes;
use smallvec::SmallVec;

use super::storing::put_cell_for_storage;
use super::{KeyUpdate, KeyUpdates, RowWriter};
use crate::cache::ranks::{RankUpdates, rank_updates_for_moved_row};
use crate::cache::row_cache::decode_into_scratch;
use crate::data_size::DataSize;
use crate::pages::{PageChanges, may_have_pages};
use crate::region::{RegionState, makes_siblings};
use crate::row_hashes::element_hash;
use redynamo_base::kind::RowTag;
use redynamo_base::tally::Tallied;
use redynamo_base::{limits, metrics};
use redynamo_causality::{Cell, CellRef, Clock, KeySummary};
use redynamo_model::rank::holds_element;
use redynamo_model::summarize::{
    added_tombstone_union, index_cell_of, may_have_index_row, plain_index_cell_of,
    put_index_element, updated_key_summary,
};
use redynamo_model::{ElementEdit, ElementEdits, Fault, RowKey, reindex};
use redynamo_storage::{EditList, EditListWriter};

/// A list of edits ends once it has this size, so that the cache can evict between two.
const MAX_LIST_BYTES: usize = if cfg!(test) { 300 } else { 16 << 10 };
/// A list that replaces all elements may be longer, because it is sorted once and packed in blocks. The cache takes it without
/// evicting in between, so it must be a small part of that.
fn max_whole_list_bytes(cache_bytes: u64) -> usize {
    if cfg!(test) {
        900
    } else {
        (cache_bytes / 16).clamp(1 << 20, 16 << 20) as usize
    }
}

/// The limit for the names of a key that is removed at once, since they wait for the commit together.
const MAX_DROPPED_NAME_BYTES: usize = 1 << 20;

/// Returns the size up to which a deleted key is removed at once. That takes about as long as Redis' `DEL`.
fn max_dropped_rows() -> usize {
    if cfg!(test) || limits::are_shrunk() {
        16
    } else {
        20_000
    }
}

/// Lists of edits, each with the position of its key among the head rows.
pub(super) type EditLists = SmallVec<(usize, EditList), 1>;

thread_local! {
    /// The buffers of a [`KeyEditor`] between two changes.
    static BUFFERS: std::cell::Cell<(EditListWriter, [Vec<u8>; 3])> = std::cell::Cell::default();
}

/// What a change does to the elements of a region's keys.
#[derive(Default)]
pub(super) struct EncodedElements {
    /// At least one list for each key.
    pub(super) lists: EditLists,
    pub(super) edited_rows: usize,
    /// For each key, the latest stamp of its written elements.
    pub(super) latest_stamps: SmallVec<u64, 1>,
    pub(super) moved: RankUpdates,
    pub(super) growth: DataSize,
}

/// What a change does to the elements of one key.
#[derive(Debug, Default)]
pub(crate) struct KeyEdits {
    /// At least one.
    pub(crate) lists: SmallVec<EditList, 1>,
    pub(crate) summary: KeySummary,
    /// Whether none of the key's previous element rows stays visible.
    pub(crate) starts_empty: bool,
    pub(crate) edited_rows: usize,
    /// The latest stamp of the written elements.
    pub(crate) latest_stamp: u64,
    pub(crate) growth: DataSize,
    /// `None` if the key had no rank counts to keep up.
    pub(crate) moved: Option<RankUpdates>,
}

/// Collects the edits of one key.
struct KeyEditor {
    edits: KeyEdits,
    list: EditListWriter,
    max_whole_list_bytes: usize,
    /// The encoded cell of the last edit.
    stored: Vec<u8>,
    /// For the names of an element's former and new index row.
    index_names: [Vec<u8>; 2],
}

impl KeyEditor {
    #[inline]
    fn new(cache_bytes: u64) -> KeyEditor {
        let (list, [stored, index_names @ ..]) = BUFFERS.take();
        KeyEditor {
            edits: KeyEdits::default(),
            list,
            max_whole_list_bytes: max_whole_list_bytes(cache_bytes),
            stored,
            index_names,
        }
    }

    #[inline]
    fn put(&mut self, name: &[u8], cell: CellRef) {
        let mut stored = std::mem::take(&mut self.stored);
        stored.clear();
        match cell {
            CellRef::Plain(plain) => {
                Tallied::EncodedRows.add(1);
                plain.put(&mut stored);
            }
            CellRef::Decoded(cell) if !cell.is_empty() => put_cell_for_storage(cell, &mut stored),
            _ => {}
        }
        self.put_stored(name, cell, &stored);
        self.stored = stored;
    }

    #[inline]
    fn put_stored(&mut self, name: &[u8], cell: CellRef, stored: &[u8]) {
        let limit = if self.list.is_whole() {
            self.max_whole_list_bytes
        } else {
            MAX_LIST_BYTES
        };
        if self.list.size_bytes() >= limit {
            self.end_list();
        }
        self.list
            .push(name, Some(stored).filter(|it| !it.is_empty()));
        self.edits.edited_rows += 1;
        let stamps = cell.writes().map(|(_, stamp)| stamp.0);
        self.edits.latest_stamp = stamps.fold(self.edits.latest_stamp, u64::max);
    }

    fn end_list(&mut self) {
        self.edits.lists.push(self.list.take());
    }

    #[inline]
    fn finish(mut self) -> KeyEdits {
        self.end_list();
        let [old, new] = self.index_names;
        BUFFERS.set((self.list, [self.stored, old, new]));
        self.edits
    }
}

impl RowWriter<'_> {
    /// Gives each key's head row its new summary, and moves the changes of its other rows to `all`.
    pub(super) fn edit_keys(
        &self,
        state: &mut RegionState,
        mut updates: KeyUpdates,
        pages: &mut PageChanges,
        all: &mut EncodedElements,
    ) -> Result<KeyUpdates, Fault> {
        for (at, key) in updates.iter_mut().enumerate() {
            let mut edits = match key.made.take() {
                Some(made) => *made,
                None => self.edit_key(state, key, pages)?,
            };
            all.lists
                .extend(edits.lists.into_iter().map(|list| (at, list)));
            all.edited_rows += edits.edited_rows;
            all.latest_stamps.push(edits.latest_stamp);
            all.moved.extend(edits.moved.into_iter().flatten());
            all.growth.add(&edits.growth);
            edits.summary.under = state.under;
            key.after = Arc::new(key.after.with_summary(edits.summary));
            (key.elements, key.starts_empty) = (None, edits.starts_empty);
        }
        Ok(updates)
    }

    pub(super) fn edit_key(
        &self,
        state: &mut RegionState,
        key: &KeyUpdate,
        pages: &mut PageChanges,
    ) -> Result<KeyEdits, Fault> {
        let mut editor = KeyEditor::new(self.row_cache.capacity());
        self.edit_key_with(state, key, pages, &mut editor)?;
        Ok(editor.finish())
    }

    #[inline]
    fn edit_key_with(
        &self,
        state: &mut RegionState,
        key: &KeyUpdate,
        pages: &mut PageChanges,
        editor: &mut KeyEditor,
    ) -> Result<(), Fault> {
        let KeyUpdate {
            head,
            before,
            after,
            ..
        } = key;
        let hash = |name: &[u8], cell: CellRef| element_hash(self.hash_seed, head, name, cell);
        let clear = added_tombstone_union(before, after);
        let summary = updated_key_summary(before, after, key.edits(), &state.clock, hash);
        let starts_empty = before.summary().is_none_or(|it| it.parts.is_empty())
            || clear.is_some() && summary.is_some();
        let deletes_all = clear.as_ref().filter(|_| summary.is_some());
        let (mut summary, mut derived) = match summary {
            Some(summary) => (summary, Vec::new()),
            None => {
                let (mut rows, edits) = (
                    self.reader.locked_region_rows(state),
                    key.elements.as_deref(),
                );
                let index = reindex::index_updates_for_key(&mut rows, head, clear.as_ref(), edits)?;
                (rows.recompute_summary(head, before, after, edits)?, index)
            }
        };
        self.lower_latest_write_unless_outliving(state, key, &mut summary)?;
        if clear.is_some() {
            state.ranks.get_mut().remove_counts_of_key(head);
        }
        editor.edits.moved = (state.ranks.get_mut().has_counts_of_key(head)).then(Vec::new);
        derived.extend(self.build_deleted_counter_total_rows(state, key, &mut summary)?);

        let had_hidden =
            state.clear.is_some() || before.summary().is_some_and(KeySummary::awaits_cleanup);
        let is_dropped = deletes_all.is_some_and(|clear| {
            // The totals of counters need the purge.
            let needs_purge = had_hidden || summary.remembers;
            let is_hidden = |it: ElementEdit| it.after.dots().any(|dot| clear.contains(dot));
            !needs_purge
                && !key.edits().any(is_hidden)
                && self.remove_cached_rows(state, key, editor)
        });
        if is_dropped {
            summary.hidden = None;
        }
        let may_hide = had_hidden || summary.awaits_cleanup();

        // The summary counts every row but the hidden ones and those of indexes.
        let rows: u64 = summary.parts.iter().map(|part| part.rows).sum();
        let writes_all = |edits: &ElementEdits| {
            edits.len() as u64 >= rows && edits.count_written() as u64 == rows
        };
        let is_whole = is_dropped || !may_hide && key.elements.as_deref().is_some_and(writes_all);
        if is_whole {
            editor.list.begin_whole();
        }
        for (row, cell) in derived {
            self.put_with_large_values(state, (head, &row), cell, pages, editor)?;
        }
        let with_hidden = if may_hide {
            let rows = Vec::from_iter(key.edits().map(|it| it.row_key(head)));
            self.reader
                .locked_region_rows(state)
                .read_all_including_tombstoned(&rows)?
        } else {
            Vec::new()
        };
        for (at, edit) in key.edits().enumerate() {
            let shown = if is_dropped {
                CellRef::Empty
            } else {
                edit.before
            };
            let stored = with_hidden.get(at).map_or(shown, CellRef::from);
            let row = (edit.tag, head.len() + edit.element().len());
            (editor.edits.growth).account_for_element_change(row, stored, edit.after);
            self.edit_index_row(
                state,
                (head, &edit),
                (clear.as_ref(), is_whole),
                pages,
                editor,
            )?;
            if let Some((kind, after)) = edit.tag.kind().zip(edit.after.decoded())
                && makes_siblings(edit.before, after)
            {
                metrics::siblings_made(kind);
            }
            let may_free_pages = state.has_pages && stored.decoded().is_some();
            if may_free_pages || self.pages.needs_paging(edit.after) {
                let (row, after) = (edit.row_key(head), Arc::new(edit.after.to_cell()));
                self.put_with_large_values(state, (head, &row), after, pages, editor)?;
            } else if let Some(stored) = edit.stored {
                Tallied::EncodedRows.add(1);
                editor.put_stored(edit.name, edit.after, stored);
            } else {
                editor.put(edit.name, edit.after);
            }
        }
        (editor.edits.summary, editor.edits.starts_empty) = (summary, starts_empty);
        Ok(())
    }

    fn put_with_large_values(
        &self,
        state: &mut RegionState,
        (head, row): (&Bytes, &Bytes),
        mut cell: Arc<Cell>,
        pages: &mut PageChanges,
        editor: &mut KeyEditor,
    ) -> Result<(), Fault> {
        self.store_large_values(state, pages, (row, None), &mut cell)?;
        let name = row.get(head.len().saturating_sub(1)..).unwrap_or_default();
        editor.put(name, (&cell).into());
        Ok(())
    }

    /// Begins a key's list with the removal of all its rows, if the cache can name them and none has pages to free. A deleted key
    /// then needs no purge, which would read each row from the store and log it again.
    fn remove_cached_rows(
        &self,
        state: &RegionState,
        key: &KeyUpdate,
        editor: &mut KeyEditor,
    ) -> bool {
        let (row, edits) = (&key.head, key.elements.as_ref().map_or(0, |it| it.len()));
        let parts = key.before.summary().map_or(&[][..], |it| &it.parts);
        // Both limits grow with the edits, by two rows for each. A change that refills the key is that long anyway, and would
        // otherwise have to look for a hidden row under each of its names.
        let times = 1 + 2 * edits / max_dropped_rows();
        let rows: u64 = parts.iter().map(|part| part.rows).sum();
        if rows == 0 || rows > (times * max_dropped_rows()) as u64 {
            return false;
        }
        let (mut freed, mut name_bytes, list) = (DataSize::default(), 0, &mut editor.list);
        list.begin_whole();
        let is_complete = self
            .reader
            .locked_region_rows(state)
            .walk_whole_key_if_cached(row, |name, stored| {
                list.push(name, None);
                name_bytes += name.len();
                freed
                    .account_for_removal(row.len() - 1, name, stored)
                    .is_ok()
                    && !self.may_be_in_pages(name, stored)
                    && name_bytes < times * MAX_DROPPED_NAME_BYTES
            });
        if is_complete {
            editor.edits.growth.add(&freed);
        } else {
            editor.list.clear();
        }
        is_complete
    }

    /// Goes by the size of the value, so that all replicas agree.
    #[inline]
    fn may_be_in_pages(&self, name: &[u8], stored: &[u8]) -> bool {
        let is_large = || match CellRef::read(stored) {
            Some(cell) => self.pages.needs_paging(cell),
            None => decode_into_scratch(stored).map_or(true, |it| self.pages.needs_paging(&it)),
        };
        (name.first().copied().and_then(RowTag::of)).is_some_and(may_have_pages) && is_large()
    }

    /// Moves the index row of an element, and notes how the element and that row change the ranks. `clear` is the range tombstone
    /// that the change adds. A whole list repeats even an index row that stays.
    #[inline]
    fn edit_index_row(
        &self,
        state: &mut RegionState,
        (head, edit): (&Bytes, &ElementEdit),
        (clear, is_whole): (Option<&Clock>, bool),
        pages: &mut PageChanges,
        editor: &mut KeyEditor,
    ) -> Result<(), Fault> {
        if let Some(moved) = &mut editor.edits.moved
            && holds_element(edit.before) != holds_element(edit.after)
        {
            let place = |cell| holds_element(cell).then(|| edit.row_key(head));
            moved.extend(rank_updates_for_moved_row(
                place(edit.before),
                place(edit.after),
            ));
        }
        if !may_have_index_row(edit.tag, edit.before) && !may_have_index_row(edit.tag, edit.after) {
            return Ok(());
        }
        let left = clear.and_then(|clear| edit.after.without(|dot| clear.contains(dot)));
        let shown = left.as_ref().map_or(edit.after, CellRef::from);
        let [old_name, new_name] = &mut editor.index_names;
        let old = put_index_name(edit, edit.before, old_name);
        let new = put_index_name(edit, shown, new_name);
        let Some(index) = old.or(new) else {
            return Ok(());
        };
        let [old_name, new_name] = std::mem::take(&mut editor.index_names);
        let row_of = |name: &[u8]| RowKey::element(head, index, &name[1..]);
        let stays = old == new && old_name == new_name;
        if let Some(moved) = editor.edits.moved.as_mut().filter(|_| !stays) {
            let (old, new) = (
                old.map(|_| row_of(&old_name)),
                new.map(|_| row_of(&new_name)),
            );
            moved.extend(rank_updates_for_moved_row(old, new));
        }
        if old.is_some() && !stays {
            editor.put(&old_name, CellRef::Empty);
        }
        let is_same = || index_cell_of(index, shown) == index_cell_of(index, edit.before);
        if new.is_some() && (is_whole || !stays || !is_same()) {
            let decoded;
            let cell = if let CellRef::Plain(plain) = shown {
                CellRef::Plain(plain_index_cell_of(index, plain))
            } else {
                decoded = index_cell_of(index, shown);
                CellRef::Decoded(&decoded)
            };
            if self.pages.needs_paging(cell) {
                let (row, cell) = (row_of(&new_name), Arc::new(cell.to_cell()));
                self.put_with_large_values(state, (head, &row), cell, pages, editor)?;
            } else {
                editor.put(&new_name, cell);
            }
        }
        editor.index_names = [old_name, new_name];
        Ok(())
    }
}

/// Replaces `name` with that of the index row that an element has with this cell, and returns the row's tag.
#[inline]
fn put_index_name(edit: &ElementEdit, cell: CellRef, name: &mut Vec<u8>) -> Option<RowTag> {
    name.clear();
    name.push(0);
    let index = put_index_element(edit.tag, edit.element(), cell, name)?;
    name[0] = index.byte();
    Some(index)
}
