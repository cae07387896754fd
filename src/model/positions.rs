//! Finds the entries of a list that only grows by their names.

use hashbrown::HashTable;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Up to this many entries, a linear search is faster than a table.
const LINEAR_SEARCH_MAX_ENTRIES: usize = 6;

/// A row's tag, and its key or element.
type Name<'a> = (u8, &'a [u8]);

#[derive(Debug, Clone, Default)]
pub struct Positions {
    /// Clients do not know it, so they cannot choose names that collide.
    seed: u64,
    /// The hash and position of each entry; empty while there are few.
    table: HashTable<(u64, usize)>,
}

impl Positions {
    pub fn with_seed(seed: u64) -> Positions {
        Positions {
            seed,
            table: HashTable::new(),
        }
    }

    pub(crate) fn clear(&mut self) {
        self.table.clear();
    }

    /// Takes note of the entries that a list of `len` has gained.
    #[inline]
    pub fn catch_up<'a>(&mut self, len: usize, name_at: impl Fn(usize) -> Name<'a>) {
        if len <= LINEAR_SEARCH_MAX_ENTRIES {
            return;
        }
        if self.table.is_empty() {
            self.table
                .reserve(8 * LINEAR_SEARCH_MAX_ENTRIES, |(hash, _)| *hash);
        }
        for at in self.table.len()..len {
            let hash = self.hash(name_at(at));
            self.table
                .insert_unique(hash, (hash, at), |(hash, _)| *hash);
        }
    }

    /// Returns the position of `name` in the list that was last [noted](Self::catch_up).
    #[inline]
    pub fn find<'a>(
        &self,
        name: Name,
        len: usize,
        name_at: impl Fn(usize) -> Name<'a>,
    ) -> Option<usize> {
        if self.table.is_empty() {
            return (0..len).find(|at| name_at(*at) == name);
        }
        let hash = self.hash(name);
        let found = self
            .table
            .find(hash, |(other, at)| *other == hash && name_at(*at) == name);
        found.map(|(_, at)| *at)
    }

    #[inline]
    fn hash(&self, (tag, rest): Name) -> u64 {
        xxh3_64_with_seed(rest, self.seed.wrapping_add(u64::from(tag)))
    }
}
