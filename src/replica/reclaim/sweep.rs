//! Finds expired keys, and purges the rows that range tombstones hide.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use bytes::Bytes;

use super::Reclaimer;
use crate::cache::row_cache::{copy_and_decode_cell, without_tombstoned_versions};
use crate::data_size::DataSize;
use crate::expiry_index::head_deadline;
use crate::read::row_bounds;
use crate::region::RegionState;
use crate::{AcceptedWrites, view_of};
use redynamo_base::id::Region;
use redynamo_base::kind::{Kind, RowRole, RowTag};
use redynamo_base::sort::set_of;
use redynamo_causality::{Clock, Dot, KindSummary, PlainCell};
use redynamo_model::key_reader::{PAGE_ROWS, kind_of_head};
use redynamo_model::row::next_row_key;
use redynamo_model::{Fault, KeyReader, RowKey, RowSource};
use redynamo_storage::{CommitTicket, EditList, EditListWriter, Space};

/// An expired key, or a key with expired fields.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExpiredKey {
    pub key: Bytes,
    /// The expired fields; empty if the whole key has expired.
    pub fields: BTreeSet<Bytes>,
}

/// The removal of hidden elements, which needs neither their decoded cells nor a second read.
#[derive(Default)]
struct ElementRemovals {
    lists: Vec<(Bytes, EditList)>,
    freed: DataSize,
}

impl ElementRemovals {
    /// Adds stored rows of one key, if `clear` hides all their versions and they have no pages. Returns whether it does.
    fn add(
        &mut self,
        head: &Bytes,
        rows: &[(Bytes, Bytes)],
        is_whole: bool,
        clear: &Clock,
    ) -> Result<bool, Fault> {
        let (mut list, mut freed) = (EditListWriter::default(), DataSize::default());
        if is_whole {
            list.begin_whole();
        }
        for (row, raw) in rows {
            let is_removed = match PlainCell::read(raw) {
                Some(plain) => clear.contains(plain.dot),
                None => {
                    let cell = copy_and_decode_cell(raw)?;
                    !cell.has_large_value() && cell.dots().all(|dot| clear.contains(dot))
                }
            };
            if !is_removed {
                return Ok(false);
            }
            let (key, name) = row.split_at(head.len() - 1);
            list.push(name, None);
            freed.account_for_removal(key.len(), name, raw)?;
        }
        if !rows.is_empty() {
            self.lists.push((head.clone(), list.take()));
            self.freed.add(&freed);
        }
        Ok(true)
    }
}

impl Reclaimer<'_> {
    /// Returns about `limit` keys that have expired or have expired fields, choosing the earliest deadlines. Uses the expiry
    /// index, and scans only for keys that were evicted from that index.
    pub fn expired_keys(
        &self,
        region: Region,
        now: u64,
        limit: usize,
    ) -> Result<Vec<ExpiredKey>, Fault> {
        let expired = |state: &RegionState| state.expiry_index.expired_tokens(now, limit);
        let mut due = self.regions.read(region, expired);
        due.append(&mut self.find_unindexed_expired_keys(region, now, limit)?);
        if due.is_empty() {
            return Ok(Vec::new());
        }
        // Commit pending writes first, so that the scan of the store below finds every key that the expiry index reported as due.
        self.committer.commit_pending();
        let mut keys = Vec::new();
        let mut doubtful = Vec::new();
        for token in due {
            self.reader
                .walk_heads(region, token.raw(), token.raw() + 1, |_, key, cell| {
                    let is_due = |part: &KindSummary| part.ending > 0 && part.next_end < now;
                    let has_ended = || {
                        kind_of_head(cell, 0).is_some()
                            || head_deadline(cell).is_some_and(|end| end < now)
                    };
                    if kind_of_head(cell, now).is_none() && has_ended() {
                        let fields = BTreeSet::new();
                        keys.push(ExpiredKey { key, fields });
                    } else if cell.summary().is_some_and(|it| it.parts.iter().any(is_due)) {
                        doubtful.push(key);
                    }
                    ControlFlow::Continue(())
                })?;
        }
        let mut field_count = 0;
        for key in doubtful {
            if field_count >= limit.max(PAGE_ROWS) {
                break;
            }
            if self.has_expired_fields(region, &key, now)? {
                let state = self.regions.lock_unless_script_busy(region)?;
                self.intake.check_is_readable(&state)?;
                let mut rows = self.reader.locked_region_rows(&state);
                let mut view = view_of(&mut rows, self.sealer, region.db, now);
                let fields = view.fields_past_deadline(&key, Kind::Hash, PAGE_ROWS as u64)?;
                field_count += fields.len();
                let fields = fields.into_iter().map(|(name, _)| name).collect();
                keys.push(ExpiredKey { key, fields });
            }
        }
        Ok(keys)
    }

    /// Returns whether a hash has expired fields. If not, stores the next field deadline in its key summary.
    fn has_expired_fields(&self, region: Region, key: &[u8], now: u64) -> Result<bool, Fault> {
        let Some(mut state) = self.regions.lock_existing(region) else {
            return Ok(false);
        };
        let head = RowKey::head(region.db, key);
        let mut rows = self.reader.locked_region_rows(&state);
        let before = rows.read_row(&head)?;
        let from = RowKey::element(&head, RowTag::HASH_ENDS, b"");
        let to = RowKey::tag_upper_bound(&head, RowTag::HASH_ENDS);
        let (first, more) = rows.range(&from, &to, 1)?;
        let first = match (first.into_iter().next(), more) {
            (Some((row, _)), _) => RowKey::element_of(&row)
                .first_chunk()
                .map(|raw| u64::from_be_bytes(*raw)),
            // A range tombstone hides the first row of the field expiry index. Later rows may name expired fields, so return true
            // to make the caller scan them.
            (None, Some(_)) => return Ok(true),
            (None, None) => None,
        };
        if first.is_some_and(|first| first < now) {
            return Ok(true);
        }
        let (Some(token), Some(mut summary)) = (RowKey::token_of(&head), before.summary().cloned())
        else {
            return Ok(false);
        };
        summary.kind_summary_mut(Kind::Hash).next_end = first.unwrap_or(u64::MAX);
        let after = before.with_summary(summary);
        self.apply_path
            .store_field_deadline(&mut state, &head, token, (&before, after))?;
        Ok(false)
    }

    /// Returns the commit ticket to wait for before purging the rows that the region's range tombstone hides; by then all of them
    /// are in the store. Returns `None` if no purge is due.
    #[inline]
    pub fn commit_to_await_before_purge(&self, region: Region) -> Option<CommitTicket> {
        self.regions.read(region, |state| state.hidden_until)
    }

    /// Scans up to `limit` rows starting at `from`, and deletes the versions that the region's range tombstone hides. Returns the
    /// row at which to resume, or `None` when done. Counts and digest already exclude those versions: see rule 9 (digests).
    /// `awaited_commit` is the result of [`Reclaimer::commit_to_await_before_purge`] before the first batch; if it has changed, a later flush needs
    /// another purge.
    pub fn purge_tombstoned_rows(
        &self,
        region: Region,
        awaited_commit: CommitTicket,
        from: &Bytes,
        limit: usize,
    ) -> Result<Option<Bytes>, Fault> {
        self.intake.check_accepts(AcceptedWrites::Removals)?;
        let [start, end] = row_bounds(self.partitions, region);
        let first = if from.is_empty() { start } else { from.clone() };
        let page = self.store.page(Space::Data, &first..&end, false, limit)?;
        let Some(mut state) = self.regions.lock_existing(region) else {
            return Ok(None);
        };
        let Some(clear) = state.clear.clone() else {
            return Ok(None);
        };
        // The rows of a key that was written since the flush may have changed after the page was read.
        let is_current = state.hidden_until == Some(awaited_commit);
        let (mut hidden_rows, mut removals) = (Vec::new(), ElementRemovals::default());
        let unfinished = page.stopped_at.as_deref().and_then(RowKey::head_of);
        let resumed = RowKey::head_of(from);
        let mut rest = &page.rows[..];
        let mut next = resumed
            .clone()
            .or_else(|| RowKey::head_of(&rest.first()?.0));
        while let Some(head) = next {
            let count = rest.partition_point(|(row, _)| RowKey::belongs_to_key(row, &head));
            let rows = rest.split_off(..count).unwrap_or_default();
            let elements = &rows[rows.partition_point(|(row, _)| *row == head)..];
            let stored = self.reader.locked_region_rows(&state);
            let stored = stored.read_including_tombstoned(&head)?;
            let is_unwritten = stored.summary().is_some_and(|it| it.under != state.under);
            let ends_here = unfinished.as_ref() != Some(&head);
            let is_whole = ends_here && resumed.as_ref() != Some(&head);
            if !(is_current && is_unwritten && removals.add(&head, elements, is_whole, &clear)?) {
                for (row, raw) in elements {
                    if copy_and_decode_cell(raw)?
                        .dots()
                        .any(|it| clear.contains(it))
                    {
                        hidden_rows.push(row.clone());
                    }
                }
            }
            // The head row goes last, because it shows that the key is unwritten, and leads to its packed elements.
            if ends_here && (is_unwritten || stored.dots().any(|dot| clear.contains(dot))) {
                hidden_rows.push(head);
            }
            next = rest.first().and_then(|(row, _)| RowKey::head_of(row));
        }
        if !removals.lists.is_empty() {
            let ElementRemovals { lists, freed } = removals;
            (self.apply_path).remove_hidden_elements(&mut state, region, lists, &freed)?;
        }
        self.purge_rows(&mut state, region, hidden_rows.iter().collect(), &clear)?;
        if page.stopped_at.is_none() {
            state.hidden_until = state.hidden_until.filter(|until| *until != awaited_commit);
        }
        Ok(page.stopped_at.map(|row| next_row_key(&row)))
    }

    /// Removes a region's range tombstone, if the clock covers it and no hidden rows remain. Call it after the deletions of
    /// [`Reclaimer::purge_tombstoned_rows`] are committed.
    pub fn drop_range_tombstone(&self, region: Region) -> Result<(), Fault> {
        self.intake.check_accepts(AcceptedWrites::Removals)?;
        let Some(mut state) = self.regions.lock_existing(region) else {
            return Ok(());
        };
        let covered = matches!(&state.clear, Some(clear) if state.clock.covers(clear));
        if covered && state.hidden_until.is_none() {
            state.set_range_tombstone(None);
            self.apply_path.persist_region_clock(&mut state, region)?;
        }
        Ok(())
    }

    /// Returns the head rows of keys whose range tombstones hide stored rows.
    pub fn keys_to_purge(&self, region: Region) -> Vec<Bytes> {
        let Some(mut state) = self.regions.lock_existing(region) else {
            return Vec::new();
        };
        // Keys deleted by the region's range tombstone need no further cleanup.
        let left = |head: &&Bytes| {
            let cell = self.reader.locked_region_rows(&state).read_row(head);
            cell.map_or(true, |cell| cell.unpurged_deleted_dots().is_some())
        };
        let ended = set_of(state.ended.iter().filter(left).cloned());
        state.ended = ended.clone();
        ended.into_iter().collect()
    }

    /// Scans up to `limit` rows of a key starting at `from`, and deletes the versions that the key's range tombstones hide.
    /// Returns the row at which to resume, or `None` when done. Counts and digest do not change.
    pub fn purge_tombstoned_rows_of_key(
        &self,
        region: Region,
        head: &Bytes,
        from: &Bytes,
        limit: usize,
    ) -> Result<Option<Bytes>, Fault> {
        self.intake.check_accepts(AcceptedWrites::Removals)?;
        let first = if from.is_empty() {
            next_row_key(head)
        } else {
            from.clone()
        };
        let end = RowKey::key_upper_bound(head);
        let page = self.store.page(Space::Data, &first..&end, false, limit)?;
        let Some(mut state) = self.regions.lock_existing(region) else {
            return Ok(None);
        };
        let cell = self.reader.locked_region_rows(&state).read_row(head)?;
        let Some(hidden) = cell.unpurged_deleted_dots().cloned() else {
            return Ok(None);
        };
        let mut hidden_rows = Vec::new();
        for (row, raw) in &page.rows {
            let is_kept = RowKey::tag_and_element(row).is_some_and(|(tag, _)| tag == RowTag::SEEN);
            if !is_kept
                && copy_and_decode_cell(raw)?
                    .dots()
                    .any(|dot| hidden.contains(dot))
            {
                hidden_rows.push(row);
            }
        }
        self.purge_rows(&mut state, region, hidden_rows, &hidden)?;
        Ok(page.stopped_at.map(|row| next_row_key(&row)))
    }

    /// Returns the dots that a key's range tombstones have deleted, and whose versions still need purging.
    pub fn unpurged_tombstoned_dots(
        &self,
        region: Region,
        head: &Bytes,
    ) -> Result<Option<Clock>, Fault> {
        Ok(self
            .reader
            .read_cell(region, head)?
            .unpurged_deleted_dots()
            .cloned())
    }

    /// Updates a key's summary after the versions with the dots in `tombstoned_dots` were purged from the store. If a range tombstone has
    /// hidden more versions meanwhile, the key stays marked for purging.
    pub fn finish_key_purge(
        &self,
        region: Region,
        head: &Bytes,
        tombstoned_dots: &Clock,
    ) -> Result<(), Fault> {
        self.intake.check_accepts(AcceptedWrites::Removals)?;
        let Some(mut state) = self.regions.lock_existing(region) else {
            return Ok(());
        };
        let before = self.reader.locked_region_rows(&state).read_row(head)?;
        let summary = before
            .summary()
            .filter(|it| it.hidden.as_ref() == Some(tombstoned_dots));
        let Some(mut summary) = summary.cloned() else {
            return Ok(());
        };
        summary.hidden = None;
        let after = before.with_summary(summary);
        self.apply_path.store_head(&mut state, head, after)
    }

    /// Returns a key's range tombstones, each with its own dot, as candidates for removal. Returns none while rows that they hide
    /// are still stored, since those rows would reappear.
    pub fn removable_tombstones(
        &self,
        region: Region,
        head: &Bytes,
    ) -> Result<Vec<(Dot, Clock)>, Fault> {
        let cell = self.reader.read_cell(region, head)?;
        let is_purged = cell.unpurged_deleted_dots().is_none();
        let removable = cell.range_tombstones().filter(|_| is_purged);
        Ok(removable.map(|(dot, clock)| (dot, clock.clone())).collect())
    }

    /// Returns whether a region's clock contains every dot of `range_tombstone`.
    pub fn clock_covers(&self, region: Region, range_tombstone: &Clock) -> bool {
        self.regions
            .read(region, |it| it.clock.covers(range_tombstone))
    }

    /// Rewrites rows without the versions in `tombstoned_dots`.
    fn purge_rows(
        &self,
        state: &mut RegionState,
        region: Region,
        rows: Vec<&Bytes>,
        tombstoned_dots: &Clock,
    ) -> Result<(), Fault> {
        let is_index = |row: &&Bytes| {
            RowKey::tag_and_element(row).is_some_and(|(tag, _)| tag.role() == RowRole::Index)
        };
        let (index_rows, others): (Vec<_>, Vec<_>) = rows.into_iter().partition(is_index);
        let (mut rewritten, mut local) = (Vec::new(), Vec::new());
        for row in others {
            let cell = self.reader.locked_region_rows(state).read_row(row)?;
            rewritten.push((row.clone(), cell.clone(), cell));
        }
        self.apply_path
            .rewrite_rows_locally(state, region, rewritten)?;
        // Index rows are local to this replica.
        for row in index_rows {
            let mut cell = self.reader.locked_region_rows(state).read_row(row)?;
            cell = without_tombstoned_versions(cell, Some(tombstoned_dots));
            local.push((row.clone(), cell));
        }
        self.apply_path.store_elements(state, local)
    }

    /// Returns whether a deleted collection, whose rows are already purged, still records the totals that its counters had at
    /// deletion. `Replica::subtract_deleted_counter_totals` subtracts these totals, so that only increments
    /// concurrent with the deletion survive. It may do so once all owners have the range tombstone and this replica has all their
    /// earlier writes.
    pub fn has_deleted_counter_totals(&self, region: Region, head: &Bytes) -> Result<bool, Fault> {
        let cell = self.reader.read_cell(region, head)?;
        Ok(matches!(cell.summary(), Some(it) if it.remembers && it.hidden.is_none()))
    }
}
