//! Checkpoints, which let a node start without reading its rows.
//!
//! ```text
//! write       rows + a note of the change to clock, Merkle tree, counts and deadlines, in one batch
//! checkpoint  each changed region's clock and derived state; then the older notes are deleted
//! start       checkpoint + later notes ─▶ serve ─▶ in the background: fill the row cache and the exact deadlines
//! scrub       scan of the rows, compared with the derived state
//! ```
//!
//! A region has no checkpoint while it is small, or while a flush still hides some of its rows. It is then scanned at startup.

mod derived;
pub(super) mod region_notes;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use bytes::{BufMut, Bytes};
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use self::derived::{DerivedState, DerivedStateWriter};
use super::cache::row_cache::copy_and_decode_cell;
use super::expiry_index::head_deadline;
use super::read::row_bounds;
use super::region::{RegionState, tokens_of_leaf};
use super::{AcceptedWrites, Replica, ReplicaOpenError};
use redynamo_base::codec::{DecodeError, Reader};
use redynamo_base::id::Region;
use redynamo_base::sort::IndirectSort;
use redynamo_causality::Cell;
use redynamo_model::delta::put_region;
use redynamo_model::{Fault, RowKey};
use redynamo_storage::{Change, CommitTicket, RowIterator, Space};

/// Rises when the same rows give other counts or deadlines, so that a release does not continue those of another.
const COUNTING_REVISION: u64 = 1;
/// Regions per commit, so that clients' writes do not wait for a whole checkpoint.
const REGIONS_PER_COMMIT: usize = 16;
/// The number of rows that the cache warm-up reads each time it locks a region.
const WARM_UP_BATCH_ROWS: usize = if cfg!(test) { 3 } else { 256 };

/// Whether a region has a stored checkpoint, and whether that checkpoint is up to date.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) enum CheckpointState {
    #[default]
    Absent,
    Current,
    /// The region has changed since its checkpoint, so startup must replay the logged changes.
    Behind,
}

#[derive(Default)]
pub(super) struct CheckpointProgress {
    /// The latest commit ticket at the end of the last checkpoint. The number of tickets issued since then determines when the
    /// next checkpoint is due.
    written_at: AtomicU64,
    /// The regions restored from a checkpoint whose keys are not yet all loaded into the row cache and the expiry index, each
    /// with the next row to load.
    cold: Mutex<Vec<(Region, Bytes)>>,
}

/// Writes, restores and verifies the checkpoints of a replica.
pub struct Checkpoints<'a> {
    replica: &'a Replica,
    progress: &'a CheckpointProgress,
}

impl Replica {
    pub fn checkpoints(&self) -> Checkpoints<'_> {
        Checkpoints {
            replica: self,
            progress: &self.checkpoint_progress,
        }
    }
}

impl Checkpoints<'_> {
    /// Returns the minimum number of rows for which a region is worth a checkpoint. A smaller region is faster to scan at
    /// startup.
    fn min_rows_for_checkpoint(&self) -> u64 {
        self.replica.pages.size_thresholds().long_rows as u64
    }

    /// Returns whether replaying the changes since the last checkpoint would slow startup: by default, after a million writes.
    pub fn is_due(&self) -> bool {
        let written_at = self.progress.written_at.load(Relaxed);
        let CommitTicket(last) = self.replica.committer.last_submitted();
        last.saturating_sub(written_at) > self.min_rows_for_checkpoint().saturating_pow(2)
    }

    /// Checkpoints each changed region, and deletes the incremental records that the checkpoints cover. Blocks.
    pub fn write(&self) -> Result<CommitTicket, Fault> {
        let committer = &self.replica.committer;
        let regions = &self.replica.regions;
        self.replica
            .intake
            .check_accepts(AcceptedWrites::Removals)?;
        let (before, mut written) = (committer.current_batch(), 0);
        for region in regions.all().collect::<Vec<_>>() {
            written += usize::from(self.write_region_if_needed(&mut regions.lock(region), region)?);
            if written == REGIONS_PER_COMMIT {
                committer.commit_pending();
                written = 0;
            }
        }
        loop {
            let (ticket, has_more) = committer.checkpoint([], before)?;
            if !has_more {
                self.progress.written_at.store(ticket.0, Relaxed);
                return Ok(ticket);
            }
            committer.commit_pending();
        }
    }

    /// Stores a region's checkpoint and clock where necessary. Returns whether anything was written.
    fn write_region_if_needed(
        &self,
        state: &mut RegionState,
        region: Region,
    ) -> Result<bool, Fault> {
        let replica = self.replica;
        let needs_checkpoint = match state.checkpoint {
            // Write no first checkpoint while oversized rows of storage format 2 await migration. They are found by the startup
            // scan, which skips regions that have a checkpoint.
            CheckpointState::Absent => {
                state.clear.is_none()
                    && !state.is_miscounted
                    && state.key_counts().keys + state.size.stored_element_count()
                        >= self.min_rows_for_checkpoint()
                    && replica.overgrown.is_empty()
            }
            other => other == CheckpointState::Behind,
        };
        if needs_checkpoint {
            let mut record = Vec::new();
            record.put_u64(self.merkle_config_hash());
            let mut entries = DerivedStateWriter(&mut record);
            entries.put_region(state, replica.partitions);
            entries.finish(replica.stamps.latest());
            let change = Change::put(Space::Clocks, checkpoint_key(region), record);
            let note = region_notes::checkpoint_marker_log_entry(region);
            replica.intake.submit([change], &note)?;
            state.checkpoint = CheckpointState::Current;
        } else if !state.noted {
            return Ok(false);
        }
        replica.row_writer().persist_region_clock(state, region)?;
        Ok(true)
    }

    /// Identifies what a checkpoint depends on: the hash seed, the partition count and the way of counting.
    fn merkle_config_hash(&self) -> u64 {
        let partitions = self.replica.partitions.count();
        xxh3_64_with_seed(&partitions.to_be_bytes(), self.replica.hash_seed) ^ COUNTING_REVISION
    }

    /// Restores the regions that have a checkpoint, and returns their row ranges in ascending order.
    pub(super) fn restore_checkpointed_ranges(
        &self,
        mut logged_changes: BTreeMap<Region, DerivedState>,
    ) -> Result<Vec<[Bytes; 2]>, ReplicaOpenError> {
        let replica = self.replica;
        let mut restored = Vec::new();
        for region in replica.regions.all() {
            let Some(record) = replica.store.get(Space::Clocks, &checkpoint_key(region))? else {
                continue;
            };
            let damaged = |error: DecodeError| {
                ReplicaOpenError::Damaged(format!(
                    "cannot read the checkpoint of {region}: {error}"
                ))
            };
            let mut reader = Reader::new(record);
            if reader.u64().map_err(damaged)? != self.merkle_config_hash() {
                replica
                    .committer
                    .submit([checkpoint_deletion(region)], &[])?;
                continue;
            }
            let (mut derived, checkpoint) = match logged_changes.remove(&region) {
                Some(derived) => (derived, CheckpointState::Behind),
                None => (DerivedState::default(), CheckpointState::Current),
            };
            derived.replay_entries(&mut reader).map_err(damaged)?;
            let mut state = replica.regions.lock(region);
            let latest = derived.restore_into(&mut state, checkpoint);
            replica.stamps.resume_after(latest);
            self.restore_blob_refcounts(&mut state, region)?;
            let bounds = row_bounds(replica.partitions, region);
            self.progress.cold.lock().push((region, bounds[0].clone()));
            restored.push(bounds);
        }
        replica.row_cache.set_warming_up(!restored.is_empty());
        restored.sort_indirect();
        Ok(restored)
    }

    /// Counts the blob references of a region restored from a checkpoint, because startup deletes unreferenced blobs.
    fn restore_blob_refcounts(
        &self,
        state: &mut RegionState,
        region: Region,
    ) -> Result<(), ReplicaOpenError> {
        for leaf in std::mem::take(&mut state.blob_leaves) {
            let (first, end) = tokens_of_leaf(self.replica.partitions, region.partition, leaf);
            for row in self.iter_stored_rows(
                [first, end].map(|token| RowKey::token_lower_bound(region.db, token)),
            ) {
                let cell = copy_and_decode_cell(&row?.1)?;
                if has_blob(&cell) {
                    self.replica.pages.add_blob_references(&cell);
                    state.blob_leaves.insert(leaf);
                }
            }
        }
        Ok(())
    }

    /// Loads the next keys of a region that was opened from its checkpoint into the row cache, the expiry index and the index of
    /// tombstones. Returns false when all regions are done. Blocks.
    pub fn warm_cache_with_next_batch(&self) -> Result<bool, Fault> {
        let mut cold = self.progress.cold.lock();
        let Some((region, from)) = cold.last_mut() else {
            self.replica.row_cache.set_warming_up(false);
            return Ok(false);
        };
        match self.warm_cache_from_row(*region, from) {
            Ok(Some(next)) => *from = next,
            Ok(None) => _ = cold.pop(),
            Err(fault) => {
                // Retry this region last, so that its read error does not keep the other regions from being loaded into the
                // cache.
                cold.rotate_right(1);
                return Err(fault);
            }
        }
        Ok(true)
    }

    /// Warms the cache with one batch of rows, and returns the row at which to resume. Keys with equal hashes stay in one batch,
    /// because they may share an expiry index entry.
    fn warm_cache_from_row(&self, region: Region, from: &Bytes) -> Result<Option<Bytes>, Fault> {
        let (replica, reader) = (self.replica, self.replica.reader());
        let Some(mut state) = reader.lock_region_and_commit_pending(region)? else {
            return Ok(None);
        };
        let [_, end] = row_bounds(replica.partitions, region);
        let (mut heads, mut count, mut last) = (Vec::new(), 0, None);
        let (mut seek, mut next) = (Some(from.clone()), None);
        while let Some(from) = seek.take() {
            replica
                .store
                .visit(Space::Data, &from, &end, &mut |row, raw| {
                    let token = RowKey::token_of(row);
                    if count >= WARM_UP_BATCH_ROWS && token != last {
                        next = Some(Bytes::copy_from_slice(row));
                        return ControlFlow::Break(());
                    }
                    (count, last) = (count + 1, token);
                    if RowKey::is_head(row) {
                        heads.push([row, raw].map(Bytes::copy_from_slice));
                    } else if count > WARM_UP_BATCH_ROWS {
                        seek = RowKey::head_of(row).map(|head| RowKey::key_upper_bound(&head));
                        return ControlFlow::Break(());
                    }
                    ControlFlow::Continue(())
                })?;
        }
        let mut deadlines = BTreeMap::new();
        // Decode first: a batch that fails is repeated, and must not count its tombstones twice.
        let cells = heads
            .iter()
            .map(|[_, raw]| copy_and_decode_cell(raw).map(Arc::new));
        let cells = cells.collect::<Result<Vec<_>, _>>()?;
        for ([row, raw], cell) in heads.into_iter().zip(cells) {
            if let Some(token) = RowKey::token_of(&row) {
                state.tombstones.record_warmed_head(token, &cell);
            }
            replica.row_cache.preload_head(&row, &cell, &raw);
            state.update_tombstone_cleanup_list(&row, &cell);
            if let Some(entry) = head_deadline(&cell).zip(RowKey::token_of(&row)) {
                *deadlines.entry(entry).or_default() += 1;
            }
        }
        state
            .expiry_index
            .load_exact_deadlines(deadlines, next.is_none());
        let resumes_at = next.as_deref().and_then(RowKey::token_of);
        state.tombstones.advance_warm_up(resumes_at);
        Ok(next)
    }

    /// Checks a region's Merkle tree and counts against its rows, and rebuilds them if wrong. Returns the bytes read. Blocks.
    pub fn verify_and_repair_region(&self, region: Region) -> Result<usize, Fault> {
        let (replica, reader) = (self.replica, self.replica.reader());
        let lock = || {
            let state = reader.lock_region_and_commit_pending(region)?;
            Ok::<_, Fault>(state.filter(|it| it.checkpoint != CheckpointState::Absent))
        };
        let rows = || self.iter_stored_rows(row_bounds(replica.partitions, region));
        let totals = |it: &RegionState| {
            let counts = it.key_counts().to_array();
            (
                it.tree.root(),
                counts,
                it.size,
                it.expiry_index.deadline_sum(),
            )
        };
        let Some((expected, snapshot)) = lock()?.map(|state| (totals(&state), rows())) else {
            return Ok(0);
        };
        let (scanned, bytes) = self.derive_region_state(snapshot)?;
        if totals(&scanned) != expected
            && let Some(mut state) = lock()?
        {
            tracing::error!(
                "The checkpoint of {region} does not match its rows and is rebuilt; please report this"
            );
            let (scanned, _) = self.derive_region_state(rows())?;
            replica.intake.submit([checkpoint_deletion(region)], &[])?;
            state.reset_derived_state();
            state.add_to_key_counts(scanned.key_counts().to_array().map(u64::cast_signed));
            (state.tree, state.size, state.expiry_index) =
                (scanned.tree, scanned.size, scanned.expiry_index);
            state.tombstones = scanned.tombstones;
            state.checkpoint = CheckpointState::Absent;
        }
        Ok(bytes)
    }

    fn derive_region_state(&self, rows: RowIterator) -> Result<(RegionState, usize), Fault> {
        let (mut state, mut bytes) = (RegionState::default(), 0);
        let apply_path = self.replica.row_writer();
        for row in rows {
            let (row, raw) = row?;
            apply_path.add_row_to_derived_state(&mut state, &row, &copy_and_decode_cell(&raw)?);
            bytes += row.len() + raw.len();
        }
        Ok((state, bytes))
    }

    fn iter_stored_rows(&self, [from, to]: [Bytes; 2]) -> RowIterator {
        self.replica.store.iter_range(Space::Data, &from, &to)
    }
}

/// Returns the change that deletes a region's checkpoint.
pub(super) fn checkpoint_deletion(region: Region) -> Change {
    Change::remove(Space::Clocks, checkpoint_key(region))
}

pub(super) fn has_blob(stored: &Cell) -> bool {
    stored
        .value_data()
        .any(|text| text.as_paged().is_some_and(|it| !it.extents.is_empty()))
}

fn checkpoint_key(region: Region) -> Vec<u8> {
    let mut key = vec![b'D'];
    put_region(region, &mut key);
    key
}
