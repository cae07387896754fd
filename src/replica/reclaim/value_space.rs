//! Reclaims the space of deleted large values. Also moves large values that an older format stored inline into pages, because a
//! search in a sorted table reads each row on its way in full, so a large row slows access to its neighbours.

use bytes::Bytes;
use parking_lot::Mutex;

use super::Reclaimer;
use crate::AcceptedWrites;
use redynamo_base::id::Region;
use redynamo_model::{Fault, RowSource};

/// Rows in which the startup scan found large values stored inline. These values are moved into pages in the background.
#[derive(Default)]
pub(crate) struct OversizedRows(Mutex<Vec<(Region, Bytes)>>);

impl OversizedRows {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    pub(crate) fn add(&self, region: Region, row: Bytes) {
        self.0.lock().push((region, row));
    }
}

impl Reclaimer<'_> {
    /// Returns whether any large value awaits deletion or migration into pages.
    pub fn has_space_to_reclaim(&self) -> bool {
        self.pages.has_garbage() || !self.overgrown.is_empty()
    }

    /// Runs one batch of space reclamation. Returns whether another should follow immediately. Blocks.
    pub fn reclaim_next_space_batch(&self) -> Result<bool, Fault> {
        self.intake.check_accepts(AcceptedWrites::Removals)?;
        if self.pages.delete_next_garbage_batch()? {
            return Ok(true);
        }
        // Move values into pages only while the disk is healthy and not full, because a move temporarily doubles the value's disk
        // usage.
        let is_healthy = self.intake.check_accepts_all_writes().is_ok();
        let Some((region, row)) = is_healthy.then(|| self.overgrown.0.lock().pop()).flatten()
        else {
            return Ok(false);
        };
        let mut state = self.regions.lock(region);
        let cell = self.reader.locked_region_rows(&state).read_row(&row)?;
        if self.pages.needs_paging(&cell) {
            self.apply_path.rewrite_rows_locally(
                &mut state,
                region,
                [(row, cell.clone(), cell)],
            )?;
        }
        Ok(true)
    }
}
