//! The insertion order of rows, derived from their dots. Replicas with the same rows agree on it.
//!
//! A value's *generation* is the dot of the write that last reset its TTL, which is initially the insertion. An overwrite needs a
//! new generation, or a concurrent expiry would apply to it: see rule 10 (expiry). Generations are compared only for equality, so
//! an overwrite can use a synthetic one that also encodes the insertion position: see [`dot_keeping_insertion_order`]. Older nodes treat
//! it like any other generation.

use redynamo_base::id::ActorId;
use redynamo_base::kind::Kind;
use redynamo_base::rng::Rng;
use redynamo_causality::{Cell, Dot, Payload, PlainCell, Stamp, Version};

/// The largest set or hash for which insertion order is kept, as in Redis' listpack encoding.
pub const MAX_ORDERED_ELEMENTS: u64 = 512;

/// Returns whether an overwritten element of a collection keeps its place. That takes extra bytes in each row, and only the replies
/// for small hashes and sets list elements in insertion order.
#[inline]
pub(crate) fn is_kept(kind: Kind, count: u64) -> bool {
    matches!(kind, Kind::Hash | Kind::Set) && count <= MAX_ORDERED_ELEMENTS
}

/// The dot of the write that inserted an element, and the stamp of its latest write.
pub type Insertion = Option<(Dot, Stamp)>;

/// The counter bit that marks a synthetic dot, which encodes an element's insertion order. Real counters never reach it.
const SYNTHETIC_DOT_BIT: u64 = 1 << 63;

/// Returns a synthetic dot with which an overwritten element keeps its place in insertion order. It is unique to the write
/// `next_dot`, and carries the dot counter of the element's insertion. Returns `None` if another actor inserted the element,
/// because counters of different actors are not comparable.
pub(crate) fn dot_keeping_insertion_order(insertion: Insertion, next_dot: Dot) -> Option<Dot> {
    let (first, _) = insertion?;
    let unique = Rng::new(next_dot.actor.0)
        .next_u64()
        .wrapping_add(next_dot.counter);
    (first.actor == next_dot.actor)
        .then(|| Dot::new(ActorId(unique), first.counter | SYNTHETIC_DOT_BIT))
}

/// Sorts rows by insertion order, or by last write time if several actors inserted them.
pub fn sort_by_insertion<T>(rows: &mut [T], first: impl Fn(&T) -> Insertion) {
    let writer = |row: &T| first(row).map(|(dot, _)| dot.actor);
    // Dot counters give the insertion order only if one actor inserted all rows. Otherwise sort by the last write time.
    if rows.windows(2).all(|it| writer(&it[0]) == writer(&it[1])) {
        rows.sort_by_cached_key(|row| first(row).map(|(dot, _)| dot.counter))
    } else {
        rows.sort_by_cached_key(|row| first(row).map(|(dot, stamp)| (stamp, dot)))
    }
}

#[inline]
pub fn first_insertion(cell: &Cell) -> Insertion {
    cell.versions().iter().find_map(insertion_dot_and_stamp)
}

#[inline]
pub fn insertion_of_plain(plain: &PlainCell) -> Insertion {
    Some((inserting_dot(plain.dot, plain.generation), plain.stamp))
}

fn insertion_dot_and_stamp(version: &Version) -> Insertion {
    let first = match &version.payload {
        Payload::Value(value) => value.generation,
        Payload::Share(share) => share.first,
        _ => return None,
    };
    Some((inserting_dot(version.dot, first), version.stamp))
}

#[inline]
fn inserting_dot(dot: Dot, generation: Option<Dot>) -> Dot {
    match generation {
        Some(first) if first.counter & SYNTHETIC_DOT_BIT != 0 => {
            Dot::new(dot.actor, first.counter & !SYNTHETIC_DOT_BIT)
        }
        first => first.unwrap_or(dot),
    }
}
