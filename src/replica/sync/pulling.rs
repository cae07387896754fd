//! The handle of a pull, a one-way anti-entropy sync from a peer. It registers the pull and finds the rows still missing.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;

use super::in_flight::ActiveAntiEntropyPulls;
use super::proof::ExpectedRows;
use super::region_snapshot::RegionSyncSnapshot;
use crate::Replica;
use redynamo_base::id::Region;
use redynamo_causality::{Clock, Dot, Version};
use redynamo_model::{Fault, RowKey, RowSource};

/// A guard that keeps an anti-entropy pull registered with its region.
pub struct AntiEntropyPullGuard {
    replica: Arc<Replica>,
    region: Region,
    peer: Arc<RegionSyncSnapshot>,
}

impl Replica {
    /// Registers an anti-entropy pull from `peer`, so that versions which reach the region during the pull are recorded. Call it
    /// before comparing any rows with the peer.
    pub fn begin_pull(
        self: &Arc<Self>,
        region: Region,
        peer: &Arc<RegionSyncSnapshot>,
    ) -> AntiEntropyPullGuard {
        let mut state = self.regions.lock(region);
        let had = state.clock.clone();
        state.syncs_in_flight.register_pull(peer.clone(), had);
        drop(state);
        AntiEntropyPullGuard {
            replica: self.clone(),
            region,
            peer: peer.clone(),
        }
    }
}

impl AntiEntropyPullGuard {
    fn with_active_pulls<T>(&self, work: impl FnOnce(&mut ActiveAntiEntropyPulls) -> T) -> T {
        work(&mut self.replica.regions.lock(self.region).syncs_in_flight)
    }

    /// Records that the sync missed none of the peer's versions, which is required before the peer's clock is merged.
    pub fn mark_verified(&self) {
        self.with_active_pulls(|syncs| syncs.mark_pull_verified(&self.peer));
    }

    /// Returns whether this pull must compare any row with the peer's again, because a version that the peer may have deleted
    /// arrived during the pull.
    pub fn has_rows_to_recheck(&self) -> bool {
        self.with_active_pulls(|syncs| syncs.has_rows_to_recheck(&self.peer))
    }

    /// Returns and clears the set of rows that this pull must compare with the peer's again. Returns `None` if there were too
    /// many to track.
    pub fn take_rows_to_recheck(&self) -> Option<BTreeSet<Bytes>> {
        self.with_active_pulls(|syncs| syncs.take_rows_to_recheck(&self.peer))
    }

    /// Returns the dots that must be checked with the peer to prove that this sync lost no version: those that only the peer had
    /// seen at the start, and those that the sync deleted because the peer appeared not to hold them.
    pub fn dots_to_verify(&self) -> Clock {
        self.with_active_pulls(|syncs| {
            let pull = syncs.find_pull(&self.peer)?;
            let mut due = pull.peer.clock.without(&pull.had);
            due.join(&pull.dropped);
            Some(due)
        })
        .unwrap_or_default()
    }

    /// Returns the rows in `peer_versions` for which the peer has a version that this replica neither holds nor knows to be superseded.
    pub fn missing_rows(&self, peer_versions: &ExpectedRows) -> Result<Vec<Bytes>, Fault> {
        let mut missing = Vec::new();
        for (row, dots) in peer_versions {
            if !self.missing_dots(row, dots.iter().copied())?.is_empty() {
                missing.push(row.clone());
            }
        }
        // Return an error if the store has failed meanwhile: rows that the loop found present may never reach the disk.
        self.replica.intake.check_operational()?;
        Ok(missing)
    }

    /// Restores the peer's versions of a row that this pull missed or wrongly deleted, even if the local clock already contains
    /// their dots.
    pub fn restore_versions(&self, row: &Bytes, versions: &[Version]) -> Result<(), Fault> {
        let lacking = self.missing_dots(row, versions.iter().map(|version| version.dot))?;
        let versions = versions.iter().filter(|it| lacking.contains(&it.dot));
        self.replica
            .row_writer()
            .insert_missing_versions(self.region, row, versions)
    }

    fn missing_dots(
        &self,
        row: &Bytes,
        dots: impl Iterator<Item = Dot>,
    ) -> Result<Vec<Dot>, Fault> {
        let state = self.replica.regions.lock(self.region);
        let cell = self
            .replica
            .reader()
            .locked_region_rows(&state)
            .read_row(row)?;
        let hides = self.replica.reader().tombstoned_dots(&state, row)?;
        let Some(pull) = state.syncs_in_flight.find_pull(&self.peer) else {
            return Ok(Vec::new());
        };
        let is_here = |dot: Dot| {
            cell.contains_dot(dot) || hides.as_ref().is_some_and(|hides| hides.contains(dot))
        };
        let head = RowKey::head_of(row).filter(|head| head != row);
        let tombstone = head.and_then(|head| pull.key_tombstones.get(&head));
        let is_gone = |dot: Dot| {
            pull.gone.contains(dot) && !pull.dropped.contains(dot)
                || tombstone.is_some_and(|it| it.contains(dot))
        };
        Ok(dots.filter(|&dot| !is_here(dot) && !is_gone(dot)).collect())
    }
}

impl Drop for AntiEntropyPullGuard {
    fn drop(&mut self) {
        self.with_active_pulls(|syncs| syncs.unregister_pull(&self.peer));
    }
}
