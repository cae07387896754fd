//! Commits what a draft of this node has changed, without reading its rows again.

use std::ops::RangeInclusive;
use std::sync::Arc;

use smallvec::SmallVec;

use super::key_updates::{KeyUpdate, KeyUpdates, check_is_replicated};
use super::{GainedDots, RowWriter};
use crate::intent_payload::EvaluatedPart;
use crate::long_work::ROW_BYTES;
use crate::pages::may_have_pages;
use crate::region::RegionState;
use redynamo_base::id::{ActorId, Region};
use redynamo_base::invariant::{check, enforce};
use redynamo_base::kind::RowTag;
use redynamo_causality::{Cell, CellRef, Dot};
use redynamo_model::changed_keys::count_rows;
use redynamo_model::{ChangedKey, Delta, Fault, PartChanges, RowSource};
use redynamo_storage::CommitTicket;

impl RowWriter<'_> {
    /// Commits a draft's changes. If the delta will be replicated, `replicate_as_conditional` is `Some`, and says whether the write
    /// depended on data that it read. With `None`, the returned delta has no rows.
    pub(crate) fn commit_draft(
        &self,
        state: &mut RegionState,
        region: Region,
        mut changed: SmallVec<ChangedKey, 1>,
        last_dot_counter: u64,
        replicate_as_conditional: Option<bool>,
    ) -> Result<(Delta, CommitTicket), Fault> {
        let (actor, counters) = self.new_dots(state, region, last_dot_counter);
        let mut delta = Delta::new(region);
        delta.first = (!counters.is_empty()).then(|| Dot::new(actor, *counters.start()));
        if let Some(conditional) = replicate_as_conditional {
            for key in &mut changed {
                self.prepare_large_values_for_peers(state, key)?;
                delta.rows.extend(key.row_changes());
                let kept = conditional.then(|| key.surviving_dots());
                delta.kept.extend(kept.into_iter().flatten());
            }
        }
        let (dots, is_replicated) = ((actor, counters), replicate_as_conditional.is_some());
        let (updates, gained) = self.to_updates(state, region, changed, &dots, is_replicated)?;
        let ticket = self.apply_updates(state, region, updates, gained, None)?;
        state.counter = last_dot_counter;
        (state.applied).add_interval(actor, *dots.1.start(), last_dot_counter);
        Ok((delta, ticket))
    }

    /// Returns the dots up to `last_dot_counter` that the region has not issued yet.
    #[inline]
    pub(super) fn new_dots(
        &self,
        state: &RegionState,
        region: Region,
        last_dot_counter: u64,
    ) -> IssuedDots {
        // The dot counter must never go back, or a dot would be issued twice. See rule 6 (amnesia).
        let last = state.own_actor_dot(state.counter);
        enforce!(
            last_dot_counter >= last.counter,
            "the write counter of {region} decreased from {last} to {last_dot_counter}"
        );
        enforce!(
            last_dot_counter == last.counter
                || state.clock.highest_counter(last.actor) <= last.counter,
            "{region} issues version numbers after {last}, but has already seen later ones"
        );
        check!(
            last_dot_counter == last.counter || last_dot_counter <= self.identity.dot_lease_limit(),
            "{region} issued version number {last_dot_counter}, beyond its reserved range"
        );
        (last.actor, last.counter + 1..=last_dot_counter)
    }

    /// Commits this node's part of a step as it was evaluated, a round trip ago. Returns the part if it must be merged instead, as
    /// another node's would be.
    pub(crate) fn commit_part_unless_stale(
        &self,
        state: &mut RegionState,
        part: EvaluatedPart,
    ) -> Result<Option<PartChanges>, Fault> {
        let (mut part, made) = (part.changes, part.made);
        if !self.is_current(state, &mut part)? {
            return Ok(Some(part));
        }
        let (region, dots) = (part.region, (part.actor, part.counters));
        (state.effort).add_processed_rows(count_rows(&part.keys), self.long_work)?;
        let (mut updates, gained) = self.to_updates(state, region, part.keys, &dots, true)?;
        for (key, made) in updates.iter_mut().zip(made.into_iter().flatten()) {
            key.made = made.edits.filter(|it| self.can_use(state, key, it));
        }
        state.last_confirmed = self.apply_updates(state, region, updates, gained, None)?;
        (state.applied).add_interval(dots.0, *dots.1.start(), *dots.1.end());
        Ok(None)
    }

    /// Returns whether merging a part would give the rows that its draft has. Its locks keep only steps off its keys: unfenced
    /// writes, flushes and repairs may have come, even with versions of the part itself. See rule 17 (intents).
    fn is_current(&self, state: &RegionState, part: &mut PartChanges) -> Result<bool, Fault> {
        let actor = part.actor;
        let is_known = |counter| {
            state
                .known_dots(state.clear.as_ref())
                .contains(Dot::new(actor, counter))
        };
        if state.actor != Some(actor)
            || *part.counters.start() <= state.forgot
            || !state.syncs_in_flight.is_empty()
            || part.counters.clone().any(is_known)
        {
            return Ok(false);
        }
        for key in &mut part.keys {
            let head = self.reader.locked_region_rows(state).read_row(&key.head)?;
            // The summary has the digest of the elements.
            let is_same =
                head.dots().eq(key.before.dots()) && head.summary() == key.before.summary();
            let adds_foreign = |(before, after): (CellRef, CellRef)| {
                (after.dots()).any(|dot| dot.actor != actor && !before.contains_dot(dot))
            };
            if !is_same || key.site_dots.is_some() || key.cells().any(adds_foreign) {
                return Ok(false);
            }
            // A repair may have moved its value to other pages.
            key.before = head;
        }
        Ok(true)
    }

    /// Returns the updates for a draft's changes, and the dots to add to the region's clock.
    #[inline(always)]
    pub(super) fn to_updates(
        &self,
        state: &RegionState,
        region: Region,
        changed: SmallVec<ChangedKey, 1>,
        (actor, counters): &IssuedDots,
        is_replicated: bool,
    ) -> Result<(KeyUpdates, GainedDots), Fault> {
        let mut gained = GainedDots::from_iter(counters.clone().map(|it| Dot::new(*actor, it)));
        let is_issued = |dot: Dot| dot.actor == *actor && dot.counter >= *counters.start();
        let is_unseen = |dot: &Dot| !state.clock.contains(*dot);
        // The versions of another site, and those that a client's context supersedes before they have arrived.
        let mut foreign = Vec::new();
        let mut note_row = |head: &[u8], cells: (CellRef, CellRef), superseded: &[Dot]| {
            let new = cells.1.dots().filter(|dot| !is_issued(*dot));
            let gone = superseded.iter().copied().filter(|dot| !is_issued(*dot));
            foreign.extend(new.chain(gone).filter(is_unseen));
            if self.watches.any_active() {
                let unseen = superseded.iter().filter(|dot| is_unseen(dot));
                let may_be_marker = |dot| is_replicated && is_issued(dot);
                (self.watches).invalidate_if_unseen_writes(head, cells, unseen, may_be_marker);
            }
        };
        let mut updates = KeyUpdates::with_capacity(changed.len());
        for key in changed {
            note_row(
                &key.head,
                ((&key.before).into(), (&key.after).into()),
                &key.superseded,
            );
            for edit in key.edits() {
                check_is_replicated(edit.tag)?;
                note_row(
                    &key.head,
                    (edit.before, edit.after),
                    edit.superseded_unheld(),
                );
            }
            updates.push(KeyUpdate {
                token: self.token_in_region(region, &key.head)?,
                head: key.head,
                before: key.before,
                after: key.after,
                elements: key.elements,
                made: None,
                has_head_changed: key.has_head_changed,
                starts_empty: false,
            });
        }
        foreign.sort_unstable();
        foreign.dedup();
        gained.extend(foreign);
        Ok((updates, gained))
    }

    /// Converts the large values that a draft wrote into the form in which they are sent to peers.
    fn prepare_large_values_for_peers(
        &self,
        state: &RegionState,
        key: &mut ChangedKey,
    ) -> Result<(), Fault> {
        let head = (RowTag::HEAD, &*key.before, &mut key.after);
        let head = key.has_head_changed.then_some(head);
        let elements = key
            .elements
            .iter_mut()
            .flat_map(|it| it.decoded_cells_mut());
        for (tag, before, after) in head.into_iter().chain(elements) {
            if self.pages.needs_paging(&**after) && may_have_pages(tag) {
                self.convert_new_values(state, before, Arc::make_mut(after))?;
            }
        }
        Ok(())
    }

    fn convert_new_values(
        &self,
        state: &RegionState,
        before: &Cell,
        after: &mut Cell,
    ) -> Result<(), Fault> {
        let texts = after.dots_and_value_data_mut();
        for (_, text) in texts.filter(|(dot, _)| !before.contains_dot(*dot)) {
            text.replace_data_pieces(&mut |piece| {
                let rows = piece.len() / ROW_BYTES;
                state.effort.add_processed_rows(rows, self.long_work)?;
                self.pages.convert_piece_for_sending(piece)
            })?;
        }
        Ok(())
    }
}

/// An actor, and the counters of the dots that a draft has issued.
type IssuedDots = (ActorId, RangeInclusive<u64>);
