//! Counter shares of `INCRBYFLOAT` and its like. See rule 3 (counters).
//!
//! Redis stores each result as text with at most 17 decimal places. A share sums the differences between these results in fixed
//! point, which is exact in any order. So sequential increments give Redis' text, and concurrent ones add up.
//!
//! Release 0.4.0 has no such shares, so one is encoded as a value with the result, which that release shows as the latest sibling.
//! The value lists the share's own total as replaced, at its own dot, which no other value can. If 0.4.0 overwrites the value, it
//! carries that record on, and so cancels the share as it should.

use bytes::Bytes;

use super::counter::CancelledIncrements;
use super::dot::Dot;
use super::expiry::WHOLE_KEY;
use super::payload::{CounterShare, Reached, Value};
use redynamo_base::num::{format_long_double, parse_long_double, trimmed};

const PLACES: usize = 17;
const ONE: i128 = 10i128.pow(PLACES as u32);
/// Enough for every 64-bit integer, and leaves room to add many such numbers.
const MAX_WHOLE_DIGITS: usize = 19;

/// A number in units of 10⁻¹⁷. Its low alignment keeps versions small.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(Rust, packed(8))]
pub struct Decimal(pub i128);

impl Decimal {
    pub fn from_integer(number: i128) -> Decimal {
        Decimal(number.saturating_mul(ONE))
    }

    pub fn to_integer(self) -> Option<i64> {
        i64::try_from(self.0 / ONE)
            .ok()
            .filter(|_| self.0 % ONE == 0)
    }

    /// Parses what `INCRBYFLOAT` takes for a number, unless it is too large.
    pub fn parse(text: &[u8]) -> Option<Decimal> {
        Decimal::parse_plain(text).or_else(|| {
            let number = parse_long_double(text).filter(|it| it.is_finite())?;
            Decimal::parse_plain(&format_long_double(number))
        })
    }

    fn parse_plain(text: &[u8]) -> Option<Decimal> {
        let (sign, digits) = text.strip_prefix(b"-").map_or((1, text), |rest| (-1, rest));
        let mut parts = digits.splitn(2, |byte| *byte == b'.');
        let (whole, places) = (parts.next()?, parts.next().unwrap_or_default());
        if !(1..=MAX_WHOLE_DIGITS).contains(&whole.len()) || places.len() > PLACES {
            return None;
        }
        let append = |number: i128, digit: &u8| {
            digit
                .is_ascii_digit()
                .then(|| number * 10 + i128::from(digit - b'0'))
        };
        let number = whole.iter().chain(places).try_fold(0, append)?;
        Some(Decimal(
            sign * number * 10i128.pow((PLACES - places.len()) as u32),
        ))
    }

    pub fn to_text(self) -> Bytes {
        let sign = if self.0 < 0 { "-" } else { "" };
        let mut text = format!(
            "{sign}{}.{:0PLACES$}",
            (self.0 / ONE).abs(),
            (self.0 % ONE).abs()
        );
        text.truncate(trimmed(&text).len());
        text.into()
    }
}

/// Returns the value that stands for the version `dot` of a decimal share on disk and on the wire.
pub(crate) fn share_to_value(dot: Dot, share: &CounterShare, result: Decimal) -> Value {
    let mut seen = CancelledIncrements::default();
    seen.record_share_total(share.first.unwrap_or(dot), dot.counter, share.sum);
    // With this generation, the value expires with the key.
    Value {
        generation: Some(WHOLE_KEY),
        seen,
        ..Value::without_expiry(result.to_text())
    }
}

/// Inverts [`share_to_value`]. Returns `None` for any other value.
#[inline]
pub(crate) fn value_to_share(dot: Dot, value: &Value) -> Option<CounterShare> {
    let &(id, counter, sum) = value.seen.iter().next()?;
    if value.generation != Some(WHOLE_KEY) || Dot::new(id.actor, counter) != dot {
        return None;
    }
    let result = Decimal::parse_plain(value.data.inline_bytes())?;
    Some(CounterShare {
        first: Some(id).filter(|id| *id != dot),
        sum,
        reached: Some(Reached::Decimal(result)),
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::payload::tests::any_dot;
    use crate::{Cell, Payload, Stamp, Version};
    use redynamo_base::codec::Reader;
    use redynamo_base::num::add_decimal;

    proptest! {
        #[test]
        fn a_decimal_keeps_the_text_of_redis(number in -1e9..1e9f64, exponent in -30..9) {
            let text = add_decimal(b"0", format!("{number}e{exponent}").as_bytes()).unwrap();
            prop_assert_eq!(Decimal::parse(&text).unwrap().to_text(), text);
        }

        #[test]
        fn a_decimal_share_is_encoded_as_the_value_that_it_reached(id in any_dot(), later in 0..3u64, sum: i128, result: i64) {
            let (dot, result) = (Dot::new(id.actor, id.counter + later), Decimal(result.into()));
            let share = CounterShare { first: (later > 0).then_some(id), sum, reached: Some(Reached::Decimal(result)) };
            let cells = [Payload::Share(share), Payload::Value(share_to_value(dot, &share, result))]
                .map(|payload| Cell::from_versions([Version { dot, stamp: Stamp(1), payload }]));
            let (mut of_share, mut of_value) = (Vec::new(), Vec::new());
            cells[0].put(&mut of_share);
            cells[1].put(&mut of_value);
            prop_assert_eq!(&of_share, &of_value);
            prop_assert_eq!(&Cell::read(&mut Reader::new(of_share.into())).unwrap(), &cells[0]);
        }
    }
}
