//! Ranks within a key's rows: the rank of a row, and the row at a rank. This module finds them by
//! walking, for row sources that keep no counts, and adjusts them for a draft's changes.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use bytes::Bytes;

use super::look::PAGE;
use super::row::RowKey;
use super::view::{Fault, RowSource};
use super::visible::Visible;
use crate::causality::Cell;

/// Whether a row has a place: one that has ended by itself keeps its own until it is reaped.
pub fn has_place(cell: &Cell) -> bool {
    Visible::of(cell.versions(), 0).is_some()
}

/// Calls `each` with the rows of `[from, to)` that have a place, in order, until it breaks.
pub fn walk(
    row_source: &mut (impl RowSource + ?Sized),
    from: &Bytes,
    to: &Bytes,
    each: impl FnMut(&Bytes) -> ControlFlow<()>,
) -> Result<(), Fault> {
    walk_by(row_source, from, to, PAGE, each)
}

/// Like [`walk`], with a given page size.
fn walk_by(
    row_source: &mut (impl RowSource + ?Sized),
    from: &Bytes,
    to: &Bytes,
    page: usize,
    mut each: impl FnMut(&Bytes) -> ControlFlow<()>,
) -> Result<(), Fault> {
    let mut from = Some(from.clone());
    while let Some(first) = from {
        let (rows, next) = row_source.range(&first, to, page)?;
        if rows
            .iter()
            .filter(|(_, cell)| has_place(cell))
            .try_for_each(|(row, _)| each(row))
            .is_break()
        {
            return Ok(());
        }
        from = next;
    }
    Ok(())
}

/// [`RowSource::rank`] by a walk.
pub fn walked(row_source: &mut (impl RowSource + ?Sized), row: &Bytes) -> Result<u64, Fault> {
    let Some((first, _)) = RowKey::kin_of(row) else {
        return Ok(0);
    };
    let mut rank = 0;
    walk(row_source, &first, row, |_| {
        rank += 1;
        ControlFlow::Continue(())
    })?;
    Ok(rank)
}

/// [`RowSource::at_rank`] by a walk.
pub fn found(
    row_source: &mut (impl RowSource + ?Sized),
    kin: &Bytes,
    rank: u64,
) -> Result<Option<Bytes>, Fault> {
    let Some((first, end)) = RowKey::kin_of(kin) else {
        return Ok(None);
    };
    find(row_source, &first, &end, rank)
}

/// The row of `[from, to)` that has `skipped` others of it before it.
pub fn find(
    row_source: &mut (impl RowSource + ?Sized),
    from: &Bytes,
    to: &Bytes,
    skipped: u64,
) -> Result<Option<Bytes>, Fault> {
    let mut left = skipped;
    let mut found = None;
    let page = usize::try_from(skipped).map_or(PAGE, |skipped| PAGE.min(skipped + 1));
    walk_by(row_source, from, to, page, |row| {
        if left == 0 {
            found = Some(row.clone());
            return ControlFlow::Break(());
        }
        left -= 1;
        ControlFlow::Continue(())
    })?;
    Ok(found)
}

/// Rows that came (1) or went (-1) since those were counted that `row_source` knows.
pub type Moves = BTreeMap<Bytes, i64>;

/// The row that has `rank` rows before it once `moves` are made: `stored` says how many there were before one, `find` which
/// had so many before it.
///
/// Of the moved rows the last is sought that will stand at `rank` or before it. It is the one, or the one lies behind it
/// and before the next moved row: there places differ by what has moved so far.
pub fn at_rank_after<H: ?Sized>(
    row_source: &mut H,
    moves: &Moves,
    rank: u64,
    stored: impl Fn(&mut H, &Bytes) -> Result<u64, Fault>,
    find: impl Fn(&mut H, u64) -> Result<Option<Bytes>, Fault>,
) -> Result<Option<Bytes>, Fault> {
    let mut shift = 0;
    let moved = moves.iter().map(|(row, by)| {
        shift += by;
        (row, *by, shift - by)
    });
    let moved: Vec<(&Bytes, i64, i64)> = moved.collect();
    let mut low = 0;
    let mut high = moved.len();
    let mut last = None;
    while low < high {
        let middle = low.midpoint(high);
        let (row, by, shift) = moved[middle];
        let place = stored(row_source, row)?.saturating_add_signed(shift);
        if place <= rank {
            (low, last) = (middle + 1, Some((row, by, shift, place)));
        } else {
            high = middle;
        }
    }
    match last {
        Some((row, 1.., _, place)) if place == rank => Ok(Some(row.clone())),
        Some((_, by, shift, _)) => find(row_source, rank.saturating_add_signed(-(shift + by))),
        None => find(row_source, rank),
    }
}
