//! Point-in-time copies of regions, for backups.
//!
//! A copy holds the region's clock, range tombstone and replicated rows. Restoring it works like anti-entropy with a file as the
//! peer ([`AntiEntropy::restore_rows`](crate::sync::AntiEntropy::restore_rows), then
//! [`AntiEntropy::merge_backup_clock`](crate::sync::AntiEntropy::merge_backup_clock)), so siblings and counters are restored exactly.

use bytes::Bytes;

use super::RowReader;
use super::shown::TombstoneFilter;
use crate::RegionSyncSnapshot;
use crate::read::row_bounds;
use crate::region::RegionState;
use crate::region_table::LockedRegion;
use redynamo_base::id::Region;
use redynamo_causality::Cell;
use redynamo_model::Fault;
use redynamo_storage::Space;

/// A point-in-time copy of a region.
pub struct RegionCopy {
    /// The region's clock and range tombstone, without Merkle hashes.
    pub known: RegionSyncSnapshot,
    /// The rows in ascending order, read lazily. Values of blob size are read handles; smaller ones are loaded into memory.
    pub rows: CopiedRows,
}

pub type CopiedRows = Box<dyn Iterator<Item = Result<(Bytes, Cell), Fault>> + Send>;

impl RowReader<'_> {
    /// Returns whether this replica has deleted `row`: its clock contains every version in `backup_cell`, a backup's copy of the row,
    /// but it now stores no version.
    pub fn is_deleted_since_backup(
        &self,
        region: Region,
        row: &Bytes,
        backup_cell: &Cell,
    ) -> Result<bool, Fault> {
        let seen = self.regions.read(region, |state| {
            backup_cell.dots().all(|dot| state.clock.contains(dot))
        });
        Ok(seen && self.read_cell(region, row)?.versions().is_empty())
    }

    /// Returns a point-in-time copy of a region, or `None` if the region has no history. Blocks to commit pending writes. The
    /// store retains the copied data until the copy is dropped.
    pub fn copy_region(&self, region: Region) -> Result<Option<RegionCopy>, Fault> {
        let Some(state) = self.lock_region_and_commit_pending(region)? else {
            return Ok(None);
        };
        let known = RegionSyncSnapshot {
            incarnation: state.incarnation,
            clock: state.clock.clone(),
            clear: state.clear.clone(),
            branches: Vec::new(),
        };
        let bounds = row_bounds(self.partitions, region);
        let rows = self.snapshot_visible_rows(bounds, &state, self.pages.size_thresholds().blob)?;
        Ok(Some(RegionCopy { known, rows }))
    }

    /// Locks a region and commits its pending writes. Returns `None` if the region has no history.
    pub(crate) fn lock_region_and_commit_pending(
        &self,
        region: Region,
    ) -> Result<Option<LockedRegion<'_>>, Fault> {
        // Commit pending writes before locking the region, so that few remain to be committed while the lock blocks its commands.
        self.committer.commit_pending();
        self.intake.check_operational()?;
        let Some(state) = self.regions.lock_existing(region) else {
            return Ok(None);
        };
        if state.has_no_history() {
            return Ok(None);
        }
        self.commit_writes_of(&state)?;
        Ok(Some(state))
    }

    pub(crate) fn commit_writes_of(&self, state: &RegionState) -> Result<(), Fault> {
        while self.committer.committed() < state.last {
            self.committer.commit_pending();
            self.intake.check_operational()?;
        }
        Ok(())
    }

    /// Returns the committed rows of `[from, to)`. A key's range tombstones apply only if the range includes its head row.
    pub(crate) fn snapshot_visible_rows(
        &self,
        [from, to]: [Bytes; 2],
        state: &RegionState,
        min_streamed_bytes: usize,
    ) -> Result<CopiedRows, Fault> {
        let pages = state.has_pages.then(|| self.pages.snapshot()).transpose()?;
        let stored = self.store.iter_range(Space::Data, &from, &to);
        let clear = state.clear.clone();
        let mut hiding = TombstoneFilter::default();
        let rows = stored.filter_map(move |read| {
            let shown = read.map_err(Fault::from).and_then(|(row, raw)| {
                let mut cell = hiding.decode_visible(&row, &raw, clear.as_ref())?;
                if let Some((pages, cell)) = pages.as_ref().zip(cell.as_mut()) {
                    pages.load_or_stream_paged_values(cell, min_streamed_bytes)?;
                }
                Ok(cell.map(|cell| (Bytes::copy_from_slice(&row), cell)))
            });
            shown.transpose()
        });
        Ok(Box::new(rows))
    }
}
