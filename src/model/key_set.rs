//! The set of keys in a region that an operation accesses.

use bytes::BufMut;
use smallvec::SmallVec;

use super::row::RowKey;
use redynamo_base::codec::{DecodeError, Decoded, Reader, put_varint};
use redynamo_ring::slot::Token;

/// The maximum number of hash ranges in a key set that is sent or merged. A larger set collapses into one covering range.
const MAX_RANGES: usize = 8_192;

/// A set of keys, stored as ranges of key hashes (tokens). It may have false positives, but no false negatives.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct KeySet {
    /// First and last token of each range. They ascend and do not overlap.
    ranges: SmallVec<(u64, u64), 1>,
}

impl KeySet {
    pub fn all() -> KeySet {
        KeySet {
            ranges: SmallVec::from([(0, u64::MAX)]),
        }
    }

    /// Returns a set with the key of `row`, or the set of all keys if `row` is invalid.
    pub fn of_row(row: &[u8]) -> KeySet {
        KeySet::of_rows([row])
    }

    /// Like [`KeySet::of_row`], for several rows.
    pub fn of_rows(rows: impl IntoIterator<Item = impl AsRef<[u8]>>) -> KeySet {
        let tokens = rows.into_iter().map(|row| RowKey::token_of(row.as_ref()));
        tokens.collect::<Option<_>>().unwrap_or_else(KeySet::all)
    }

    /// Returns whether the set contains the key that `row` belongs to.
    pub fn contains_key_of_row(&self, row: &[u8]) -> bool {
        RowKey::token_of(row)
            .is_none_or(|token| self.overlaps_token_range((token.raw(), token.raw())))
    }

    pub fn overlaps(&self, other: &KeySet) -> bool {
        if self.ranges.len() > other.ranges.len() {
            return other.overlaps(self);
        }
        self.ranges
            .iter()
            .any(|range| other.overlaps_token_range(*range))
    }

    /// Adds the keys of another set.
    pub fn union_with(&mut self, other: &KeySet) {
        if other.ranges.len() > MAX_RANGES {
            return self.union_with(&other.clone().bounded_superset());
        }
        for &(first, last) in &other.ranges {
            let from = self.ranges.partition_point(|range| range.1 < first);
            let to = self.ranges.partition_point(|range| range.0 <= last);
            let met = self.ranges.drain(from..to);
            let whole = met.fold((first, last), |all, it| (all.0.min(it.0), all.1.max(it.1)));
            self.ranges.insert(from, whole);
        }
        *self = std::mem::take(self).bounded_superset();
    }

    /// Returns a superset that is small enough to send to a peer.
    pub fn bounded_superset(self) -> KeySet {
        match self.ranges[..] {
            [(first, _), .., (_, last)] if self.ranges.len() > MAX_RANGES => KeySet {
                ranges: SmallVec::from([(first, last)]),
            },
            _ => self,
        }
    }

    pub fn put(&self, out: &mut impl BufMut) {
        put_varint(out, self.ranges.len() as u64);
        for (first, last) in &self.ranges {
            out.put_u64(*first);
            put_varint(out, last - first);
        }
    }

    /// Decodes the output of [`KeySet::put`].
    pub fn read(reader: &mut Reader) -> Decoded<KeySet> {
        let mut ranges = SmallVec::<(u64, u64), 1>::new();
        for _ in 0..reader.varint()? {
            let first = reader.u64()?;
            let last = first.checked_add(reader.varint()?);
            let ascends = ranges.last().is_none_or(|before| before.1 < first);
            let last = last.filter(|_| ascends);
            ranges.push((first, last.ok_or(DecodeError::Invalid("key set"))?));
        }
        Ok(KeySet { ranges })
    }

    fn overlaps_token_range(&self, (first, last): (u64, u64)) -> bool {
        let at = self.ranges.partition_point(|range| range.1 < first);
        self.ranges.get(at).is_some_and(|range| range.0 <= last)
    }
}

impl FromIterator<Token> for KeySet {
    fn from_iter<I: IntoIterator<Item = Token>>(tokens: I) -> KeySet {
        let mut ranges = SmallVec::<(u64, u64), 1>::new();
        for range in tokens.into_iter().map(|token| (token.raw(), token.raw())) {
            // Skip consecutive duplicates early, because one key may have a million rows.
            if ranges.last() != Some(&range) {
                ranges.push(range);
            }
        }
        ranges.sort_unstable();
        ranges.dedup();
        KeySet { ranges }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn set(tokens: impl IntoIterator<Item = u64>) -> KeySet {
        tokens.into_iter().filter_map(Token::from_raw).collect()
    }

    proptest! {
        #[test]
        fn key_sets_overlap_if_they_share_a_key_hash(lists: [Vec<u8>; 3]) {
            let [a, b, c] = lists.each_ref().map(|list| set(list.iter().take(12).map(|it| (*it).into())));
            let mut both = a.clone();
            both.union_with(&b);
            let has = |at: usize, token: &u8| lists[at].iter().take(12).any(|it| it == token);
            let shared = lists[2].iter().take(12).any(|it| has(0, it) || has(1, it));
            prop_assert_eq!(both.overlaps(&c), shared);
            let mut encoded = Vec::new();
            both.put(&mut encoded);
            prop_assert_eq!(KeySet::read(&mut Reader::new(encoded.into())), Ok(both));
        }
    }

    #[test]
    fn a_key_set_with_too_many_hash_ranges_collapses_into_one_that_covers_them_all() {
        let mut grown = set([1]);
        grown.union_with(&set((5..).step_by(2).take(MAX_RANGES)));
        assert_eq!(grown.ranges[..], [(1, 3 + 2 * MAX_RANGES as u64)]);
        grown.union_with(&KeySet::all());
        assert_eq!(grown, KeySet::all());
    }

    #[test]
    fn decoding_a_key_set_with_overlapping_hash_ranges_fails() {
        let mut encoded = Vec::new();
        let ranges = SmallVec::from([(5, 9), (9, 10)]);
        KeySet { ranges }.put(&mut encoded);
        assert!(KeySet::read(&mut Reader::new(encoded.into())).is_err());
    }
}
