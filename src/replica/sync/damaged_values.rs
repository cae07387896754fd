//! Finding large values, and replacing the bytes of a damaged one. The version keeps its dot, so no peer sees a change.

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;

use super::AntiEntropy;
use crate::AcceptedWrites;
use crate::cache::row_cache::copy_and_decode_cell;
use crate::pages::may_be_paged;
use crate::read::row_bounds;
use redynamo_base::id::Region;
use redynamo_causality::{Cell, StringData, Version};
use redynamo_model::{Fault, ReadText, RowSource};
use redynamo_storage::{DamagedPart, Space};

/// The number of row bytes read per batch of a search for large values.
const SEARCH_BATCH_BYTES: usize = 256 << 10;

/// One batch of results from a search for large values.
#[derive(Default)]
pub struct LargeRows {
    /// The rows that have large values, each with its known damaged parts.
    pub rows: Vec<(Bytes, Vec<DamagedPart>)>,
    pub bytes: usize,
    /// The row at which the next batch starts.
    pub next: Option<Bytes>,
}

impl AntiEntropy<'_> {
    /// Searches a region for large values, beginning at the row `from`. Blocks.
    pub fn find_rows_with_large_values(
        &self,
        region: Region,
        from: Bytes,
    ) -> Result<LargeRows, Fault> {
        let (mut found, mut fault) = (LargeRows::default(), None);
        if !self.regions.read(region, |it| it.has_pages) {
            return Ok(found);
        }
        let [start, to] = row_bounds(self.partitions, region);
        let from = from.max(start);
        self.store.visit(Space::Data, &from, &to, &mut |row, raw| {
            if found.bytes >= SEARCH_BATCH_BYTES {
                found.next = Some(Bytes::copy_from_slice(row));
                return ControlFlow::Break(());
            }
            found.bytes += row.len() + raw.len();
            match may_be_paged(row).then(|| copy_and_decode_cell(raw)) {
                Some(Ok(cell)) if cell.has_large_value() => {
                    let parts = cell
                        .value_data()
                        .flat_map(|text| self.pages.damaged_parts(text));
                    found
                        .rows
                        .push((Bytes::copy_from_slice(row), parts.collect()));
                }
                Some(Err(error)) => fault = Some(error),
                _ => {}
            }
            ControlFlow::Continue(())
        })?;
        fault.map_or(Ok(found), Err)
    }

    /// Opens the large values of a row. Blocks.
    pub fn open_large_values(&self, region: Region, row: &Bytes) -> Result<Vec<StringData>, Fault> {
        let state = self.regions.lock(region);
        let mut rows = self.reader.locked_region_rows(&state);
        let cell = rows.read_row(row)?;
        let large = cell.value_data().filter(|text| text.as_paged().is_some());
        large.map(|text| rows.open_snapshot_of(text)).collect()
    }

    /// Replaces the bytes of a row's damaged versions with a peer's `copies`. Returns whether all were repaired. Blocks.
    pub fn try_repair_damaged_values(
        &self,
        region: Region,
        row: Bytes,
        copies: &[Version],
    ) -> Result<bool, Fault> {
        self.intake.check_accepts(AcceptedWrites::Removals)?;
        let mut state = self.regions.lock(region);
        let before = self.reader.locked_region_rows(&state).read_row(&row)?;
        let mut after = Cell::clone(&before);
        let (mut damaged, mut replaced) = (0, 0);
        for (dot, text) in after.dots_and_value_data_mut() {
            if self.pages.damaged_parts(text).is_empty() {
                continue;
            }
            damaged += 1;
            let copy = copies.iter().find(|copy| copy.dot == dot);
            if let Some(copy) = copy.and_then(|copy| copy.payload.value_data())
                && copy.is_directly_readable()
                && copy.len() == text.len()
            {
                *text = copy.clone();
                replaced += 1;
            }
        }
        if replaced > 0 {
            self.apply_path.rewrite_rows_locally(
                &mut state,
                region,
                [(row, before, Arc::new(after))],
            )?;
            redynamo_base::metrics::VALUES_REPAIRED.add(replaced);
        }
        Ok(replaced == damaged)
    }
}
