//! Estimates the size of synced rows, to limit responses and to throttle anti-entropy.

use super::compare::LeafRows;
use redynamo_causality::{Cell, StringData};

/// The fixed cost of looking up, merging and writing a row, expressed in bytes.
pub const ROW_COST_BYTES: usize = 256;

/// Returns the bytes that a row counts towards a response's size limit.
pub(super) fn row_bytes_in_response(row: &[u8], cell: &Cell) -> usize {
    let large = cell.value_data().filter(|text| text.as_large().is_some());
    ROW_COST_BYTES + row.len() + cell_bytes(cell) + large.map(StringData::len).sum::<usize>()
}

/// Returns the number of rows and their approximate size in bytes.
pub fn row_and_byte_counts(rows: &LeafRows) -> (usize, usize) {
    let bytes = rows.iter().map(|(row, cell)| row.len() + cell_bytes(cell));
    (rows.len(), bytes.sum())
}

/// Returns a cell's approximate size in bytes.
fn cell_bytes(cell: &Cell) -> usize {
    let versions = cell.versions().iter();
    versions.map(|it| 32 + it.payload.data_len()).sum()
}
