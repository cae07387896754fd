//! Prepares versions for sending. Peers cannot read this replica's pages, so paged values are loaded into memory or become read
//! handles.

use bytes::Bytes;

use super::RowReader;
use crate::base::id::Region;
use crate::causality::cell::texts_of;
use crate::causality::{Cell, Text, Version};
use crate::model::{Fault, ReadText, RowSource};
use crate::replica::LeafRows;
use crate::replica::region::RegionState;

impl RowReader<'_> {
    /// Prepares `versions` for sending to a peer, by replacing each reference to locally stored pages with the value's bytes or a
    /// read handle. The caller must hold the region's lock.
    pub(in crate::replica) fn make_sendable(
        &self,
        state: &RegionState,
        versions: &mut [Version],
    ) -> Result<(), Fault> {
        let mut texts = texts_of(versions).map(|(_, text)| text);
        texts.try_for_each(|text| self.make_text_sendable(state, text))
    }

    /// Prepares rows for sending to a peer, by replacing references to locally stored pages with the bytes or a read handle. Such
    /// rows are read again, because they were read without the region's lock and their pages may have changed. This is safe,
    /// since anti-entropy may send a row that is newer than its clock snapshot. Blocks the thread.
    pub(in crate::replica) fn make_rows_sendable(
        &self,
        region: Region,
        rows: &mut LeafRows,
    ) -> Result<(), Fault> {
        for (row, cell) in rows.iter_mut().filter(|(_, cell)| cell.has_large_value()) {
            *cell = self.sendable_cell(region, row)?;
        }
        Ok(())
    }

    fn sendable_cell(&self, region: Region, row: &Bytes) -> Result<Cell, Fault> {
        let Some(state) = self.lock_and_commit(region)? else {
            return Ok(Cell::default());
        };
        let mut versions = self.rows(&state).read_row(row)?.versions().to_vec();
        self.make_sendable(&state, &mut versions)?;
        Ok(Cell::from_versions(versions))
    }

    fn make_text_sendable(&self, state: &RegionState, text: &mut Text) -> Result<(), Fault> {
        if text.paged().is_some() {
            let mut rows = self.rows(state);
            *text = if text.len() < self.pages.sizes().blob {
                rows.load_text(text)?.into()
            } else {
                rows.open_text(text)?
            };
        }
        Ok(())
    }
}
