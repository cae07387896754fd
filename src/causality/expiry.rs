//! Expiry of values and keys. Wall clocks decide only whether a write came before or after a deadline: see rule 10 (expiry).
//!
//! The deadline of a SET is part of its version. EXPIRE and PERSIST write a separate version that applies only to the values that
//! they saw, identified by [`dot_of_last_ttl_reset`]. Among concurrent expiries the latest deadline wins, and PERSIST beats any deadline. An
//! expiry hides only versions stamped at or before its deadline, or its own stamp if that is later: see [`Deadline::expiry_cutoff_ms`].

use super::cell::Version;
use super::dot::Dot;
use super::hlc::Stamp;
use super::payload::{Expiry, Payload, Value};
use redynamo_base::id::ActorId;

/// An expiry time. A later deadline compares greater, and [`Deadline::Never`] is the greatest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Deadline {
    /// Milliseconds since the Unix epoch.
    At(u64),
    Never,
}

impl From<Option<u64>> for Deadline {
    #[inline]
    fn from(ms: Option<u64>) -> Self {
        ms.map_or(Deadline::Never, Deadline::At)
    }
}

impl Deadline {
    #[inline]
    pub fn ms(self) -> Option<u64> {
        match self {
            Deadline::At(ms) => Some(ms),
            Deadline::Never => None,
        }
    }

    /// Returns the deadline of data that is visible at `now`. If this one has passed, the data was written after it.
    #[inline]
    pub fn unless_passed(self, now: u64) -> Deadline {
        if self < Deadline::At(now) {
            Deadline::Never
        } else {
            self
        }
    }

    /// Returns the write time up to which this deadline hides a row's `versions` once it has passed. That is the deadline itself,
    /// unless EXPIRE met versions from a clock that was ahead of it. The expiry then has their stamp, so that they expire too.
    #[inline]
    pub fn expiry_cutoff_ms(self, versions: &[Version]) -> Option<u64> {
        let ahead = versions
            .iter()
            .filter_map(|version| match &version.payload {
                Payload::Expiry(expiry) if expiry.deadline? < version.stamp.ms() => {
                    Some(version.stamp.ms())
                }
                _ => None,
            });
        Some(ahead.fold(self.ms()?, u64::max))
    }

    /// Returns the [reach](Self::expiry_cutoff_ms) of this deadline if it has passed at `now`. As in Redis, a deadline passes at the end of
    /// its millisecond, so a later write has a later stamp and stays visible.
    #[inline]
    pub fn expiry_cutoff_ms_if_passed(self, versions: &[Version], now: u64) -> Option<u64> {
        (self < Deadline::At(now)).then(|| self.expiry_cutoff_ms(versions))?
    }

    /// Returns whether one of a row's `versions` that was written at `stamp` has expired at `now`.
    #[inline]
    pub fn is_write_expired(self, stamp: Stamp, versions: &[Version], now: u64) -> bool {
        self.expiry_cutoff_ms_if_passed(versions, now)
            .is_some_and(|until| stamp.ms() <= until)
    }
}

/// A sentinel in `Expiry::generations` that makes the expiry apply to the whole key.
pub const WHOLE_KEY: Dot = Dot {
    actor: ActorId(0),
    counter: 0,
};

/// A sentinel in `Expiry::generations` that marks an expiry which no client has asked for. It repeats the deadline that a write
/// found, in case a concurrent removal takes the original away.
pub const INHERITED: Dot = Dot {
    actor: ActorId(0),
    counter: 1,
};

impl Expiry {
    /// Creates an [`INHERITED`] expiry for the whole key.
    pub fn inherited(deadline: Deadline) -> Expiry {
        Expiry {
            deadline: deadline.ms(),
            generations: vec![WHOLE_KEY, INHERITED],
        }
    }

    #[inline]
    pub fn is_inherited(&self) -> bool {
        self.generations.contains(&INHERITED)
    }

    /// Returns whether the expiry applies to collections, and to counters without a base value.
    #[inline]
    pub fn is_key_level(&self) -> bool {
        self.generations.is_empty() || self.generations.contains(&WHOLE_KEY)
    }
}

/// Returns the deadline that wins among concurrent expiries. Inherited ones count only if there is no other.
#[inline]
fn winning_deadline<'a>(expiries: impl Iterator<Item = &'a Expiry>) -> Option<Deadline> {
    let ranked = expiries.map(|it| (!it.is_inherited(), Deadline::from(it.deadline)));
    ranked.max().map(|(_, deadline)| deadline)
}

/// Returns the key-level deadline, which applies to collections and to counters without a base value.
#[inline]
pub fn key_level_deadline(versions: &[Version]) -> Deadline {
    winning_deadline(expiries(versions).filter(|it| it.is_key_level())).unwrap_or(Deadline::Never)
}

/// Returns the write time up to which a key's elements have expired with it, given the versions of its head row.
#[inline]
pub fn elements_expired_up_to_ms(head: &[Version], now: u64) -> Option<u64> {
    key_level_deadline(head).expiry_cutoff_ms_if_passed(head, now)
}

/// Returns a value's generation: the dot of the write that last reset its time to live.
#[inline]
pub fn dot_of_last_ttl_reset(version: &Version, value: &Value) -> Dot {
    value.generation.unwrap_or(version.dot)
}

/// Returns the effective deadline of a value, given all versions of its row.
#[inline]
pub fn value_deadline(version: &Version, value: &Value, versions: &[Version]) -> Deadline {
    let generation = dot_of_last_ttl_reset(version, value);
    winning_deadline(expiries(versions).filter(|it| it.generations.contains(&generation)))
        .unwrap_or_else(|| value.deadline.into())
}

/// Returns the latest deadline among the key's values, or the key-level deadline if there is no value. Counter shares expire at
/// this time.
pub fn latest_deadline(versions: &[Version]) -> Deadline {
    let values = versions
        .iter()
        .filter_map(|version| match &version.payload {
            Payload::Value(value) => Some(value_deadline(version, value, versions)),
            _ => None,
        });
    values.max().unwrap_or_else(|| key_level_deadline(versions))
}

/// Returns the write time up to which a row's counter shares have expired at `now`. Shares that outlive all values are a counter
/// without a base value from then on.
pub fn shares_expired_up_to_ms(versions: &[Version], now: u64) -> Option<u64> {
    let with_values = latest_deadline(versions).expiry_cutoff_ms_if_passed(versions, now)?;
    Some(with_values).max(elements_expired_up_to_ms(versions, now))
}

#[inline]
pub fn expiries(versions: &[Version]) -> impl Iterator<Item = &Expiry> {
    versions.iter().filter_map(|it| it.payload.expiry())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dot(counter: u64) -> Dot {
        Dot::new(ActorId(1), counter)
    }

    fn version(counter: u64, payload: Payload) -> Version {
        Version {
            dot: dot(counter),
            stamp: Stamp::first_in_ms(counter),
            payload,
        }
    }

    fn value(counter: u64, deadline: Option<u64>, generation: Option<Dot>) -> Version {
        version(
            counter,
            Payload::Value(Value {
                deadline,
                generation,
                ..Value::without_expiry("v".into())
            }),
        )
    }

    fn expiry(counter: u64, deadline: Option<u64>, generations: &[u64]) -> Version {
        let generations = generations.iter().map(|counter| dot(*counter)).collect();
        version(
            counter,
            Payload::Expiry(Expiry {
                deadline,
                generations,
            }),
        )
    }

    /// Returns the deadline of the first value in `row`.
    fn of_first(row: &[Version]) -> Deadline {
        match &row[0].payload {
            Payload::Value(value) => value_deadline(&row[0], value, row),
            _ => unreachable!("a row that begins with a value"),
        }
    }

    #[test]
    fn expire_overrides_the_deadline_only_of_values_that_it_saw() {
        assert_eq!(of_first(&[value(1, Some(50), None)]), Deadline::At(50));
        assert_eq!(
            of_first(&[value(1, Some(50), None), expiry(2, Some(20), &[1])]),
            Deadline::At(20)
        );
        assert_eq!(
            of_first(&[value(1, Some(50), None), expiry(2, None, &[1])]),
            Deadline::Never
        );
        assert_eq!(
            of_first(&[value(3, Some(50), None), expiry(2, Some(20), &[1])]),
            Deadline::At(50)
        );
        assert_eq!(
            of_first(&[value(3, Some(50), Some(dot(1))), expiry(2, Some(20), &[1])]),
            Deadline::At(20)
        );
        assert_eq!(
            of_first(&[value(1, None, None), expiry(2, Some(20), &[])]),
            Deadline::Never
        );
    }

    #[test]
    fn the_latest_concurrent_deadline_wins_and_persist_beats_any_deadline() {
        let row = [
            value(1, None, None),
            expiry(2, Some(20), &[1]),
            expiry(3, Some(30), &[1, 9]),
        ];
        assert_eq!(of_first(&row), Deadline::At(30));
        let row = [
            value(1, None, None),
            expiry(2, None, &[1]),
            expiry(3, Some(u64::MAX), &[1]),
        ];
        assert_eq!(of_first(&row), Deadline::Never);
    }

    #[test]
    fn a_key_expires_with_its_last_value_or_without_values_at_its_latest_expire_deadline() {
        assert_eq!(
            latest_deadline(&[value(1, Some(50), None), value(2, Some(20), None)]),
            Deadline::At(50)
        );
        assert_eq!(
            latest_deadline(&[value(1, Some(50), None), expiry(2, Some(90), &[])]),
            Deadline::At(50)
        );
        assert_eq!(
            latest_deadline(&[
                expiry(2, Some(20), &[]),
                expiry(3, Some(90), &[]),
                expiry(4, None, &[7])
            ]),
            Deadline::At(90)
        );
        assert_eq!(latest_deadline(&[]), Deadline::Never);
    }

    #[test]
    fn a_passed_deadline_hides_only_versions_written_at_or_before_it() {
        let deadline = Deadline::At(100);
        assert!(!deadline.is_write_expired(Stamp::first_in_ms(50), &[], 100));
        assert!(deadline.is_write_expired(Stamp::first_in_ms(50), &[], 101));
        assert!(deadline.is_write_expired(Stamp(Stamp::first_in_ms(101).0 - 1), &[], 101));
        assert!(!deadline.is_write_expired(Stamp::first_in_ms(101), &[], 200));
        assert!(!Deadline::Never.is_write_expired(Stamp::default(), &[], u64::MAX));
    }
}
