//! Encodings of sorted-set scores: as a member's value, and as a sort key in the index.
//!
//! An index row is named `sort key · member`, so rows sort by score and then by member, as in Redis.

use bytes::Bytes;

use super::visible::VisibleRow;
use redynamo_causality::score::score_of;

/// The length of an encoded score, both as a sort key and as a value.
pub const SCORE_BYTES: usize = 8;

/// Maps a score to a number that sorts as the score does.
pub fn to_sort_key(score: f64) -> u64 {
    let bits = normalize_zero(score).to_bits();
    if bits >> 63 == 0 {
        bits | 1 << 63
    } else {
        !bits
    }
}

/// Converts a sort key back to its score; the inverse of [`to_sort_key`].
pub fn from_sort_key(sort_key: u64) -> f64 {
    f64::from_bits(if sort_key >> 63 == 1 {
        sort_key & !(1 << 63)
    } else {
        !sort_key
    })
}

/// Normalizes -0 to 0, as Redis does in small sorted sets.
#[inline]
pub fn normalize_zero(score: f64) -> f64 {
    score + 0.0
}

/// Encodes a score as a member's stored value.
#[inline]
pub fn to_stored_bytes(score: f64) -> Bytes {
    Bytes::copy_from_slice(&normalize_zero(score).to_be_bytes())
}

/// Decodes the score in a member's stored value.
pub fn from_stored_bytes(value: &[u8]) -> f64 {
    let score = value.first_chunk().copied().map_or(0.0, f64::from_be_bytes);
    if score.is_nan() { 0.0 } else { score }
}

impl VisibleRow<'_> {
    /// Returns the score of a sorted-set member.
    pub fn score(&self) -> f64 {
        let winner = self
            .winning_sibling()
            .map(|(_, value)| value.data.inline_bytes());
        score_of(self.versions(), winner.map(|data| from_stored_bytes(data)))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn score_encoding_preserves_order_and_round_trips(a: f64, b: f64) {
            prop_assume!(!a.is_nan() && !b.is_nan());
            prop_assert_eq!(to_sort_key(a).cmp(&to_sort_key(b)), a.partial_cmp(&b).unwrap());
            prop_assert_eq!((from_sort_key(to_sort_key(a)), from_stored_bytes(&to_stored_bytes(a))), (a, a));
        }
    }

    #[test]
    fn infinities_sort_first_and_last_and_negative_zero_equals_zero() {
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
        .map(to_sort_key);
        assert!(places.is_sorted());
        assert_eq!(places[3], places[4]);
    }
}
