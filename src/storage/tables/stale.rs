//! Estimates of the stale data in tables: rows that have been overwritten or deleted.
//!
//! Only a row's uncompressed size is known, so each keyspace also tracks its compression ratio.

use std::sync::atomic::Ordering::Relaxed;

use ::fjall::{AbstractTree, Error, Keyspace};

use super::super::capacity::DiskCapacity;
use super::super::memtable::{Content, Rows};
use super::super::span::Span;
use super::block_size::BLOCK_SIZES;
use super::blocks::decode_directory;
use super::moving::{MIN_FREE_BYTES_TO_COPY, uses_copying_compaction};
use super::{Space, Tables};
use crate::edits::{HEAD_NAME, row_of};
use crate::pack::StoredElements;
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
    /// Calls `ingestion`, which writes a memtable to sorted tables. Then updates the estimates of the compression ratio and of
    /// the bytes that overwritten or deleted rows occupy.
    pub(super) fn ingest_and_count_stale<T>(
        &self,
        space: Space,
        ingestion: impl FnOnce() -> Result<(FlushedBytes, T), Error>,
    ) -> Result<T, Error> {
        let before = self.db.seqno();
        let (FlushedBytes { written, replaced }, result) = ingestion()?;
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
        Ok(result)
    }

    /// Estimates the uncompressed bytes in tables that the `entries` of a memtable overwrite or delete.
    pub(crate) fn bytes_replaced_by(&self, space: Space, entries: impl Fn() -> Rows) -> u64 {
        let mut sampler = Sampler::new(entries().estimate_row_count());
        let rows = entries().flatten_within(Span::all(space));
        rows.map(|row| {
            sampler.weigh(|| match row.content() {
                Content::HidesOlderElements => self.bytes_of_blocks(row.key()),
                content => self.bytes_of_stored_row(space, row.key(), content == Content::Removed),
            })
        })
        .sum()
    }

    fn bytes_of_blocks(&self, key: &[u8]) -> u64 {
        let Ok(StoredElements::Blocks(raw)) = self.stored_elements(&row_of(key, HEAD_NAME)) else {
            return 0;
        };
        let directory = decode_directory(&raw).unwrap_or_default();
        directory.iter().map(|block| block.size as u64).sum()
    }

    /// Returns the bytes that become stale if `row` is overwritten or removed.
    pub(super) fn bytes_of_stored_row(&self, space: Space, row: &[u8], is_removed: bool) -> u64 {
        let cuts = self.cuts.read();
        let size = self.tree(space, cuts.tree_of(space, row)).size_of(row);
        // A tombstone repeats the key, and is dropped together with the row.
        let keys = row.len() as u64 * (1 + u64::from(is_removed));
        size.ok().flatten().map_or(0, |size| u64::from(size) + keys)
    }

    /// Returns whether the next step of a flush should wait for a copying compaction: more disk space is stale than free, or
    /// the step could take what the copy needs.
    pub(crate) fn awaits_reclaimed_space(&self, capacity: DiskCapacity) -> bool {
        let space = Space::Data;
        let stale = (1.0 - self.live_fraction(space)) * self.stored_bytes(space) as f64;
        let will_copy = || {
            self.is_worth_rewriting(space, 0, capacity, true)
                && self.has_space_to_copy(space, capacity)
        };
        let ample = (stale as u64).max(2 * self.disk_bytes_for_copy(space));
        (MIN_FREE_BYTES_TO_COPY..ample).contains(&capacity.free)
            && !self.has_met_damage.load(Relaxed)
            && (self.is_copying(space) || will_copy())
    }

    /// Returns whether an idle store would rewrite a keyspace after a flush that makes `more` of its bytes obsolete.
    pub(crate) fn would_reclaim(&self, space: Space, more: u64, capacity: DiskCapacity) -> bool {
        match space {
            Space::Clocks => more > MIN_STALE_BYTES.max(self.stored_bytes(space) / 2),
            _ => self.is_worth_rewriting(space, more, capacity, false),
        }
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
        // The estimate comes from samples. The tables' own counts are exact.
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
            .try_update(Relaxed, Relaxed, |lost| (lost > cost).then_some(0))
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

/// What a flush has written to a keyspace, before compression.
#[derive(Debug, Default)]
pub(crate) struct FlushedBytes {
    pub(super) written: u64,
    /// An estimate of the stored rows that it overwrote or deleted.
    pub(super) replaced: u64,
}

/// Estimates a sum over rows from a random sample. Keys often have the same number of rows each, so a fixed stride could hit only
/// one kind of row.
pub(super) struct Sampler {
    every: u64,
    rng: Rng,
}

impl Sampler {
    pub(super) fn new(row_count: usize) -> Sampler {
        let every = (row_count / MIN_SAMPLES)
            .clamp(1, SAMPLE_EVERY)
            .max(row_count / MAX_SAMPLES);
        Sampler {
            every: every as u64,
            rng: Rng::new(row_count as u64),
        }
    }

    /// Returns what the next row adds to the estimate. Calls `bytes` only for a row of the sample.
    pub(super) fn weigh(&mut self, bytes: impl FnOnce() -> u64) -> u64 {
        match self.rng.below(self.every) {
            0 => bytes().saturating_mul(self.every),
            _ => 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_memtable_is_estimated_from_a_bounded_number_of_rows() {
        let (mut sampler, mut reads) = (Sampler::new(100_000), 0);
        let weigh = |number: u64| {
            sampler.weigh(|| {
                reads += 1;
                number % 101
            })
        };
        let estimate: u64 = (0..100_000).map(weigh).sum();
        assert!(reads < 1_200, "{reads}");
        assert!(estimate.abs_diff(5_000_000) < 500_000, "{estimate}");
    }
}
