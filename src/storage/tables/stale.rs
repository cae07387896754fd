//! Estimates of how much of the tables is stale: rows that later ones have replaced or removed.
//!
//! A row's size is known only as it was written, and tables are compressed. So each space also keeps the ratio of the two.

use ::fjall::{AbstractTree, Error, Keyspace};

use super::super::capacity::DiskCapacity;
use super::super::memtable::{Memtable, Row, Rows};
use super::moving::second_name;
use super::{Space, Tables};
use crate::base::rng::Rng;

/// Stale bytes that are not worth a move, whatever their share.
const WORTHLESS: u64 = 1 << 20;
/// About so many rows of a memtable are looked up at least, if it has them.
const SAMPLES: usize = 64;
/// Of a large memtable one in so many rows is looked up.
const SAMPLE_EVERY: usize = 16;
/// A block of a table ends with the row that brings it to this size, before compression.
pub(super) const BLOCK_BYTES: u64 = 4096;

/// What is stale in one space.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Stale {
    /// Bytes of stale rows, before compression.
    bytes: u64,
    /// Bytes of the rows that were written into tables, before compression.
    written: u64,
    /// What those took on disk.
    stored: u64,
}

impl Stale {
    /// What the counts of the tables tell: each removal stands for an average row.
    pub fn of<'a>(trees: impl Iterator<Item = &'a Keyspace>) -> Stale {
        let (mut stale, mut removals, mut items) = (Stale::default(), 0, 0);
        for tree in trees {
            for table in tree.tree.current_version().iter_tables() {
                let table = &table.metadata;
                stale.written += table.file_size.max(table.data_block_count * BLOCK_BYTES);
                stale.stored += table.file_size;
                removals += table.tombstone_count;
                items += table.item_count;
            }
        }
        let rows = items.saturating_sub(removals);
        stale.bytes = stale.written / rows.max(1) * removals.min(rows);
        stale
    }

    /// A move begins, which leaves all that is stale behind.
    pub fn clear(&mut self) {
        self.bytes = 0;
    }

    /// A merge has made the tables smaller by `bytes`.
    pub fn shrink(&mut self, bytes: u64) {
        let before_compression = (bytes as f64 / self.ratio()) as u64;
        self.bytes = self.bytes.saturating_sub(before_compression);
    }

    fn ratio(&self) -> f64 {
        (self.stored.max(1) as f64 / self.written.max(1) as f64).min(1.0)
    }
}

impl Tables {
    /// Counts what the rows of a memtable make stale and what they take on disk, around their `ingestion`.
    pub(super) fn count_stale(
        &self,
        space: Space,
        memtable: &Memtable,
        ingestion: impl FnOnce() -> Result<(), Error>,
    ) -> Result<(), Error> {
        let rows = || memtable.range(space, b"", b"");
        let replaced = self.replaced_by(space, rows(), memtable.rows(space));
        let written = sample(rows(), memtable.rows(space), |row| {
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
        // None, if a merge has taken the new table already.
        if stored > 0 {
            stale.written = stale.written.saturating_add(written);
            stale.stored = stale.stored.saturating_add(stored);
        }
        Ok(())
    }

    /// Bytes in tables, before compression, that `count` rows replace or remove.
    pub fn replaced_by(&self, space: Space, rows: Rows, count: usize) -> u64 {
        sample(rows, count, |row| {
            let cuts = self.cuts.read();
            let size = self
                .tree(space, cuts.tree_of(space, row.key()))
                .size_of(row.key());
            size.ok()
                .flatten()
                .map_or(0, |size| u64::from(size) + row.key().len() as u64)
        })
    }

    /// Whether so much is stale, `more` included, that moving rows is worth its while: the less room there is, the sooner. In a
    /// store that is busy merging has a part in it as well.
    pub fn is_stale(&self, space: Space, more: u64, capacity: DiskCapacity, busy: bool) -> bool {
        if second_name(space).is_none() {
            return false;
        }
        let stale = *self.stale[space as usize].lock();
        let bytes = stale.bytes.saturating_add(more);
        // Merging gets rid of most of it by itself, and a move writes all that is left: much stale is no trouble where there is room.
        let enough = self.stored(space).min(capacity.free) / 4 * 3;
        let enough = if busy { enough } else { enough / 6 };
        if capacity.is_short() {
            // The stale rows may be just those that could not be compressed.
            bytes > enough.max(WORTHLESS / 4)
        } else {
            (bytes as f64 * stale.ratio()) as u64 > enough.max(WORTHLESS)
        }
    }

    /// The share of a space's tables that is not stale, from 0 to 1.
    pub(super) fn live_share(&self, space: Space) -> f64 {
        let stale = *self.stale[space as usize].lock();
        let on_disk = stale.bytes as f64 * stale.ratio();
        1.0 - (on_disk / self.stored(space).max(1) as f64).min(1.0)
    }

    fn stored(&self, space: Space) -> u64 {
        self.trees_of(space).map(Keyspace::disk_space).sum()
    }
}

/// The sum of `bytes` over `count` rows, estimated from some of them.
fn sample(rows: Rows, count: usize, bytes: impl Fn(Row) -> u64) -> u64 {
    let every = (count / SAMPLES).clamp(1, SAMPLE_EVERY);
    // Not at even distances: keys often have the same number of rows each, and only one kind of row would be seen.
    let mut rng = Rng::new(count as u64);
    let taken = rows.filter(|_| rng.below(every as u64) == 0);
    let some: u64 = taken.map(bytes).sum();
    some.saturating_mul(every as u64)
}
