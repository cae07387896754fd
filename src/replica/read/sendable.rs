//! Prepares versions for sending. Peers cannot read this replica's pages, so paged values are loaded into memory or become read
//! handles.

use bytes::Bytes;

use super::RowReader;
use crate::LeafRows;
use crate::region::RegionState;
use redynamo_base::id::Region;
use redynamo_causality::cell::value_data_by_dot;
use redynamo_causality::{Cell, StringData, Version};
use redynamo_model::{Fault, ReadText, RowSource};

impl RowReader<'_> {
    /// Prepares `versions` for sending to a peer, by replacing each reference to locally stored pages with the value's bytes or a
    /// read handle. The caller must hold the region's lock.
    pub(crate) fn resolve_page_refs_in_versions(
        &self,
        state: &RegionState,
        versions: &mut [Version],
    ) -> Result<(), Fault> {
        let mut texts = value_data_by_dot(versions).map(|(_, text)| text);
        texts.try_for_each(|text| self.resolve_page_ref_in_value(state, text))
    }

    /// Prepares rows for sending to a peer, by replacing references to locally stored pages with the bytes or a read handle. Such
    /// rows are read again, because they were read without the region's lock and their pages may have changed. This is safe,
    /// since anti-entropy may send a row that is newer than its clock snapshot. Blocks the thread.
    pub(crate) fn resolve_page_refs_in_rows(
        &self,
        region: Region,
        rows: &mut LeafRows,
    ) -> Result<(), Fault> {
        for (row, cell) in rows.iter_mut().filter(|(_, cell)| cell.has_large_value()) {
            *cell = self.read_cell_for_peer(region, row)?;
        }
        Ok(())
    }

    fn read_cell_for_peer(&self, region: Region, row: &Bytes) -> Result<Cell, Fault> {
        let Some(state) = self.lock_region_and_commit_pending(region)? else {
            return Ok(Cell::default());
        };
        let mut versions = self
            .locked_region_rows(&state)
            .read_row(row)?
            .versions()
            .to_vec();
        self.resolve_page_refs_in_versions(&state, &mut versions)?;
        Ok(Cell::from_versions(versions))
    }

    fn resolve_page_ref_in_value(
        &self,
        state: &RegionState,
        text: &mut StringData,
    ) -> Result<(), Fault> {
        if text.as_paged().is_some() {
            let mut rows = self.locked_region_rows(state);
            *text = if text.len() < self.pages.size_thresholds().blob {
                rows.load_whole_string(text)?.into()
            } else {
                rows.open_snapshot_of(text)?
            };
        }
        Ok(())
    }
}
