//! Finds the rows of a draft by their keys.

use hashbrown::HashTable;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::Row;

/// Up to this many rows, a linear search is faster than a table.
const LINEAR_SEARCH_MAX_ROWS: usize = 6;

/// The last byte of a row key, and the bytes before it. A head row can thus be named from any row of its key without a copy.
type SplitKey<'a> = (&'a u8, &'a [u8]);

#[derive(Default)]
pub(super) struct RowPositions {
    /// Clients do not know it, so they cannot choose names that collide.
    seed: u64,
    /// The hash and position of each row; empty while there are few.
    table: HashTable<(u64, usize)>,
}

impl RowPositions {
    pub(super) fn with_seed(seed: u64) -> RowPositions {
        RowPositions {
            seed,
            table: HashTable::new(),
        }
    }

    pub(super) fn clear(&mut self) {
        self.table.clear();
    }

    /// Takes note of the last of `rows`.
    #[inline]
    pub(super) fn add_last(&mut self, rows: &[Row]) {
        if rows.len() <= LINEAR_SEARCH_MAX_ROWS {
            return;
        }
        if self.table.is_empty() {
            self.table
                .reserve(8 * LINEAR_SEARCH_MAX_ROWS, |(hash, _)| *hash);
        }
        for (at, row) in rows.iter().enumerate().skip(self.table.len()) {
            let hash = row.key.split_last().map_or(0, |key| self.hash(key));
            self.table
                .insert_unique(hash, (hash, at), |(hash, _)| *hash);
        }
    }

    #[inline]
    pub(super) fn find(&self, rows: &[Row], key: SplitKey) -> Option<usize> {
        let is_meant = |row: &Row| row.key.split_last() == Some(key);
        if self.table.is_empty() {
            return rows.iter().position(is_meant);
        }
        let hash = self.hash(key);
        let found = self
            .table
            .find(hash, |(other, at)| *other == hash && is_meant(&rows[*at]));
        found.map(|(_, at)| *at)
    }

    fn hash(&self, (last, rest): SplitKey) -> u64 {
        xxh3_64_with_seed(rest, self.seed.wrapping_add(u64::from(*last)))
    }
}
