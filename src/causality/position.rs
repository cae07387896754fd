//! Positions of list elements. Positions sort in list order, and a new one can be created before, after or between any others.
//!
//! A position is a path of steps. Each step has an integer `place`, the writing actor, and the dot's counter, which is negated
//! for a prepend. An actor that keeps pushing reuses one `place` with rising counters. So pushes do not lengthen positions,
//! concurrent runs of pushes do not interleave, and positions are unique.
//!
//! An element inserted between two others reuses a neighbour's `place` if the same actor inserted that neighbour in the same
//! direction. Otherwise it takes the midpoint of their `place` values, or lengthens the path by one step if there is no gap.
//! Repeated insertions in one direction lengthen the path only once; alternating insertions lengthen it once per sixty
//! insertions.

use smallvec::SmallVec;

use super::Dot;
use redynamo_base::id::ActorId;

/// The position of a list element: a path in a tree, which sorts in list order.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ListPosition(SmallVec<PathComponent, 1>);

/// The name of a list element. That of a pushed one needs no allocation.
pub type EncodedPosition = SmallVec<u8, 24>;

/// One level of a list position's path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct PathComponent {
    place: i64,
    actor: ActorId,
    /// The dot counter of the inserting write, which with `actor` makes the position unique. It is negated for an insertion
    /// before a neighbouring element, so that later insertions there sort first.
    counter: i64,
}

/// Replaces a missing neighbour (as `-FAR` or `FAR`) when computing the midpoint between two list positions.
const OPEN_END_PLACE: i64 = 1 << 62;

impl ListPosition {
    /// Returns a position between `left` and `right` for an element written with `dot`. `None` stands for that end of the list.
    pub fn between(
        left: Option<&ListPosition>,
        right: Option<&ListPosition>,
        dot: Dot,
    ) -> ListPosition {
        match (left, right) {
            (None, None) => ListPosition::default().child(dot),
            (Some(left), None) => left
                .sibling_at_depth(0, |step| step.successor(dot))
                .unwrap_or_else(|| left.child(dot)),
            (None, Some(right)) => right
                .sibling_at_depth(0, |step| step.predecessor(dot))
                .unwrap_or_else(|| ListPosition::default().child(dot)),
            (Some(left), Some(right)) => ListPosition::between_neighbours(left, right, dot),
        }
    }

    fn between_neighbours(left: &ListPosition, right: &ListPosition, dot: Dot) -> ListPosition {
        // Further insertions are likely next to the more recently inserted neighbour, so leave space on that side.
        let age = |side: &ListPosition| side.0.last().map(|step| step.counter.unsigned_abs());
        let counter = if age(right) > age(left) {
            -signed_counter(dot)
        } else {
            signed_counter(dot)
        };
        let step = |place| PathComponent::new(place, dot.actor, counter);
        let neighbour = if counter < 0 { right } else { left };
        let goes_on = neighbour.sibling_at_depth(neighbour.0.len().saturating_sub(1), |last| {
            last.adjacent_if_same_actor(dot, counter)
        });
        if let Some(position) = goes_on.filter(|position| left < position && position < right) {
            return position;
        }
        let middle = (0..left.0.len().max(right.0.len()))
            .find_map(|depth| ListPosition::midpoint_at_depth(left, right, depth));
        // If no number fits between the neighbours, extend the path of `left` by a level that still sorts before `right`.
        let next = right.0.strip_prefix(&left.0[..]).and_then(<[_]>::first);
        let (above, place) =
            middle.unwrap_or((&left.0, next.map_or(0, |step| step.place.saturating_sub(1))));
        ListPosition(above.iter().copied().chain([step(place)]).collect())
    }

    /// Finds a list position between `left` and `right`. A position is a path of numbered components; this returns the first
    /// `depth` components, and a number halfway between the neighbours' for the next one. Returns `None` if no number is free at
    /// that depth.
    fn midpoint_at_depth<'a>(
        left: &'a ListPosition,
        right: &'a ListPosition,
        depth: usize,
    ) -> Option<(&'a [PathComponent], i64)> {
        let above = right
            .0
            .get(..depth)
            .filter(|above| left.0.starts_with(above))
            .or_else(|| left.0.get(..depth))?;
        let place = |side: &ListPosition, end| match side.0.get(depth) {
            Some(step) if side.0.starts_with(above) => step.place,
            _ => end,
        };
        let (low, high) = (place(left, -OPEN_END_PLACE), place(right, OPEN_END_PLACE));
        let middle = low.midpoint(high);
        (low < middle && middle < high).then_some((above, middle))
    }

    /// Returns a new list position that sorts after this one, by appending one component to this position's path.
    fn child(&self, dot: Dot) -> ListPosition {
        let mut steps = self.0.clone();
        steps.push(PathComponent::new(0, dot.actor, signed_counter(dot)));
        ListPosition(steps)
    }

    fn sibling_at_depth(
        &self,
        depth: usize,
        neighbour_of: impl FnOnce(PathComponent) -> Option<PathComponent>,
    ) -> Option<ListPosition> {
        let above = self.0.get(..depth)?;
        let step = neighbour_of(*self.0.get(depth)?)?;
        Some(ListPosition(above.iter().copied().chain([step]).collect()))
    }

    /// Encodes the position so that byte order equals list order.
    pub fn encode(&self) -> EncodedPosition {
        let mut out = EncodedPosition::new();
        for step in &self.0 {
            put_sortable_int(&mut out, step.place);
            out.extend_from_slice_copy(&step.actor.0.to_be_bytes());
            put_sortable_int(&mut out, step.counter);
        }
        out
    }

    /// Decodes the output of [`ListPosition::encode`]. Returns `None` for invalid bytes.
    pub fn decode(mut raw: &[u8]) -> Option<ListPosition> {
        let mut steps = SmallVec::new();
        while !raw.is_empty() {
            let place = read_sortable_int(&mut raw)?;
            let (actor, rest) = raw.split_first_chunk()?;
            raw = rest;
            steps.push(PathComponent {
                place,
                actor: ActorId(u64::from_be_bytes(*actor)),
                counter: read_sortable_int(&mut raw)?,
            });
        }
        (!steps.is_empty()).then_some(ListPosition(steps))
    }
}

impl PathComponent {
    fn new(place: i64, actor: ActorId, counter: i64) -> PathComponent {
        PathComponent {
            place,
            actor,
            counter,
        }
    }

    /// Returns a list position component that sorts after `self`, for an element that the write `dot` appends. Returns `None` if
    /// the component's integer `place` would overflow.
    fn successor(self, dot: Dot) -> Option<PathComponent> {
        let next = PathComponent::new(self.place, dot.actor, signed_counter(dot));
        if dot.actor == self.actor && next > self {
            return Some(next);
        }
        let place = self.place.checked_add(1)?;
        Some(PathComponent { place, ..next })
    }

    /// A list position is a sequence of [`PathComponent`]s. Returns one that sorts before `self`, to position an element written with
    /// `dot`; `None` if the field `place` would underflow.
    fn predecessor(self, dot: Dot) -> Option<PathComponent> {
        let next = PathComponent::new(self.place, dot.actor, -signed_counter(dot));
        if dot.actor == self.actor && next < self {
            return Some(next);
        }
        let place = self.place.checked_sub(1)?;
        Some(PathComponent { place, ..next })
    }

    /// Returns the position component for an element inserted next to this one by the same actor: a copy with the new `counter`.
    /// Returns `None` if `dot` belongs to another actor, or if one insert appends and the other prepends (the counters' signs
    /// differ).
    fn adjacent_if_same_actor(self, dot: Dot, counter: i64) -> Option<PathComponent> {
        let same = self.actor == dot.actor && self.counter.signum() == counter.signum();
        same.then_some(PathComponent { counter, ..self })
    }
}

fn signed_counter(dot: Dot) -> i64 {
    i64::try_from(dot.counter).unwrap_or(i64::MAX)
}

/// Encodes a number in 1 to 9 bytes, preserving order. The first byte is `0x80 + length`, or `0x7f - length` for a negative
/// number. The big-endian bytes follow.
fn put_sortable_int(out: &mut EncodedPosition, number: i64) {
    let magnitude = if number < 0 { !number } else { number };
    let len = 8 - magnitude.leading_zeros() as usize / 8;
    out.push(if number < 0 {
        0x7f - len as u8
    } else {
        0x80 + len as u8
    });
    out.extend_from_slice_copy(&number.to_be_bytes()[8 - len..]);
}

fn read_sortable_int(raw: &mut &[u8]) -> Option<i64> {
    let (first, rest) = raw.split_first()?;
    let negative = *first < 0x80;
    let len = usize::from(if negative { 0x7f - first } else { first - 0x80 });
    let (bytes, rest) = rest.split_at_checked(len)?;
    let mut number = if negative { [0xff; 8] } else { [0; 8] };
    number
        .get_mut(8usize.checked_sub(len)?..)?
        .copy_from_slice(bytes);
    *raw = rest;
    Some(i64::from_be_bytes(number))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn dot(actor: u64, counter: u64) -> Dot {
        Dot::new(ActorId(actor), counter)
    }

    fn any_position() -> impl Strategy<Value = ListPosition> {
        let step = (any::<i64>(), 0u64..3, any::<i64>());
        let step = step.prop_map(|(place, actor, counter)| PathComponent {
            place,
            actor: ActorId(actor),
            counter,
        });
        proptest::collection::vec(step, 1..4).prop_map(|steps| ListPosition(steps.into()))
    }

    /// Builds a list from a sequence of `(index, actor)` insertions.
    fn list(puts: impl IntoIterator<Item = (usize, u64)>) -> Vec<ListPosition> {
        let mut list: Vec<ListPosition> = Vec::new();
        for (counter, (at, actor)) in (1..).zip(puts) {
            let at = at.min(list.len());
            let left = at.checked_sub(1).and_then(|left| list.get(left));
            let new = ListPosition::between(left, list.get(at), dot(actor, counter));
            list.insert(at, new);
        }
        list
    }

    fn longest(list: &[ListPosition]) -> usize {
        list.iter()
            .map(|position| position.encode().len())
            .max()
            .unwrap()
    }

    proptest! {
        #[test]
        fn position_encoding_preserves_order_and_round_trips(a in any_position(), b in any_position()) {
            prop_assert_eq!(a.cmp(&b), a.encode().cmp(&b.encode()));
            prop_assert_eq!(ListPosition::decode(&a.encode()), Some(a));
        }

        #[test]
        fn decoding_random_bytes_as_a_position_does_not_panic(raw: Vec<u8>) {
            if let Some(position) = ListPosition::decode(&raw) {
                prop_assert!(!position.0.is_empty());
            }
        }

        #[test]
        fn insertions_at_any_index_keep_positions_strictly_ordered(puts in proptest::collection::vec((0usize..40, 0u64..3), 0..60)) {
            let list = list(puts);
            prop_assert!(list.is_sorted_by(|a, b| a < b));
        }

        #[test]
        fn concurrent_pushes_by_two_actors_do_not_interleave(before in 0usize..5, left: bool, n in 1u64..6) {
            let old = list((0..before).map(|at| (at, 1)));
            let push = |actor: u64| {
                let mut list = old.clone();
                for counter in 0..n {
                    let (first, last) = if left { (None, list.first()) } else { (list.last(), None) };
                    let new = ListPosition::between(first, last, dot(actor, 100 + counter));
                    list.insert(if left { 0 } else { list.len() }, new);
                }
                list.into_iter().filter(|position| !old.contains(position)).map(move |at| (at, actor)).collect::<Vec<_>>()
            };
            let mut all = [push(2), push(3)].concat();
            all.sort();
            let changes = all.windows(2).filter(|pair| pair[0].1 != pair[1].1).count();
            prop_assert_eq!((all.len() as u64, changes), (2 * n, 1));
        }
    }

    /// Positions must stay short because they are part of row keys, whose length is limited. The worst case is inserting
    /// alternately before and after the most recently inserted element.
    #[test]
    fn positions_stay_short_after_many_pushes_or_insertions_at_one_index() {
        const MANY: usize = 3_000;
        assert!(
            longest(&list((0..MANY).map(|at| (at, 1)))) <= 12,
            "pushed at the end"
        );
        assert!(
            longest(&list((0..MANY).map(|_| (0, 1)))) <= 12,
            "pushed at the beginning"
        );
        assert!(
            longest(&list((0..MANY).map(|at| (at, at as u64 % 2)))) <= 14,
            "by two in turns"
        );
        assert!(
            longest(&list((0..MANY).map(|at| (at.min(1), 1)))) <= 36,
            "behind the first"
        );
        assert!(
            longest(&list((0..MANY).map(|at| (at.saturating_sub(1), 1)))) <= 36,
            "before the last"
        );
        assert!(
            longest(&list((0..MANY).map(|at| (at.min(1), at as u64 % 2)))) <= 36,
            "behind the first, by two in turns"
        );
        assert!(
            longest(&list((0..MANY).map(|at| (at / 2, 1)))) <= MANY / 60 * 24,
            "in turns, in the middle"
        );
    }
}
