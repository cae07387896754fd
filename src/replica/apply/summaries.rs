//! Turns the changed rows of a key into its new head row and one list of edits, with the summary, index rows and rank counts that
//! follow from them.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use smallvec::SmallVec;

use super::storing::put_cell_for_storage;
use super::{RowUpdate, RowUpdates, RowWriter};
use crate::cache::ranks::{RankUpdates, rank_updates_for_moved_row};
use crate::cache::row_cache::without_tombstoned_versions;
use crate::data_size::DataSize;
use crate::pages::PageChanges;
use crate::region::{RegionState, makes_siblings, row_hash};
use redynamo_base::kind::RowTag;
use redynamo_base::{limits, metrics};
use redynamo_causality::{Cell, Clock, KeySummary};
use redynamo_model::rank::holds_element;
use redynamo_model::summarize::{added_tombstone_union, index_row_of, updated_key_summary};
use redynamo_model::{Fault, RowKey, RowSource, TouchedRow, reindex};
use redynamo_ring::slot::Token;
use redynamo_storage::{EditList, EditListWriter};

/// A list of edits ends once it has this size, so that the cache can evict between two.
const MAX_LIST_BYTES: usize = if cfg!(test) { 300 } else { 16 << 10 };

/// The limit for the names of a key that is removed at once, since they are one record of the log.
const MAX_DROPPED_NAME_BYTES: usize = 1 << 20;

/// Returns the size up to which a deleted key is removed at once. That takes about as long as Redis' `DEL`.
fn max_dropped_rows() -> u64 {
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
    static BUFFERS: std::cell::Cell<(EditListWriter, Vec<u8>)> = std::cell::Cell::default();
}

/// What a change does to the elements of a region's keys.
#[derive(Default)]
pub(super) struct ElementEdits {
    /// At least one list for each key.
    pub(super) lists: EditLists,
    pub(super) edited_rows: usize,
    /// For each key, the latest stamp of its written elements.
    pub(super) latest_stamps: SmallVec<u64, 1>,
    pub(super) moved: RankUpdates,
    pub(super) growth: DataSize,
}

/// Collects the edits of one key at a time.
struct KeyEditor<'e> {
    edits: &'e mut ElementEdits,
    list: EditListWriter,
    /// The encoded cell of the last edit.
    stored: Vec<u8>,
    /// Whether the key's next list replaces all its elements.
    is_whole: bool,
    /// The size of the removals with which that list begins. They do not count towards its limit, since the store ignores them.
    removal_bytes: usize,
    latest_stamp: u64,
}

impl KeyEditor<'_> {
    fn put(&mut self, head: &[u8], row: &[u8], cell: &Cell) {
        if self.list.size_bytes() >= self.removal_bytes + MAX_LIST_BYTES {
            self.end_list();
        }
        self.stored.clear();
        if !cell.is_empty() {
            put_cell_for_storage(cell, &mut self.stored);
        }
        let name = row.get(head.len().saturating_sub(1)..).unwrap_or_default();
        self.list
            .push(name, Some(&self.stored[..]).filter(|it| !it.is_empty()));
        self.edits.edited_rows += 1;
        let stamps = cell.versions().iter().map(|it| it.stamp.0);
        self.latest_stamp = stamps.fold(self.latest_stamp, u64::max);
    }

    fn end_list(&mut self) {
        let list = self.list.take(std::mem::take(&mut self.is_whole));
        self.removal_bytes = 0;
        self.edits
            .lists
            .push((self.edits.latest_stamps.len(), list));
    }

    fn end_key(&mut self) {
        self.end_list();
        self.edits
            .latest_stamps
            .push(std::mem::take(&mut self.latest_stamp));
    }
}

impl RowWriter<'_> {
    /// Returns the head row of each changed key with its new summary, and adds the changes of its other rows to `edits`.
    pub(super) fn edit_keys(
        &self,
        state: &mut RegionState,
        updates: RowUpdates,
        pages: &mut PageChanges,
        edits: &mut ElementEdits,
    ) -> Result<RowUpdates, Fault> {
        let (list, stored) = BUFFERS.take();
        let mut editor = KeyEditor {
            edits,
            list,
            stored,
            is_whole: false,
            removal_bytes: 0,
            latest_stamp: 0,
        };
        let keys = self.group_by_key(state, updates)?;
        let mut heads = RowUpdates::with_capacity(keys.len());
        for key in keys {
            heads.push(self.edit_key(state, key, pages, &mut editor)?);
            editor.end_key();
        }
        BUFFERS.set((editor.list, editor.stored));
        Ok(heads)
    }

    fn group_by_key(
        &self,
        state: &RegionState,
        updates: RowUpdates,
    ) -> Result<SmallVec<KeyUpdate, 1>, Fault> {
        let (mut keys, count) = (KeyUpdates::default(), updates.len());
        for update in updates {
            let key = match keys.get_mut(&update.row) {
                Some(key) => key,
                None => {
                    let (row, head) = match update.tag {
                        RowTag::HEAD => (update.row.clone(), update.before.clone()),
                        _ => {
                            let row = RowKey::head_of(&update.row).unwrap_or_default();
                            let head = self.reader.locked_region_rows(state).read_row(&row)?;
                            (row, head)
                        }
                    };
                    // Most changes have one key.
                    let touched =
                        SmallVec::with_capacity(if keys.list.is_empty() { count } else { 0 });
                    keys.add(KeyUpdate {
                        row,
                        token: update.token,
                        before: head.clone(),
                        after: head,
                        touched,
                    })
                }
            };
            match update.tag {
                RowTag::HEAD => (key.before, key.after) = (update.before, update.after),
                tag => key.touched.push(TouchedRow {
                    tag,
                    row: update.row,
                    before: update.before,
                    after: update.after,
                }),
            }
        }
        Ok(keys.list)
    }

    fn edit_key(
        &self,
        state: &mut RegionState,
        key: KeyUpdate,
        pages: &mut PageChanges,
        editor: &mut KeyEditor,
    ) -> Result<RowUpdate, Fault> {
        let KeyUpdate {
            row,
            token,
            before,
            after,
            touched,
        } = key;
        let hash = |row: &[u8], cell: &Cell| row_hash(self.hash_seed, row, cell);
        let clear = added_tombstone_union(&before, &after);
        let summary = updated_key_summary(&before, &after, &touched, &state.clock, hash);
        let starts_empty = before.summary().is_none_or(|it| it.parts.is_empty())
            || clear.is_some() && summary.is_some();
        let deletes_all = clear.as_ref().filter(|_| summary.is_some());
        let (mut summary, mut derived) = match summary {
            Some(summary) => (summary, Vec::new()),
            None => {
                let mut rows = self.reader.locked_region_rows(state);
                let index =
                    reindex::index_updates_for_key(&mut rows, &row, clear.as_ref(), &touched)?;
                (
                    rows.recompute_summary(&row, &before, &after, &touched)?,
                    index,
                )
            }
        };
        if clear.is_some() {
            state.ranks.get_mut().remove_counts_of_key(&row);
        }
        derived.extend(self.build_deleted_counter_total_rows(
            state,
            &row,
            (&before, &after),
            &touched,
            &mut summary,
        )?);
        summary.under = state.under;

        let has_hidden = |it: &KeySummary| it.hidden.is_some() || it.remembers;
        let had_hidden = state.clear.is_some() || before.summary().is_some_and(has_hidden);
        let is_dropped = deletes_all.is_some_and(|clear| {
            // Large values and the totals of counters need the purge.
            let needs_purge = had_hidden || summary.remembers || state.has_pages;
            let is_hidden = |it: &TouchedRow| it.after.dots().any(|dot| clear.contains(dot));
            !needs_purge
                && !touched.iter().any(is_hidden)
                && self.remove_cached_rows(state, (&row, &before), editor)
        });
        if is_dropped {
            summary.hidden = None;
        }
        let may_hide = had_hidden || has_hidden(&summary);

        // The summary counts every row but the hidden ones and those of indexes.
        let written = touched.iter().filter(|it| !it.after.is_empty()).count();
        let rows: u64 = summary.parts.iter().map(|part| part.rows).sum();
        let is_whole = is_dropped || !may_hide && !touched.is_empty() && rows == written as u64;
        editor.is_whole = is_whole;
        for (other, mut cell) in derived {
            self.store_large_values(state, pages, (&other, None), &mut cell)?;
            editor.put(&row, &other, &cell);
        }
        let stored = if may_hide {
            let rows = Vec::from_iter(touched.iter().map(|it| &it.row));
            self.reader
                .locked_region_rows(state)
                .read_all_including_tombstoned(&rows)?
        } else {
            vec![Cell::shared_empty(); if is_dropped { touched.len() } else { 0 }]
        };
        for (at, touched) in touched.into_iter().enumerate() {
            let stored = stored.get(at).unwrap_or(&touched.before);
            editor
                .edits
                .growth
                .account_for_element_change(&touched.row, stored, &touched.after);
            self.edit_index_row(
                state,
                (&row, &touched),
                (clear.as_ref(), is_whole),
                pages,
                editor,
            )?;
            if let Some(kind) = touched
                .tag
                .kind()
                .filter(|_| makes_siblings(&touched.before, &touched.after))
            {
                metrics::siblings_made(kind);
            }
            let mut after = touched.after;
            self.store_large_values(state, pages, (&touched.row, None), &mut after)?;
            editor.put(&row, &touched.row, &after);
        }
        Ok(RowUpdate {
            after: Arc::new(after.with_summary(summary)),
            row,
            token,
            tag: RowTag::HEAD,
            before,
            starts_empty,
        })
    }

    /// Begins a key's list with the removal of all its rows, if the cache can name them. A deleted key then needs no purge, which
    /// would read each row from the store and log it again.
    fn remove_cached_rows(
        &self,
        state: &RegionState,
        (row, head): (&Bytes, &Cell),
        editor: &mut KeyEditor,
    ) -> bool {
        let parts = head.summary().map_or(&[][..], |it| &it.parts);
        if !(1..=max_dropped_rows()).contains(&parts.iter().map(|part| part.rows).sum()) {
            return false;
        }
        let (mut freed, list) = (DataSize::default(), &mut editor.list);
        let is_complete = self
            .reader
            .locked_region_rows(state)
            .walk_whole_key_if_cached(row, |name, stored| {
                list.push(name, None);
                freed
                    .account_for_removal(row.len() - 1, name, stored)
                    .is_ok()
                    && list.size_bytes() < MAX_DROPPED_NAME_BYTES
            });
        if is_complete {
            editor.edits.growth.add(&freed);
            editor.removal_bytes = editor.list.size_bytes();
        } else {
            editor.list = EditListWriter::default();
        }
        is_complete
    }

    /// Moves the index row of an element, and notes how the element and that row change the ranks. `clear` is the range tombstone
    /// that the change adds. A whole list repeats even an index row that stays.
    fn edit_index_row(
        &self,
        state: &mut RegionState,
        (
            head,
            TouchedRow {
                tag,
                row,
                before,
                after,
            },
        ): (&Bytes, &TouchedRow),
        (clear, is_whole): (Option<&Clock>, bool),
        pages: &mut PageChanges,
        editor: &mut KeyEditor,
    ) -> Result<(), Fault> {
        let shown = clear.map(|_| without_tombstoned_versions(after.clone(), clear));
        let old = index_row_of(head, *tag, row, before);
        let new = index_row_of(head, *tag, row, shown.as_ref().unwrap_or(after));
        if !state.ranks.get_mut().is_empty() {
            let moved = &mut editor.edits.moved;
            let place = |cell: &Cell| holds_element(cell).then(|| row.clone());
            moved.extend(rank_updates_for_moved_row(place(before), place(after)));
            let place = |index: &Option<(Bytes, Cell)>| index.as_ref().map(|(row, _)| row.clone());
            moved.extend(rank_updates_for_moved_row(place(&old), place(&new)));
        }
        if old == new && !is_whole {
            return Ok(());
        }
        let old = old.map(|(row, _)| (row, Cell::default()));
        let old = old.filter(|(old, _)| new.as_ref().is_none_or(|(new, _)| old != new));
        for (row, cell) in old.into_iter().chain(new) {
            if self.pages.needs_paging(&cell) {
                let mut cell = Arc::new(cell);
                self.store_large_values(state, pages, (&row, None), &mut cell)?;
                editor.put(head, &row, &cell);
            } else {
                editor.put(head, &row, &cell);
            }
        }
        Ok(())
    }
}

/// The changes to one key: its head row before and after, and its changed element rows.
struct KeyUpdate {
    row: Bytes,
    token: Token,
    before: Arc<Cell>,
    after: Arc<Cell>,
    touched: SmallVec<TouchedRow, 1>,
}

/// The keys that a change affects, in order of appearance. There is usually only one.
#[derive(Default)]
struct KeyUpdates {
    list: SmallVec<KeyUpdate, 1>,
    /// Maps a head row to its index in `list`. Filled only once there are several keys.
    places: BTreeMap<Bytes, usize>,
}

impl KeyUpdates {
    /// Returns the entry for the key that `row` belongs to, if it was already added.
    fn get_mut(&mut self, row: &Bytes) -> Option<&mut KeyUpdate> {
        let last = self.list.len().checked_sub(1)?;
        let at = if RowKey::belongs_to_key(row, &self.list.get(last)?.row) {
            last
        } else {
            *self.places.get(&RowKey::head_of(row)?)?
        };
        self.list.get_mut(at)
    }

    fn add(&mut self, key: KeyUpdate) -> &mut KeyUpdate {
        if self.list.len() == 1 {
            self.places
                .extend(self.list.first().map(|first| (first.row.clone(), 0)));
        }
        let at = self.list.len();
        if at > 0 {
            self.places.insert(key.row.clone(), at);
        }
        self.list.push(key);
        &mut self.list[at]
    }
}
