//! A step's edit lists are made once, by its coordinator as it evaluates the step. Every owner then stores those same lists, if
//! merging the step would give it the same rows. See rule 17 (intents).

use std::sync::Arc;

use smallvec::SmallVec;

use super::key_updates::{KeyUpdate, KeyUpdates};
use super::{GainedDots, KeyEdits, RowWriter};
use crate::Replica;
use crate::intent_payload::{ListedPart, MAX_LISTED_DOTS, MadeEdits};
use crate::pages::PageChanges;
use crate::region::{RegionState, makes_siblings};
use crate::row_hashes::merkle_hash_change;
use redynamo_base::invariant::check;
use redynamo_causality::{Cell, CellRef, Dot, KeySummary, Stamp};
use redynamo_model::summarize::added_tombstones;
use redynamo_model::{ChangedKey, Fault, PartChanges, RowSource};

/// Returns whether a replica stores rows of a key that its peers may lack although they have the same versions.
fn has_local_rows(head: &Cell) -> bool {
    (head.summary()).is_some_and(KeySummary::awaits_cleanup)
}

impl ListedPart {
    /// Stores the lists of another node's committed step. Returns false, and changes nothing, if the part must be merged instead.
    pub fn try_apply(&mut self, replica: &Replica, now: u64) -> Result<bool, Fault> {
        // The former format must log the name of each removed row.
        if !replica.store.is_format_raised() {
            return Ok(false);
        }
        let mut state = replica.lock_or_reserve(self.region, &|| self.key_set(), false)?;
        replica.row_writer().try_apply_lists(&mut state, self, now)
    }
}

impl RowWriter<'_> {
    /// Makes the lists of a part. Returns `None` if they would hold only for this replica, or if the part has too many dots.
    pub(crate) fn make_lists(
        &self,
        state: &mut RegionState,
        part: &mut PartChanges,
    ) -> Option<SmallVec<MadeEdits, 1>> {
        if state.clear.is_some()
            || part.counters.end() - part.counters.start() >= MAX_LISTED_DOTS
            || !part.keys.iter().all(|key| self.can_list(state, part, key))
        {
            return None;
        }
        let region = part.region;
        let make = |key: &mut ChangedKey| {
            let (base, mut edits) = (self.base_of(&key.head, &key.before), None);
            if key.elements.is_some() || key.before.summary().or(key.after.summary()).is_some() {
                let token = self.token_in_region(region, &key.head).ok()?;
                let cells = (key.before.clone(), key.after.clone());
                let mut update = KeyUpdate::new(key.head.clone(), token, cells);
                update.elements = key.elements.take();
                let mut pages = PageChanges::default();
                let made = self.edit_key(state, &update, &mut pages);
                key.elements = update.elements;
                // Writing over a hidden row may free its pages, which no list can say.
                edits = Some(Box::new(
                    made.ok().filter(|it| !it.summary.awaits_cleanup())?,
                ));
                check!(pages.is_empty(), "an edit list of {region} needs pages");
            }
            Some(MadeEdits {
                base,
                edits,
                offset: 0,
            })
        };
        part.keys.iter_mut().map(make).collect()
    }

    /// Returns whether a key's change names no dots but the part's and those that the key has, and involves no rows or pages that
    /// are this replica's own. Nor may it leave siblings, which every replica counts and tracks.
    fn can_list(&self, state: &RegionState, part: &PartChanges, key: &ChangedKey) -> bool {
        let is_issued = |dot: Dot| dot.actor == part.actor && part.counters.contains(&dot.counter);
        let has_known_dots = |before: CellRef, after: CellRef, superseded: &[Dot]| {
            let mut dots = after.dots().chain(superseded.iter().copied());
            dots.all(|dot| is_issued(dot) || before.contains_dot(dot))
        };
        let has_siblings = |before, after: &Cell| {
            after.value_versions().count() > 1 || makes_siblings(before, after)
        };
        let parts = key.before.summary().map_or(&[][..], |it| &it.parts);
        let deletes_all = |clear| parts.iter().all(|it| it.is_covered_by(clear, &state.clock));
        key.site_dots.is_none()
            && !has_local_rows(&key.before)
            && has_known_dots((&key.before).into(), (&key.after).into(), &key.superseded)
            && added_tombstones(&key.before, &key.after).all(deletes_all)
            && key.edits().all(|it| {
                has_known_dots(it.before, it.after, it.superseded_unheld())
                    && !self.pages.needs_paging(it.before)
                    && !self.pages.needs_paging(it.after)
                    && !(it.after.decoded()).is_some_and(|after| has_siblings(it.before, after))
            })
    }

    fn base_of(&self, head: &[u8], cell: &Cell) -> u64 {
        merkle_hash_change(self.hash_seed, head, &Cell::EMPTY, cell) as u64
    }

    /// Returns whether this replica may store lists that were made from the versions that the key has here.
    pub(super) fn can_use(&self, state: &RegionState, key: &KeyUpdate, edits: &KeyEdits) -> bool {
        state.clear.is_none()
            && !has_local_rows(&key.before)
            && (edits.moved.is_some() || !state.ranks.borrow().has_counts_of_key(&key.head))
    }

    /// Reads only the head rows: equal digests mean equal elements.
    fn try_apply_lists(
        &self,
        state: &mut RegionState,
        part: &mut ListedPart,
        now: u64,
    ) -> Result<bool, Fault> {
        let (region, actor) = (part.region, part.actor);
        let gained = GainedDots::from_iter(part.counters.clone().map(|it| Dot::new(actor, it)));
        // Syncs, feeds and watches look at each edited row.
        if state.actor == Some(actor)
            || state.clear.is_some()
            || !state.syncs_in_flight.is_empty()
            || !state.feeds.is_empty()
            || self.watches.any_active() && self.watches.any_in(region)
            || gained.iter().any(|dot| state.clock.contains(*dot))
        {
            return Ok(false);
        }
        let mut updates = KeyUpdates::with_capacity(part.keys.len());
        for key in &part.keys {
            let token = self.token_in_region(region, &key.head)?;
            let before = self.reader.locked_region_rows(state).read_row(&key.head)?;
            let mut after = Cell::clone(&before);
            after.retain(|version| !key.change.superseded.contains(&version.dot));
            for version in &key.change.new {
                after.insert(version.detached_from_receive_buffer());
            }
            let update = KeyUpdate::new(key.head.clone(), token, (before, Arc::new(after)));
            if self.base_of(&key.head, &update.before) != key.base
                || (key.edits.as_ref()).is_some_and(|it| !self.can_use(state, &update, it))
            {
                return Ok(false);
            }
            updates.push(update);
        }
        (state.effort).add_processed_rows(part.row_count(), self.long_work)?;
        for (update, key) in updates.iter_mut().zip(&mut part.keys) {
            let stamps = key.change.new.iter().map(|version| version.stamp);
            let of_elements = key.edits.as_ref().map(|it| Stamp(it.latest_stamp));
            self.stamps.observe_stamps(stamps.chain(of_elements), now);
            update.made = key.edits.take();
            if let Some(edits) = &mut update.made {
                self.arrivals.record_key(update.token);
                let has_rows = update.before.summary().is_some();
                for list in (edits.lists.iter_mut()).filter(|it| has_rows && it.is_whole()) {
                    *list = list.with_unnamed_removals();
                }
            }
        }
        state.last_confirmed = self.apply_updates(state, region, updates, gained, None)?;
        (state.applied).add_interval(actor, *part.counters.start(), *part.counters.end());
        Ok(true)
    }
}
