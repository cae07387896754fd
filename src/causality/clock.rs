//! A clock is the set of dots that a replica has seen, stored as counter intervals per actor. Most actors have one interval. Gaps
//! come from lost messages, and from reserved counters that a crash left unused.

use bytes::BufMut;
use smallvec::SmallVec;

use super::dot::Dot;
use redynamo_base::codec::{DecodeError, Decoded, Reader, put_varint};
use redynamo_base::id::ActorId;
use redynamo_base::invariant::{check, enforce};
use redynamo_base::wire::wire;

/// Inclusive counter ranges in ascending order, neither adjacent nor overlapping.
type Intervals = SmallVec<(u64, u64), 1>;

/// A set of dots (write ids): a version vector that may have gaps.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Clock {
    actors: Vec<(ActorId, Intervals)>,
}

impl Clock {
    #[inline]
    pub fn new() -> Self {
        Self::default()
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.actors.is_empty()
    }

    #[inline]
    pub fn contains(&self, dot: Dot) -> bool {
        contains_interval(self.intervals(dot.actor), dot.counter, dot.counter)
    }

    /// Adds a dot, and returns whether it was new.
    #[inline]
    pub fn add(&mut self, dot: Dot) -> bool {
        self.add_interval(dot.actor, dot.counter, dot.counter)
    }

    /// Adds every counter in `low..=high`, and returns whether any was new.
    #[inline]
    pub fn add_interval(&mut self, actor: ActorId, low: u64, high: u64) -> bool {
        if low > high {
            return false;
        }
        let at = match self.actors.binary_search_by_key(&actor, |(id, _)| *id) {
            Ok(at) => at,
            Err(at) => {
                self.actors.insert(at, (actor, Intervals::new()));
                at
            }
        };
        insert_interval(&mut self.actors[at].1, low, high)
    }

    /// Adds every dot of `other` (set union).
    pub fn join(&mut self, other: &Clock) {
        for (actor, intervals) in &other.actors {
            match self.actors.iter_mut().find(|(id, _)| id == actor) {
                Some((_, mine)) if intervals.len() > MAX_INTERVALS_INSERTED_SINGLY => {
                    *mine = union_intervals(mine, intervals)
                }
                _ => intervals
                    .iter()
                    .for_each(|(low, high)| _ = self.add_interval(*actor, *low, *high)),
            }
        }
        check!(self.covers(other), "a clock merge omitted dots");
    }

    /// Returns the dots of this clock that are not in `other`.
    pub fn without(&self, other: &Clock) -> Clock {
        let mut left = Clock::new();
        for (actor, intervals) in &self.actors {
            let taken = other.intervals(*actor);
            for (low, high) in intervals {
                let mut from = *low;
                let begin = taken.partition_point(|(_, last)| last < low);
                let later = taken.iter().skip(begin);
                for (first, last) in later.take_while(|(first, _)| first <= high) {
                    left.add_interval(*actor, from, first.saturating_sub(1));
                    from = last.saturating_add(1);
                }
                left.add_interval(*actor, from, *high);
            }
        }
        left
    }

    /// Returns whether this clock contains every dot of `other`.
    pub fn covers(&self, other: &Clock) -> bool {
        other.actors.iter().all(|(actor, theirs)| {
            let mine = self.intervals(*actor);
            theirs
                .iter()
                .all(|(low, high)| contains_interval(mine, *low, *high))
        })
    }

    /// Returns whether this clock contains every dot of `other` that `actor` issued up to `counter`.
    pub(crate) fn covers_actor_up_to(&self, other: &Clock, actor: ActorId, counter: u64) -> bool {
        let (mine, theirs) = (self.intervals(actor), other.intervals(actor));
        let mut within = theirs.iter().filter(|(low, _)| *low <= counter);
        within.all(|(low, high)| contains_interval(mine, *low, counter.min(*high)))
    }

    /// Returns the highest counter of `actor` in this clock, or 0.
    #[inline]
    pub fn highest_counter(&self, actor: ActorId) -> u64 {
        self.intervals(actor).last().map_or(0, |(_, high)| *high)
    }

    /// Returns whether the clock contains any counter of `actor` in `first..=last`.
    pub fn overlaps_interval(&self, actor: ActorId, (first, last): (u64, u64)) -> bool {
        let meets = |(low, high): &(u64, u64)| *low <= last && first <= *high;
        first <= last && self.intervals(actor).iter().any(meets)
    }

    /// Iterates over the actors and their intervals in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = (ActorId, &[(u64, u64)])> {
        self.actors
            .iter()
            .map(|(actor, intervals)| (*actor, intervals.as_slice()))
    }

    pub fn dot_count(&self) -> u64 {
        let intervals = self.iter().flat_map(|(_, intervals)| intervals);
        intervals.fold(0, |count, (low, high)| {
            count.saturating_add(high - low).saturating_add(1)
        })
    }

    /// Returns the total number of intervals, a measure of the clock's size.
    pub fn interval_count(&self) -> usize {
        self.iter().map(|(_, intervals)| intervals.len()).sum()
    }

    #[inline]
    fn intervals(&self, actor: ActorId) -> &[(u64, u64)] {
        // A clock has few actors, so a linear search is faster than a binary one.
        let found = self.actors.iter().find(|(id, _)| *id == actor);
        found.map_or(&[], |(_, intervals)| intervals)
    }

    /// Encodes each actor's id and its delta-encoded intervals.
    pub fn put(&self, out: &mut impl BufMut) {
        put_varint(out, self.actors.len() as u64);
        for (actor, intervals) in &self.actors {
            out.put_u64(actor.0);
            put_varint(out, intervals.len() as u64);
            // Fail now rather than write a clock that cannot be read back: the encoding requires ascending intervals.
            enforce!(
                is_in_order(intervals),
                "the intervals of actor {actor} are out of order"
            );
            let mut last = 0;
            for (low, high) in intervals {
                put_varint(out, low - last);
                put_varint(out, high - low);
                last = *high;
            }
        }
    }

    /// Decodes the output of [`Clock::put`]. Rejects actors or intervals that are out of order.
    pub fn read(reader: &mut Reader) -> Decoded<Clock> {
        let mut clock = Clock::new();
        for _ in 0..reader.count()? {
            let actor = ActorId(reader.u64()?);
            if clock.actors.last().is_some_and(|(last, _)| *last >= actor) {
                return Err(DecodeError::Invalid("clock"));
            }
            clock.actors.push((actor, read_intervals(reader)?));
        }
        Ok(clock)
    }
}

/// Returns whether the list is non-empty and ascending, with a gap between any two intervals.
#[inline]
fn is_in_order(intervals: &[(u64, u64)]) -> bool {
    !intervals.is_empty()
        && intervals.iter().all(|(low, high)| low <= high)
        && intervals.is_sorted_by(|before, after| before.1.saturating_add(1) < after.0)
}

fn read_intervals(reader: &mut Reader) -> Decoded<Intervals> {
    let add = |base: u64, step| base.checked_add(step).ok_or(DecodeError::Invalid("clock"));
    let mut intervals = Intervals::new();
    for _ in 0..reader.count()? {
        let last: Option<u64> = intervals.last().map(|(_, high)| *high);
        let low = add(last.unwrap_or(0), reader.varint()?)?;
        let high = add(low, reader.varint()?)?;
        if last.is_some_and(|last| low - last < 2) {
            return Err(DecodeError::Invalid("clock"));
        }
        intervals.push((low, high));
    }
    if intervals.is_empty() {
        Err(DecodeError::Invalid("clock"))
    } else {
        Ok(intervals)
    }
}

impl FromIterator<Dot> for Clock {
    fn from_iter<I: IntoIterator<Item = Dot>>(dots: I) -> Self {
        let mut clock = Clock::new();
        dots.into_iter().for_each(|dot| _ = clock.add(dot));
        clock
    }
}

/// Merging two clocks inserts up to this many intervals one by one. Longer lists are merged in one pass.
const MAX_INTERVALS_INSERTED_SINGLY: usize = 8;

/// Returns whether a single interval contains all of `low..=high`. Uses binary search, because there can be as many intervals as
/// rows: a sync delivers a large collection's dots out of order, which leaves gaps in the clock, and a range tombstone written
/// meanwhile copies those gaps.
#[inline]
fn contains_interval(intervals: &[(u64, u64)], low: u64, high: u64) -> bool {
    // Nearly every lookup falls in the last interval.
    let last = intervals.last().filter(|(from, _)| *from <= low);
    let holding = last.or_else(|| {
        let after = intervals.partition_point(|(from, _)| *from <= low);
        intervals.get(after.checked_sub(1)?)
    });
    holding.is_some_and(|(_, to)| high <= *to)
}

/// Returns the union of two interval lists.
fn union_intervals(one: &Intervals, other: &Intervals) -> Intervals {
    let mut all = Intervals::new();
    let mut one = one.iter().peekable();
    let mut other = other.iter().peekable();
    loop {
        let next = match (one.peek(), other.peek()) {
            (Some(mine), Some(theirs)) if theirs < mine => other.next(),
            (Some(_), _) => one.next(),
            (None, _) => other.next(),
        };
        let Some((low, high)) = next else { return all };
        insert_interval(&mut all, *low, *high);
    }
}

/// Inserts `low..=high`, merging adjacent and overlapping intervals. Returns whether any counter was new.
fn insert_interval(intervals: &mut Intervals, low: u64, high: u64) -> bool {
    // Fast path: the new counter usually follows the last interval.
    match intervals.last_mut() {
        None => {
            intervals.push((low, high));
            return true;
        }
        Some((_, last)) if low > last.saturating_add(1) => {
            intervals.push((low, high));
            return true;
        }
        Some((_, last)) if last.checked_add(1) == Some(low) => {
            *last = high;
            return true;
        }
        Some((first, last)) if *first <= low => {
            let new = high > *last;
            *last = (*last).max(high);
            return new;
        }
        Some(_) => {}
    }
    let start = intervals.partition_point(|(_, end)| end.saturating_add(1) < low);
    let end = intervals.partition_point(|(begin, _)| *begin <= high.saturating_add(1));
    if start == end {
        intervals.insert(start, (low, high));
        return true;
    }
    let merged = (low.min(intervals[start].0), high.max(intervals[end - 1].1));
    let new = !(end - start == 1 && merged == intervals[start]);
    intervals[start] = merged;
    intervals.drain(start + 1..end);
    new
}

/// The dots that a replica has seen: its clock plus its range tombstone. Every "has this dot been seen" check uses this type. The
/// tombstone is kept until the clock covers it and the hidden rows are purged; otherwise those rows would reappear. See rule 2
/// (range tombstones).
#[derive(Debug, Clone, Copy)]
pub struct KnownDots<'a> {
    pub clock: &'a Clock,
    /// The dots deleted by a range tombstone, if there is one.
    pub clear: Option<&'a Clock>,
}

impl KnownDots<'_> {
    /// Returns whether the replica has seen the dot or a range tombstone covers it.
    pub fn contains(&self, dot: Dot) -> bool {
        self.clock.contains(dot) || self.tombstone_covers(dot)
    }

    /// Returns whether the range tombstone covers the dot.
    pub fn tombstone_covers(&self, dot: Dot) -> bool {
        self.clear.is_some_and(|clear| clear.contains(dot))
    }
}

/// Returns whether `range_tombstone` hides every version that a replica can hold. `clock` is the replica's clock before
/// the tombstone's delta. If true, the key's digest and count can be reset without reading its rows. Otherwise a version may
/// survive, and the key must be scanned first: see rule 9 (digests).
pub fn tombstone_hides_all(clock: &Clock, range_tombstone: &Clock) -> bool {
    range_tombstone.covers(clock)
}

wire!(Clock, |it, out| it.put(out), |reader| Clock::read(reader)?);

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use bytes::Bytes;
    use proptest::prelude::*;

    use super::*;

    fn dot(actor: u64, counter: u64) -> Dot {
        Dot::new(ActorId(actor), counter)
    }

    fn dots() -> impl Strategy<Value = Vec<(u64, u64, u64)>> {
        proptest::collection::vec((0u64..3, 1u64..40, 0u64..6), 0..40)
    }

    fn model(parts: &[(u64, u64, u64)]) -> (Clock, BTreeSet<Dot>) {
        let mut clock = Clock::new();
        let mut set = BTreeSet::new();
        for (actor, low, more) in parts {
            let fresh = (*low..=low + more)
                .filter(|n| set.insert(dot(*actor, *n)))
                .count();
            assert_eq!(
                clock.add_interval(ActorId(*actor), *low, low + more),
                fresh > 0
            );
        }
        (clock, set)
    }

    proptest! {
        #[test]
        fn clock_operations_match_a_reference_set(a in dots(), b in dots()) {
            let (mut one, mut one_set) = model(&a);
            let (two, two_set) = model(&b);
            for actor in 0..3 {
                for n in 1..50 {
                    prop_assert_eq!(one.contains(dot(actor, n)), one_set.contains(&dot(actor, n)));
                }
            }
            prop_assert_eq!(one.covers(&two), two_set.is_subset(&one_set));
            for (actor, counter) in [(0, 10), (1, 25), (2, 50)] {
                let mut until = two_set.iter().filter(|dot| dot.actor == ActorId(actor) && dot.counter <= counter);
                let within = until.all(|dot| one_set.contains(dot));
                prop_assert_eq!(one.covers_actor_up_to(&two, ActorId(actor), counter), within);
            }
            let left: Clock = one_set.difference(&two_set).copied().collect();
            prop_assert_eq!(one.without(&two), left);
            one.join(&two);
            one_set.extend(&two_set);
            prop_assert_eq!(&one, &one_set.iter().copied().collect());
        }

        #[test]
        fn a_clock_coalesces_adjacent_and_overlapping_dot_intervals(a in dots()) {
            let (clock, _) = model(&a);
            for (_, intervals) in clock.iter() {
                prop_assert!(intervals.windows(2).all(|pair| pair[0].1 + 1 < pair[1].0));
            }
        }

        #[test]
        fn clock_encoding_round_trips(a in dots()) {
            let (clock, _) = model(&a);
            let mut out = Vec::new();
            clock.put(&mut out);
            let mut reader = Reader::new(Bytes::from(out));
            prop_assert_eq!(Clock::read(&mut reader), Ok(clock));
            prop_assert_eq!(reader.finish(), Ok(()));
        }

        #[test]
        fn any_bytes_decode_to_a_clock_or_an_error(raw: Vec<u8>) {
            let _ = Clock::read(&mut Reader::new(Bytes::from(raw)));
        }

        #[test]
        fn a_decoded_clock_encodes_to_the_same_bytes(parts in proptest::collection::vec((0u8..3, proptest::collection::vec((0u8..4, 0u8..3), 0..4)), 0..4)) {
            let mut raw = vec![parts.len() as u8];
            for (actor, intervals) in &parts {
                raw.extend(u64::from(*actor).to_be_bytes());
                raw.push(intervals.len() as u8);
                raw.extend(intervals.iter().flat_map(|(gap, length)| [*gap, *length]));
            }
            if let Ok(clock) = Clock::read(&mut Reader::new(raw.clone().into())) {
                let mut again = Vec::new();
                clock.put(&mut again);
                prop_assert_eq!(again, raw);
            }
        }
    }

    #[test]
    fn a_range_tombstone_hides_all_versions_only_if_it_contains_every_dot_seen_so_far() {
        let clear: Clock = [dot(1, 1), dot(1, 2), dot(2, 1)].into_iter().collect();
        assert!(tombstone_hides_all(&Clock::new(), &clear));
        assert!(tombstone_hides_all(
            &[dot(1, 2), dot(2, 1)].into_iter().collect(),
            &clear
        ));
        assert!(!tombstone_hides_all(
            &[dot(1, 2), dot(2, 2)].into_iter().collect(),
            &clear
        ));
        assert!(!tombstone_hides_all(
            &[dot(3, 1)].into_iter().collect(),
            &clear
        ));
    }

    /// This test would take minutes if each lookup scanned all intervals.
    #[test]
    fn clock_operations_handle_300_000_gaps() {
        const ROWS: u64 = 300_000;
        let odd: Clock = (0..ROWS).map(|n| dot(1, 2 * n + 1)).collect();
        let mut even: Clock = (1..ROWS).map(|n| dot(1, 2 * n)).collect();
        assert!((0..ROWS).all(|n| odd.contains(dot(1, 2 * n + 1)) && !odd.contains(dot(1, 2 * n))));
        assert!(odd.covers(&odd.clone()) && !odd.covers(&even));
        assert_eq!(odd.without(&even), odd);
        even.join(&odd);
        assert_eq!(
            even.iter().next(),
            Some((ActorId(1), &[(1, 2 * ROWS - 1)][..]))
        );
        assert!(even.without(&odd).interval_count() as u64 == ROWS - 1);
    }

    #[test]
    fn clock_handles_the_maximum_counter_without_overflow() {
        let mut clock: Clock = [dot(1, u64::MAX), dot(1, u64::MAX - 2), dot(1, 0)]
            .into_iter()
            .collect();
        assert!(clock.add(dot(1, u64::MAX - 1)) && !clock.add(dot(1, u64::MAX)));
        assert_eq!(
            clock.iter().next(),
            Some((ActorId(1), &[(0, 0), (u64::MAX - 2, u64::MAX)][..]))
        );
    }
}
