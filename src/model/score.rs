//! Scores of sorted sets: as a member's row has them, and as places in the order of index rows.
//!
//! An index row is called `place · member`: by score, then by member, as Redis orders them.

use bytes::Bytes;

use super::visible::Visible;
use crate::causality::score::score_of;

/// Bytes of a place, and of a score in a member's value.
pub const SCORE_BYTES: usize = 8;

/// Maps a score to a number that sorts as the score does.
pub fn place_of(score: f64) -> u64 {
    let bits = kept(score).to_bits();
    if bits >> 63 == 0 {
        bits | 1 << 63
    } else {
        !bits
    }
}

/// The inverse of [`place_of`].
pub fn score_at(place: u64) -> f64 {
    f64::from_bits(if place >> 63 == 1 {
        place & !(1 << 63)
    } else {
        !place
    })
}

/// A score as it is kept: -0 is 0, as in Redis' small sorted sets.
pub fn kept(score: f64) -> f64 {
    score + 0.0
}

/// A score as a member's value.
pub fn to_value(score: f64) -> Bytes {
    Bytes::copy_from_slice(&kept(score).to_be_bytes())
}

/// The score that a member's value says.
pub fn of_value(value: &[u8]) -> f64 {
    let score = value
        .first_chunk()
        .map_or(0.0, |bytes| f64::from_be_bytes(*bytes));
    if score.is_nan() { 0.0 } else { score }
}

impl Visible<'_> {
    /// The score, of a sorted set's member.
    pub fn score(&self) -> f64 {
        score_of(
            self.versions(),
            self.winner().map(|(_, value)| of_value(value.data.whole())),
        )
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn places_compare_as_scores_do_and_give_them_back(a: f64, b: f64) {
            prop_assume!(!a.is_nan() && !b.is_nan());
            prop_assert_eq!(place_of(a).cmp(&place_of(b)), a.partial_cmp(&b).unwrap());
            prop_assert_eq!((score_at(place_of(a)), of_value(&to_value(a))), (a, a));
        }
    }

    #[test]
    fn the_ends_of_the_order_are_infinite_and_zero_has_one_place() {
        let places = [
            f64::NEG_INFINITY,
            f64::MIN,
            -1.5,
            -0.0,
            0.0,
            5e-324,
            1.5,
            f64::INFINITY,
        ]
        .map(place_of);
        assert!(places.is_sorted());
        assert_eq!(places[3], places[4]);
    }
}
