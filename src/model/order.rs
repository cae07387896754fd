//! The insertion order of rows, derived from their dots. Nothing is stored for it, and replicas
//! with the same rows agree on it.

use crate::causality::{Cell, Dot, Payload, Stamp, Version};

/// Sorts rows by insertion order. What was counted up or appended to since keeps its place; what
/// was written anew has that of its last write.
pub fn as_put<T>(rows: &mut [T], cell: impl Fn(&T) -> &Cell) {
    let first = |row: &T| cell(row).versions().iter().find_map(first_write);
    let writer = |row: &T| first(row).map(|(dot, _)| dot.actor);
    // Counters of several writers have nothing to do with each other: among them it counts when a row was last written.
    if rows
        .windows(2)
        .all(|pair| writer(&pair[0]) == writer(&pair[1]))
    {
        rows.sort_by_cached_key(|row| first(row).map(|(dot, _)| dot.counter))
    } else {
        rows.sort_by_cached_key(|row| first(row).map(|(dot, stamp)| (stamp, dot)))
    }
}

/// The write from which on there is what a version says, and the stamp of the last one.
fn first_write(version: &Version) -> Option<(Dot, Stamp)> {
    let first = match &version.payload {
        Payload::Value(value) => value.generation,
        Payload::Share(share) => share.first,
        _ => return None,
    };
    Some((first.unwrap_or(version.dot), version.stamp))
}
