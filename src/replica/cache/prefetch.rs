//! Prefetching the rows of a multi-key command into the processor's cache.
//!
//! A cold row costs a dozen dependent memory loads: its place in the row cache, its entry, cell,
//! value and Merkle leaf. Independent loads overlap, so all rows of such a command are touched
//! together before it is evaluated key by key.
//!
//! Nothing is decided here and nothing kept: rows may change between the look and the command. No lock is waited for.
//!
//! Transparent huge pages do not help here: they take the same CPU and 15 % more memory.

use std::hint::black_box;

use bytes::Bytes;
use smallvec::SmallVec;

use super::row_cache::AT_ONCE;
use crate::base::id::{Db, Region};
use crate::model::RowKey;
use crate::replica::Replica;
use crate::replica::region::leaf_of;
use crate::ring::slot::Token;

/// A row by what its places are found by.
struct Sought {
    hash: u128,
    token: Token,
}

impl Replica {
    /// Prefetches the cached rows and Merkle leaves of keys that a command is about to use.
    pub fn look_at<'k>(&self, db: Db, keys: impl IntoIterator<Item = &'k Bytes>) {
        let mut scratch = Vec::with_capacity(128);
        let mut rows = keys
            .into_iter()
            .map(|key| self.sought(db, key, &mut scratch));
        loop {
            let some: SmallVec<[Sought; AT_ONCE]> = rows.by_ref().take(AT_ONCE).collect();
            if some.is_empty() {
                return;
            }
            self.row_cache
                .look_at(some.iter().map(|sought| sought.hash));
            self.look_at_trees(db, &some);
        }
    }

    fn sought(&self, db: Db, key: &[u8], row: &mut Vec<u8>) -> Sought {
        let token = Token::of(key);
        row.clear();
        RowKey::put_head_at(db, token, key, row);
        Sought {
            hash: self.row_cache.hash(row),
            token,
        }
    }

    /// Prefetches the Merkle hashes that a change of these rows toggles.
    fn look_at_trees(&self, db: Db, rows: &[Sought]) {
        let locked = |sought: &Sought| {
            let region = Region {
                db,
                partition: self.partitions.of_token(sought.token),
            };
            let state = self.regions.peek(region)?;
            Some((state, leaf_of(self.partitions, sought.token)))
        };
        let states: SmallVec<[_; AT_ONCE]> = rows.iter().filter_map(locked).collect();
        black_box(
            states
                .iter()
                .fold(0, |seen, (state, leaf)| seen ^ state.tree.touch(*leaf)),
        );
    }
}
