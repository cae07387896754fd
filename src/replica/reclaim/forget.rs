//! Atomically drops a region from a stand-in after handoff. See rule 4 (handoff).
//!
//! Rows, clock and range tombstone are deleted in one batch. The batch also cancels the region's logged clock updates, whose
//! replay would restore the clock without the rows. The hints are kept. So are the region's actor and dot counter, so that no dot
//! is issued twice and no counter is incremented from an outdated total.
//!
//! A command that fetches rows from peers and then reads them locally pins the region, so that the region is not dropped between
//! the fetch and the read.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use super::Reclaimer;
use crate::checkpoint::{self, region_notes::discard_dots_log_entry};
use crate::pages::{PageChanges, may_be_paged};
use crate::region::RegionState;
use crate::{AcceptedWrites, Replica};
use redynamo_base::id::Region;
use redynamo_base::invariant::enforce;
use redynamo_model::Fault;
use redynamo_storage::{Change, CommitTicket, Space};

/// The regions that must not be dropped, each with the number of commands that pin it.
#[derive(Default)]
pub(crate) struct Pins(Mutex<BTreeMap<Region, usize>>);

/// A guard that keeps a region from being dropped.
pub struct RegionPin {
    replica: Arc<Replica>,
    region: Region,
}

impl Drop for RegionPin {
    fn drop(&mut self) {
        let mut pins = self.replica.pins.0.lock();
        if let Some(left) = pins.get_mut(&self.region) {
            *left -= 1;
            if *left == 0 {
                pins.remove(&self.region);
            }
        }
    }
}

impl Replica {
    /// Keeps a region from being dropped. Call it before fetching its rows from peers.
    pub fn pin_region(self: &Arc<Self>, region: Region) -> RegionPin {
        *self.pins.0.lock().entry(region).or_default() += 1;
        RegionPin {
            replica: self.clone(),
            region,
        }
    }
}

impl Reclaimer<'_> {
    /// Returns the regions for which this node holds data without owning them, as a stand-in does.
    pub fn unowned_regions(&self, owns: impl Fn(Region) -> bool) -> Vec<Region> {
        let holds = |region: &Region| self.regions.read(*region, |state| !state.has_no_history());
        let outside = self.regions.all().filter(|region| !owns(*region));
        outside.filter(holds).collect()
    }

    /// Returns a region's Merkle root and a hash of its clock and range tombstone, for detecting changes during a handoff.
    pub fn merkle_root_and_clock_hash(&self, region: Region) -> (u128, u64) {
        self.regions.lock_existing(region).map_or_else(
            || RegionState::default().root_and_clock_hash(),
            |state| state.root_and_clock_hash(),
        )
    }

    /// Drops a region after handoff, if its [`Reclaimer::merkle_root_and_clock_hash`] still equals `expected_hashes`. Returns `None` if the region has
    /// changed, is empty or pinned, or if `is_still_needed` reports that this node needs it again. `is_still_needed` runs under the region's lock,
    /// so any later reader finds the region gone. Blocks while it lists the stored rows.
    pub fn drop_region_if_unchanged(
        &self,
        region: Region,
        expected_hashes: (u128, u64),
        is_still_needed: impl FnOnce() -> bool,
    ) -> Result<Option<CommitTicket>, Fault> {
        self.intake.check_accepts(AcceptedWrites::Removals)?;
        let Some(mut state) = self.regions.lock_existing(region) else {
            return Ok(None);
        };
        let is_still_needed = is_still_needed() || self.pins.0.lock().contains_key(&region);
        if is_still_needed
            || state.root_and_clock_hash() != expected_hashes
            || state.has_no_history()
        {
            return Ok(None);
        }
        self.change_log.before_region_cleared(region)?;
        self.observer.notify_region_cleared(region);
        let rows = self.reader.stored_row_keys(region)?;
        let mut pages = PageChanges::default();
        for row in rows.iter().filter(|it| state.has_pages && may_be_paged(it)) {
            pages.free_pages_of_cell(
                &*self
                    .reader
                    .locked_region_rows(&state)
                    .read_including_tombstoned(row)?,
            );
        }
        let after = state.state_after_drop();
        enforce!(
            after.has_no_history(),
            "{region} dropped its rows but kept its clock"
        );
        enforce!(
            after.own_actor_dot(after.counter) == state.own_actor_dot(state.counter),
            "{region} lost its write counter when its rows were dropped, and could reuse version numbers"
        );
        let record = after.to_store_change(region);
        let removed = rows
            .iter()
            .map(|row| Change::remove(Space::Data, row.clone()))
            .chain(pages.to_store_changes());
        let ticket = self.intake.submit(
            removed.chain([record, checkpoint::checkpoint_deletion(region)]),
            &discard_dots_log_entry(region),
        )?;
        self.pages.record_submitted_changes(pages, ticket);
        *state = after;
        state.last = ticket;
        // Cache the rows as blank instead of evicting them: a miss would find them in the store
        // until the deletion is committed.
        for row in rows {
            self.apply_path.cache_removal(&mut state, &row, ticket);
        }
        Ok(Some(ticket))
    }
}
