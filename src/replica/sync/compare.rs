//! What two replicas need of each other to find where they differ, and to become equal (see rule 1 (clock join) and
//! rule 9 (digests)).
//!
//! The order is the rule: the peer's clock is read first (a [`Snapshot`]), then trees are compared and rows read, and only
//! when every differing row of the whole region has been merged is that first clock joined. What a snapshot's clock
//! says is in the store before the snapshot leaves, so that rows read later are never older than the clock.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::AntiEntropy;
use super::in_flight::SyncsInFlight;
use super::region_snapshot::Snapshot;
use crate::base::id::{Db, Partition, Region};
use crate::base::invariant::enforce;
use crate::causality::{Cell, Dot, Known, RowAnswer, RowChange};
use crate::model::{Fault, KeySet, RowKey, RowSource};
use crate::replica::Intake;
use crate::replica::doubt::{clock_names_unissued, peer_names_unissued};
use crate::replica::read::row_bounds;
use crate::replica::region::leaf_of;
use crate::storage::Ticket;
use crate::storage::tree::BRANCHES;

/// Rows that are merged with nothing at once, at most.
const GONE: usize = if cfg!(test) { 2 } else { 1 << 10 };

/// Rows of leaves, ascending.
pub type LeafRows = Vec<(Bytes, Cell)>;

impl AntiEntropy<'_> {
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
        self.regions.existing(region).map_or_else(
            || self.identity.incarnation().nonce,
            |state| state.incarnation,
        )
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
                self.apply_path
                    .merge_locked(&mut state, region, row, theirs, peer)?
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

    /// Like [`AntiEntropy::join`], for a copy of a region, such as a backup's. It needs no proof, since all its rows were merged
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
            self.apply_path.receive_clear(&mut state, region, clear)?;
        }
        if !state.clock.covers(&peer.clock) {
            state.learn();
            let news = peer.clock.without(&state.clock);
            // Other pulls may still find versions at their peers that this join marks as
            // superseded.
            state.syncs_in_flight.note_gone(&news);
            state.clock.join(&peer.clock);
        }
        self.apply_path.write_record(&mut state, region).map(Some)
    }

    /// Answers a peer that names the dots of its cell of a row.
    pub fn answer(&self, region: Region, row: &Bytes, theirs: &[Dot]) -> Result<RowAnswer, Fault> {
        self.intake.check_sound()?;
        let state = self.regions.lock_for(region, &|| KeySet::of_row(row))?;
        self.identity
            .refuse_unissued(&state, || theirs.iter().any(|dot| state.is_unissued(*dot)))?;
        let cell = self.reader.rows(&state).head(row)?;
        let hides = self.reader.hides(&state, row)?;
        let known = Known {
            clock: &state.clock,
            clear: hides.as_ref(),
        };
        let mut answer = cell.answer(known, theirs);
        self.reader.make_sendable(&state, &mut answer.change.new)?;
        Ok(answer)
    }

    /// What to send back to a peer that answered about a row, once its answer has been applied.
    pub fn reply(
        &self,
        region: Region,
        row: &Bytes,
        answer: &RowAnswer,
    ) -> Result<RowChange, Fault> {
        let state = self.regions.lock_for(region, &|| KeySet::of_row(row))?;
        let cell = self.reader.rows(&state).head(row)?;
        let hides = self.reader.hides(&state, row)?;
        let known = Known {
            clock: &state.clock,
            clear: hides.as_ref(),
        };
        let mut change = cell.reply(known, answer);
        self.reader.make_sendable(&state, &mut change.new)?;
        Ok(change)
    }

    /// Merges the next rows of a region's copy, in ascending order. `from` is where the previous
    /// page ended; returns where this one ends. Local rows in that range that the copy lacks are
    /// merged with an empty cell, since the copy may have seen the deletion of rows that another
    /// copy brought. An empty page covers the rest of the region.
    pub fn restore_rows(
        &self,
        region: Region,
        from: &Bytes,
        rows: LeafRows,
        known: Known,
    ) -> Result<Bytes, Fault> {
        let [start, end] = row_bounds(self.partitions, region);
        let to = rows
            .last()
            .map_or(end, |(last, _)| [&last[..], &[0]].concat().into());
        let mut next = Some(from.clone().max(start));
        let named: BTreeMap<Bytes, Cell> = rows.into_iter().collect();
        while let Some(from) = next {
            let is_named = |row: &[u8]| named.contains_key(row);
            let (gone, rest) =
                self.deleted_by(known, region, (&from, &to), usize::MAX, is_named)?;
            next = rest;
            self.merge_rows(region, &gone, known)?;
        }
        self.merge_rows(region, &named.into_iter().collect::<LeafRows>(), known)?;
        Ok(to)
    }

    /// Reads up to `most` rows, and returns an empty cell for each row that the peer has seen and does not hold. Also returns the row
    /// at which to continue.
    pub(super) fn deleted_by(
        &self,
        peer: Known,
        region: Region,
        range: (&[u8], &[u8]),
        most: usize,
        peer_holds: impl Fn(&[u8]) -> bool,
    ) -> Result<(LeafRows, Option<Bytes>), Fault> {
        let mut gone = LeafRows::new();
        let rest = self.reader.each_row(region, range, most, |row, cell| {
            if gone.len() >= GONE {
                return ControlFlow::Break(());
            }
            if !peer_holds(row) && cell.dots().any(|dot| peer.contains(dot)) {
                gone.push((Bytes::copy_from_slice(row), Cell::default()));
            }
            ControlFlow::Continue(())
        })?;
        Ok((gone, rest))
    }
}
