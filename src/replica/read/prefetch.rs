//! Prefetching the rows of a multi-key command, a pipeline or a batch of changes into the processor's cache.
//!
//! A cold row costs several dependent memory loads: its row cache slot, its value and its Merkle leaf. Independent loads overlap,
//! so all rows are prefetched together before they are processed one by one.
//!
//! Prefetching keeps no results and waits for no lock, so rows may change before the command runs.
//!
//! Transparent huge pages are no substitute for prefetching: they save no CPU time, and use 15 % more memory.

use std::hint::black_box;

use bytes::Bytes;
use smallvec::SmallVec;

use super::RowReader;
use crate::cache::row_cache::PREFETCH_BATCH_ROWS;
use crate::region::merkle_leaf_of;
use redynamo_base::id::{Db, Region};
use redynamo_model::{Delta, RowKey};
use redynamo_ring::slot::Token;

impl RowReader<'_> {
    /// Prefetches the cached rows of keys that a command is about to use, and for a write their Merkle leaves.
    pub fn prefetch_keys<'k>(
        &self,
        db: Db,
        keys: impl IntoIterator<Item = &'k Bytes>,
        is_write: bool,
    ) {
        let mut keys = keys.into_iter().map(|key| (Token::of(key), &key[..]));
        loop {
            let some: SmallVec<_, PREFETCH_BATCH_ROWS> =
                keys.by_ref().take(PREFETCH_BATCH_ROWS).collect();
            if some.is_empty() {
                return;
            }
            self.prefetch_keys_with_tokens(db, &some, is_write);
        }
    }

    /// Like [`RowReader::prefetch_keys`], for keys whose tokens are known.
    pub fn prefetch_keys_with_tokens(&self, db: Db, keys: &[(Token, &[u8])], is_write: bool) {
        let mut row = Vec::with_capacity(128);
        for some in keys.chunks(PREFETCH_BATCH_ROWS) {
            let stats = self.row_cache.access_stats();
            let entries = some
                .iter()
                .map(|(_, key)| stats.prefetch_last_access_slot(db, key));
            black_box(entries.fold(0, |seen, entry| seen ^ entry));
            self.row_cache
                .prefetch_heads_into_cpu_cache(some.iter().map(|(token, key)| {
                    row.clear();
                    RowKey::put_head_with_token(db, *token, key, &mut row);
                    self.row_cache.hash(&row)
                }));
            if is_write {
                self.prefetch_merkle_leaves(some.iter().map(|(token, _)| (db, *token)));
            }
        }
    }

    /// Prefetches the first row of each delta that is about to be applied.
    pub fn prefetch_deltas<'d>(&self, deltas: impl Iterator<Item = &'d Delta> + Clone) {
        self.prefetch_rows(deltas.filter_map(|it| Some((it.region.db, &it.rows.first()?.0))));
    }

    /// Prefetches the keys of rows that are about to be written.
    pub fn prefetch_rows<'r>(&self, rows: impl Iterator<Item = (Db, &'r Bytes)> + Clone) {
        let hashes = rows
            .clone()
            .filter_map(|(_, row)| Some(self.row_cache.hash(RowKey::collection_prefix(row)?)));
        self.row_cache.prefetch_heads_into_cpu_cache(hashes);
        self.prefetch_merkle_leaves(
            rows.filter_map(|(db, row)| Some((db, RowKey::token_of(row)?))),
        );
    }

    /// Prefetches the Merkle hashes that a write to these keys updates.
    fn prefetch_merkle_leaves(&self, keys: impl Iterator<Item = (Db, Token)>) {
        let locked = |(db, token)| {
            let partition = self.partitions.of_token(token);
            let state = self.regions.try_lock_existing(Region { db, partition })?;
            Some((state, merkle_leaf_of(self.partitions, token)))
        };
        let states: SmallVec<_, PREFETCH_BATCH_ROWS> = keys.filter_map(locked).collect();
        let hashes = states
            .iter()
            .map(|(state, leaf)| state.tree.prefetch(*leaf));
        black_box(hashes.fold(0, |seen, hash| seen ^ hash));
    }
}
