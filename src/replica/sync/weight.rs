//! What the rows of a sync weigh, for the size of its pages and for the throttle.

use super::compare::LeafRows;
use crate::causality::{Cell, Text};

/// What a row costs beside its bytes: it is looked up, merged and written, however small it is.
pub const ROW_COST: usize = 256;

/// What a row costs on a page, in bytes.
pub(super) fn cost(row: &[u8], cell: &Cell) -> usize {
    let large = cell.texts().filter(|text| text.large().is_some());
    ROW_COST + row.len() + weight(cell) + large.map(Text::len).sum::<usize>()
}

/// How many rows, and about how many bytes they take.
pub fn weigh(rows: &LeafRows) -> (usize, usize) {
    (
        rows.len(),
        rows.iter()
            .map(|(row, cell)| row.len() + weight(cell))
            .sum(),
    )
}

/// About how many bytes a cell takes.
fn weight(cell: &Cell) -> usize {
    cell.versions()
        .iter()
        .map(|version| 32 + version.payload.data_len())
        .sum()
}
