//! The last stage of applying a change: encodes rows for the store, and moves large values into pages.

use std::sync::Arc;

use bytes::Bytes;

use super::{EncodedRows, GainedDots, RowWriter};
use crate::cache::cached_key::HeadRowToCache;
use crate::checkpoint::has_blob;
use crate::checkpoint::region_notes::{begin_derived_state_log_entry, put_new_dots_log_entry};
use crate::data_size::DataSize;
use crate::hints::NewHint;
use crate::long_work::ROW_BYTES;
use crate::pages::{PageChanges, may_be_paged};
use crate::region::{RegionState, merkle_leaf_of};
use redynamo_base::id::{Db, Region};
use redynamo_base::invariant::{check, enforce};
use redynamo_base::scratch::carve;
use redynamo_base::tally::Tallied;
use redynamo_causality::{Cell, Version};
use redynamo_model::{Fault, RowKey};
use redynamo_ring::slot::Token;
use redynamo_storage::edits::split_element_row;
use redynamo_storage::{Change, CommitTicket, EditList, EditListWriter, Space, StoreError};

/// A change of at least this many rows is committed before it is cached. The row cache cannot evict uncommitted rows, and would
/// scan them all on every insertion.
pub(super) const COMMIT_BEFORE_CACHING_MIN_ROWS: usize = 1 << 10;
/// The thresholds (rows, bytes) for a staged batch. A change that reaches either is written to its own file, because in the
/// commit queue it would delay other writes by milliseconds.
pub(super) const STAGED_MIN_ROWS: usize = 1 << 13;
const STAGED_MIN_BYTES: usize = 8 << 20;

pub(super) fn needs_staging(changes: &[Change], min_rows: usize) -> bool {
    changes.iter().map(Change::size_bytes).sum::<usize>() >= STAGED_MIN_BYTES
        || changes.iter().map(Change::sorted_row_count).sum::<usize>() >= min_rows
}

impl RowWriter<'_> {
    /// Moves a cell's large values into pages, and frees the pages of removed versions. `old_cell` is the row's cell before the
    /// change. Pass `None` if a range tombstone may hide some of its versions; the cell is then loaded with those versions
    /// included.
    #[inline]
    pub(super) fn store_large_values(
        &self,
        state: &mut RegionState,
        pages: &mut PageChanges,
        (row, old_cell): (&Bytes, Option<&Cell>),
        cell: &mut Arc<Cell>,
    ) -> Result<(), Fault> {
        let is_large = self.pages.needs_paging(&**cell);
        if !is_large && (!state.has_pages || !may_be_paged(row)) {
            return Ok(());
        }
        let stored = match old_cell {
            Some(old_cell) => old_cell,
            None => &*self
                .reader
                .locked_region_rows(state)
                .read_including_tombstoned(row)?,
        };
        if !is_large && !stored.has_large_value() {
            return Ok(());
        }
        let bytes: usize = cell.value_data().map(|text| text.approx_bytes()).sum();
        state
            .effort
            .add_processed_rows(bytes / ROW_BYTES, self.long_work)?;
        self.pages
            .move_large_values_to_pages(pages, (row, stored), cell)?;
        RowKey::token_of(row).map_or(Ok(()), |token| {
            self.persist_large_value_markers(state, row, token, cell)
        })
    }

    /// Records in the clock log that the region has values in pages, or that a Merkle leaf has blobs, so that startup need not
    /// scan for them. The note is written before the row that holds the value, and does no harm if a crash loses that row.
    fn persist_large_value_markers(
        &self,
        state: &mut RegionState,
        row: &[u8],
        token: Token,
        cell: &Cell,
    ) -> Result<(), Fault> {
        let leaf = Some(merkle_leaf_of(self.partitions, token))
            .filter(|leaf| has_blob(cell) && !state.blob_leaves.contains(leaf));
        let mut note = Vec::new();
        if (leaf.is_some() || !state.has_pages)
            && let Some(mut entries) =
                begin_derived_state_log_entry(state, self.region_of(row, token), &mut note)
        {
            entries.put_large_value_markers(leaf);
            entries.finish(self.stamps.latest());
            self.intake.submit([], &note)?;
        }
        state.has_pages = true;
        state.blob_leaves.extend(leaf);
        Ok(())
    }

    fn region_of(&self, row: &[u8], token: Token) -> Region {
        Region {
            db: Db(row.first().copied().unwrap_or_default()),
            partition: self.partitions.of_token(token),
        }
    }

    /// Stores elements that are local to this replica, with one list for each run of rows of a key.
    pub(crate) fn store_elements(
        &self,
        state: &mut RegionState,
        rows: impl IntoIterator<Item = (Bytes, Arc<Cell>)>,
    ) -> Result<(), Fault> {
        let mut rows = rows.into_iter().peekable();
        while let Some(head) = rows.peek().and_then(|(row, _)| RowKey::head_of(row)) {
            let (mut pages, mut edits) = (PageChanges::default(), EditListWriter::default());
            while let Some((row, mut cell)) =
                rows.next_if(|(row, _)| RowKey::belongs_to_key(row, &head))
            {
                self.store_large_values(state, &mut pages, (&row, None), &mut cell)?;
                edits.push(
                    &row[head.len() - 1..],
                    encode_cell_for_storage(&cell).as_deref(),
                );
            }
            let list = edits.take();
            let changes = pages
                .to_store_changes()
                .chain([Change::edit_elements(head.clone(), list.clone())]);
            let ticket = self.intake.submit(changes, &[])?;
            state.last = ticket;
            self.pages.record_submitted_changes(pages, ticket);
            self.cache_edits(state, (&head, self.row_cache.hash(&head)), list, ticket);
        }
        Ok(())
    }

    /// Removes elements that a range tombstone hides wholly and that have no pages, given their head rows and lists of removals.
    pub(crate) fn remove_hidden_elements(
        &self,
        state: &mut RegionState,
        region: Region,
        lists: Vec<(Bytes, EditList)>,
        freed: &DataSize,
    ) -> Result<(), Fault> {
        let mut note = Vec::new();
        if let Some(mut entries) = begin_derived_state_log_entry(state, region, &mut note) {
            entries.put_data_size_change(freed);
            entries.finish(self.stamps.latest());
        }
        let changes = lists.iter().cloned();
        let changes = changes.map(|(head, list)| Change::edit_elements(head, list));
        state.last = self.intake.submit(changes, &note)?;
        state.size.add(freed);
        for (head, list) in lists {
            self.cache_edits(state, (&head, self.row_cache.hash(&head)), list, state.last);
        }
        Ok(())
    }

    /// Stores a head row whose change is invisible to peers.
    fn store_head_row(
        &self,
        state: &mut RegionState,
        (row, mut cell): (Bytes, Arc<Cell>),
        clock_log_entry: &[u8],
    ) -> Result<(), Fault> {
        let mut pages = PageChanges::default();
        self.store_large_values(state, &mut pages, (&row, None), &mut cell)?;
        let stored = encode_cell_for_storage(&cell);
        let head = Change {
            value: stored.clone(),
            ..Change::remove(Space::Data, row.clone())
        };
        let elements_stay = Change::edit_elements(row.clone(), EditList::EMPTY);
        let changes = pages.to_store_changes().chain([head, elements_stay]);
        let ticket = self.intake.submit(changes, clock_log_entry)?;
        state.last = ticket;
        self.pages.record_submitted_changes(pages, ticket);
        self.cache_head(&row, (cell, stored.as_deref().unwrap_or_default()), ticket);
        Ok(())
    }

    /// Stores a head row in which only the next deadline of a hash field has changed.
    pub(crate) fn store_field_deadline(
        &self,
        state: &mut RegionState,
        row: &Bytes,
        token: Token,
        (before, after): (&Cell, Cell),
    ) -> Result<(), Fault> {
        let (mut note, after) = (Vec::new(), Arc::new(after));
        if let Some(mut entries) =
            begin_derived_state_log_entry(state, self.region_of(row, token), &mut note)
        {
            entries.put_head_change(merkle_leaf_of(self.partitions, token), 0, before, &after);
            entries.finish(self.stamps.latest());
        }
        self.store_head_row(state, (row.clone(), after.clone()), &note)?;
        state.update_key_counts_and_expiry(token, before, &after);
        Ok(())
    }

    /// Stores a head row whose key summary changed only in fields that affect neither the counts nor the Merkle tree.
    pub(crate) fn store_head(
        &self,
        state: &mut RegionState,
        row: &Bytes,
        after: Cell,
    ) -> Result<(), Fault> {
        state.update_tombstone_cleanup_list(row, &after);
        self.store_head_row(state, (row.clone(), Arc::new(after)), &[])
    }

    fn cache_head(&self, row: &[u8], (cell, stored): (Arc<Cell>, &[u8]), ticket: CommitTicket) {
        let head = HeadRowToCache::new(cell, stored);
        (self.row_cache).put_head(self.row_cache.hash(row), head, ticket);
    }

    /// Caches the removal of a row, which was submitted to storage.
    pub(crate) fn cache_removal(&self, state: &mut RegionState, row: &[u8], ticket: CommitTicket) {
        let Some(((_, name), head)) = split_element_row(row).zip(RowKey::head_of(row)) else {
            return self.cache_head(row, (Cell::shared_empty(), b""), ticket);
        };
        let list = EditList::of_one(name, None);
        self.cache_edits(state, (&head, self.row_cache.hash(&head)), list, ticket);
    }

    /// Caches edits that were submitted to storage, for the key with this head row and cache hash.
    pub(super) fn cache_edits(
        &self,
        state: &mut RegionState,
        (head, hash): (&Bytes, u128),
        list: EditList,
        ticket: CommitTicket,
    ) {
        if !list.is_empty() {
            self.row_cache.apply_edits(hash, &list);
        }
        self.keep_until_committed(state, head, list, ticket);
    }

    /// Lets reads that miss the cache find edits that were submitted to storage.
    #[inline]
    pub(super) fn keep_until_committed(
        &self,
        state: &mut RegionState,
        head: &Bytes,
        list: EditList,
        ticket: CommitTicket,
    ) {
        if !list.is_empty() {
            let pending = state.pending.get_mut();
            pending.put(head.clone(), list, ticket, self.committer.committed());
        }
    }

    /// Queues one batch for commit: the rows in `encoded_rows`, their pages, the clock's new dots and an optional hint.
    pub(super) fn submit_rows_to_store(
        &self,
        (state, region): (&mut RegionState, Region),
        encoded_rows: &mut EncodedRows,
        pages: PageChanges,
        gained: &GainedDots,
        hint: Option<NewHint>,
    ) -> Result<CommitTicket, Fault> {
        let (notes, derived_at) = (
            std::mem::take(&mut encoded_rows.notes),
            encoded_rows.derived_at,
        );
        let (rows, count) = encoded_rows.take_store_changes_and_count();
        let changes = rows.chain(pages.to_store_changes());
        let ticket = if count < COMMIT_BEFORE_CACHING_MIN_ROWS && pages.is_empty() {
            self.hints.submit_with_hint(changes, &notes, hint)?
        } else {
            let changes: Vec<Change> = changes.collect();
            // A staged (separately written) batch stores the region's whole clock. Avoid one while a long command has reserved
            // keys: that command may store the clock too, and each copy would lack the other's dots.
            let may_stage = hint.is_none() && state.reserved_keys().is_none();
            if may_stage && needs_staging(&changes, STAGED_MIN_ROWS) {
                state
                    .effort
                    .add_processed_rows(usize::MAX, self.long_work)?;
                self.commit_staged_batch([(state, region, gained, &notes[derived_at..])], changes)?
            } else {
                self.hints.submit_with_hint(changes, &notes, hint)?
            }
        };
        if count >= COMMIT_BEFORE_CACHING_MIN_ROWS {
            self.committer.commit_pending();
        }
        self.pages.record_submitted_changes(pages, ticket);
        Ok(ticket)
    }

    /// Commits a large change as a staged (separately written) batch. The batch contains each region's full clock, because an
    /// incremental clock record would list every dot and cannot be staged.
    pub(super) fn commit_staged_batch<'s>(
        &self,
        regions: impl IntoIterator<Item = (&'s mut RegionState, Region, &'s GainedDots, &'s [u8])>,
        mut changes: Vec<Change>,
    ) -> Result<CommitTicket, Fault> {
        let mut notes = Vec::new();
        for (state, region, gained, derived) in regions {
            let (clock, counter) = (state.clock.clone(), state.counter);
            for dot in gained {
                state.clock.add(*dot);
                if Some(dot.actor) == state.actor {
                    state.counter = state.counter.max(dot.counter);
                }
            }
            changes.push(state.to_store_change(region));
            (state.clock, state.counter) = (clock, counter);
            // This batch stores the whole clock, but still needs an entry in the clock log, so log one dot. A reopened store
            // detects lost batches by counting those entries, and would otherwise not notice the loss of this one.
            put_new_dots_log_entry(region, gained.get(..1).unwrap_or_default(), &mut notes);
            notes.extend_from_slice(derived);
        }
        self.committer
            .commit_large(changes, &notes)
            .map_err(|error| match error {
                StoreError::NoSpace(why) => Fault::NoWrites(why.to_string()),
                error => Fault::Store(error.to_string()),
            })
    }

    /// Stores the region's clock, dot counter and range tombstone, in commit order with its rows.
    pub(crate) fn persist_region_clock(
        &self,
        state: &mut RegionState,
        region: Region,
    ) -> Result<CommitTicket, Fault> {
        // The region's clock must not be saved during a large write on reserved keys: it could lack the dots of rows that the
        // write has already stored.
        check!(
            state.fence.is_none(),
            "the state of {region} was saved while a large write had reserved it"
        );
        check!(
            state.clock.highest_counter(state.own_actor_dot(0).actor) <= state.counter,
            "the clock of {region} has local versions that this node never issued"
        );
        let ticket = self.intake.submit([state.to_store_change(region)], &[])?;
        (state.noted, state.last) = (false, ticket);
        Ok(ticket)
    }
}

/// Encodes a cell for storage. Returns `None` for a blank cell, whose row is deleted.
pub(super) fn encode_cell_for_storage(cell: &Cell) -> Option<Bytes> {
    let size = |version: &Version| version.payload.data_len() + 64;
    let expect = cell.versions().iter().map(size).sum();
    (!cell.has_nothing_to_store()).then(|| carve(expect, |out| put_cell_for_storage(cell, out)))
}

#[inline]
pub(super) fn put_cell_for_storage(cell: &Cell, out: &mut Vec<u8>) {
    // A stored row must not contain a patch or a reference to bytes on a peer: both are valid only in the delta that carried
    // them. See rule 13 (patches).
    enforce!(
        cell.value_data()
            .all(|text| text.as_large().is_none() || text.as_paged().is_some()),
        "a row is stored without the bytes of its value"
    );
    Tallied::EncodedRows.add(1);
    cell.put_stored(out);
}
