//! Bit ranges within a string. As in Redis, bounds are inclusive, in bytes or bits, and count from the end if negative.

use std::ops::Range;

use crate::core::call::from_front;

/// The unit of a range's bounds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Unit {
    Byte,
    Bit,
}

/// The non-empty bit range `first..after`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Span {
    first: u64,
    after: u64,
}

impl Span {
    /// Returns the range of all bits in `len` bytes, or `None` if `len` is 0.
    pub(super) fn whole(len: usize) -> Option<Span> {
        let after = len as u64 * 8;
        (after > 0).then_some(Span { first: 0, after })
    }

    /// Resolves `start..=end` in a string of `len` bytes; `end` defaults to the last position. Returns `None` for an empty range.
    pub(super) fn of(len: usize, start: i64, end: Option<i64>, unit: Unit) -> Option<Span> {
        let bits = if unit == Unit::Byte { 8 } else { 1 };
        let len = len as i64 * 8 / bits;
        let start = from_front(start, len).max(0);
        let last = from_front(end.unwrap_or(-1), len).max(0).min(len - 1);
        (start <= last).then(|| Span {
            first: (start * bits) as u64,
            after: ((last + 1) * bits) as u64,
        })
    }

    /// Returns the bytes that the range overlaps.
    pub(super) fn bytes(self) -> Range<usize> {
        (self.first / 8) as usize..self.after.div_ceil(8) as usize
    }

    /// Counts the range's set bits in `part`, a chunk of the string at byte offset `from`.
    pub(super) fn count(self, from: usize, part: &[u8]) -> u64 {
        let (words, rest) = part.as_chunks::<8>();
        let words = words.iter().map(|word| u64::from_ne_bytes(*word));
        let all = words.chain(rest.iter().map(|byte| u64::from(*byte)));
        let all: u64 = all.map(|word| u64::from(word.count_ones())).sum();
        // Only the first and last byte can have bits outside the range.
        let ends = (0..part.len()).step_by(part.len().saturating_sub(1).max(1));
        let unmeant = |at: usize| (part[at] & !self.mask((from + at) as u64)).count_ones();
        let unmeant: u32 = ends.map(unmeant).sum();
        all - u64::from(unmeant)
    }

    /// Finds the range's first bit equal to `set` in `part`, a chunk of the string at byte offset `from`.
    pub(super) fn find(self, from: usize, part: &[u8], set: bool) -> Option<u64> {
        let wanted = |byte: u8, mask: u8| if set { byte & mask } else { !byte & mask };
        let skipped = part.iter().position(|byte| wanted(*byte, 0xff) != 0)?;
        self.masked(from + skipped, &part[skipped..])
            .map(|(at, byte, mask)| (at, wanted(byte, mask)))
            .find(|(_, wanted)| *wanted != 0)
            .map(|(at, wanted)| at * 8 + u64::from(wanted.leading_zeros()))
    }

    /// Yields each byte of `part` as (offset, value, mask of the bits in the range).
    fn masked(self, from: usize, part: &[u8]) -> impl Iterator<Item = (u64, u8, u8)> {
        (0..part.len()).map(move |at| ((from + at) as u64, part[at], self.mask((from + at) as u64)))
    }

    /// Returns the mask of the bits of byte `at` that are in the range.
    fn mask(self, at: u64) -> u8 {
        let before = self.first.saturating_sub(at * 8).min(8);
        let behind = (at * 8 + 8).saturating_sub(self.after).min(8);
        (0xffu16 >> before) as u8 & (0xffu16 << behind) as u8
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn range_count_and_find_match_a_bit_by_bit_model(
            text in prop::collection::vec(any::<u8>(), 0..6),
            start in -60i64..60,
            end in prop::option::of(-60i64..60),
            in_bits: bool,
        ) {
            let (unit, size) = if in_bits { (Unit::Bit, 1) } else { (Unit::Byte, 8) };
            let len = text.len() as i64 * 8 / size;
            let place = |at: i64| if at < 0 { (at + len).max(0) } else { at };
            let inside = |bit: i64| place(start) <= bit / size && bit / size <= place(end.unwrap_or(-1));
            let bits: Vec<(u64, bool)> = (0..text.len() as i64 * 8)
                .filter(|bit| inside(*bit))
                .map(|bit| (bit as u64, text[bit as usize / 8] & (0x80 >> (bit % 8)) != 0))
                .collect();
            let span = Span::of(text.len(), start, end, unit);
            prop_assert_eq!(span.is_some(), !bits.is_empty());
            if let Some(span) = span {
                prop_assert_eq!(span.count(span.bytes().start, &text[span.bytes()]), bits.iter().filter(|(_, set)| *set).count() as u64);
                for wanted in [true, false] {
                    let first = bits.iter().find(|(_, set)| *set == wanted).map(|(at, _)| *at);
                    prop_assert_eq!(span.find(span.bytes().start, &text[span.bytes()], wanted), first);
                }
            }
        }

        #[test]
        fn extreme_range_bounds_do_not_overflow(text: Vec<u8>, start: i64, end: i64) {
            for unit in [Unit::Byte, Unit::Bit] {
                if let Some(span) = Span::of(text.len(), start, Some(end), unit) {
                    prop_assert!(span.count(span.bytes().start, &text[span.bytes()]) <= text.len() as u64 * 8);
                }
            }
        }
    }
}
