//! Reads that merge the memtables, newest first, with the sorted tables.

use std::sync::Arc;

use bytes::Bytes;

use crate::disk_waits::DiskWaits;
use crate::memtable::{Memtable, RowCursor, Rows};
use crate::tables::FrozenTables;
use crate::wal::SealedSegment;
use crate::{KeyspaceSnapshot, RowIterator, RowResult, Space, StoreError};

/// The active and sealed memtables.
pub(super) struct Layers {
    /// The memtable of the WAL segment that is being written.
    pub(crate) active: Memtable,
    /// The id of the separate file of a large batch, if the active WAL segment starts with a reference to one.
    pub(crate) staged: Option<u64>,
    /// The memtables of sealed segments, oldest first.
    pub(crate) sealed: Vec<Arc<SealedSegment>>,
}

/// A snapshot of one keyspace across the memtables and tables.
pub(super) struct FrozenLayers {
    space: Space,
    /// Snapshots of the memtables, newest first.
    memtables: Vec<Memtable>,
    tables: FrozenTables,
    waits: Arc<DiskWaits>,
}

impl FrozenLayers {
    pub(crate) fn new(
        space: Space,
        layers: &Layers,
        tables: FrozenTables,
        waits: Arc<DiskWaits>,
    ) -> FrozenLayers {
        let memtables = layers.newest_first().map(|it| it.snapshot_keyspace(space));
        FrozenLayers {
            space,
            memtables: memtables.collect(),
            tables,
            waits,
        }
    }
}

impl KeyspaceSnapshot for FrozenLayers {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let mut memtables = self.memtables.iter();
        match memtables.find_map(|rows| rows.get(self.space, key)) {
            Some(row) => Ok(row.value()),
            None => self.waits.look_up(key, || self.tables.get(key)),
        }
    }

    fn iter_range(&self, from: &[u8], to: &[u8]) -> RowIterator {
        let memtables = self.memtables.iter();
        let layers = memtables.map(|rows| rows.range(self.space, from, to));
        self.waits
            .iterate(|| MergeIterator::new(layers.collect(), self.tables.rows(from, to)))
    }
}

impl Layers {
    /// Looks up a row in the memtables. Returns `Some(None)` for a tombstone.
    pub(crate) fn get(&self, space: Space, key: &[u8]) -> Option<Option<Bytes>> {
        let row = self.newest_first().find_map(|rows| rows.get(space, key));
        row.map(|row| row.value())
    }

    /// Returns an iterator over the range for each memtable, newest first.
    pub(crate) fn range(&self, space: Space, from: &[u8], to: &[u8]) -> Vec<Rows> {
        let ranges = self.newest_first().map(|rows| rows.range(space, from, to));
        ranges.collect()
    }

    fn newest_first(&self) -> impl Iterator<Item = &Memtable> {
        let sealed = self.sealed.iter().rev().map(|sealed| &*sealed.memtable);
        std::iter::once(&self.active).chain(sealed)
    }
}

/// Merges the memtables and tables in key order. The newest entry for a key wins.
pub(super) struct MergeIterator<L, I> {
    layers: Vec<L>,
    next: Option<RowResult>,
    stored: I,
}

impl<L: RowCursor, I: Iterator<Item = RowResult>> Iterator for MergeIterator<L, I> {
    type Item = RowResult;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            // `min_by` returns the first of equal keys, which comes from the newest memtable.
            let heads = self.layers.iter().filter_map(L::peek);
            let newest = heads.min_by(|a, b| L::order(a.key(), b.key())).cloned();
            let Some(row) = newest else {
                return self.next_table_row();
            };
            match &self.next {
                Some(Err(_)) => return self.next_table_row(),
                Some(Ok((key, _))) if L::order(key, row.key()).is_lt() => {
                    return self.next_table_row();
                }
                Some(Ok((key, _))) if key[..] == *row.key() => drop(self.next_table_row()),
                _ => {}
            }
            let alike = |rows: &&mut L| rows.peek().is_some_and(|other| other.key() == row.key());
            self.layers.iter_mut().filter(alike).for_each(L::advance);
            if let Some(value) = row.value() {
                return Some(Ok((row.key_bytes(), value)));
            }
        }
    }
}

impl<L: RowCursor, I: Iterator<Item = RowResult>> MergeIterator<L, I> {
    /// Merges the memtable cursors `layers`, given newest first, with the table rows `stored`.
    pub(crate) fn new(layers: Vec<L>, mut stored: I) -> Self {
        MergeIterator {
            layers,
            next: stored.next(),
            stored,
        }
    }

    fn next_table_row(&mut self) -> Option<RowResult> {
        std::mem::replace(&mut self.next, self.stored.next())
    }
}
