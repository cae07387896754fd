//! The content of a version. A row may hold a value, counter shares and an expiry as separate versions. Each is superseded
//! independently; storing them in one row saves reads.
//!
//! The tags appear on disk and on the wire. Add new ones, and never change existing ones.

use bytes::{BufMut, Bytes};

use super::clock::Clock;
use super::counter::CancelledIncrements;
use super::decimal::{Decimal, share_to_value, value_to_share};
use super::dot::{Dot, put_dots, read_dots};
use super::score::ScoreAfterIncrement;
use super::text::StringData;
use redynamo_base::codec::{DecodeError, Decoded, Reader, put_bytes, put_signed, put_varint};

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Payload {
    Value(Value),
    /// One actor's part of a counter.
    Share(CounterShare),
    /// Marks a counter as deleted. It records the sums of the counter shares that the deletion saw, so that only concurrent
    /// increments still count: see rule 3 (counters).
    CounterTombstone(CancelledIncrements),
    /// The result of EXPIRE or PERSIST, which applies to the values that the command saw: see rule 10 (expiry).
    Expiry(Expiry),
    /// Deletes a collection by superseding every element version whose dot is in this clock: see rule 2 (range tombstones). It
    /// stays in the head row until every owner has seen all those dots. It may be replaced only by a range tombstone that
    /// contains all its dots, and removed only by a node that knows that all owners have it.
    RangeTombstone(Clock),
}

impl Payload {
    #[inline]
    pub fn value_data(&self) -> Option<&StringData> {
        match self {
            Payload::Value(value) => Some(&value.data),
            _ => None,
        }
    }

    pub fn value_data_mut(&mut self) -> Option<&mut StringData> {
        match self {
            Payload::Value(value) => Some(&mut value.data),
            _ => None,
        }
    }

    /// Returns the approximate size of the value's data ([`StringData::approx_bytes`]), or 0 for other payloads.
    #[inline]
    pub fn data_len(&self) -> usize {
        self.value_data().map_or(0, StringData::approx_bytes)
    }

    #[inline]
    pub fn expiry(&self) -> Option<&Expiry> {
        match self {
            Payload::Expiry(expiry) => Some(expiry),
            _ => None,
        }
    }

    #[inline]
    pub fn is_inherited_expiry(&self) -> bool {
        self.expiry().is_some_and(Expiry::is_inherited)
    }

    #[inline]
    pub fn is_decimal_share(&self) -> bool {
        matches!(self, Payload::Share(share) if share.is_decimal())
    }

    pub fn is_tombstone(&self) -> bool {
        matches!(
            self,
            Payload::CounterTombstone(_) | Payload::RangeTombstone(_)
        )
    }
}

/// A string value. For a counter, it is the base to which increments are added.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Value {
    pub data: StringData,
    /// The expiry time, in milliseconds since the Unix epoch.
    pub deadline: Option<u64>,
    /// The dot of the write that last reset the time to live, or `None` if this write did. Commands such as APPEND preserve it.
    /// For an overwritten element of a small hash or set, a synthetic dot that encodes insertion order: see `model::order`.
    pub generation: Option<Dot>,
    /// The per-actor counter sums that this value replaced.
    pub seen: CancelledIncrements,
}

impl Value {
    /// Creates a value that has no expiry and replaces no counter.
    pub fn without_expiry(data: Bytes) -> Self {
        Value {
            data: data.into(),
            deadline: None,
            generation: None,
            seen: CancelledIncrements::default(),
        }
    }
}

/// One actor's running sum of increments to a counter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CounterShare {
    /// The dot of the first increment in this running sum, which identifies the sum. `None` in the first increment itself.
    pub first: Option<Dot>,
    /// The sum so far, in 128 bits so that no merge order can overflow it. For a sorted-set score, the bits of an `f64`.
    pub sum: i128,
    /// The result of the last increment, unless the share counts integers.
    pub reached: Option<Reached>,
}

/// The result of a share's last increment, which also tells what the share counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reached {
    Score(ScoreAfterIncrement),
    /// The share's sum is a [`Decimal`] too. Only release 0.4.0 reads the result.
    Decimal(Decimal),
}

impl CounterShare {
    #[inline]
    pub fn is_decimal(&self) -> bool {
        matches!(self.reached, Some(Reached::Decimal(_)))
    }

    #[inline]
    pub fn score(&self) -> Option<ScoreAfterIncrement> {
        match self.reached {
            Some(Reached::Score(score)) => Some(score),
            _ => None,
        }
    }

    pub fn new(first: Option<Dot>, sum: i128) -> Self {
        CounterShare {
            first,
            sum,
            reached: None,
        }
    }
}

/// An expiry time that is stored separately from the value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Expiry {
    /// Milliseconds since the Unix epoch. `None` records a PERSIST, which is a write of its own and not a removal.
    pub deadline: Option<u64>,
    /// The values to which this expiry applies, each identified by the write that last reset its TTL. If empty, the expiry
    /// applies to the whole key. [`WHOLE`](super::expiry::WHOLE_KEY) in the list stands for the key's collections.
    pub generations: Vec<Dot>,
}

pub(super) const VALUE: u8 = 1;
pub(super) const VALUE_WITH_METADATA: u8 = 2;
const SHARE_FIRST: u8 = 3;
const SHARE: u8 = 4;
const SHARE_WIDE: u8 = 5;
const COUNTER_TOMBSTONE: u8 = 6;
const EXPIRY: u8 = 7;
const RANGE_TOMBSTONE: u8 = 8;
const SHARE_OF_SCORE: u8 = 9;
const LARGE_VALUE: u8 = 10;

impl Payload {
    /// Encodes a type tag, then the content, for the version `dot`.
    pub fn put(&self, dot: Dot, out: &mut impl BufMut) {
        match self {
            Payload::Value(value) => put_value(value, out),
            Payload::Share(share) => match share.reached {
                Some(Reached::Decimal(result)) => {
                    put_value(&share_to_value(dot, share, result), out)
                }
                _ => put_share(share, out),
            },
            Payload::CounterTombstone(seen) => {
                out.put_u8(COUNTER_TOMBSTONE);
                seen.put(out);
            }
            Payload::Expiry(expiry) => {
                out.put_u8(EXPIRY);
                put_deadline(expiry.deadline, out);
                put_dots(out, &expiry.generations);
            }
            Payload::RangeTombstone(clock) => {
                out.put_u8(RANGE_TOMBSTONE);
                clock.put(out);
            }
        }
    }

    /// Decodes the output of [`Payload::put`].
    pub fn read(dot: Dot, reader: &mut Reader) -> Decoded<Payload> {
        let share = |first, sum| Payload::Share(CounterShare::new(first, sum));
        Ok(match reader.u8()? {
            VALUE => Payload::Value(Value::without_expiry(reader.bytes()?)),
            tag @ (VALUE_WITH_METADATA | LARGE_VALUE) => {
                let value = Value {
                    data: match tag {
                        LARGE_VALUE => StringData::decode(reader)?,
                        _ => reader.bytes()?.into(),
                    },
                    deadline: read_deadline(reader)?,
                    generation: read_optional_dot(reader)?,
                    seen: CancelledIncrements::read(reader)?,
                };
                value_to_share(dot, &value).map_or(Payload::Value(value), Payload::Share)
            }
            SHARE_FIRST => share(None, reader.signed()?.into()),
            SHARE => share(Some(Dot::read(reader)?), reader.signed()?.into()),
            SHARE_WIDE => share(read_optional_dot(reader)?, reader.i128()?),
            SHARE_OF_SCORE => Payload::Share(CounterShare {
                first: read_optional_dot(reader)?,
                sum: reader.u64()?.into(),
                reached: Some(Reached::Score(ScoreAfterIncrement {
                    score: reader.u64()?,
                    beside: reader.u64()?,
                })),
            }),
            COUNTER_TOMBSTONE => Payload::CounterTombstone(CancelledIncrements::read(reader)?),
            EXPIRY => Payload::Expiry(Expiry {
                deadline: read_deadline(reader)?,
                generations: read_dots(reader)?,
            }),
            RANGE_TOMBSTONE => Payload::RangeTombstone(Clock::read(reader)?),
            _ => return Err(DecodeError::Unknown("payload")),
        })
    }
}

fn put_value(value: &Value, out: &mut impl BufMut) {
    let plain = value.deadline.is_none() && value.generation.is_none() && value.seen.is_empty();
    match &value.data {
        StringData::Whole(data) if plain => {
            out.put_u8(VALUE);
            return put_bytes(out, data);
        }
        StringData::Whole(data) => {
            out.put_u8(VALUE_WITH_METADATA);
            put_bytes(out, data);
        }
        large => {
            out.put_u8(LARGE_VALUE);
            large.put(out);
        }
    }
    put_deadline(value.deadline, out);
    put_optional_dot(value.generation, out);
    value.seen.put(out);
}

fn put_share(share: &CounterShare, out: &mut impl BufMut) {
    if let Some(ScoreAfterIncrement { score, beside }) = share.score() {
        out.put_u8(SHARE_OF_SCORE);
        put_optional_dot(share.first, out);
        [share.sum as u64, score, beside]
            .into_iter()
            .for_each(|bits| out.put_u64(bits));
        return;
    }
    match (i64::try_from(share.sum), share.first) {
        (Ok(sum), None) => {
            out.put_u8(SHARE_FIRST);
            put_signed(out, sum);
        }
        (Ok(sum), Some(first)) => {
            out.put_u8(SHARE);
            first.put(out);
            put_signed(out, sum);
        }
        (Err(_), first) => {
            out.put_u8(SHARE_WIDE);
            put_optional_dot(first, out);
            out.put_i128(share.sum);
        }
    }
}

/// Encodes `None` as 0, and a deadline as its value plus one.
fn put_deadline(deadline: Option<u64>, out: &mut impl BufMut) {
    put_varint(out, deadline.map_or(0, |ms| ms.saturating_add(1)));
}

fn read_deadline(reader: &mut Reader) -> Decoded<Option<u64>> {
    Ok(reader.varint()?.checked_sub(1))
}

fn put_optional_dot(dot: Option<Dot>, out: &mut impl BufMut) {
    out.put_u8(dot.is_some().into());
    if let Some(dot) = dot {
        dot.put(out);
    }
}

fn read_optional_dot(reader: &mut Reader) -> Decoded<Option<Dot>> {
    match reader.u8()? {
        0 => Ok(None),
        1 => Dot::read(reader).map(Some),
        _ => Err(DecodeError::Invalid("optional dot")),
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use proptest::prelude::*;

    use super::*;
    use redynamo_base::id::ActorId;

    pub(crate) fn any_dot() -> impl Strategy<Value = Dot> {
        (0u64..4, 1u64..50).prop_map(|(actor, counter)| Dot::new(ActorId(actor), counter))
    }

    pub(crate) fn any_payload() -> impl Strategy<Value = Payload> {
        let seen = || {
            proptest::collection::vec((any_dot(), 1u64..50, -5i128..5), 0..3).prop_map(|all| {
                let mut seen = CancelledIncrements::default();
                all.into_iter()
                    .for_each(|(share, counter, sum)| seen.record_share_total(share, counter, sum));
                seen
            })
        };
        prop_oneof![
            (
                any::<Vec<u8>>(),
                proptest::option::of(0u64..99),
                proptest::option::of(any_dot()),
                seen()
            )
                .prop_map(|(data, deadline, generation, seen)| Payload::Value(Value {
                    data: Bytes::from(data).into(),
                    deadline,
                    generation,
                    seen
                })),
            (proptest::option::of(any_dot()), any::<i128>())
                .prop_map(|(first, sum)| Payload::Share(CounterShare::new(first, sum))),
            (proptest::option::of(any_dot()), any::<i64>())
                .prop_map(|(first, sum)| Payload::Share(CounterShare::new(first, sum.into()))),
            (proptest::option::of(any_dot()), any::<[u64; 3]>()).prop_map(
                |(first, [sum, score, beside])| {
                    Payload::Share(CounterShare {
                        first,
                        sum: sum.into(),
                        reached: Some(Reached::Score(ScoreAfterIncrement { score, beside })),
                    })
                }
            ),
            seen().prop_map(Payload::CounterTombstone),
            (
                proptest::option::of(0u64..99),
                proptest::collection::vec(any_dot(), 0..3)
            )
                .prop_map(|(deadline, generations)| Payload::Expiry(Expiry {
                    deadline,
                    generations
                })),
            proptest::collection::vec(any_dot(), 0..6)
                .prop_map(|dots| Payload::RangeTombstone(dots.into_iter().collect())),
        ]
    }

    proptest! {
        #[test]
        fn payload_encoding_round_trips(dot in any_dot(), payload in any_payload()) {
            let mut out = Vec::new();
            payload.put(dot, &mut out);
            let mut reader = Reader::new(out.into());
            prop_assert_eq!(Payload::read(dot, &mut reader), Ok(payload));
            prop_assert_eq!(reader.finish(), Ok(()));
        }

        #[test]
        fn any_bytes_decode_to_a_payload_or_an_error(dot in any_dot(), raw: Vec<u8>) {
            let _ = Payload::read(dot, &mut Reader::new(raw.into()));
        }
    }
}
