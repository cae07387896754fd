//! Rule 3 (counters): every increment counts once, also against a concurrent SET or DEL.
//!
//! An actor's increments form a *share*: a running sum that the actor updates as long as its version is live. SET, DEL and PUT
//! record the sums that they replace. If another node extends the share concurrently, only the later increments count.
//!
//! `value = base + Σ over shares (sum − latest recorded sum)`. If a share has several live versions, the highest dot counts. A
//! version at or before the recorded dot contributes nothing.
//!
//! SET and DEL record a share (in a counter tombstone, or a value's `seen`) only if it may have increments that they have not
//! seen. A tombstone is collected once no member can bring such a share back.

use bytes::BufMut;
use smallvec::SmallVec;

use super::cell::Version;
use super::dot::Dot;
use super::payload::{CounterShare, Payload};
use redynamo_base::codec::{Decoded, Reader, put_varint};

/// The increments that a write such as `SET` or `DEL` cancelled. For each counter share, identified by its first dot, this holds
/// the latest version that the write saw: its dot's counter and its sum. The dot's actor is not stored, because all dots of a
/// share have the same actor.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CancelledIncrements {
    #[expect(
        clippy::box_collection,
        reason = "almost always empty, and the box keeps every value small"
    )]
    shares: Option<Box<Vec<(Dot, u64, i128)>>>,
}

impl CancelledIncrements {
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.shares.is_none()
    }

    /// Iterates over the totals that counter shares had when they were overwritten or deleted, as `(share id, dot counter,
    /// total)`, sorted by id.
    pub fn iter(&self) -> impl Iterator<Item = &(Dot, u64, i128)> {
        self.shares.iter().flat_map(|shares| shares.iter())
    }

    /// Records that `share_id`, one actor's part of a counter, had the value `sum` at `dot_counter`. The later dot wins, not the
    /// larger sum, because a decrement lowers the sum.
    pub fn record_share_total(&mut self, share_id: Dot, dot_counter: u64, sum: i128) {
        let shares = self.shares.get_or_insert_default();
        match shares.binary_search_by_key(&share_id, |(name, ..)| *name) {
            Ok(at) if shares[at].1 < dot_counter => shares[at] = (share_id, dot_counter, sum),
            Ok(_) => {}
            Err(at) => shares.insert(at, (share_id, dot_counter, sum)),
        }
    }

    /// Merges the counter shares listed in `other` into this list. If both list a share, the more recent sum is kept.
    pub fn merge(&mut self, other: &CancelledIncrements) {
        other
            .iter()
            .for_each(|(share, counter, sum)| self.record_share_total(*share, *counter, *sum));
    }

    /// Returns the state in which the write saw the counter share whose first dot is `share`: the sequence number of the share's
    /// latest dot, and its sum.
    #[inline]
    pub fn dot_counter_and_sum(&self, share: Dot) -> Option<(u64, i128)> {
        self.iter()
            .find(|(name, ..)| *name == share)
            .map(|(_, counter, sum)| (*counter, *sum))
    }

    pub fn retain(&mut self, mut keep: impl FnMut(Dot) -> bool) {
        if let Some(shares) = &mut self.shares {
            shares.retain(|(share, ..)| keep(*share));
            if shares.is_empty() {
                self.shares = None;
            }
        }
    }

    pub fn put(&self, out: &mut impl BufMut) {
        put_varint(out, self.iter().count() as u64);
        for (share, counter, sum) in self.iter() {
            share.put(out);
            put_varint(out, *counter);
            out.put_i128(*sum);
        }
    }

    /// Decodes the output of [`CancelledIncrements::put`].
    pub fn read(reader: &mut Reader) -> Decoded<CancelledIncrements> {
        let mut seen = CancelledIncrements::default();
        for _ in 0..reader.count()? {
            seen.record_share_total(Dot::read(reader)?, reader.varint()?, reader.i128()?);
        }
        Ok(seen)
    }
}

/// Returns the id and state of the counter share that `version` holds, if any.
pub fn counter_share_of(version: &Version) -> Option<(Dot, &CounterShare)> {
    match &version.payload {
        Payload::Share(share) => Some((share.first.unwrap_or(version.dot), share)),
        _ => None,
    }
}

/// Returns the per-actor counter sums that `version` overwrote or deleted, if any.
#[inline]
pub fn cancelled_by_version(version: &Version) -> Option<&CancelledIncrements> {
    let seen = match &version.payload {
        Payload::Value(value) => &value.seen,
        Payload::CounterTombstone(seen) => seen,
        Payload::Share(_) | Payload::Expiry(_) | Payload::RangeTombstone(_) => return None,
    };
    Some(seen).filter(|seen| !seen.is_empty())
}

/// Returns the per-actor counter sums that a write cancels by replacing `versions`, including the sums that those versions had
/// cancelled themselves.
pub fn cancelled_by_replacing<'a>(
    versions: impl Iterator<Item = &'a Version> + Clone,
) -> CancelledIncrements {
    let mut seen = cancelled_by_versions(versions.clone());
    for version in versions {
        if let Some((share, CounterShare { sum, .. })) = counter_share_of(version) {
            seen.record_share_total(share, version.dot.counter, *sum);
        }
    }
    seen
}

/// Returns the per-actor counter sums that the writes and deletions in `versions` have cancelled.
pub fn cancelled_by_versions<'a>(
    versions: impl Iterator<Item = &'a Version>,
) -> CancelledIncrements {
    let mut seen = CancelledIncrements::default();
    versions
        .filter_map(cancelled_by_version)
        .for_each(|more| seen.merge(more));
    seen
}

/// Returns the total of a counter's per-actor sums (`shares`), less the amounts that SET or DEL `cancelled`. Returns
/// `None` if every increment was cancelled.
pub fn net_total<'a>(
    shares: impl Iterator<Item = &'a Version>,
    cancelled: &CancelledIncrements,
) -> Option<i128> {
    let mut total = None;
    for (sum, replaced) in live_and_cancelled_sums(shares, cancelled) {
        // Saturate so that invalid data from a peer cannot cause a panic. Real increments never reach the limit.
        let added = sum.saturating_sub(replaced.unwrap_or(0));
        total = Some(added.saturating_add(total.unwrap_or(0)));
    }
    total
}

/// Returns, in dot order, each live counter share's sum and the part of that sum that a `SET` or `DEL` has cancelled, if any.
pub(crate) fn live_and_cancelled_sums<'a>(
    shares: impl Iterator<Item = &'a Version>,
    cancelled: &CancelledIncrements,
) -> impl Iterator<Item = (i128, Option<i128>)> {
    let mut live: SmallVec<(Dot, u64, i128), 4> = SmallVec::new();
    for version in shares {
        let Some((share, CounterShare { sum, .. })) = counter_share_of(version) else {
            continue;
        };
        match live.iter_mut().find(|(name, ..)| *name == share) {
            Some(known) if known.1 < version.dot.counter => {
                *known = (share, version.dot.counter, *sum)
            }
            Some(_) => {}
            None => live.push((share, version.dot.counter, *sum)),
        }
    }
    live.into_iter().filter_map(move |(share, counter, sum)| {
        match cancelled.dot_counter_and_sum(share) {
            Some((covered, _)) if counter <= covered => None,
            replaced => Some((sum, replaced.map(|(_, sum)| sum))),
        }
    })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proptest::prelude::*;

    use super::super::hlc::Stamp;
    use super::super::payload::Value;
    use super::super::payload::tests::any_dot;
    use super::*;
    use redynamo_base::id::ActorId;

    fn dot(counter: u64) -> Dot {
        Dot::new(ActorId(1), counter)
    }

    fn version(dot: Dot, payload: Payload) -> Version {
        Version {
            dot,
            stamp: Stamp::default(),
            payload,
        }
    }

    fn share(counter: u64, first: Option<u64>, sum: i128) -> Version {
        version(
            dot(counter),
            Payload::Share(CounterShare::new(first.map(dot), sum)),
        )
    }

    fn seen(shares: &[(u64, u64, i128)]) -> CancelledIncrements {
        let mut seen = CancelledIncrements::default();
        shares
            .iter()
            .for_each(|(share, counter, sum)| seen.record_share_total(dot(*share), *counter, *sum));
        seen
    }

    fn value(counter: u64, seen: CancelledIncrements) -> Version {
        version(
            dot(counter),
            Payload::Value(Value {
                seen,
                ..Value::without_expiry(Bytes::new())
            }),
        )
    }

    #[test]
    fn counter_total_is_the_sum_of_its_shares_or_none_without_shares() {
        let none = CancelledIncrements::default();
        assert_eq!(net_total([].iter(), &none), None);
        assert_eq!(net_total([share(1, None, 0)].iter(), &none), Some(0));
        assert_eq!(
            net_total([share(1, None, 5), share(7, Some(2), -2)].iter(), &none),
            Some(3)
        );
        assert_eq!(
            net_total([value(1, CancelledIncrements::default())].iter(), &none),
            None
        );
    }

    #[test]
    fn the_latest_version_of_a_counter_share_wins_in_any_order() {
        let versions = [
            share(3, Some(1), 9),
            share(1, None, 5),
            share(4, Some(1), 2),
        ];
        assert_eq!(
            net_total(versions.iter(), &CancelledIncrements::default()),
            Some(2)
        );
        assert_eq!(
            net_total(versions.iter().rev(), &CancelledIncrements::default()),
            Some(2)
        );
    }

    #[test]
    fn counter_total_excludes_overwritten_increments_and_includes_later_ones() {
        assert_eq!(
            net_total([share(5, Some(1), 9)].iter(), &seen(&[(1, 3, 4)])),
            Some(5)
        );
        assert_eq!(
            net_total([share(3, Some(1), 4)].iter(), &seen(&[(1, 3, 4)])),
            None,
            "covered"
        );
        assert_eq!(
            net_total([share(2, Some(1), 3)].iter(), &seen(&[(1, 3, 4)])),
            None,
            "covered by a later one"
        );
        assert_eq!(
            net_total([share(5, Some(1), 9)].iter(), &seen(&[(2, 3, 4)])),
            Some(9),
            "another run"
        );
    }

    #[test]
    fn merging_counter_tombstones_keeps_the_newest_value_of_each_share_even_if_smaller() {
        let mut one = seen(&[(1, 3, 9)]);
        one.merge(&seen(&[(1, 4, 2), (6, 6, 1)]));
        assert_eq!(
            (
                one.dot_counter_and_sum(dot(1)),
                one.dot_counter_and_sum(dot(6)),
                one.dot_counter_and_sum(dot(7))
            ),
            (Some((4, 2)), Some((6, 1)), None)
        );
        one.merge(&seen(&[(1, 3, 9)]));
        assert_eq!(one.dot_counter_and_sum(dot(1)), Some((4, 2)));
    }

    #[test]
    fn overwriting_a_counter_marks_both_live_and_already_deleted_shares_as_deleted() {
        let versions = [
            value(5, seen(&[(1, 3, 4)])),
            version(
                dot(6),
                Payload::CounterTombstone(seen(&[(2, 2, 1), (1, 1, 1)])),
            ),
            share(8, Some(1), 7),
            share(9, None, 1),
        ];
        assert_eq!(
            cancelled_by_versions(versions.iter()),
            seen(&[(1, 3, 4), (2, 2, 1)])
        );
        assert_eq!(
            cancelled_by_replacing(versions.iter()),
            seen(&[(1, 8, 7), (2, 2, 1), (9, 9, 1)])
        );
    }

    #[test]
    fn a_counter_share_keeps_the_dot_of_its_first_increment_as_its_id() {
        assert_eq!(
            counter_share_of(&share(4, None, 1)).map(|(name, _)| name),
            Some(dot(4))
        );
        assert_eq!(
            counter_share_of(&share(4, Some(2), 1)).map(|(name, _)| name),
            Some(dot(2))
        );
        assert_eq!(
            counter_share_of(&value(4, CancelledIncrements::default())),
            None
        );
    }

    #[test]
    fn counter_total_saturates_instead_of_overflowing() {
        let row = [share(2, None, i128::MAX), share(4, Some(3), i128::MAX)];
        assert_eq!(
            net_total(row.iter(), &seen(&[(3, 3, i128::MIN)])),
            Some(i128::MAX)
        );
    }

    #[test]
    fn counter_tombstone_is_empty_after_all_its_sums_are_removed() {
        let mut seen = seen(&[(1, 1, 1), (2, 2, 2)]);
        seen.retain(|share| share == dot(2));
        assert_eq!(seen.iter().count(), 1);
        seen.retain(|_| false);
        assert!(seen.is_empty());
        assert_eq!(seen, CancelledIncrements::default());
    }

    fn notes() -> impl Strategy<Value = Vec<(Dot, u64)>> {
        proptest::collection::vec((any_dot(), 1u64..20), 0..12)
    }

    /// Builds test records of counter sums. Each sum is derived from its dot, so equal dots have equal sums.
    fn noted(notes: &[(Dot, u64)]) -> CancelledIncrements {
        let mut seen = CancelledIncrements::default();
        notes.iter().for_each(|(share, counter)| {
            seen.record_share_total(*share, *counter, i128::from(*counter * 7 % 5) - 2)
        });
        seen
    }

    proptest! {
        #[test]
        fn merging_counter_tombstones_is_commutative_and_idempotent(a in notes(), b in notes()) {
            let (mut one, mut other) = (noted(&a), noted(&b));
            let both = noted(&[b, a].concat());
            let before = one.clone();
            one.merge(&other);
            other.merge(&before);
            prop_assert_eq!(&one, &both);
            prop_assert_eq!(&other, &both);
            one.merge(&before);
            prop_assert_eq!(&one, &both);
        }

        #[test]
        fn counter_tombstone_encoding_round_trips(a in notes()) {
            let seen = noted(&a);
            let mut out = Vec::new();
            seen.put(&mut out);
            let mut reader = Reader::new(out.into());
            prop_assert_eq!(CancelledIncrements::read(&mut reader), Ok(seen));
            prop_assert_eq!(reader.finish(), Ok(()));
        }
    }
}
