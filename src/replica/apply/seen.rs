//! Preserves the totals of other actors' counter shares when a range tombstone deletes a collection. See rule 3 (counters).
//!
//! Deleting a counter records the total of each other actor's share, in case that actor increments it concurrently. A range
//! tombstone deletes a collection without reading its rows, so it cannot do that. Instead the deleting replica saves those totals
//! in a local row for each purged element, until all owners have the tombstone and the replica has all their writes. It then
//! knows which shares were incremented, and writes counter tombstones only for those.
//!
//! Nothing is saved for a collection in which no other actor has incremented a counter, or that only steps wrote and deleted.

use std::sync::Arc;

use bytes::Bytes;

use super::{KeyUpdate, RowWriter};
use crate::cache::row_cache::copy_and_decode_cell;
use crate::region::RegionState;
use crate::{AcceptedWrites, Commit, Replica};
use redynamo_base::id::Region;
use redynamo_base::kind::RowTag;
use redynamo_causality::counter::{cancelled_by_replacing, cancelled_by_versions};
use redynamo_causality::{Cell, Dot, KeySummary, KindSummary, Payload, Version};
use redynamo_model::draft::{eager_counter_delete_max_rows, range_deletion_has_final_total};
use redynamo_model::{Delta, Draft, Fault, RowKey, RowSource};
use redynamo_storage::Space;

/// The keys and new contents of the rows that record the totals of a deleted collection's counters.
type Rows = Vec<(Bytes, Arc<Cell>)>;

impl Replica {
    /// Finishes deleting a collection whose elements are counters, for up to `max_elements` elements. The deletion saved each counter's
    /// total. If a counter was incremented concurrently, that total is now subtracted, so that only the concurrent increments
    /// remain. The saved totals are then deleted. Returns whether more may remain.
    pub fn subtract_deleted_counter_totals<S>(
        &self,
        region: Region,
        head: &Bytes,
        now: u64,
        max_elements: usize,
        replicate: impl FnOnce(Delta, bool) -> S,
    ) -> Result<(bool, Option<Commit<S>>), Fault> {
        self.intake.check_accepts(AcceptedWrites::Removals)?;
        if !self.reclaimer().has_deleted_counter_totals(region, head)? {
            return Ok((false, None));
        }
        // Commit pending writes first: the saved counter totals are read directly from the store below, which would miss those
        // still queued.
        self.committer.commit_pending();
        let from = RowKey::element(head, RowTag::SEEN, b"");
        let to = RowKey::tag_upper_bound(head, RowTag::SEEN);
        let page = self
            .store
            .page(Space::Data, &from..&to, false, max_elements)?;
        let mut seen = Vec::with_capacity(page.rows.len());
        let mut taken = Vec::with_capacity(page.rows.len());
        for (row, raw) in &page.rows {
            let cell = copy_and_decode_cell(raw)?;
            let element = parse_counter_totals_row_key(head, row).ok_or_else(|| {
                Fault::Store("the row key of a counter does not identify an element".into())
            })?;
            seen.push((element, cancelled_by_versions(cell.versions().iter())));
            taken.push((row, cell));
        }
        let subtract = |draft: &mut Draft| draft.editor().subtract_deleted_increments(head, &seen);
        let (_, commit) = self.update(region, now, subtract, Some(replicate))?;
        let Some(mut state) = self.regions.lock_existing(region) else {
            return Ok((false, commit));
        };
        for (row, cell) in taken {
            // Delete the row of saved counter totals only if it is unchanged. Another deletion of the key may have saved new
            // totals, which the next pass must process.
            if *self
                .reader()
                .locked_region_rows(&state)
                .read_including_tombstoned(row)?
                == cell
            {
                self.row_writer()
                    .store_elements(&mut state, [(row.clone(), Arc::default())])?;
            }
        }
        let mut cell = Cell::clone(&*self.reader().locked_region_rows(&state).read_row(head)?);
        let ended_again = cell.unpurged_deleted_dots().is_some();
        let more = page.stopped_at.is_some() && !ended_again;
        if !more && !ended_again {
            if let Some(mut summary) = cell.summary().cloned() {
                summary.remembers = false;
                cell.set_summary(Some(Box::new(summary)));
            }
            self.row_writer().store_head(&mut state, head, cell)?;
        }
        Ok((more, commit))
    }
}

impl RowWriter<'_> {
    /// Returns unreplicated rows that save other actors' counter totals from the edited elements that a range tombstone
    /// deleted. The totals later distinguish deleted increments from concurrent ones.
    pub(crate) fn build_deleted_counter_total_rows(
        &self,
        state: &RegionState,
        key @ KeyUpdate {
            head,
            before,
            after,
            ..
        }: &KeyUpdate,
        summary: &mut KeySummary,
    ) -> Result<Rows, Fault> {
        let is_own = |dot: Dot| state.actor == Some(dot.actor);
        let ended = after
            .range_tombstones()
            .any(|(dot, _)| is_own(dot) && !before.contains_dot(dot));
        let former = before.summary().filter(|_| ended);
        let parts = former.map_or(&[][..], |summary| &summary.parts);
        // To resolve concurrent increments, this replica saves other actors' counter sums when it deletes a large collection. A
        // small collection needs no such record, because its deletion sends the sums to the peers.
        let is_large =
            parts.iter().map(|part| part.rows).sum::<u64>() > eager_counter_delete_max_rows();
        let is_shared =
            |part: &KindSummary| part.may_have_unseen_increments(state.actor, state.forgot);
        summary.remembers |= is_large && parts.iter().any(is_shared);
        let Some(hidden) = summary.hidden.as_ref().filter(|_| summary.remembers) else {
            return Ok(Rows::new());
        };
        let mut rows = Rows::new();
        for edit in key.edits() {
            let row = &edit.row_key(head);
            let stored = self
                .reader
                .locked_region_rows(state)
                .read_including_tombstoned(row)?;
            let hides = stored
                .versions()
                .iter()
                .filter(|version| hidden.contains(version.dot));
            let mut seen = cancelled_by_replacing(hides.clone());
            seen.retain(|share| !is_own(share) || share.counter <= state.forgot);
            seen.retain(|share| !range_deletion_has_final_total(after, &stored, share));
            if let Some(Version { dot, stamp, .. }) = hides.last().filter(|_| !seen.is_empty()) {
                let place = counter_totals_row_key(head, edit.tag, row);
                let saved = self
                    .reader
                    .locked_region_rows(state)
                    .read_including_tombstoned(&place)?;
                seen.merge(&cancelled_by_versions(saved.versions().iter()));
                let version = Version {
                    dot: *dot,
                    stamp: *stamp,
                    payload: Payload::CounterTombstone(seen),
                };
                rows.push((place, Arc::new([version].into_iter().collect())));
            }
        }
        Ok(rows)
    }
}

/// Returns the key of the row that records an element's counter totals at the time its collection was deleted.
fn counter_totals_row_key(head: &[u8], tag: RowTag, row: &Bytes) -> Bytes {
    let name = [&[tag.byte()], &RowKey::element_of(row)[..]].concat();
    RowKey::element(head, RowTag::SEEN, &name)
}

/// Returns the tag and row key of the deleted element whose counter totals are saved at `totals_row` (the inverse of [`counter_totals_row_key`]), or
/// `None` for an invalid key.
fn parse_counter_totals_row_key(head: &[u8], totals_row: &Bytes) -> Option<(RowTag, Bytes)> {
    let name = RowKey::element_of(totals_row);
    let tag = RowTag::of(*name.first()?)?;
    Some((tag, RowKey::element(head, tag, name.get(1..)?)))
}
