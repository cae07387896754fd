//! Abbreviated keys: order-preserving integers that let a search avoid reading most full keys.
//!
//! A key's abbreviation is its first eight bytes or, if all keys in a node share a long prefix (as in a large collection), the
//! eight bytes after that prefix. A search key is matched against the prefix by hash, so no stored key has to be read. A key
//! without the prefix sorts before or after the whole node.

use std::cmp::Ordering;
use std::hash::{BuildHasher, RandomState};
use std::sync::LazyLock;

use xxhash_rust::xxh3::xxh3_64_with_seed;

/// An abbreviated key: eight bytes of the key, zero-padded, as a big-endian integer.
pub(super) type AbbreviatedKey = u64;

/// The size of an abbreviated key in bytes, and the minimum length of a common key prefix that is worth skipping.
const ABBREVIATED_KEY_BYTES: usize = size_of::<AbbreviatedKey>();

/// The prefix that all keys of a B+ tree node share. Their abbreviated keys, used for fast comparison, start after it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct CommonPrefix {
    /// The length of the common prefix; 0 if it is too short to be worth skipping.
    common: u16,
    /// A hash of the common prefix, for testing whether a key starts with the prefix without storing it.
    seal: u64,
}

impl CommonPrefix {
    /// Computes the common prefix of all keys from `first` to `last`.
    pub(crate) fn between(first: &[u8], last: &[u8]) -> CommonPrefix {
        let common = first.iter().zip(last).take_while(|(a, b)| a == b).count();
        match first.get(..common).zip(u16::try_from(common).ok()) {
            Some((begin, common)) if usize::from(common) >= ABBREVIATED_KEY_BYTES => CommonPrefix {
                common,
                seal: hash_prefix(begin),
            },
            _ => CommonPrefix::default(),
        }
    }

    /// Returns the eight bytes of `key` after the common prefix, as an integer for fast comparison; `None` if the key lacks that
    /// prefix.
    pub(crate) fn abbreviate(self, key: &[u8]) -> Option<AbbreviatedKey> {
        if self.common == 0 {
            return Some(abbreviate(key));
        }
        let (begin, rest) = key.split_at_checked(self.common.into())?;
        (hash_prefix(begin) == self.seal).then(|| abbreviate(rest))
    }
}

/// Hashes a prefix with a random per-process seed, so that clients cannot construct collisions.
fn hash_prefix(begin: &[u8]) -> u64 {
    static SEED: LazyLock<u64> = LazyLock::new(|| RandomState::new().hash_one(0));
    xxh3_64_with_seed(begin, *SEED)
}

fn abbreviate(key: &[u8]) -> AbbreviatedKey {
    if let Some(first) = key.first_chunk() {
        return AbbreviatedKey::from_be_bytes(*first);
    }
    let mut first = [0; ABBREVIATED_KEY_BYTES];
    first.iter_mut().zip(key).for_each(|(to, from)| *to = *from);
    AbbreviatedKey::from_be_bytes(first)
}

/// A tree node whose sorted entries can be searched by abbreviated key.
pub(super) trait SortedEntries {
    /// Returns the common prefix of the entries' keys.
    fn common_prefix(&self) -> CommonPrefix;

    /// Returns the abbreviated key of each entry.
    fn abbreviated_keys(&self) -> &[AbbreviatedKey];

    /// Returns the full first key of entry `at`, which breaks ties between abbreviated keys.
    fn key(&self, at: usize) -> Option<&[u8]>;

    /// Searches the entries' first keys for `key`, with the same result as `binary_search`.
    fn search(&self, key: &[u8]) -> Result<usize, usize> {
        let numbers = self.abbreviated_keys();
        let Some(number) = self.common_prefix().abbreviate(key) else {
            let is_before = self.key(0).is_some_and(|first| key < first);
            return Err(if is_before { 0 } else { numbers.len() });
        };
        let mut start = numbers.partition_point(|other| *other < number);
        let rest = numbers.get(start..).unwrap_or_default();
        // Count the entries whose abbreviated key equals `number`. There is usually at most one, so check for a second before
        // using binary search. Ties are common only if the tree node mixes rows of a large collection with other keys.
        let alike = if rest.get(1) == Some(&number) {
            rest.partition_point(|other| *other == number)
        } else {
            usize::from(rest.first() == Some(&number))
        };
        let mut end = start + alike;
        while start < end {
            let middle = start.midpoint(end);
            match self.key(middle).map_or(Ordering::Greater, |it| it.cmp(key)) {
                Ordering::Equal => return Ok(middle),
                Ordering::Less => start = middle + 1,
                Ordering::Greater => end = middle,
            }
        }
        Err(start)
    }

    /// Returns the index of the last entry whose first key is at most `key`, or 0 if there is none.
    fn seek(&self, key: &[u8]) -> usize {
        self.search(key)
            .unwrap_or_else(|before| before.saturating_sub(1))
    }

    /// Returns whether there are several entries and all have the same abbreviated key.
    fn all_abbreviations_collide(&self) -> bool {
        let numbers = self.abbreviated_keys();
        numbers.len() > 1 && numbers.first() == numbers.last()
    }

    /// Computes the common prefix of the current entries.
    fn compute_prefix(&self) -> CommonPrefix {
        let last = self.abbreviated_keys().len().checked_sub(1);
        match (self.key(0), last.and_then(|last| self.key(last))) {
            (Some(first), Some(last)) => CommonPrefix::between(first, last),
            _ => CommonPrefix::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn abbreviated_keys_skip_the_common_prefix_and_preserve_order() {
        let [first, inner, last] = [
            "a collection: anna",
            "a collection: bert",
            "a collection: carla",
        ]
        .map(str::as_bytes);
        let guide = CommonPrefix::between(first, last);
        assert!(
            guide.abbreviate(first) < guide.abbreviate(inner)
                && guide.abbreviate(inner) < guide.abbreviate(last)
        );
        assert_eq!(
            [&b"a collection"[..], b"another key", b""].map(|key| guide.abbreviate(key)),
            [None; 3]
        );
        assert_eq!(
            CommonPrefix::between(b"short 1", b"short 2"),
            CommonPrefix::default()
        );
    }
}
