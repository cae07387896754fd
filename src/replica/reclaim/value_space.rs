//! The room of large values: that of deleted ones is given back, and those that an earlier format kept in their rows are
//! moved into pages. The tables read a row whole whenever they pass it, so a large one slows all its neighbours.

use bytes::Bytes;
use parking_lot::Mutex;

use super::Reclaimer;
use crate::base::id::Region;
use crate::model::{Fault, RowSource};
use crate::replica::Intake;

/// Rows that had large values in them at the start.
#[derive(Default)]
pub(in crate::replica) struct Overgrown(Mutex<Vec<(Region, Bytes)>>);

impl Overgrown {
    pub fn note(&self, region: Region, row: Bytes) {
        self.0.lock().push((region, row));
    }
}

impl Reclaimer<'_> {
    /// Whether [`Reclaimer::reclaim_space`] has anything to do.
    pub fn has_space_to_reclaim(&self) -> bool {
        self.pages.has_garbage() || !self.overgrown.0.lock().is_empty()
    }

    /// Takes one turn at it; says whether the next one should follow at once. Blocks.
    pub fn reclaim_space(&self) -> Result<bool, Fault> {
        self.intake.check_takes(Intake::Removals)?;
        if self.pages.reclaim()? {
            return Ok(true);
        }
        // A value needs its room twice for a while.
        let is_healthy = self.intake.check_healthy().is_ok();
        let Some((region, row)) = is_healthy.then(|| self.overgrown.0.lock().pop()).flatten()
        else {
            return Ok(false);
        };
        let mut state = self.regions.lock(region);
        let cell = self.reader.rows(&state).head(&row)?;
        if self.pages.concerns(&cell) {
            self.apply_path
                .rewrite_row(&mut state, region, row, (cell.clone(), cell))?;
        }
        Ok(true)
    }
}
