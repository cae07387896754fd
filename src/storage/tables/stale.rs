//! Estimates of the stale data in tables: rows that have been overwritten or deleted.
//!
//! Only a row's uncompressed size is known, so each keyspace also tracks its compression ratio.

use std::sync::atomic::Ordering::Relaxed;

use ::fjall::{AbstractTree, Error, Keyspace};

use super::super::capacity::DiskCapacity;
use super::super::memtable::{Memtable, Row, Rows};
use super::block_size::BLOCK_SIZES;
use super::moving::uses_copying_compaction;
use super::{Space, Tables};
use redynamo_base::rng::Rng;

/// The minimum bytes of overwritten or deleted rows for which rewriting a keyspace is worthwhile.
const MIN_STALE_BYTES: u64 = 1 << 20;
/// The approximate minimum number of rows sampled from a memtable.
const MIN_SAMPLES: usize = 64;
/// The sampling rate between the minimum and the maximum: one in this many rows.
const SAMPLE_EVERY: usize = 16;
/// The approximate maximum number of rows sampled. Each sample can load a table block, which then occupies the block cache.
const MAX_SAMPLES: usize = 1024;
/// The approximate number of bytes that compaction rewrites in a microsecond of CPU time.
const REWRITTEN_BYTES_PER_MICRO: u64 = 16;
/// Fewer tombstones than this do not slow a read enough to justify a compaction.
const MIN_TOMBSTONES_TO_COMPACT: u64 = 4096;

/// The estimate of overwritten and deleted data in one keyspace.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct StaleEstimate {
    /// The estimated bytes of overwritten and deleted rows, before compression.
    bytes: u64,
    /// Bytes of the rows that were written into tables, before compression.
    written: u64,
    /// Bytes of the rows that were written into tables, after compression.
    stored: u64,
}

impl StaleEstimate {
    /// Estimates stale data from table metadata, assuming that each tombstone deletes a row of average size.
    pub(crate) fn from_table_metadata<'a>(trees: impl Iterator<Item = &'a Keyspace>) -> Self {
        let (mut stale, mut removals, mut items) = (StaleEstimate::default(), 0, 0);
        for tree in trees {
            let block = u64::from(tree.config.data_block_size_policy[0]);
            for table in tree.tree.current_version().iter_tables() {
                let table = &table.metadata;
                // The last block may be nearly empty.
                let blocks =
                    table.data_block_count.saturating_sub(1) * block + u64::from(BLOCK_SIZES[0]);
                stale.written += table.file_size.max(blocks);
                stale.stored += table.file_size;
                removals += table.tombstone_count;
                items += table.item_count;
            }
        }
        let rows = items.saturating_sub(removals);
        stale.bytes = stale.written / rows.max(1) * removals.min(rows);
        stale
    }

    /// Resets the estimate of obsolete bytes when a full rewrite of the keyspace starts, since that drops all obsolete rows.
    pub(crate) fn clear(&mut self) {
        self.bytes = 0;
    }

    /// Lowers the estimate of obsolete data after a merge has freed `bytes` on disk.
    pub(crate) fn shrink(&mut self, bytes: u64) {
        let before_compression = (bytes as f64 / self.compression_ratio()) as u64;
        self.bytes = self.bytes.saturating_sub(before_compression);
    }

    fn compression_ratio(&self) -> f64 {
        (self.stored.max(1) as f64 / self.written.max(1) as f64).min(1.0)
    }
}

impl Tables {
    /// Calls `ingestion`, which writes `memtable` to sorted tables. Then updates the estimates of the compression ratio and of
    /// the bytes that overwritten or deleted rows occupy.
    pub(super) fn ingest_and_count_stale(
        &self,
        space: Space,
        memtable: &Memtable,
        ingestion: impl FnOnce() -> Result<(), Error>,
    ) -> Result<(), Error> {
        let rows = || memtable.range(space, b"", b"");
        let replaced = self.bytes_replaced_by(space, rows(), memtable.row_count(space));
        let written = estimate_by_sampling(rows(), memtable.row_count(space), |row| {
            (row.key().len() + row.value().map_or(0, |value| value.len())) as u64
        });
        let before = self.db.seqno();
        ingestion()?;
        let ingested = |tree: &Keyspace| -> u64 {
            let version = tree.tree.current_version();
            let tables = version.iter_tables();
            let new = tables.filter(|table| table.global_seqno() >= before);
            new.map(|table| table.metadata.file_size).sum()
        };
        let stored: u64 = self.trees_of(space).map(ingested).sum();
        let mut stale = self.stale[space as usize].lock();
        stale.bytes = stale.bytes.saturating_add(replaced);
        // Skip the compression ratio update if a merge has already consumed the new table, whose size then reads as 0.
        if stored > 0 {
            stale.written = stale.written.saturating_add(written);
            stale.stored = stale.stored.saturating_add(stored);
        }
        Ok(())
    }

    /// Estimates the uncompressed bytes in tables that `rows` overwrite or delete. `count` is the number of rows.
    pub(crate) fn bytes_replaced_by(&self, space: Space, rows: Rows, count: usize) -> u64 {
        estimate_by_sampling(rows, count, |row| {
            let cuts = self.cuts.read();
            let size = self
                .tree(space, cuts.tree_of(space, row.key()))
                .size_of(row.key());
            // A tombstone repeats the key, and is dropped together with the row.
            let keys = row.key().len() as u64 * (1 + u64::from(row.value().is_none()));
            size.ok().flatten().map_or(0, |size| u64::from(size) + keys)
        })
    }

    /// Returns whether a keyspace's obsolete bytes, plus `more` bytes, justify rewriting all its live rows. The threshold is
    /// lower with little free space, and higher in a `busy` store, where merges also reclaim space.
    pub(crate) fn is_worth_rewriting(
        &self,
        space: Space,
        more: u64,
        capacity: DiskCapacity,
        busy: bool,
    ) -> bool {
        if !uses_copying_compaction(space) {
            return false;
        }
        let stale = *self.stale[space as usize].lock();
        let bytes = stale.bytes.saturating_add(more);
        // Writes may be refused until the indexes shrink, and only a rewrite is sure to drop the entries of deleted rows.
        if !busy && bytes > self.index_limit / 4 && self.index_bytes() > self.index_limit / 8 * 7 {
            return true;
        }
        // Merges that run during a rewrite can lower the estimate twice for the same rows. The tables' own counts are exact.
        if !busy && self.is_mostly_deleted(space) {
            return true;
        }
        // The more disk space is free, the more obsolete data is allowed before a full compaction. Ordinary compactions drop most
        // of it anyway, and reclaiming the rest means rewriting all live rows.
        let enough = self.stored_bytes(space).min(capacity.free) / 4 * 3;
        let enough = if busy { enough } else { enough / 6 };
        if capacity.is_nearly_full() {
            // Disk space is low, so count stale rows at their uncompressed size: they may compress worse than the average row.
            bytes > enough.max(MIN_STALE_BYTES / 4)
        } else {
            (bytes as f64 * stale.compression_ratio()) as u64 > enough.max(MIN_STALE_BYTES)
        }
    }

    /// Returns whether reads have lost as much CPU time to tombstones as a rewrite of the keyspace would take. Waiting that long
    /// keeps the total cost within twice the minimum, however many such reads follow.
    pub(super) fn is_slowed_by_tombstones(&self, space: Space) -> bool {
        if space != Space::Data {
            return false;
        }
        if self.is_copying(space) || self.tombstone_count(space) < MIN_TOMBSTONES_TO_COMPACT {
            self.skipped_micros.store(0, Relaxed);
            return false;
        }
        let uncompressed =
            self.stored_bytes(space) as f64 / self.stale[space as usize].lock().compression_ratio();
        let cost = uncompressed as u64 / REWRITTEN_BYTES_PER_MICRO;
        self.skipped_micros
            .fetch_update(Relaxed, Relaxed, |lost| (lost > cost).then_some(0))
            .is_ok()
    }

    /// Returns whether there are tombstones for more than half of the rows in a keyspace's tables.
    pub(super) fn is_mostly_deleted(&self, space: Space) -> bool {
        let entries: usize = self.trees_of(space).map(Keyspace::approximate_len).sum();
        self.stored_bytes(space) > MIN_STALE_BYTES
            && self.tombstone_count(space) * 3 > entries as u64
    }

    pub(super) fn tombstone_count(&self, space: Space) -> u64 {
        self.trees_of(space)
            .map(|tree| tree.tree.tombstone_count())
            .sum()
    }

    /// Returns the estimated fraction of live data in a keyspace's tables.
    pub(super) fn live_fraction(&self, space: Space) -> f64 {
        let stale = *self.stale[space as usize].lock();
        let on_disk = stale.bytes as f64 * stale.compression_ratio();
        1.0 - (on_disk / self.stored_bytes(space).max(1) as f64).min(1.0)
    }

    fn stored_bytes(&self, space: Space) -> u64 {
        self.trees_of(space).map(Keyspace::disk_space).sum()
    }
}

/// Estimates the sum of `bytes` over `count` rows by sampling.
fn estimate_by_sampling(rows: Rows, count: usize, bytes: impl Fn(Row) -> u64) -> u64 {
    let every = (count / MIN_SAMPLES)
        .clamp(1, SAMPLE_EVERY)
        .max(count / MAX_SAMPLES);
    // Sample randomly: keys often have the same number of rows each, so a fixed stride could hit only one kind of row.
    let mut rng = Rng::new(count as u64);
    let taken = rows.filter(|_| rng.below(every as u64) == 0);
    let some: u64 = taken.map(bytes).sum();
    some.saturating_mul(every as u64)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::super::tests::{key, memtable};
    use super::*;

    #[test]
    fn a_large_memtable_is_estimated_from_a_bounded_number_of_rows() {
        let rows = (0..100_000).map(|n| (key(n), Some(vec![0; n as usize % 101])));
        let (memtable, reads) = (memtable(&rows.collect()), Cell::new(0));
        let estimate =
            estimate_by_sampling(memtable.range(Space::Data, b"", b""), 100_000, |row| {
                reads.set(reads.get() + 1);
                row.value().unwrap().len() as u64
            });
        assert!(reads.get() < 1_200, "{reads:?}");
        assert!(estimate.abs_diff(5_000_000) < 500_000, "{estimate}");
    }
}
