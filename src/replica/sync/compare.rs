//! The operations with which two replicas find and merge their differences. See rule 1 (clock join) and rule 9 (digests).
//!
//! The order matters: first the peer's clock is read (a [`RegionSyncSnapshot`]), then trees are compared and rows read. That clock is
//! joined only after every differing row of the region has been merged. All writes in a snapshot's clock are committed before the
//! snapshot is sent, so rows read later are never older than the clock.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::AntiEntropy;
use super::in_flight::ActiveAntiEntropyPulls;
use super::region_snapshot::RegionSyncSnapshot;
use crate::AcceptedWrites;
use crate::doubt::{clock_has_unissued_dot, peer_has_unissued_dot};
use crate::read::row_bounds;
use redynamo_base::id::{Db, Partition, Region};
use redynamo_base::invariant::enforce;
use redynamo_causality::{Cell, Dot, DotComparison, KnownDots, RowChange};
use redynamo_model::row::next_row_key;
use redynamo_model::{Fault, KeySet, RowSource};
use redynamo_storage::CommitTicket;
use redynamo_storage::tree::BRANCHES;

/// The maximum number of local rows that anti-entropy deletes in one batch, after finding that the peer has deleted them.
const DELETE_BATCH_ROWS: usize = if cfg!(test) { 2 } else { 1 << 10 };

/// In a busy region, each lock of it waits for a whole command. With one lock for each row, a sync could not outrun the writes.
const ROWS_MERGED_PER_LOCK: usize = 64;

/// The rows of some Merkle leaves, in ascending order.
pub type LeafRows = Vec<(Bytes, Cell)>;

impl AntiEntropy<'_> {
    /// Returns a region's clock and Merkle branches, and the commit ticket after which all writes in that clock are stored.
    pub fn snapshot(&self, region: Region) -> Result<(RegionSyncSnapshot, CommitTicket), Fault> {
        self.intake.check_operational()?;
        let state = self.regions.lock(region);
        let snapshot = RegionSyncSnapshot {
            incarnation: state.incarnation,
            clock: state.clock.clone(),
            clear: state.clear.clone(),
            branches: state.tree.branches().to_vec(),
        };
        Ok((snapshot, self.committer.last_submitted()))
    }

    /// Returns the Merkle root and clock hash of each used region of a partition. Replicas with equal values need no sync.
    pub fn region_digests(&self, databases: u16, partition: Partition) -> Vec<(Region, u128, u64)> {
        let dbs = (0..databases).map(|db| Db(db as u8)).chain([Db::OWN]);
        let regions = dbs.map(|db| Region { db, partition });
        let digest = |region| {
            let state = self.regions.lock_existing(region);
            let state = state.filter(|state| !state.has_no_history())?;
            let mut clock = Vec::new();
            state.clock.put(&mut clock);
            Some((region, state.tree.root(), xxh3_64(&clock)))
        };
        regions.filter_map(digest).collect()
    }

    /// Returns the current branch hashes of a region's Merkle tree.
    pub fn branch_hashes(&self, region: Region) -> Vec<u128> {
        self.regions
            .lock_existing(region)
            .map_or_else(|| vec![0; BRANCHES], |state| state.tree.branches().to_vec())
    }

    /// Returns the current leaf hashes under one Merkle branch.
    pub fn leaf_hashes(&self, region: Region, branch: usize) -> Vec<u128> {
        self.regions
            .read(region, |state| state.tree.leaves(branch).to_vec())
    }

    /// Returns a number that changes when the region is dropped or reopened.
    pub fn region_incarnation(&self, region: Region) -> u64 {
        self.regions.lock_existing(region).map_or_else(
            || self.identity.incarnation().nonce,
            |state| state.incarnation,
        )
    }

    /// Merges a peer's rows, and returns how many changed. `peer` is its clock at the start of the sync. The rows must come from
    /// the same incarnation of the peer's region as that clock.
    pub fn merge_rows(
        &self,
        region: Region,
        rows: &[(Bytes, Cell)],
        peer: KnownDots<'_>,
    ) -> Result<u64, Fault> {
        self.intake.check_accepts(AcceptedWrites::Removals)?;
        let mut changed = 0;
        for some in rows.chunks(ROWS_MERGED_PER_LOCK) {
            let mut state = self.regions.lock(region);
            for (row, theirs) in some {
                self.identity.fail_and_suspend_on_unissued_dot(&state, || {
                    peer_has_unissued_dot(&state, theirs, peer)
                })?;
                let path = &self.apply_path;
                let merged = path.merge_peer_row_locked(&mut state, region, row, theirs, peer)?;
                changed += u64::from(merged.is_some());
            }
        }
        Ok(changed)
    }

    /// Merges the clock that a peer had at the start of a sync into the local clock. Call it after every differing row has been
    /// merged and the pull has been [verified](super::pulling::AntiEntropyPullGuard::mark_verified). `local_incarnation` is the region's local incarnation at
    /// the start of the sync, and `peer_incarnation` is its current incarnation at the peer. Returns `None` without merging if either side
    /// has since dropped, lost or reopened the region, or if a row must be compared again (see [`ActiveAntiEntropyPulls`]).
    pub fn merge_peer_clock(
        &self,
        region: Region,
        peer: &RegionSyncSnapshot,
        local_incarnation: u64,
        peer_incarnation: u64,
    ) -> Result<Option<CommitTicket>, Fault> {
        self.merge_clock_if_verified(
            region,
            peer,
            (local_incarnation, peer_incarnation),
            |pulls| pulls.is_pull_verified(peer),
        )
    }

    /// Merges the clock of a region's copy, such as a backup. Unlike [`AntiEntropy::join`], it needs no check for missed rows,
    /// because every row of the copy was merged.
    pub fn merge_backup_clock(
        &self,
        region: Region,
        copy: &RegionSyncSnapshot,
        local_incarnation: u64,
    ) -> Result<Option<CommitTicket>, Fault> {
        self.merge_clock_if_verified(region, copy, (local_incarnation, copy.incarnation), |_| {
            true
        })
    }

    fn merge_clock_if_verified(
        &self,
        region: Region,
        peer: &RegionSyncSnapshot,
        (local_incarnation, peer_incarnation): (u64, u64),
        is_pull_verified: impl FnOnce(&ActiveAntiEntropyPulls) -> bool,
    ) -> Result<Option<CommitTicket>, Fault> {
        self.intake.check_accepts(AcceptedWrites::Removals)?;
        let mut state = self.regions.lock(region);
        self.identity.fail_and_suspend_on_unissued_dot(&state, || {
            clock_has_unissued_dot(&state, peer.known_dots())
        })?;
        if state.incarnation != local_incarnation
            || peer.incarnation != peer_incarnation
            || state.syncs_in_flight.has_rows_to_recheck(peer)
        {
            return Ok(None);
        }
        enforce!(
            is_pull_verified(&state.syncs_in_flight),
            "{region} merged a peer's clock before verifying that all rows had arrived"
        );
        if let Some(clear) = &peer.clear
            && !state.clock.covers(clear)
        {
            self.apply_path
                .apply_peer_tombstone(&mut state, region, clear)?;
        }
        if !state.clock.covers(&peer.clock) {
            state.record_remote_change();
            let news = peer.clock.without(&state.clock);
            self.apply_path
                .watches()
                .record_clock_join(region, &peer.clock, &news);
            // These dots enter the clock without their versions, which are superseded. Tell the region's other running syncs,
            // because the peers that they pull from may still hold those versions.
            state.syncs_in_flight.record_superseded(&news);
            state.clock.join(&peer.clock);
        }
        self.apply_path
            .persist_region_clock(&mut state, region)
            .map(Some)
    }

    /// Compares a row with the dots that a peer holds for it, and returns the differences.
    pub fn compare_dots(
        &self,
        region: Region,
        row: &Bytes,
        peer_dots: &[Dot],
    ) -> Result<DotComparison, Fault> {
        self.intake.check_operational()?;
        let keys = || KeySet::of_row(row);
        let state = self.regions.lock_for_keys(region, &keys)?;
        self.identity.fail_and_suspend_on_unissued_dot(&state, || {
            peer_dots.iter().any(|dot| state.is_unissued(*dot))
        })?;
        let cell = self.reader.locked_region_rows(&state).read_row(row)?;
        let hides = self.reader.tombstoned_dots(&state, row)?;
        let known = state.known_dots(hides.as_ref());
        let mut answer = cell.compare_dots(known, peer_dots);
        self.reader
            .resolve_page_refs_in_versions(&state, &mut answer.change.new)?;
        Ok(answer)
    }

    /// Returns the changes that a peer lacks for a row, given its `answer`, which must already be applied.
    pub fn row_change_missing_at_peer(
        &self,
        region: Region,
        row: &Bytes,
        answer: &DotComparison,
    ) -> Result<RowChange, Fault> {
        let keys = || KeySet::of_row(row);
        let state = self.regions.lock_for_keys(region, &keys)?;
        let cell = self.reader.locked_region_rows(&state).read_row(row)?;
        let hides = self.reader.tombstoned_dots(&state, row)?;
        let known = state.known_dots(hides.as_ref());
        let mut change = cell.change_for_peer(known, answer);
        self.reader
            .resolve_page_refs_in_versions(&state, &mut change.new)?;
        Ok(change)
    }

    /// Merges the next page of rows from a region's backup. `from` is where the previous page ended; returns where this one ends.
    /// Local rows in that range that the backup lacks are merged with an empty cell, which applies the deletions that the backup
    /// has seen. An empty page covers the rest of the region.
    pub fn restore_rows(
        &self,
        region: Region,
        from: &Bytes,
        rows: LeafRows,
        backup_dots: KnownDots,
    ) -> Result<Bytes, Fault> {
        let [start, end] = row_bounds(self.partitions, region);
        let to = rows.last().map_or(end, |(last, _)| next_row_key(last));
        let mut next = Some(from.clone().max(start));
        let named: BTreeMap<Bytes, Cell> = rows.into_iter().collect();
        while let Some(from) = next {
            let is_named = |row: &[u8]| named.contains_key(row);
            let (gone, rest) =
                self.rows_deleted_by_peer(backup_dots, region, (&from, &to), usize::MAX, is_named)?;
            next = rest;
            self.merge_rows(region, &gone, backup_dots)?;
        }
        self.merge_rows(
            region,
            &named.into_iter().collect::<LeafRows>(),
            backup_dots,
        )?;
        Ok(to)
    }

    /// Finds the local rows that the peer has deleted: it has seen one of their versions, but does not hold the row. Scans up to
    /// `max_rows` rows. Returns an empty cell for each deleted row, to be merged, and the row at which to resume.
    pub(super) fn rows_deleted_by_peer(
        &self,
        peer: KnownDots,
        region: Region,
        range: (&[u8], &[u8]),
        max_rows: usize,
        peer_holds: impl Fn(&[u8]) -> bool,
    ) -> Result<(LeafRows, Option<Bytes>), Fault> {
        let mut gone = LeafRows::new();
        let rest = self
            .reader
            .for_each_visible_row(region, range, max_rows, |row, cell| {
                if gone.len() >= DELETE_BATCH_ROWS {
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
