//! Searching sorted keys without reading them: each key has a short number that sorts as it does.
//!
//! The number is the key's first eight bytes. Where many begin alike, as all rows of a large collection do, those say
//! nothing; then it is the eight bytes behind what all have in common. Whether a key has that too is told by a hash, so
//! that nothing but the key itself has to be read; one that lacks it lies before all others or behind them.

use std::cmp::Ordering;
use std::hash::{BuildHasher, RandomState};
use std::sync::LazyLock;

use xxhash_rust::xxh3::xxh3_64_with_seed;

/// What eight bytes of a key say, with zeros for those that it lacks: sorts as the key does, as far as it goes.
pub(super) type Number = u64;

/// Bytes of a [`Number`]. Keys that have fewer in common are told apart by the first as well.
const BYTES: usize = size_of::<Number>();

/// Which bytes of some keys are their numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Guide {
    /// How many bytes all of them begin with; 0 if that is not worth knowing.
    common: u16,
    /// A hash of those.
    seal: u64,
}

impl Guide {
    /// A guide to all keys from `first` to `last`.
    pub fn between(first: &[u8], last: &[u8]) -> Guide {
        let common = first.iter().zip(last).take_while(|(a, b)| a == b).count();
        match first.get(..common).zip(u16::try_from(common).ok()) {
            Some((begin, common)) if usize::from(common) >= BYTES => Guide {
                common,
                seal: seal(begin),
            },
            _ => Guide::default(),
        }
    }

    /// The number of a key; none if it does not begin as the others do.
    pub fn number(self, key: &[u8]) -> Option<Number> {
        if self.common == 0 {
            return Some(number(key));
        }
        let (begin, rest) = key.split_at_checked(self.common.into())?;
        (seal(begin) == self.seal).then(|| number(rest))
    }
}

/// Nobody outside of this process can find two beginnings with one hash.
fn seal(begin: &[u8]) -> u64 {
    static SEED: LazyLock<u64> = LazyLock::new(|| RandomState::new().hash_one(0));
    xxh3_64_with_seed(begin, *SEED)
}

fn number(key: &[u8]) -> Number {
    if let Some(first) = key.first_chunk() {
        return Number::from_be_bytes(*first);
    }
    let mut first = [0; BYTES];
    first.iter_mut().zip(key).for_each(|(to, from)| *to = *from);
    Number::from_be_bytes(first)
}

/// Neighbours, told apart by the first key of each.
pub(super) trait Neighbours {
    /// How to tell them apart.
    fn guide(&self) -> Guide;

    /// The number of each.
    fn numbers(&self) -> &[Number];

    /// The first key of the `at`th; asked for only where numbers are alike.
    fn key(&self, at: usize) -> Option<&[u8]>;

    /// How many begin before `key`, and whether the next one begins with it.
    fn search(&self, key: &[u8]) -> Result<usize, usize> {
        let numbers = self.numbers();
        let Some(number) = self.guide().number(key) else {
            return Err(if self.key(0).is_some_and(|first| key < first) {
                0
            } else {
                numbers.len()
            });
        };
        let mut start = numbers.partition_point(|other| *other < number);
        let rest = numbers.get(start..).unwrap_or_default();
        // Hardly ever more than one, but for the first bytes of a large collection beside others.
        let alike = if rest.get(1) == Some(&number) {
            rest.partition_point(|other| *other == number)
        } else {
            usize::from(rest.first() == Some(&number))
        };
        let mut end = start + alike;
        while start < end {
            let middle = start.midpoint(end);
            match self
                .key(middle)
                .map_or(Ordering::Greater, |other| other.cmp(key))
            {
                Ordering::Equal => return Ok(middle),
                Ordering::Less => start = middle + 1,
                Ordering::Greater => end = middle,
            }
        }
        Err(start)
    }

    /// The last that does not begin behind `key`; the first if all do.
    fn seek(&self, key: &[u8]) -> usize {
        self.search(key)
            .unwrap_or_else(|before| before.saturating_sub(1))
    }

    /// Whether the numbers say nothing, although there are several.
    fn is_lost(&self) -> bool {
        let numbers = self.numbers();
        numbers.len() > 1 && numbers.first() == numbers.last()
    }

    /// A guide to them as they are now.
    fn new_guide(&self) -> Guide {
        let last = self
            .numbers()
            .len()
            .checked_sub(1)
            .and_then(|last| self.key(last));
        self.key(0)
            .zip(last)
            .map_or(Guide::default(), |(first, last)| {
                Guide::between(first, last)
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_that_begin_alike_are_told_apart_by_what_follows() {
        let [first, inner, last] = [
            "a collection: anna",
            "a collection: bert",
            "a collection: carla",
        ]
        .map(str::as_bytes);
        let guide = Guide::between(first, last);
        assert!(
            guide.number(first) < guide.number(inner) && guide.number(inner) < guide.number(last)
        );
        assert_eq!(
            [&b"a collection"[..], b"another key", b""].map(|key| guide.number(key)),
            [None; 3]
        );
        assert_eq!(Guide::between(b"short 1", b"short 2"), Guide::default());
    }
}
