//! Answers a comparison by whole leaves: the peer sends the hashes of its rows, and gets the rows
//! that are not among them and the hashes that this replica lacks.
//!
//! This version asks only by [key ranges](super::range_digests). The first release falls back to
//! leaves when it pulls from a node that is not in its view.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use bytes::Bytes;

use super::compare::LeafRows;
use super::range_digests::KeyRange;
use crate::base::id::Region;
use crate::causality::Cell;
use crate::causality::Text;
use crate::model::Fault;
use crate::replica::Replica;
use crate::replica::region::row_hash;

/// What one side has of a leaf.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeafHashes {
    /// Number of the leaf.
    pub leaf: u16,
    /// Hashes of its rows; none if there are too many, so that all of the other side's rows are wanted.
    pub hashes: Vec<u128>,
}

/// A page of what differs in some leaves.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Difference {
    /// Rows that the asking side does not have, or has otherwise.
    pub rows: LeafRows,
    /// Hashes that the asking side named and the other does not have, of the leaves that were looked at. They tell of rows
    /// on this page only: what lies in front of it was sent, or is as it was, and what lies behind is to come.
    pub lacking: Vec<u128>,
    /// Which of the leaves to go on in, by its place among those asked for, and at which row: the page ends before it.
    pub next: Option<(u16, Bytes)>,
    /// The region's incarnation after all that was read: rows of another one than the sync began with say nothing, nor do
    /// those that are missing.
    pub incarnation: u64,
}

impl Difference {
    /// How many rows, and about how many bytes they take.
    pub fn weight(&self) -> (usize, usize) {
        weigh(&self.rows)
    }
}

impl Replica {
    /// The visible rows of a leaf with their hashes, for tests that ask as the first release does.
    #[cfg(test)]
    pub fn hashed(&self, region: Region, leaf: u16) -> Result<Vec<(u128, Bytes)>, Fault> {
        let mut rows = Vec::new();
        self.each_of_leaf(region, leaf, |row, cell| {
            rows.push((
                row_hash(self.hash_seed, row, &cell),
                Bytes::copy_from_slice(row),
            ));
        })?;
        Ok(rows)
    }

    /// What differs from another side's `leaves`, until rows are gathered that cost about `limit`; of the first leaf, rows
    /// from `from` on. Leaves are looked through to their end all the same, to know what of them is lacking.
    pub fn difference(
        &self,
        region: Region,
        leaves: &[LeafHashes],
        from: &[u8],
        limit: usize,
    ) -> Result<Difference, Fault> {
        let (mut found, mut size) = (Difference::default(), 0usize);
        for (place, asked) in leaves.iter().enumerate() {
            let from = if place == 0 { from } else { &[] };
            let mut lacking: BTreeSet<u128> = asked.hashes.iter().copied().collect();
            self.each_of_leaf(region, asked.leaf, |row, cell| {
                if lacking.remove(&row_hash(self.hash_seed, row, &cell))
                    || row < from
                    || found.next.is_some()
                {
                    return;
                }
                if size >= limit {
                    found.next = Some((place as u16, Bytes::copy_from_slice(row)));
                    return;
                }
                size += cost(row, &cell);
                found.rows.push((Bytes::copy_from_slice(row), cell));
            })?;
            found.lacking.extend(lacking);
            if found.next.is_some() {
                break;
            }
        }
        self.make_rows_sendable(region, &mut found.rows)?;
        // Read last: if rows were being forgotten meanwhile, it waits for that to be over.
        found.incarnation = self.incarnation(region);
        Ok(found)
    }

    /// Calls `each` with every visible row of a leaf, ascending.
    fn each_of_leaf(
        &self,
        region: Region,
        leaf: u16,
        mut each: impl FnMut(&[u8], Cell),
    ) -> Result<(), Fault> {
        let KeyRange { from, to } = self.key_range_of_leaf(region, leaf);
        let each = |row: &[u8], cell: Cell| {
            each(row, cell);
            ControlFlow::Continue(())
        };
        self.each_row(region, (&from, &to), usize::MAX, each)
            .map(drop)
    }
}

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
pub(in crate::replica) fn weight(cell: &Cell) -> usize {
    cell.versions()
        .iter()
        .map(|version| 32 + version.payload.data_len())
        .sum()
}
