//! An image is a copy of a key's visible values that can be written to another key.

use bytes::Bytes;

use super::visible::VisibleRow;
use redynamo_causality::Cell;
use redynamo_causality::expiry::Deadline;

/// The visible values of a key with their deadlines. A counter is flattened to its number.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VisibleValues {
    /// The value that a plain read returns.
    pub winner: (Bytes, Deadline),
    /// The values that are concurrent with `winner`.
    pub siblings: Vec<(Bytes, Deadline)>,
}

impl VisibleValues {
    /// Returns the visible values of a [loaded](super::ReadText::load_large_values) cell at `now`, or `None` if the key is absent.
    pub fn from_cell(cell: &Cell, now: u64) -> Option<VisibleValues> {
        let visible = VisibleRow::of(cell, now)?;
        let first = visible.winning_sibling().map(|(version, _)| version.dot);
        let siblings = visible
            .values()
            .filter(|(version, _)| Some(version.dot) != first)
            .map(|(version, value)| {
                let data = value.data.inline_bytes().clone();
                (data, visible.deadline_of(version, value))
            })
            .collect();
        let resolved = visible.resolved_value().inline_bytes().clone();
        let winner = (resolved, visible.deadline());
        Some(VisibleValues { winner, siblings })
    }
}
