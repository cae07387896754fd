//! Sets of document ids. Ids are grouped into blocks, and a query is evaluated one block at a time.

use std::collections::BTreeMap;

pub(crate) const IDS_PER_BLOCK: u64 = 4_096;
pub(crate) const WORDS_PER_BLOCK: usize = IDS_PER_BLOCK as usize / 64;

/// Returns the block of an id, and its place in it.
pub(crate) fn split_id(id: u64) -> (u64, usize) {
    (id / IDS_PER_BLOCK, (id % IDS_PER_BLOCK) as usize)
}

pub(crate) fn join_id(block: u64, place: usize) -> u64 {
    block * IDS_PER_BLOCK + place as u64
}

/// Returns the numbers of the bits that are set, in ascending order.
pub(crate) fn set_bits(mut word: u64) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let lowest = (word != 0).then(|| word.trailing_zeros() as usize);
        word &= word.wrapping_sub(1);
        lowest
    })
}

/// A bit for each place of one block. It is boxed because a query recurses deeply.
#[derive(Clone)]
pub(crate) struct IdSet(pub(crate) Box<[u64; WORDS_PER_BLOCK]>);

/// The sets of several blocks.
pub(crate) type IdSets = BTreeMap<u64, IdSet>;

pub(crate) fn add_id(sets: &mut IdSets, id: u64) {
    let (block, place) = split_id(id);
    sets.entry(block).or_default().insert(place);
}

pub(crate) fn ids_of(sets: &IdSets) -> impl Iterator<Item = u64> {
    sets.iter()
        .flat_map(|(block, set)| set.places().map(|it| join_id(*block, it)))
}

impl Default for IdSet {
    fn default() -> Self {
        IdSet(Box::new([0; WORDS_PER_BLOCK]))
    }
}

impl FromIterator<usize> for IdSet {
    fn from_iter<T: IntoIterator<Item = usize>>(places: T) -> Self {
        let mut set = IdSet::default();
        places.into_iter().for_each(|it| set.insert(it));
        set
    }
}

impl IdSet {
    pub(crate) fn full() -> IdSet {
        IdSet(Box::new([u64::MAX; WORDS_PER_BLOCK]))
    }

    pub(crate) fn insert(&mut self, place: usize) {
        self.0[place / 64 % WORDS_PER_BLOCK] |= 1 << (place % 64);
    }

    pub(crate) fn contains(&self, place: usize) -> bool {
        self.0[place / 64 % WORDS_PER_BLOCK] >> (place % 64) & 1 == 1
    }

    pub(crate) fn count(&self) -> usize {
        let bits = self.0.iter().map(|it| u64::from(it.count_ones()));
        bits.fold(0, u64::wrapping_add) as usize
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.iter().all(|it| *it == 0)
    }

    pub(crate) fn places(&self) -> impl Iterator<Item = usize> {
        let words = self.0.iter().enumerate();
        words.flat_map(|(at, word)| set_bits(*word).map(move |bit| at << 6 | bit))
    }

    pub(crate) fn and(self, other: &IdSet) -> IdSet {
        self.combined(other, |one, other| one & other)
    }

    pub(crate) fn or(self, other: &IdSet) -> IdSet {
        self.combined(other, |one, other| one | other)
    }

    pub(crate) fn without(self, other: &IdSet) -> IdSet {
        self.combined(other, |one, other| one & !other)
    }

    fn combined(mut self, other: &IdSet, combine: impl Fn(u64, u64) -> u64) -> IdSet {
        for (word, other) in self.0.iter_mut().zip(other.0.iter()) {
            *word = combine(*word, *other);
        }
        self
    }
}
