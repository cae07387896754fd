//! Rank queries on a key's rows: the rank of a row, and the row at a rank. This module computes them by scanning, for row sources
//! that keep no counts, and adjusts them for a draft's changes.

use std::collections::VecDeque;
use std::ops::ControlFlow;

use bytes::Bytes;

use super::key_reader::PAGE_ROWS;
use super::row::RowKey;
use super::view::{Fault, RowSource};
use super::visible::VisibleRow;
use redynamo_causality::{CellRef, PlainCell};

/// Returns whether a row holds an element, and so has a rank. An expired element keeps its rank until it is deleted.
#[inline]
pub fn holds_element<'a>(cell: impl Into<CellRef<'a>>) -> bool {
    match cell.into() {
        CellRef::Empty => false,
        CellRef::Plain(_) => true,
        CellRef::Decoded(cell) => VisibleRow::of(cell, 0).is_some(),
    }
}

/// Calls `visit` with the names of the rows in `[from, to)` that hold an element, in order, until it returns `Break`. It may run while
/// the cache is locked.
pub fn scan_elements(
    row_source: &mut (impl RowSource + ?Sized),
    from: &Bytes,
    to: &Bytes,
    visit: impl FnMut(&[u8]) -> ControlFlow<()>,
) -> Result<(), Fault> {
    scan_elements_paged(row_source, from, to, PAGE_ROWS, visit)
}

/// Like [`scan_elements`]. Rows that are not cached, or not plain, are read in pages of the given size.
fn scan_elements_paged(
    row_source: &mut (impl RowSource + ?Sized),
    from: &Bytes,
    to: &Bytes,
    page_rows: usize,
    mut visit: impl FnMut(&[u8]) -> ControlFlow<()>,
) -> Result<(), Fault> {
    let (mut from, mut is_done) = (Some(from.clone()), false);
    while let Some(first) = from.filter(|_| !is_done) {
        let mut has_taken = false;
        from = row_source.walk_cached((&first, to), false, &mut |name, stored| {
            let is_plain = PlainCell::read(stored).is_some();
            (has_taken, is_done) = (has_taken || is_plain, is_plain && visit(name).is_break());
            is_plain && !is_done
        })?;
        if from.is_some() && !has_taken {
            let rows;
            (rows, from) = row_source.range(&first, to, page_rows)?;
            let mut ranked = rows.iter().filter(|(_, cell)| holds_element(cell));
            is_done = ranked.any(|(row, _)| visit(&RowKey::element_of(row)).is_break());
        }
    }
    Ok(())
}

/// Returns the row key for a name in the collection or index that `row` belongs to.
pub fn row_beside(row: &[u8], name: &[u8]) -> Bytes {
    let prefix = RowKey::collection_prefix(row).unwrap_or_default();
    [prefix, name].concat().into()
}

/// Returns the rank of `row` by scanning the rows before it.
pub fn rank_by_scan(row_source: &mut (impl RowSource + ?Sized), row: &Bytes) -> Result<u64, Fault> {
    let Some((first, _)) = RowKey::collection_bounds(row) else {
        return Ok(0);
    };
    let mut rank = 0;
    scan_elements(row_source, &first, row, |_| {
        rank += 1;
        ControlFlow::Continue(())
    })?;
    Ok(rank)
}

/// Finds the row at a given rank by scanning.
pub fn row_at_rank_by_scan(
    row_source: &mut (impl RowSource + ?Sized),
    row_prefix: &Bytes,
    rank: u64,
) -> Result<Option<Bytes>, Fault> {
    let Some((first, end)) = RowKey::collection_bounds(row_prefix) else {
        return Ok(None);
    };
    nth_row(row_source, &first, &end, rank)
}

/// Returns the row at offset `skipped` within `[from, to)`.
pub fn nth_row(
    row_source: &mut (impl RowSource + ?Sized),
    from: &Bytes,
    to: &Bytes,
    skipped: u64,
) -> Result<Option<Bytes>, Fault> {
    let mut left = skipped;
    let mut found = None;
    let page = usize::try_from(skipped).map_or(PAGE_ROWS, |skipped| PAGE_ROWS.min(skipped + 1));
    scan_elements_paged(row_source, from, to, page, |name| {
        if left == 0 {
            found = Some(row_beside(from, name));
            return ControlFlow::Break(());
        }
        left -= 1;
        ControlFlow::Continue(())
    })?;
    Ok(found)
}

/// Row keys in ascending order.
#[derive(Debug, Default)]
pub struct RankedRows(VecDeque<Bytes>);

impl RankedRows {
    pub fn insert(&mut self, row: &Bytes) {
        if let Err(at) = self.0.binary_search(row) {
            self.0.insert(at, row.clone());
        }
    }

    pub fn remove(&mut self, row: &Bytes) {
        if let Ok(at) = self.0.binary_search(row) {
            self.0.remove(at);
        }
    }

    /// Counts the rows that sort before `row`.
    pub fn rank(&self, row: &Bytes) -> u64 {
        self.0.partition_point(|other| other < row) as u64
    }

    pub fn at_rank(&self, rank: u64) -> Option<&Bytes> {
        self.0.get(usize::try_from(rank).ok()?)
    }

    /// Returns the number of leading rows that satisfy `predicate`, using binary search.
    fn count_while(
        &self,
        mut predicate: impl FnMut(&Bytes) -> Result<bool, Fault>,
    ) -> Result<u64, Fault> {
        let (mut low, mut high) = (0, self.0.len());
        while low < high {
            let middle = usize::midpoint(low, high);
            if predicate(&self.0[middle])? {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        Ok(low as u64)
    }
}

/// The rows must be in ascending order.
impl FromIterator<Bytes> for RankedRows {
    fn from_iter<I: IntoIterator<Item = Bytes>>(rows: I) -> Self {
        RankedRows(rows.into_iter().collect())
    }
}

/// A draft's insertions and removals in one collection or index. A rewritten row is both removed and added.
#[derive(Debug, Default)]
pub struct RankChanges {
    pub added: RankedRows,
    pub removed: RankedRows,
}

impl RankChanges {
    /// Returns the rank of `row`, adjusted for the rows that the draft added and removed.
    pub(crate) fn rank(&self, stored: &mut dyn RowSource, row: &Bytes) -> Result<u64, Fault> {
        Ok(self.count_unremoved_before(stored, row)? + self.added.rank(row))
    }

    /// Returns the row at `rank`, adjusted for the rows that the draft added and removed.
    pub(crate) fn at_rank(
        &self,
        stored: &mut dyn RowSource,
        row_prefix: &Bytes,
        rank: u64,
    ) -> Result<Option<Bytes>, Fault> {
        let added = self
            .added
            .count_while(|row| Ok(self.rank(stored, row)? < rank))?;
        if let Some(row) = self.added.at_rank(added)
            && self.rank(stored, row)? == rank
        {
            return Ok(Some(row.clone()));
        }
        let kept = rank.saturating_sub(added);
        let removed = self
            .removed
            .count_while(|row| Ok(self.count_unremoved_before(stored, row)? <= kept))?;
        stored.at_rank(row_prefix, kept.saturating_add(removed))
    }

    /// Counts the stored rows that sort before `row`, excluding those in `self.removed`.
    fn count_unremoved_before(
        &self,
        stored: &mut dyn RowSource,
        row: &Bytes,
    ) -> Result<u64, Fault> {
        Ok(stored.rank(row)?.saturating_sub(self.removed.rank(row)))
    }
}
