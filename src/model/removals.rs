//! The versions that a batch removes from a region without naming their rows. See rule 34 (batches).

use std::collections::BTreeMap;

use bytes::Bytes;

use super::RowKey;
use redynamo_base::sort::map_of;
use redynamo_base::wire::{Wire, wire};
use redynamo_causality::{Cell, Clock};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Removals {
    /// The range tombstones of the region.
    flushed: Clock,
    /// The range tombstones of keys, by head row. They outlast those in the rows, which a replica removes after its purge.
    keys: BTreeMap<Bytes, Clock>,
    /// After a comparison: the only versions that remain in the rows of earlier batches.
    pub survivors: Option<Clock>,
}

wire!(
    Removals,
    |it, out| {
        it.flushed.encode(out);
        Vec::from_iter(it.keys.clone()).encode(out);
        it.survivors.encode(out);
    },
    |reader| Removals {
        flushed: Wire::decode(reader)?,
        keys: map_of(Vec::<(Bytes, Clock)>::decode(reader)?),
        survivors: Wire::decode(reader)?,
    }
);

impl Removals {
    pub fn all_but(survivors: Clock) -> Removals {
        Removals {
            survivors: Some(survivors),
            ..Removals::default()
        }
    }

    /// Adds a range tombstone of the key with this head row, or of the region if `head` is empty.
    pub fn add_tombstone(&mut self, head: &[u8], tombstone: &Clock) {
        if head.is_empty() {
            return self.flushed.join(tombstone);
        }
        let key = self.keys.entry(Bytes::copy_from_slice(head));
        key.or_default().join(tombstone);
    }

    /// Adds the removals of the next batch.
    pub fn extend(&mut self, later: Removals) {
        // A comparison describes the whole region. It also undoes a tombstone that a node has lost in a power cut.
        if later.survivors.is_some() {
            *self = later;
            return;
        }
        self.flushed.join(&later.flushed);
        for (head, tombstone) in &later.keys {
            self.add_tombstone(head, tombstone);
        }
    }

    pub fn is_flush(&self) -> bool {
        !self.flushed.is_empty()
    }

    pub fn key_tombstones(&self) -> impl Iterator<Item = (&Bytes, &Clock)> {
        self.keys.iter()
    }

    pub fn approx_bytes(&self) -> usize {
        let clocks = self
            .keys
            .values()
            .chain([&self.flushed])
            .chain(&self.survivors);
        let intervals: usize = clocks.map(Clock::interval_count).sum();
        intervals * size_of::<(u64, u64)>() + self.keys.keys().map(Bytes::len).sum::<usize>()
    }

    /// Removes from a row the versions that the range tombstones hide.
    pub fn apply_tombstones(&self, row: &[u8], cell: &mut Cell) {
        let may_be_hidden = !self.keys.is_empty() && !RowKey::is_head(row);
        let head = may_be_hidden.then(|| RowKey::head_of(row)).flatten();
        let of_key = head.and_then(|head| self.keys.get(&head));
        cell.retain(|version| {
            !self.flushed.contains(version.dot)
                && !of_key.is_some_and(|it| it.contains(version.dot))
        });
    }

    /// Removes from a row of an earlier batch the versions that the comparison has not found.
    pub fn apply_comparison(&self, cell: &mut Cell) {
        if let Some(survivors) = &self.survivors {
            cell.retain(|version| survivors.contains(version.dot));
        }
    }
}
