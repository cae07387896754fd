//! Decides how a flush writes a key whose elements were edited.
//!
//! | the key in the tables | its edits | it is written |
//! |---|---|---|
//! | any | whole | [packed](crate::pack): in its head row if it is small, and otherwise in [blocks](super::blocks) |
//! | packed | not whole | packed: only the blocks that have edits |
//! | loose | not whole | loose: only the edited rows |
//!
//! A key becomes loose if it outgrows its blocks, has long names, or keeps getting a few scattered edits: a block is rewritten for
//! each of those, where a row would do.
//!
//! All rows of a key go into one table, so a flush that is repeated after a crash finds the key either unchanged or done. The
//! exception is a key that a [copying compaction](super::moving) has split between two trees, which therefore becomes loose.

use std::io;
use std::sync::atomic::Ordering::Relaxed;

use ::fjall::Error;
use bytes::Bytes;

use super::Tables;
use super::blocks::{BlockEntry, END_OF_KEY, KeyPacker, PackedKey, block_row};
use super::reading::TablesSnapshot;
use super::write_back::RowSink;
use crate::edits::{HEAD_NAME, key_of_row, row_of};
use crate::memtable::{Elements, Row, merge_rows};
use crate::pack::{StoredElements, StoredHead};
use crate::{Space, StoreError};
use redynamo_base::rng::Rng;

/// A flush may rewrite this much of a packed key for any edit, since rows would take more disk space and more time to read.
const FREE_BYTES: usize = if cfg!(test) { 300 } else { 1 << 10 };
/// It may also rewrite this many times the size of the edits.
const FREE_BYTES_PER_EDITED_BYTE: usize = 4;
/// Writing and merging a row costs as much as this many packed bytes, besides its own.
const ROW_COST_BYTES: usize = if cfg!(test) { 75 } else { 300 };

pub(super) struct KeyWriter<'a> {
    tables: &'a Tables,
    snapshot: &'a TablesSnapshot,
    /// The prefix of the key's rows.
    key: &'a [u8],
    entry: &'a Row,
    edits: &'a Elements,
    /// The new value of the head row.
    head: Option<Bytes>,
    stored: StoredElements,
    /// Whether the edits replace loose elements, which then need tombstones.
    replaces_loose: bool,
}

impl<'a> KeyWriter<'a> {
    pub(super) fn new(
        tables: &'a Tables,
        snapshot: &'a TablesSnapshot,
        entry: &'a Row,
        edits: &'a Elements,
    ) -> Result<Self, Error> {
        let key = key_of_row(entry.key()).unwrap_or_default();
        let read = snapshot.get_head(tables.trees_by_index(Space::Data), entry.key());
        let (head, stored) = match unless_damaged(read)? {
            Some(found) => found.map(|it| (it.head, it.elements)).unzip(),
            None => (None, Some(StoredElements::Lost)),
        };
        let may_have_loose = match &stored {
            Some(stored) => !stored.is_packed(),
            None => edits.has_dropped_edits() || snapshot.cuts.is_within(Space::Data, key),
        };
        Ok(KeyWriter {
            tables,
            snapshot,
            key,
            entry,
            edits,
            head: entry.change().unwrap_or(head),
            stored: stored.unwrap_or_default(),
            replaces_loose: edits.is_whole() && may_have_loose,
        })
    }

    /// Without `chance`, a key stays packed if it can.
    pub(super) fn write(&self, chance: Option<&mut Rng>, write: &mut RowSink) -> Result<(), Error> {
        let mut is_lost = self.stored == StoredElements::Lost && !self.edits.is_whole();
        let directory = match &self.stored {
            StoredElements::Blocks(raw) => unless_lost(self.snapshot.directory(raw), &mut is_lost)?,
            _ => Vec::new(),
        };
        let mut replaced = Vec::from_iter(directory.iter().map(|it| it.number));
        replaced.sort_unstable();
        let mut removals = Vec::new();
        if self.replaces_loose {
            removals = unless_lost(self.removals_of_stored_rows(), &mut is_lost)?;
        }
        let directory = if self.edits.is_whole() {
            &[]
        } else {
            &directory[..]
        };
        let packed = if !is_lost && self.may_pack() {
            unless_damaged(self.pack(directory, chance))?.flatten()
        } else {
            None
        };
        if let Some(packed) = &packed {
            replaced.retain(|number| !packed.kept.contains(number));
        }
        removals.extend(replaced.into_iter().map(|number| block_row(number, None)));
        if let Some(packed) = packed {
            return self.write_rows(packed.elements, packed.written.into_iter(), removals, write);
        }

        let runs = self.readable_runs(directory, &mut is_lost)?;
        let unpack = |run: &Bytes| self.snapshot.unpack(b"", run).unwrap_or_default();
        let elements = merge_rows(self.edits.all(), runs.iter().flat_map(unpack), false);
        // If all elements are known, so are the rows that need a tombstone.
        let rows = elements.filter(|row| !self.is_all_known() || row.value_slice().is_some());
        let state = if is_lost {
            StoredElements::Lost
        } else {
            StoredElements::Loose
        };
        self.write_rows(state, rows, removals, write)
    }

    fn write_rows(
        &self,
        elements: StoredElements,
        rows: impl Iterator<Item = Row>,
        removals: Vec<Row>,
        write: &mut RowSink,
    ) -> Result<(), Error> {
        if self.entry.change().is_some() || self.is_all_known() && self.head.is_some() {
            let stored = |head| StoredHead { head, elements }.encode();
            write(self.entry.key_bytes(), self.head.clone().map(stored))?;
        }
        merge_rows(rows, removals.into_iter(), false)
            .try_for_each(|row| write(row_of(self.key, row.key()), row.value()))
    }

    fn is_all_known(&self) -> bool {
        self.edits.is_whole() || self.stored.is_packed()
    }

    fn may_pack(&self) -> bool {
        self.head.is_some()
            && self.is_all_known()
            && self.tables.packs.load(Relaxed)
            && !self.snapshot.cuts.is_within(Space::Data, self.key)
    }

    /// Returns the stored elements in the head row, unless the edits replace them.
    fn packed_in_head(&self) -> Option<&Bytes> {
        match &self.stored {
            StoredElements::Packed(packed) if !self.edits.is_whole() => Some(packed),
            _ => None,
        }
    }

    /// Applies the edits to the stored elements. Returns `None` if the key is to be loose.
    fn pack(
        &self,
        directory: &[BlockEntry],
        chance: Option<&mut Rng>,
    ) -> Result<Option<PackedKey>, StoreError> {
        if let Some(list) = self.edits.unedited_whole_list() {
            return Ok(PackedKey::of_list(self.key, list));
        }
        let (mut packer, mut edited) = (KeyPacker::default(), 0);
        let size = |row: &Row| row.key().len() + row.value_slice().map_or(0, <[u8]>::len);
        let mut edits = (self.edits.all())
            .inspect(|row| edited += size(row))
            .peekable();
        for at in 0..directory.len().max(1) {
            let end = directory.get(at + 1).map(|next| next.bound);
            let is_within = |edit: &Row| end.is_none_or(|end| edit.key() < end);
            let stored = match directory.get(at) {
                Some(block) if !edits.peek().is_some_and(is_within) => {
                    packer.keep(block, end.unwrap_or_default());
                    continue;
                }
                Some(block) => self.read_block(block)?,
                None => self.packed_in_head().cloned().unwrap_or_default(),
            };
            let own = std::iter::from_fn(|| edits.next_if(is_within));
            for row in merge_rows(own, self.snapshot.unpack(b"", &stored)?.into_iter(), false) {
                if let Some(value) = row.value_slice()
                    && packer.push(self.key, row.key(), value).is_none()
                {
                    return Ok(None);
                }
            }
        }
        drop(edits);
        // On average a key is unpacked once its rewrites have wasted what that costs. Chance needs no stored count, and keeps
        // keys that are edited alike from all being unpacked in one flush.
        let pays = |packed: &PackedKey| {
            let free = FREE_BYTES.max(edited * FREE_BYTES_PER_EDITED_BYTE);
            let wasted = packed.written_bytes.saturating_sub(free);
            let cost = 1 + packed.size + packed.element_count * ROW_COST_BYTES;
            chance.is_none_or(|rng| rng.below(cost as u64) >= wasted as u64)
        };
        Ok(packer.finish().filter(pays))
    }

    fn read_block(&self, block: &BlockEntry) -> Result<Bytes, StoreError> {
        let trees = self.tables.trees_by_index(Space::Data);
        self.snapshot.get_block(trees, self.key, block.number)
    }

    /// Returns the runs of packed elements that the edits do not replace, as far as they can be unpacked.
    fn readable_runs(
        &self,
        directory: &[BlockEntry],
        is_lost: &mut bool,
    ) -> Result<Vec<Bytes>, Error> {
        let blocks = directory.iter().map(|block| self.read_block(block));
        let runs = self.packed_in_head().cloned().map(Ok).into_iter();
        let checked = |run: Bytes| self.snapshot.unpack(b"", &run).map(|_| run);
        runs.chain(blocks)
            .map(|run| unless_lost(run.and_then(checked), is_lost))
            .collect()
    }

    /// Returns a tombstone for each row of the key in the tables, except its head row.
    fn removals_of_stored_rows(&self) -> Result<Vec<Row>, StoreError> {
        let first = row_of(self.key, &[HEAD_NAME, &[0]].concat());
        let rows = self.snapshot.stored_rows(
            self.tables.trees_by_index(Space::Data),
            Space::Data,
            &first,
            &row_of(self.key, END_OF_KEY),
        );
        let tombstone =
            |name: &[u8]| Row::new(Bytes::copy_from_slice(name), name.len() as u16, true);
        rows.map(|row| Ok(tombstone(&row?.0[self.key.len()..])))
            .collect()
    }
}

/// A damaged block must not keep the log from being flushed, or the node could never write again.
fn unless_damaged<T>(read: Result<T, StoreError>) -> Result<Option<T>, Error> {
    match read {
        Err(StoreError::Damaged(_)) => Ok(None),
        read => read
            .map(Some)
            .map_err(|error| Error::Io(io::Error::other(error))),
    }
}

/// Like [`unless_damaged`], and notes that the key must be marked.
fn unless_lost<T: Default>(read: Result<T, StoreError>, is_lost: &mut bool) -> Result<T, Error> {
    let read = unless_damaged(read)?;
    *is_lost |= read.is_none();
    Ok(read.unwrap_or_default())
}
