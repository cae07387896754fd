//! Sorting that is compiled once.
//!
//! The standard library compiles its stable sort anew, about 6 KB of machine code, for each call of `sort_by` and each place that
//! collects into a B-tree. Use it where sorting is much of a command's work, and these functions elsewhere.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use smallvec::SmallVec;

type Indexes = SmallVec<usize, 16>;

/// Stable sorts that order the indexes of the items, and then move each item to its place.
pub trait IndirectSort<T> {
    fn sort_indirect_by(&mut self, compare: impl FnMut(&T, &T) -> Ordering);

    fn sort_indirect_by_key<K: Ord>(&mut self, mut key: impl FnMut(&T) -> K) {
        self.sort_indirect_by(|one, other| key(one).cmp(&key(other)));
    }

    fn sort_indirect(&mut self)
    where
        T: Ord,
    {
        self.sort_indirect_by(T::cmp);
    }
}

impl<T> IndirectSort<T> for [T] {
    fn sort_indirect_by(&mut self, mut compare: impl FnMut(&T, &T) -> Ordering) {
        if self.len() < 2 {
            return;
        }
        let mut compare = |one: usize, other: usize| compare(&self[one], &self[other]);
        for (place, other) in swaps(self.len(), &mut compare).into_iter().enumerate() {
            self.swap(place, other);
        }
    }
}

/// Returns for each place in turn the place to swap it with, so that the items end up sorted.
fn swaps(count: usize, compare: &mut dyn FnMut(usize, usize) -> Ordering) -> Indexes {
    // `wanted[place]` is where the item for `place` lies now, and `wanted_at` is its inverse.
    let mut wanted: Indexes = (0..count).collect();
    let mut wanted_at = wanted.clone();
    wanted.sort_by(|one, other| compare(*one, *other));
    for (place, item) in wanted.iter().enumerate() {
        wanted_at[*item] = place;
    }
    for place in 0..count {
        // The swap moves the item that lies at `place` to `other`.
        let (other, its_place) = (wanted[place], wanted_at[place]);
        wanted[its_place] = other;
        wanted_at[other] = its_place;
    }
    wanted
}

/// Collects into a set without sorting first.
pub fn set_of<T: Ord>(items: impl IntoIterator<Item = T>) -> BTreeSet<T> {
    let mut set = BTreeSet::new();
    set.extend(items);
    set
}

/// Collects into a map without sorting first. Of equal keys, the last one's value stays.
pub fn map_of<K: Ord, V>(entries: impl IntoIterator<Item = (K, V)>) -> BTreeMap<K, V> {
    let mut map = BTreeMap::new();
    map.extend(entries);
    map
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn all_agree_with_the_standard_library(pairs in prop::collection::vec((0..20u8, any::<u16>()), 0..100)) {
            let (mut ours, mut theirs) = (pairs.clone(), pairs.clone());
            ours.sort_indirect_by_key(|pair| pair.0);
            theirs.sort_by_key(|pair| pair.0);
            prop_assert_eq!(ours, theirs);
            prop_assert_eq!(set_of(pairs.clone()), BTreeSet::from_iter(pairs.clone()));
            prop_assert_eq!(map_of(pairs.clone()), BTreeMap::from_iter(pairs));
        }
    }
}
