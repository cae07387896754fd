//! The apply path: the only code that changes rows. It submits the rows and the clock's new dots to storage in one batch, and
//! updates the clock, Merkle tree, counts and row cache under the same lock.
//!
//! In-memory state changes only after the committer has accepted the batch, so a refused change has no effect.
//!
//! To avoid quadratic time, a dot is searched for only in its own row: one change may have a million rows.

mod dot_changes;
mod drafts;
mod key_updates;
mod lists;
mod outliving;
mod recount;
mod seen;
mod several;
mod site_dots;
mod storing;
mod summaries;

use std::sync::Arc;

use bytes::Bytes;
use smallvec::SmallVec;

use self::dot_changes::{
    apply_row_change, assert_dots_match_rows, head_rows_first, record_deletions,
};
pub(super) use self::key_updates::KeyUpdate;
use self::key_updates::{KeyUpdates, RowGatherer};
pub(super) use self::several::RegionDraft;
use self::storing::encode_cell_for_storage;
pub(super) use self::summaries::KeyEdits;
use self::summaries::{EditLists, EncodedElements};
use super::batch_feed::EncodedChange;
use super::cache::cached_key::HeadRowToCache;
use super::cache::ranks::RankUpdates;
use super::checkpoint::region_notes::{begin_derived_state_log_entry, put_new_dots_log_entry};
use super::checkpoint::{self, CheckpointState};
use super::data_size::DataSize;
use super::doubt::version_has_unissued_dot;
use super::hints::NewHint;
use super::pages::PageChanges;
use super::region::{RegionState, merkle_leaf_of};
use super::row_hashes::merkle_hash_change;
use super::stamps::HybridTimestampSource;
use super::{Applied, Replica};
use crate::cache::row_cache::RowCache;
use crate::change_log::ChangeLog;
use crate::observer::ObserverSlot;
use crate::region_table::RegionTable;
use crate::{
    Hints, Identity, LargeValueStore, LongWorkRegistry, RemoteWriteCounts, RowReader, Watches,
    WriteAcceptance,
};
use redynamo_base::id::Region;
use redynamo_base::invariant::{self, check};
use redynamo_base::kind::Kind;
use redynamo_base::metrics;
use redynamo_causality::{Cell, CellRef, Clock, Dot, KnownDots, RowChange, Version};
use redynamo_model::intent::KeyId;
use redynamo_model::{Delta, Fault, RowSource};
use redynamo_ring::partition::Partitions;
use redynamo_storage::edits::split_element_row;
use redynamo_storage::{Change, CommitTicket, Committer, EditList, Space};

/// The changed rows of one region, encoded for storage.
struct EncodedRows {
    heads: KeyUpdates,
    /// For each head row: its row cache hash, the value to XOR into the Merkle tree, and its encoded bytes.
    marks: SmallVec<(u128, u128, Option<Bytes>), 1>,
    lists: EditLists,
    edited_rows: usize,
    moved: RankUpdates,
    growth: DataSize,
    /// Encoded log records: the clock's new dots and, from offset `derived_at`, the changes to Merkle tree and counts.
    notes: Vec<u8>,
    derived_at: usize,
    for_feeds: Option<Box<EncodedChange>>,
}

impl EncodedRows {
    /// Returns the changes to write to the store, and the number of their rows. Call it only once: it takes row keys from
    /// `self.heads` instead of copying them.
    #[inline]
    fn take_store_changes_and_count(&mut self) -> (impl Iterator<Item = Change>, usize) {
        let (count, keeps_keys) = (self.heads.len() + self.edited_rows, !self.lists.is_empty());
        let edit = |(at, list): &(usize, EditList)| {
            Change::edit_elements(self.heads[*at].head.clone(), list.clone())
        };
        let lists: SmallVec<Change, 1> = self.lists.iter().map(edit).collect();
        let heads = self.heads.iter_mut().zip(&self.marks);
        let heads = heads.map(move |(key, mark)| Change {
            space: Space::Data,
            key: if keeps_keys {
                key.head.clone()
            } else {
                std::mem::take(&mut key.head)
            },
            value: mark.2.clone(),
            is_edit_list: false,
        });
        (heads.chain(lists), count)
    }
}

/// Changes rows, together with the clock, Merkle tree, counts and row cache.
pub(super) struct RowWriter<'a> {
    reader: RowReader<'a>,
    committer: &'a Committer,
    partitions: Partitions,
    hash_seed: u64,
    regions: &'a RegionTable,
    long_work: &'a Arc<LongWorkRegistry>,
    row_cache: &'a RowCache,
    pages: &'a Arc<LargeValueStore>,
    identity: &'a Identity,
    intake: &'a WriteAcceptance,
    hints: &'a Hints,
    stamps: &'a HybridTimestampSource,
    watches: &'a Watches,
    observer: &'a ObserverSlot,
    change_log: &'a ChangeLog,
    arrivals: &'a RemoteWriteCounts,
}

impl Replica {
    #[inline]
    pub(super) fn row_writer(&self) -> RowWriter<'_> {
        RowWriter {
            reader: self.reader(),
            committer: &self.committer,
            partitions: self.partitions,
            hash_seed: self.hash_seed,
            regions: &self.regions,
            long_work: &self.long_work,
            row_cache: &self.row_cache,
            pages: &self.pages,
            identity: &self.identity,
            intake: &self.intake,
            hints: &self.hints,
            stamps: &self.stamps,
            watches: &self.watches,
            observer: &self.observer,
            change_log: &self.change_log,
            arrivals: &self.arrivals,
        }
    }
}

impl RowWriter<'_> {
    pub(super) fn watches(&self) -> &Watches {
        self.watches
    }

    /// Fails if the delta contains a patch that must be applied but whose base version is missing here. Runs before any state
    /// changes.
    fn check_patch_bases_exist(&self, state: &RegionState, delta: &Delta) -> Result<(), Fault> {
        for (row, dot, text) in delta.large_values() {
            if let Some(base) = text.as_patch().and_then(|patch| patch.base)
                && !state.clock.contains(dot)
                && let hides = self.reader.tombstoned_dots(state, row)?
                && !hides.is_some_and(|it| it.contains(dot))
                && !self
                    .reader
                    .locked_region_rows(state)
                    .read_row(row)?
                    .contains_dot(base)
            {
                return Err(Fault::NoBase(row.clone()));
            }
        }
        Ok(())
    }

    /// Applies a peer's delta to a locked region, and stores `hint` in the same batch. If `check_conflicts_at_ms` is set, also reports
    /// whether the delta conflicts with a concurrent version that is visible at that time.
    pub(super) fn apply_delta_locked(
        &self,
        state: &mut RegionState,
        delta: &Delta,
        check_conflicts_at_ms: Option<u64>,
        hint: Option<NewHint>,
    ) -> Result<Applied, Fault> {
        let mut missed_updates = Vec::new();
        let mut conflict = false;
        state
            .effort
            .add_processed_rows(delta.rows.len(), self.long_work)?;
        self.check_patch_bases_exist(state, delta)?;
        if let Some(clear) = &delta.clear {
            self.apply_peer_tombstone(state, delta.region, clear)?;
        }
        let mut rows = RowGatherer::new(self, delta.region);
        let mut gained = GainedDots::with_capacity(delta.rows.len());
        gained.extend(
            delta
                .dot_of_flush_or_empty_delta()
                .filter(|dot| !state.clock.contains(*dot)),
        );
        // This node's step has held its keys, so it committed after any read of them began, and its elements are not late.
        let is_own_step = delta
            .first
            .is_some_and(|it| Some(it.actor) == state.actor && it.counter > state.forgot);
        let (mut hides, mut hidden_in) = (None, None);
        for (row, change) in head_rows_first(&delta.rows) {
            let (key, element) = rows.load(state, row)?;
            // The elements of a key follow each other, and the same tombstones hide them.
            let prefix = split_element_row(row).map(|(key, _)| key);
            if prefix.is_some() && prefix != hidden_in {
                (hides, hidden_in) = (key.tombstoned_dots(state), prefix);
            }
            let hides = element.map_or(state.clear.as_ref(), |_| hides.as_ref());
            let (before, known) = (key.cell(element), gained.len());
            let after = apply_row_change(before, state, hides, &mut gained, (row, change));
            let stands = after.as_ref().map_or(before, CellRef::from);
            if self.watches.any_active() {
                let (unseen, is_own) = (gained[known..].iter(), |dot| delta.has_issued_dot(dot));
                self.watches
                    .invalidate_if_unseen_writes(row, (before, stands), unseen, is_own);
            }
            let is_unknown = |dot: &Dot| !state.clock.contains(*dot) && !delta.has_issued_dot(*dot);
            let is_new = |dot: Dot| change.new.iter().any(|version| version.dot == dot);
            if !stands.dots().all(is_new) {
                if let Some(now) = check_conflicts_at_ms {
                    conflict |= delta.has_concurrent_version(change, &stands.to_cell(), now);
                }
                if change.superseded.iter().any(is_unknown) {
                    missed_updates.push(row.clone());
                }
            }
            state.notify_syncs_of_new_versions(row, change, None);
            if let Some(after) = after {
                if !is_own_step {
                    self.count_remote_write(row, before, &after);
                }
                key.set(element, after);
            }
        }
        let updates = rows.finish();
        // If the increment read a version that this replica lacks, its counter rows must be fetched, or a later `INCR` here could
        // return the same number again. A stand-in skips this check, since it lacks most data and does not serve exact values.
        if hint.is_none() {
            missed_updates.extend(delta.counter_rows_to_fetch(&state.clock).cloned());
        }
        if !updates.is_empty() || !gained.is_empty() || hint.is_some() {
            state.last_confirmed =
                self.apply_updates(state, delta.region, updates, gained, hint)?;
        }
        if let Some(dots) = &delta.site_dots {
            self.add_site_dots(state, delta.region, dots)?;
        }
        delta.add_issued_dots_to(&mut state.applied);
        // The clock must now contain every dot that the delta adds or supersedes, because the acknowledgement tells the sender
        // that they have been applied.
        check!(
            delta.rows.iter().all(|(_, change)| {
                let new = change.new.iter().map(|version| &version.dot);
                new.chain(&change.superseded)
                    .all(|dot| state.clock.contains(*dot))
            }),
            "{} applied a change, but its clock lacks one of the change's versions",
            delta.region
        );
        // A duplicate delta also gets a commit ticket, because its first copy may not be committed yet.
        Ok(Applied {
            ticket: state.last,
            missed_updates,
            conflict,
        })
    }

    /// Merges a peer's versions of a row. `peer` is the peer's clock at the start of the sync.
    pub(super) fn merge_peer_row_locked(
        &self,
        state: &mut RegionState,
        region: Region,
        row: &Bytes,
        peer_cell: &Cell,
        peer: KnownDots<'_>,
    ) -> Result<Option<CommitTicket>, Fault> {
        let mut rows = RowGatherer::new(self, region);
        let (key, element) = rows.load(state, row)?;
        let before = key.cell(element);
        state.syncs_in_flight.mark_row_compared(row, peer.clock);
        let mut change = RowChange::default();
        let mine_gone = before
            .dots()
            .filter(|dot| !peer_cell.contains_dot(*dot) && peer.contains(*dot));
        change.superseded.extend(mine_gone);
        let new = peer_cell
            .versions()
            .iter()
            .filter(|it| !before.contains_dot(it.dot));
        change.new.extend(new.cloned());
        let mut gained = GainedDots::default();
        let hides = element.map_or(state.clear.clone(), |_| key.tombstoned_dots(state));
        let after = apply_row_change(before, state, hides.as_ref(), &mut gained, (row, &change));
        if after.is_none() && gained.is_empty() {
            return Ok(None);
        }
        if self.watches.any_active() {
            let cells = (before, after.as_ref().map_or(before, CellRef::from));
            self.watches
                .invalidate_if_unseen_writes(row, cells, gained.iter(), |_| false);
        }
        state.notify_syncs_of_new_versions(row, &change, Some(peer.clock));
        state
            .syncs_in_flight
            .record_deleted_by_pull(&change.superseded, peer.clock);
        if let Some(after) = after {
            self.count_remote_write(row, before, &after);
            key.set(element, after);
        }
        self.apply_updates(state, region, rows.finish(), gained, None)
            .map(Some)
    }

    #[inline]
    fn count_remote_write(&self, row: &Bytes, before: CellRef, after: &Cell) {
        if after.dots().any(|dot| !before.contains_dot(dot)) {
            self.arrivals.record(row);
        }
    }

    /// Inserts versions that an anti-entropy pull found missing from a row. Unlike a normal merge, it does so even if the
    /// region's clock already contains their dots.
    pub(super) fn insert_missing_versions<'v>(
        &self,
        region: Region,
        row: &Bytes,
        versions: impl Iterator<Item = &'v Version> + Clone,
    ) -> Result<(), Fault> {
        let mut state = self.regions.lock(region);
        let is_unissued = |version| version_has_unissued_dot(&state, version);
        self.identity
            .fail_and_suspend_on_unissued_dot(&state, || versions.clone().any(is_unissued))?;
        let mut rows = RowGatherer::new(self, region);
        let (key, element) = rows.load(&state, row)?;
        let before = key.cell(element);
        let mut after = before.to_cell();
        let mut gained = GainedDots::default();
        for version in versions.filter(|version| !before.contains_dot(version.dot)) {
            after.insert(version.clone());
            gained.push(version.dot);
        }
        gained.retain(|dot| !state.clock.contains(*dot));
        self.count_remote_write(row, before, &after);
        key.set(element, after);
        self.apply_updates(&mut state, region, rows.finish(), gained, None)
            .map(drop)
    }

    /// Applies a peer's range tombstone to a region. If it deletes every local version, the region's key counts and digest are
    /// reset to empty; otherwise they are recomputed from the remaining rows. See rule 9 (digests).
    pub(super) fn apply_peer_tombstone(
        &self,
        state: &mut RegionState,
        region: Region,
        range_tombstone: &Clock,
    ) -> Result<(), Fault> {
        if state
            .clear
            .as_ref()
            .is_some_and(|it| it.covers(range_tombstone))
        {
            return Ok(());
        }
        state.record_remote_change();
        let hides_all = range_tombstone.covers(&state.clock);
        self.store_range_tombstone(state, region, range_tombstone)?;
        if hides_all {
            state.reset_derived_state();
        } else {
            self.rebuild_derived_state(state, region)
                .inspect_err(|_| state.is_miscounted = true)?;
        }
        Ok(())
    }

    pub(super) fn store_range_tombstone(
        &self,
        state: &mut RegionState,
        region: Region,
        range_tombstone: &Clock,
    ) -> Result<CommitTicket, Fault> {
        self.extend_range_tombstone(state, region, range_tombstone)?;
        let ticket = self.persist_region_clock(state, region)?;
        state.hidden_until = Some(ticket);
        Ok(ticket)
    }

    /// Adds `range_tombstone` to a region's range tombstone. The caller stores the region's record before it unlocks the region.
    fn extend_range_tombstone(
        &self,
        state: &mut RegionState,
        region: Region,
        range_tombstone: &Clock,
    ) -> Result<(), Fault> {
        self.change_log.before_region_cleared(region)?;
        self.observer.notify_region_cleared(region);
        if state.checkpoint != CheckpointState::Absent {
            self.intake
                .submit([checkpoint::checkpoint_deletion(region)], &[])?;
            state.checkpoint = CheckpointState::Absent;
        }
        let mut all = state.clear.clone().unwrap_or_default();
        all.join(range_tombstone);
        state.syncs_in_flight.record_superseded(range_tombstone);
        state
            .feeds
            .append_flush(range_tombstone, || self.reader.stored_row_keys(region));
        // A logged flush stands for all former rows. One that comes late, or again from a lagging peer, spares the newer ones.
        if !all.covers(&state.clock) {
            state.feeds.discard();
        }
        state.set_range_tombstone(Some(all));
        Ok(())
    }

    /// Applies row updates: encodes them, submits them to storage, then updates the in-memory state.
    fn apply_updates(
        &self,
        state: &mut RegionState,
        region: Region,
        updates: KeyUpdates,
        gained: GainedDots,
        hint: Option<NewHint>,
    ) -> Result<CommitTicket, Fault> {
        let mut pages = PageChanges::default();
        let mut ready = self.encode_updates(state, region, updates, &gained, &mut pages)?;
        let ticket =
            self.submit_rows_to_store((state, region), &mut ready, pages, &gained, hint)?;
        self.update_memory_state(state, ready, gained, ticket);
        Ok(ticket)
    }

    /// Computes and encodes all rows to store. This first phase of applying a change may fail.
    #[inline(always)]
    fn encode_updates(
        &self,
        state: &mut RegionState,
        region: Region,
        updates: KeyUpdates,
        gained: &[Dot],
        pages: &mut PageChanges,
    ) -> Result<EncodedRows, Fault> {
        if invariant::is_checking() {
            assert_dots_match_rows(state, region, &updates, gained);
        }
        self.observer.notify_rows_if_observed(region, &updates);
        if !state.syncs_in_flight.is_empty() {
            record_deletions(&mut state.syncs_in_flight, &updates, gained);
        }
        let mut for_feeds = state.feeds.encode(&updates);
        let mut edits = EncodedElements::default();
        let mut heads = if updates.iter().all(KeyUpdate::has_no_collections) {
            // The key of a string may still have elements that the region's range tombstone hides.
            let keys = state.clear.as_ref().map_or(0, |_| updates.len());
            edits
                .lists
                .extend((0..keys).map(|at| (at, EditList::EMPTY)));
            updates
        } else {
            self.edit_keys(state, updates, pages, &mut edits)?
        };
        let EncodedElements {
            lists,
            edited_rows,
            moved,
            mut growth,
            latest_stamps,
        } = edits;
        if let Some(change) = &mut for_feeds {
            change.add_heads(&heads);
        }
        self.change_log
            .before_heads_change(region, heads.iter().zip(latest_stamps))?;
        let mut marks = SmallVec::<_, 1>::with_capacity(heads.len());
        for KeyUpdate {
            head,
            token,
            before,
            after,
            ..
        } in &mut heads
        {
            if self.watches.any_active() {
                let key = KeyId(region.db, *token);
                self.watches
                    .invalidate_if_changed(key, (before, after), gained);
            }
            let shown = state.clear.is_none().then_some(&**before);
            self.store_large_values(state, pages, (head, shown), after)?;
            growth.account_for_head_change(head, before, after);
            let difference = merkle_hash_change(self.hash_seed, head, before, after);
            let hash = self.row_cache.hash(head);
            marks.push((hash, difference, encode_cell_for_storage(after)));
        }
        for KeyUpdate { head, after, .. } in &heads {
            // Update the region's list of keys that await range tombstone cleanup. Skip this in the common case that the list is
            // empty and this key needs no cleanup.
            if after.needs_collection_cleanup() || !state.ended.is_empty() {
                state.update_tombstone_cleanup_list(head, after);
            }
        }
        let mut notes = Vec::with_capacity(64);
        put_new_dots_log_entry(region, gained, &mut notes);
        let derived_at = notes.len();
        if let Some(mut entries) = begin_derived_state_log_entry(state, region, &mut notes) {
            for (head, (_, hash, _)) in heads.iter().zip(&marks) {
                let leaf = merkle_leaf_of(self.partitions, head.token);
                entries.put_head_change(leaf, *hash, &head.before, &head.after);
            }
            entries.put_data_size_change(&growth);
            entries.finish(self.stamps.latest());
        }
        Ok(EncodedRows {
            heads,
            marks,
            lists,
            edited_rows,
            moved,
            growth,
            notes,
            derived_at,
            for_feeds,
        })
    }

    /// Updates the in-memory state after rows were submitted to storage. Unlike preparing and submitting them, this cannot fail.
    #[inline(always)]
    fn update_memory_state(
        &self,
        state: &mut RegionState,
        encoded_rows: EncodedRows,
        gained: GainedDots,
        ticket: CommitTicket,
    ) {
        state.size.add(&encoded_rows.growth);
        state.last = ticket;
        if let Some(entries) = &encoded_rows.for_feeds {
            let difference = encoded_rows.marks.iter().fold(0, |all, it| all ^ it.1);
            state.feeds.append(entries, difference);
        }
        let mut lists = encoded_rows.lists.into_iter().peekable();
        let heads = encoded_rows.heads.into_iter().zip(encoded_rows.marks);
        for (at, (head, (hash, difference, stored))) in heads.enumerate() {
            let leaf = merkle_leaf_of(self.partitions, head.token);
            state.tree.xor_into_leaf(leaf, difference);
            if state.update_key_counts_and_expiry(head.token, &head.before, &head.after) {
                metrics::siblings_made(Kind::Text);
            }
            let mut next_list = || lists.next_if(|(key, _)| *key == at).map(|(_, list)| list);
            let first = next_list();
            let new = HeadRowToCache {
                cell: head.after,
                stored: stored.as_deref().unwrap_or_default(),
                starts_empty: head.starts_empty,
                edits: first.as_ref(),
            };
            self.row_cache.put_head(hash, new, ticket);
            if let Some(list) = first {
                self.keep_until_committed(state, &head.head, list, ticket);
            }
            while let Some(list) = next_list() {
                self.cache_edits(state, (&head.head, hash), list, ticket);
            }
        }
        if !encoded_rows.moved.is_empty() {
            let mut rows = self.reader.locked_region_rows(state);
            state
                .ranks
                .borrow_mut()
                .apply(&mut rows, encoded_rows.moved);
        }
        state.noted |= !gained.is_empty();
        if gained.iter().any(|dot| Some(dot.actor) != state.actor) {
            state.record_remote_change();
        }
        for run in gained
            .chunk_by(|a, b| a.actor == b.actor && a.counter.checked_add(1) == Some(b.counter))
        {
            match run {
                [first, .., last] => {
                    _ = state
                        .clock
                        .add_interval(first.actor, first.counter, last.counter)
                }
                _ => run.iter().for_each(|dot| _ = state.clock.add(*dot)),
            }
        }
    }

    /// Rewrites the stored form of rows, given their visible cells. No dot is issued, so peers see no change.
    pub(super) fn rewrite_rows_locally(
        &self,
        state: &mut RegionState,
        region: Region,
        rows: impl IntoIterator<Item = (Bytes, Arc<Cell>, Arc<Cell>)>,
    ) -> Result<(), Fault> {
        let mut gathered = RowGatherer::new(self, region);
        for (row, before, after) in rows {
            gathered.add(state, &row, (before, Arc::unwrap_or_clone(after)))?;
        }
        let updates = gathered.finish();
        if !updates.is_empty() {
            self.apply_updates(state, region, updates, GainedDots::new(), None)?;
        }
        Ok(())
    }
}

/// The dots that a change adds to the region's clock.
type GainedDots = SmallVec<Dot, 2>;
