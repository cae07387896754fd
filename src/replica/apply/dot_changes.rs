//! Computes and checks the dots that a change adds to rows and removes from them.

use bytes::Bytes;
use smallvec::SmallVec;

use super::{GainedDots, KeyUpdate};
use crate::region::RegionState;
use crate::sync::in_flight::ActiveAntiEntropyPulls;
use redynamo_base::id::Region;
use redynamo_base::invariant::check;
use redynamo_causality::{Cell, CellRef, Clock, Dot, RowChange};
use redynamo_model::RowKey;
use redynamo_model::summarize::added_tombstone_union;

/// Asserts that new versions enter the rows together with their dots entering the clock. A version whose dot is missing from the
/// clock could never be deleted. A dot in the clock without its version reads as a deletion, which would spread to all replicas.
pub(super) fn assert_dots_match_rows(
    state: &RegionState,
    region: Region,
    updates: &[KeyUpdate],
    gained: &[Dot],
) {
    for dot in gained {
        check!(
            !state.clock.contains(*dot),
            "{region} added version {dot} twice"
        );
    }
    let mut gained = GainedDots::from(gained);
    gained.sort_unstable();
    for (before, after) in updates.iter().flat_map(KeyUpdate::cells) {
        for dot in after.dots().filter(|dot| !before.contains_dot(*dot)) {
            check!(
                gained.binary_search(&dot).is_ok() || state.clock.contains(dot),
                "version {dot} was added to a row of {region} but not to its clock"
            );
            // A version that `FLUSHDB` deleted must never reappear. See rule 2 (range tombstones).
            check!(
                !state.clear.as_ref().is_some_and(|it| it.contains(dot)),
                "version {dot} was added to a row of {region} after it was cleared"
            );
        }
    }
}

/// Orders head rows first, so that their range tombstones apply before the elements of the same delta.
pub(super) fn head_rows_first(
    rows: &[(Bytes, RowChange)],
) -> impl Iterator<Item = &(Bytes, RowChange)> {
    let is_head = move |(row, _): &&(Bytes, RowChange)| rows.len() == 1 || RowKey::is_head(row);
    let others = rows.iter().filter(move |row| !is_head(row));
    rows.iter().filter(is_head).chain(others)
}

/// Tells the running pulls which versions these updates delete, or they would restore them as missed. See rule 1 (clock join).
pub(super) fn record_deletions(
    pulls: &mut ActiveAntiEntropyPulls,
    updates: &[KeyUpdate],
    gained: &[Dot],
) {
    pulls.record_superseded(&superseded_dots(updates, gained));
    for key in updates {
        if let Some(tombstone) = added_tombstone_union(&key.before, &key.after) {
            pulls.record_key_tombstone(&key.head, &tombstone);
        }
    }
}

/// Returns the dots that these updates remove from their rows, and the dots that were superseded before they arrived.
fn superseded_dots(updates: &[KeyUpdate], gained: &[Dot]) -> Clock {
    let cells = || updates.iter().flat_map(KeyUpdate::cells);
    let mut staying = SmallVec::<Dot, 4>::from_iter(cells().flat_map(|(_, after)| after.dots()));
    staying.sort_unstable();
    let before = cells().flat_map(|(before, _)| before.dots());
    let all = before.chain(gained.iter().copied());
    all.filter(|dot| staying.binary_search(dot).is_err())
        .collect()
}

/// Applies `change` to a row's versions, or returns `None` if they stay the same. `tombstoned_dots` holds the dots that range tombstones
/// hide. Dots that are new to the region are appended to `gained`.
#[inline]
pub(super) fn apply_row_change(
    before: CellRef,
    state: &RegionState,
    tombstoned_dots: Option<&Clock>,
    gained: &mut GainedDots,
    (row, change): (&[u8], &RowChange),
) -> Option<Cell> {
    // The cache keeps the cell of a head row, but copies the bytes of an element.
    let is_head = RowKey::is_head(row);
    let known = state.known_dots(tombstoned_dots);
    // Check for duplicates only among the dots that this row adds to `gained`. A dot belongs to one row, and searching those of
    // all rows would take quadratic time.
    let from = gained.len();
    // A transaction supersedes a dot for each time that it writes the row.
    let mut superseded = change.superseded.clone();
    superseded.sort_unstable();
    superseded.dedup();
    let mut after = before.without(|dot| superseded.binary_search(&dot).is_ok());
    superseded.retain(|dot| !known.clock.contains(*dot));
    gained.extend(superseded);
    for version in &change.new {
        if gained[from..].contains(&version.dot) || known.clock.contains(version.dot) {
            continue;
        }
        if !known.tombstone_covers(version.dot) {
            after
                .get_or_insert_with(|| before.to_cell())
                .insert(if is_head {
                    version.detached_from_receive_buffer()
                } else {
                    version.clone()
                });
        }
        gained.push(version.dot);
    }
    after
}
