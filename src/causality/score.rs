//! Scores of sorted sets. A score is an `f64` that can be both overwritten and incremented.
//!
//! ZADD writes a value, and ZINCRBY extends a counter share as INCR does (see [`super::counter`]). So all concurrent increments
//! count, even against a concurrent ZADD, and a ZADD cancels the increments that it saw.
//!
//! Floating-point sums depend on the order of addition. A share therefore also stores the resulting score and a hash of the row's
//! other versions. While those versions are unchanged, the stored score is used, and matches Redis bit for bit. After concurrent
//! increments, all replicas add the sums in the same order.

use xxhash_rust::xxh3::Xxh3;

use super::cell::Version;
use super::counter::{cancelled_by_versions, counter_share_of, live_and_cancelled_sums};
use super::dot::Dot;

/// A sorted-set member's score after an actor's last increment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScoreAfterIncrement {
    /// The bits of the `f64` score.
    pub score: u64,
    /// A hash of the row's other dots at the time of the increment. The stored score is valid only while they are unchanged.
    pub beside: u64,
}

/// Hashes the dots of a sorted set member's versions other than `excluded`. The hash is used to detect that those versions have
/// changed since a score was computed from them.
pub fn hash_dots_except(versions: &[Version], excluded: Option<Dot>) -> u64 {
    let mut hash = Xxh3::new();
    for Version { dot, .. } in versions
        .iter()
        .filter(|version| Some(version.dot) != excluded)
    {
        hash.update(&dot.actor.0.to_be_bytes());
        hash.update(&dot.counter.to_be_bytes());
    }
    hash.digest()
}

/// Computes a member's score from its versions. `base` is the winning ZADD value, if any.
pub fn score_of(versions: &[Version], base: Option<f64>) -> f64 {
    let mut shares = versions
        .iter()
        .filter_map(|version| Some((version.dot, counter_share_of(version)?.1.score()?)))
        .peekable();
    if shares.peek().is_none() {
        return base.unwrap_or(0.0);
    }
    let reached =
        shares.find(|(dot, reached)| reached.beside == hash_dots_except(versions, Some(*dot)));
    if let Some((_, reached)) = reached {
        return f64::from_bits(reached.score);
    }
    let seen = cancelled_by_versions(versions.iter());
    let double = |sum: i128| f64::from_bits(sum as u64);
    let added = live_and_cancelled_sums(versions.iter(), &seen)
        .map(|(sum, replaced)| double(sum) - replaced.map_or(0.0, double));
    added.fold(base.unwrap_or(0.0), add_scores)
}

/// Adds two scores where no error can be returned. Opposite infinities give 0, as in Redis' unions
/// of sorted sets.
pub fn add_scores(score: f64, more: f64) -> f64 {
    let sum = score + more;
    if sum.is_nan() { 0.0 } else { sum }
}

#[cfg(test)]
mod tests {
    use super::super::payload::{CounterShare, Payload, Reached, Value};
    use super::super::{Cell, Stamp};
    use super::*;
    use redynamo_base::id::ActorId;

    fn share(actor: u64, counter: u64, sum: f64, reached: ScoreAfterIncrement) -> Version {
        let share = CounterShare {
            first: None,
            sum: sum.to_bits().into(),
            reached: Some(Reached::Score(reached)),
        };
        Version {
            dot: Dot::new(ActorId(actor), counter),
            stamp: Stamp::default(),
            payload: Payload::Share(share),
        }
    }

    #[test]
    fn sequential_score_increments_round_one_by_one_and_concurrent_ones_are_summed_per_actor() {
        let base = Payload::Value(Value::without_expiry("0.1".into()));
        let mut row = Cell::from_versions([Version {
            dot: Dot::new(ActorId(1), 1),
            stamp: Stamp::default(),
            payload: base,
        }]);
        let reached = |score: f64| ScoreAfterIncrement {
            score: score.to_bits(),
            beside: hash_dots_except(row.versions(), None),
        };
        // A base score of 0.1 is incremented by 0.2 and then 0.3. The share stores both the sum of the increments (0.5) and the
        // resulting score, which differs from 0.1 + 0.5 by rounding.
        let mine = share(1, 4, 0.5, reached(0.1 + 0.2 + 0.3));
        let theirs = share(2, 7, 1.0, reached(1.1));
        row.insert(mine);
        assert_eq!(score_of(row.versions(), Some(0.1)), 0.600_000_000_000_000_1);
        row.insert(theirs);
        assert_eq!(score_of(row.versions(), Some(0.1)), 0.1 + 0.5 + 1.0);
    }

    #[test]
    fn adding_opposite_infinities_gives_zero() {
        assert_eq!(
            (
                add_scores(f64::INFINITY, f64::NEG_INFINITY),
                add_scores(f64::INFINITY, 1.0)
            ),
            (0.0, f64::INFINITY)
        );
    }
}
