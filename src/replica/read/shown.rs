//! Reads stored rows as peers see them: without key summaries, index rows and versions that range tombstones hide.

use std::ops::ControlFlow;

use bytes::Bytes;

use super::{RowReader, break_if};
use crate::cache::row_cache::copy_and_decode_cell;
use redynamo_base::id::Region;
use redynamo_base::kind::RowRole;
use redynamo_causality::{Cell, Clock};
use redynamo_model::{Fault, RowKey};
use redynamo_storage::Space;

/// After skipping this many index rows of one key, a scan seeks to the next key.
const SKIPPED_ROWS_BEFORE_SEEK: usize = 64;

impl RowReader<'_> {
    /// Calls `each` with the visible rows of `[from, to)` in order, until it breaks or `max_rows` rows, including hidden ones, were
    /// read. Returns the row at which to resume, if any. Reads only committed rows.
    pub(crate) fn for_each_visible_row(
        &self,
        region: Region,
        (from, to): (&[u8], &[u8]),
        max_rows: usize,
        mut each: impl FnMut(&[u8], Cell) -> ControlFlow<()>,
    ) -> Result<Option<Bytes>, Fault> {
        let clear = self.regions.read(region, |state| state.clear.clone());
        let mut hiding = self.tombstone_filter_at(from, clear.as_ref())?;
        let mut left = max_rows;
        let mut from = Some(Bytes::copy_from_slice(from));
        while let Some(first) = from.take().filter(|first| first[..] < *to) {
            let mut stopped = None;
            let mut fault = None;
            let mut passed = 0;
            self.store.visit(Space::Data, &first, to, &mut |row, raw| {
                if is_index_row(row) {
                    passed += 1;
                    // After skipping many index rows, seek to the next key. This misses no other rows, because index rows sort
                    // last within their key.
                    from = RowKey::head_of(row)
                        .filter(|_| passed >= SKIPPED_ROWS_BEFORE_SEEK)
                        .map(|head| RowKey::key_upper_bound(&head));
                    return break_if(from.is_some());
                }
                passed = 0;
                let step = match hiding.decode_visible(row, raw, clear.as_ref()) {
                    _ if left == 0 => ControlFlow::Break(()),
                    Ok(Some(cell)) => each(row, cell),
                    Ok(None) => ControlFlow::Continue(()),
                    Err(error) => {
                        fault = Some(error);
                        ControlFlow::Break(())
                    }
                };
                left = left.saturating_sub(1);
                stopped = step.is_break().then(|| Bytes::copy_from_slice(row));
                step
            })?;
            if let Some(fault) = fault {
                return Err(fault);
            }
            if stopped.is_some() {
                return Ok(stopped);
            }
        }
        Ok(None)
    }

    /// Loads the range tombstones of the key that contains `from`, for a scan that starts in the middle of that key.
    fn tombstone_filter_at(
        &self,
        from: &[u8],
        range_tombstone: Option<&Clock>,
    ) -> Result<TombstoneFilter, Fault> {
        let mut hiding = TombstoneFilter::default();
        if let Some(head) = RowKey::head_of(from)
            && let Some(raw) = self.store.get(Space::Data, &head)?
        {
            hiding.decode_visible(&head, &raw, range_tombstone)?;
        }
        Ok(hiding)
    }
}

fn is_index_row(row: &[u8]) -> bool {
    RowKey::tag_and_element(row).is_some_and(|(tag, _)| tag.role() == RowRole::Index)
}

/// The prefix of the key being scanned, and the dots that its range tombstones hide.
#[derive(Debug, Default)]
pub struct TombstoneFilter(Option<(Vec<u8>, Clock)>);

impl TombstoneFilter {
    /// Decodes a stored row as peers see it, or returns `None` if no version is visible. `range_tombstone` is the region's range tombstone.
    pub(crate) fn decode_visible(
        &mut self,
        row: &[u8],
        raw: &[u8],
        range_tombstone: Option<&Clock>,
    ) -> Result<Option<Cell>, Fault> {
        let mut cell = copy_and_decode_cell(raw)?;
        cell.retain(|version| !range_tombstone.is_some_and(|it| it.contains(version.dot)));
        Ok((!cell.has_nothing_to_store() && self.retain_visible(row, &mut cell)).then_some(cell))
    }

    /// Removes hidden versions from a cell. Returns whether anything is left to replicate.
    pub fn retain_visible(&mut self, row: &[u8], cell: &mut Cell) -> bool {
        let Some((tag, _)) = RowKey::tag_and_element(row) else {
            return false;
        };
        match (tag.role(), &self.0) {
            (RowRole::Head, _) => {
                let key = row.split_last().map_or(Vec::new(), |(_, key)| key.to_vec());
                self.0 = cell
                    .tombstoned_dots()
                    .map(|hides| (key, hides.into_owned()));
                cell.set_summary(None);
            }
            (RowRole::Index, _) => return false,
            (_, Some((key, hides))) if row.starts_with(key) => {
                cell.retain(|version| !hides.contains(version.dot))
            }
            _ => {}
        }
        !cell.is_empty()
    }
}
