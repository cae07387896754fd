//! What two replicas need of each other to find where they differ, and to become equal (see rule 1 (clock join) and
//! rule 9 (digests)).
//!
//! The order is the rule: the peer's clock is read first (a [`Snapshot`]), then trees are compared and rows read, and only
//! when every differing row of the whole region has been merged is that first clock joined. What a snapshot's clock
//! says is in the store before the snapshot leaves, so that rows read later are never older than the clock.

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::in_flight::SyncsInFlight;
use super::region_snapshot::Snapshot;
use crate::base::id::{Db, Partition, Region};
use crate::base::invariant::enforce;
use crate::causality::{Cell, Known};
use crate::model::{Fault, RowKey};
use crate::replica::doubt::{clock_names_unissued, peer_names_unissued};
use crate::replica::region::leaf_of;
use crate::replica::{Intake, Replica};
use crate::storage::Ticket;
use crate::storage::tree::BRANCHES;

/// Rows of leaves, ascending.
pub type LeafRows = Vec<(Bytes, Cell)>;

impl Replica {
    /// A region's clock and tree, with the ticket after which the store has all that the clock says.
    pub fn snapshot(&self, region: Region) -> Result<(Snapshot, Ticket), Fault> {
        self.intake.check_sound()?;
        let state = self.regions.lock(region);
        let snapshot = Snapshot {
            incarnation: state.incarnation,
            clock: state.clock.clone(),
            clear: state.clear.clone(),
            branches: state.tree.branches().to_vec(),
        };
        Ok((snapshot, self.committer.last()))
    }

    /// Roots and clock hashes of all regions of a partition of which anything is known: equal ones need no sync.
    pub fn digests(&self, databases: u16, partition: Partition) -> Vec<(Region, u128, u64)> {
        let dbs = (0..databases).map(|db| Db(db as u8)).chain([Db::OWN]);
        let regions = dbs.map(|db| Region { db, partition });
        let digest = |region| {
            let state = self
                .regions
                .existing(region)
                .filter(|state| !state.clock.is_empty() || state.clear.is_some())?;
            let mut clock = Vec::new();
            state.clock.put(&mut clock);
            Some((region, state.tree.root(), xxh3_64(&clock)))
        };
        regions.filter_map(digest).collect()
    }

    /// Branch hashes of a region's tree as they are now.
    pub fn branches(&self, region: Region) -> Vec<u128> {
        self.regions
            .existing(region)
            .map_or_else(|| vec![0; BRANCHES], |state| state.tree.branches().to_vec())
    }

    /// Leaf hashes under one branch as they are now.
    pub fn leaves(&self, region: Region, branch: usize) -> Vec<u128> {
        self.regions
            .existing(region)
            .map(|state| state.tree.leaves(branch).to_vec())
            .unwrap_or_default()
    }

    /// Which leaf of its region's tree a row belongs to.
    pub fn leaf(&self, row: &[u8]) -> Option<u16> {
        RowKey::token_of(row).map(|token| leaf_of(self.partitions, token) as u16)
    }

    /// The incarnation of a region.
    pub fn incarnation(&self, region: Region) -> u64 {
        self.regions
            .existing(region)
            .map_or_else(|| self.identity.life().nonce, |state| state.incarnation)
    }

    /// Merges rows of a peer, given what the peer knew when the sync began. The rows were read in the incarnation of that
    /// time: those of a later one say nothing about what its clock had.
    pub fn merge_rows(
        &self,
        region: Region,
        rows: &[(Bytes, Cell)],
        peer: Known<'_>,
    ) -> Result<u64, Fault> {
        self.intake.check_takes(Intake::Removals)?;
        let mut changed = 0;
        for (row, theirs) in rows {
            let mut state = self.regions.lock(region);
            self.identity
                .refuse_unissued(&state, || peer_names_unissued(&state, theirs, peer))?;
            changed += u64::from(
                self.merge_locked(&mut state, region, row, theirs, peer)?
                    .is_some(),
            );
        }
        Ok(changed)
    }

    /// Joins what a peer knew when the sync began: every differing row has been merged since. `mine` is this side's
    /// incarnation when the sync began and `theirs` the peer's now: if either side has forgotten, lost or reopened the
    /// region since, nothing is joined and the answer is none; nor while a row is in doubt (see `syncs_in_flight`). The pull must have
    /// [passed its proof](super::pulling::Pulling::note_proven).
    pub fn join(
        &self,
        region: Region,
        peer: &Snapshot,
        mine: u64,
        theirs: u64,
    ) -> Result<Option<Ticket>, Fault> {
        self.join_if(region, peer, (mine, theirs), |pulls| pulls.is_proven(peer))
    }

    /// Like [`Replica::join`], for a copy of a region, such as a backup's. It needs no proof, since all its rows were merged
    /// and not only those that a comparison found.
    pub fn join_copy(
        &self,
        region: Region,
        copy: &Snapshot,
        mine: u64,
    ) -> Result<Option<Ticket>, Fault> {
        self.join_if(region, copy, (mine, copy.incarnation), |_| true)
    }

    fn join_if(
        &self,
        region: Region,
        peer: &Snapshot,
        (mine, theirs): (u64, u64),
        is_proven: impl FnOnce(&SyncsInFlight) -> bool,
    ) -> Result<Option<Ticket>, Fault> {
        self.intake.check_takes(Intake::Removals)?;
        let mut state = self.regions.lock(region);
        self.identity
            .refuse_unissued(&state, || clock_names_unissued(&state, peer.known()))?;
        if state.incarnation != mine
            || peer.incarnation != theirs
            || state.syncs_in_flight.has_doubts(peer)
        {
            return Ok(None);
        }
        enforce!(
            is_proven(&state.syncs_in_flight),
            "{region} joins a clock before its rows are proven to have arrived"
        );
        if let Some(clear) = &peer.clear
            && !state.clock.covers(clear)
        {
            self.receive_clear(&mut state, region, clear)?;
        }
        if !state.clock.covers(&peer.clock) {
            state.learn();
            let news = peer.clock.without(&state.clock);
            // Other pulls may still find versions at their peers that this join marks as
            // superseded.
            state.syncs_in_flight.note_gone(&news);
            state.clock.join(&peer.clock);
        }
        self.write_record(&mut state, region).map(Some)
    }
}
