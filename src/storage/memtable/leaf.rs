//! A leaf of the memtable's B+ tree: adjacent rows in one allocation.

use super::Row;
use super::guide::{AbbreviatedKey, CommonPrefix, SortedEntries};

/// The maximum number of rows in a leaf.
pub(super) const LEAF_ROWS: usize = 32;

/// The size of a CPU cache line.
const CACHE_LINE_BYTES: usize = 64;

/// A leaf node of the memtable's tree. Rows stay in insertion order; only their abbreviated keys and indexes are sorted. An
/// insert thus touches five cold CPU cache lines, instead of twenty if the rows were sorted too.
#[derive(Debug, Clone)]
pub(super) struct Leaf {
    len: usize,
    guide: CommonPrefix,
    places: [u8; LEAF_ROWS],
    numbers: [AbbreviatedKey; LEAF_ROWS],
    rows: [Option<Row>; LEAF_ROWS],
}

impl SortedEntries for Leaf {
    fn common_prefix(&self) -> CommonPrefix {
        self.guide
    }

    fn abbreviated_keys(&self) -> &[AbbreviatedKey] {
        self.numbers.get(..self.len).unwrap_or_default()
    }

    fn key(&self, at: usize) -> Option<&[u8]> {
        self.row(at).map(Row::key)
    }
}

impl Leaf {
    /// Creates a leaf with one row.
    pub(crate) fn with_row(row: Row) -> Leaf {
        let mut leaf = Leaf::empty(CommonPrefix::default());
        leaf.insert(0, row);
        leaf
    }

    fn empty(guide: CommonPrefix) -> Leaf {
        Leaf {
            len: 0,
            guide,
            places: [0; LEAF_ROWS],
            numbers: [0; LEAF_ROWS],
            rows: [const { None }; LEAF_ROWS],
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Returns the row at position `at` in key order.
    pub(crate) fn row(&self, at: usize) -> Option<&Row> {
        let place = self.places.get(..self.len)?.get(at)?;
        self.rows.get(usize::from(*place))?.as_ref()
    }

    /// Returns the number of rows that sort before `key`.
    pub(crate) fn lower_bound(&self, key: &[u8]) -> usize {
        self.search(key).unwrap_or_else(|at| at)
    }

    /// Prefetches every cache line that a search needs. Does not branch on the loaded data, so loads for several leaves can
    /// overlap.
    pub(crate) fn prefetch(&self) -> u64 {
        let per_line = CACHE_LINE_BYTES / size_of::<AbbreviatedKey>();
        let lines = self.numbers.iter().step_by(per_line);
        let header = self.len as u64 ^ u64::from(self.places[0]);
        lines.fold(header, |seen, number| seen ^ number)
    }

    /// Prefetches the row that this key would replace, if there is one.
    pub(crate) fn prefetch_row(&self, key: &[u8]) -> u64 {
        let at = self.guide.abbreviate(key).map_or(0, |number| {
            self.abbreviated_keys()
                .partition_point(|other| *other < number)
        });
        let key = self.key(at).unwrap_or_default();
        key.first()
            .zip(key.last())
            .map_or(0, |(first, last)| u64::from(first ^ last))
    }

    /// Prefetches the keys of all rows, which lie scattered in the log.
    pub(crate) fn prefetch_keys(&self) -> u8 {
        let firsts = self.rows.iter().flatten().flat_map(|row| row.key().first());
        firsts.fold(0, |seen, first| seen ^ first)
    }

    /// Applies a later change to the row at position `at`.
    pub(crate) fn update(&mut self, at: usize, row: Row) {
        let place = self.places.get(at).copied().map(usize::from);
        if let Some(Some(old)) = place.and_then(|place| self.rows.get_mut(place)) {
            old.update(row);
        }
    }

    /// Inserts a row at position `at`. If the leaf is full, splits it and returns the new right sibling.
    pub(crate) fn put(&mut self, at: usize, row: Row) -> Option<Leaf> {
        if self.len < LEAF_ROWS {
            self.insert(at, row);
            return None;
        }
        // When appending, start a new leaf, so that ascending inserts leave all leaves full.
        if at == LEAF_ROWS {
            return Some(Leaf::with_row(row));
        }
        let mut upper = self.split_off(LEAF_ROWS / 2);
        match at.checked_sub(LEAF_ROWS / 2) {
            Some(at) if at > 0 => upper.insert(at, row),
            _ => self.insert(at, row),
        }
        [self, &mut upper]
            .into_iter()
            .filter(|leaf| leaf.all_abbreviations_collide())
            .for_each(Leaf::rebuild_prefix);
        Some(upper)
    }

    fn insert(&mut self, at: usize, row: Row) {
        let number = self.guide.abbreviate(row.key());
        self.numbers.copy_within(at..self.len, at + 1);
        self.places.copy_within(at..self.len, at + 1);
        self.numbers[at] = number.unwrap_or_default();
        self.places[at] = self.len as u8;
        self.rows[self.len] = Some(row);
        self.len += 1;
        if number.is_none() || (self.len.is_power_of_two() && self.all_abbreviations_collide()) {
            self.rebuild_prefix();
        }
    }

    /// Recomputes the rows' common prefix and abbreviated keys.
    fn rebuild_prefix(&mut self) {
        self.guide = self.compute_prefix();
        for at in 0..self.len {
            let number = self.key(at).and_then(|key| self.guide.abbreviate(key));
            self.numbers[at] = number.unwrap_or_default();
        }
    }

    /// Keeps the first `at` rows and returns the rest as a new leaf.
    fn split_off(&mut self, at: usize) -> Leaf {
        let mut whole = std::mem::replace(self, Leaf::empty(self.guide));
        let mut upper = Leaf::empty(self.guide);
        for index in 0..whole.len {
            let half = if index < at { &mut *self } else { &mut upper };
            if let Some(row) = whole.rows[usize::from(whole.places[index])].take() {
                half.numbers[half.len] = whole.numbers[index];
                half.places[half.len] = half.len as u8;
                half.rows[half.len] = Some(row);
                half.len += 1;
            }
        }
        upper
    }
}
