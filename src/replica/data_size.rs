//! The size of a region's data, which `max-data` bounds: its rows before compression.
//!
//! Unlike the file size, the data size drops as soon as a key is deleted, and is equal on all replicas. The size of elements that
//! a range tombstone hides is unknown until they are purged, so each is assumed to have the average size.

use crate::cache::row_cache::decode_into_scratch;
use redynamo_base::kind::{Kind, RowRole, RowTag};
use redynamo_causality::{Cell, CellRef, Payload};
use redynamo_model::{Fault, RowKey};

/// The approximate overhead of a version: its dot, timestamp and length fields.
const VERSION_BYTES: usize = 18;

/// The size totals of a region's rows, or a change in those totals.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct DataSize {
    /// Bytes of the visible head rows.
    head_bytes: i64,
    /// The number of visible element rows, according to the key summaries.
    visible_elements: i64,
    /// The number of stored element rows, including those that range tombstones hide.
    stored_elements: i64,
    /// Bytes of the stored element rows.
    element_bytes: i64,
}

impl DataSize {
    /// Returns the fields in the order in which a checkpoint stores them.
    pub(crate) fn to_array(self) -> [i64; 4] {
        [
            self.head_bytes,
            self.visible_elements,
            self.stored_elements,
            self.element_bytes,
        ]
    }

    pub(crate) fn from_array(
        [head_bytes, visible_elements, stored_elements, element_bytes]: [i64; 4],
    ) -> DataSize {
        DataSize {
            head_bytes,
            visible_elements,
            stored_elements,
            element_bytes,
        }
    }

    pub(crate) fn stored_element_count(&self) -> u64 {
        self.stored_elements.try_into().unwrap_or(0)
    }

    /// Accounts for a change in a head row's visible versions.
    #[inline]
    pub(crate) fn account_for_head_change(&mut self, row: &[u8], before: &Cell, after: &Cell) {
        let (old, new) = (element_count(before), element_count(after));
        self.head_bytes += row_bytes(row.len(), after, new) - row_bytes(row.len(), before, old);
        self.visible_elements += new - old;
    }

    /// Accounts for a change in an element row's stored versions, given its tag and the length of its row key.
    #[inline]
    pub(crate) fn account_for_element_change(
        &mut self,
        (tag, key_len): (RowTag, usize),
        before: CellRef,
        after: CellRef,
    ) {
        let copies = counted_copies(tag);
        self.element_bytes +=
            copies * (element_bytes(key_len, after) - element_bytes(key_len, before));
        self.stored_elements +=
            copies.min(1) * (i64::from(before.is_empty()) - i64::from(after.is_empty()));
    }

    /// Accounts for a stored element row that has not been counted.
    pub(crate) fn account_for_element(&mut self, row: &[u8], cell: &Cell) {
        if let Some((tag, _)) = RowKey::tag_and_element(row) {
            self.account_for_element_change((tag, row.len()), CellRef::Empty, cell.into());
        }
    }

    /// Accounts for the removal of an encoded row, whose `name` follows a key of `key_len` bytes.
    pub(crate) fn account_for_removal(
        &mut self,
        key_len: usize,
        name: &[u8],
        stored: &[u8],
    ) -> Result<(), Fault> {
        let copies = name
            .first()
            .and_then(|it| RowTag::of(*it))
            .map_or(0, counted_copies);
        let bytes = match CellRef::read(stored) {
            Some(cell) => element_bytes(key_len + name.len(), cell),
            None => row_bytes(key_len + name.len(), &decode_into_scratch(stored)?, 0),
        };
        self.element_bytes -= copies * bytes;
        self.stored_elements -= copies.min(1);
        Ok(())
    }

    #[inline]
    pub(crate) fn add(&mut self, change: &DataSize) {
        self.head_bytes += change.head_bytes;
        self.visible_elements += change.visible_elements;
        self.stored_elements += change.stored_elements;
        self.element_bytes += change.element_bytes;
    }

    /// Resets the size of the visible rows to zero. The totals of stored elements are kept, because they include rows that a
    /// range tombstone hides.
    pub(crate) fn reset_visible_row_totals(&mut self) {
        (self.head_bytes, self.visible_elements) = (0, 0);
    }

    /// Bytes of the visible rows.
    pub(crate) fn bytes(&self) -> u64 {
        self.estimate_bytes_with_elements(self.head_bytes, self.visible_elements)
    }

    /// Estimates the bytes of one key from its head row.
    pub(crate) fn estimate_key_bytes(&self, row: &[u8], head: &Cell) -> u64 {
        let elements = element_count(head);
        self.estimate_bytes_with_elements(row_bytes(row.len(), head, elements), elements)
    }

    fn estimate_bytes_with_elements(&self, head_bytes: i64, elements: i64) -> u64 {
        let all = i128::from(self.element_bytes) * i128::from(elements);
        let share = all.checked_div(self.stored_elements.into()).unwrap_or(0);
        u64::try_from(i128::from(head_bytes) + share).unwrap_or(0)
    }
}

/// Each member of a sorted set has an index row of about its own size.
fn counted_copies(tag: RowTag) -> i64 {
    match tag.role() {
        RowRole::Element | RowRole::Side => 1 + i64::from(tag.kind() == Some(Kind::Zset)),
        _ => 0,
    }
}

#[inline]
fn element_count(head: &Cell) -> i64 {
    head.summary().map_or(0, |summary| {
        summary.parts.iter().map(|part| part.rows as i64).sum()
    })
}

#[inline]
fn element_bytes(key_len: usize, cell: CellRef) -> i64 {
    match cell {
        CellRef::Empty => 0,
        CellRef::Plain(plain) => (key_len + VERSION_BYTES + plain.value.len()) as i64,
        CellRef::Decoded(cell) => row_bytes(key_len, cell, 0),
    }
}

/// Returns a row's size. Tombstones do not count, because eviction cannot remove them.
#[inline]
fn row_bytes(key_len: usize, cell: &Cell, elements: i64) -> i64 {
    let mut bytes = if elements > 0 { 2 * VERSION_BYTES } else { 0 };
    for version in cell.versions() {
        bytes += match &version.payload {
            Payload::Value(value) => VERSION_BYTES + value.data.len(),
            Payload::CounterTombstone(_) | Payload::RangeTombstone(_) => 0,
            _ => VERSION_BYTES,
        };
    }
    if bytes == 0 {
        0
    } else {
        (key_len + bytes) as i64
    }
}
