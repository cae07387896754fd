//! The insertion order of rows, derived from their dots. Replicas with the same rows agree on it.
//!
//! A write that keeps the time to live carries its first dot on as its generation. An overwrite needs a new generation, or a
//! concurrent expiry would bind to it (see rule 10 (expiry)). Generations are only compared for equality, so it can have a
//! made-up one that also says the row's place: see [`generation_in_place`]. Nodes that know nothing of that store and compare
//! it like any other.

use crate::base::id::ActorId;
use crate::base::rng::Rng;
use crate::causality::{Cell, Dot, Payload, Stamp, Version};

/// Most elements of a set or hash that Redis may keep in one piece, and so in order.
pub const MOST: u64 = 512;

/// Set in the counter of a made-up generation. No actor counts that far.
const MADE_UP: u64 = 1 << 63;

/// A generation that only the write `next` has, and that keeps the place of the row `cell`. None if another actor gave the row
/// its place, since that one's counter means nothing among those of this one.
pub fn generation_in_place(cell: &Cell, next: Dot) -> Option<Dot> {
    let (first, _) = cell.versions().iter().find_map(first_write)?;
    let unique = Rng::new(next.actor.0).next_u64().wrapping_add(next.counter);
    (first.actor == next.actor).then(|| Dot::new(ActorId(unique), first.counter | MADE_UP))
}

/// Sorts rows by insertion order, or by their last writes if several actors put them.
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
    let first = match first {
        Some(dot) if dot.counter & MADE_UP != 0 => {
            Dot::new(version.dot.actor, dot.counter & !MADE_UP)
        }
        first => first.unwrap_or(version.dot),
    };
    Some((first, version.stamp))
}
