//! The memtable: a sorted index of the rows that are in the WAL but not yet in tables.
//!
//! Each [`Memtable`] belongs to one WAL segment. Rows are slices of the WAL frames, so nothing is copied, and memory is bounded
//! by the segment size even if one row is overwritten repeatedly.
//!
//! ```text
//! root ─▶ groups of up to 128 leaves ─▶ leaves of up to 32 rows; every node keeps an 8-byte abbreviation of each key
//! ```
//!
//! The memtable is a B+ tree of fixed height. A search reads three short integer arrays, and full keys only on ties: 0.2 to 0.4
//! µs among 500,000 rows, where an ordered map takes a dozen cache misses. Groups and leaves are reference-counted and copied on
//! write. A reader clones the group pointers of its range (hundreds for 500,000 rows), which gives it a cheap snapshot that never
//! blocks writers.
//!
//! In [`Space::Data`] the tree has one entry for each key: its head row, with the edits of its [`Elements`].
//!
//! Rows are sorted as they arrive rather than at flush time; otherwise every range scan would first have to sort a whole segment.
//! See `disk/sorting.rs`.

mod branch;
mod elements;
mod guide;
mod leaf;
mod row;
mod rows;

use std::hint::black_box;
use std::sync::Arc;

use bytes::Bytes;
use smallvec::SmallVec;

use super::Space;
use super::edits::{HEAD_NAME, row_of, split_element_row};
use super::span::Span;
use branch::{Branch, HasFirstKey};
pub(super) use elements::Elements;
use guide::SortedEntries;
use leaf::Leaf;
pub(super) use row::{Content, Row};
pub(super) use rows::{Rows, SpanRows, merge_rows};

/// The maximum number of leaves under one inner node of the B+ tree.
const GROUP_LEAVES: usize = 128;

/// The number of rows whose B+ tree leaves are prefetched together during a bulk insert.
const ROWS_PER_PREFETCH: usize = 16;

/// The rows of one WAL segment, sorted by keyspace and key.
#[derive(Debug, Default)]
pub(super) struct Memtable {
    spaces: [Index; Space::ALL.len()],
}

/// The B+ tree of one keyspace.
#[derive(Debug, Clone, Default)]
struct Index {
    groups: Branch<Group>,
    rows: usize,
}

/// An inner node whose children are leaves.
type Group = Branch<Leaf>;

impl Memtable {
    /// Inserts a row, a tombstone or an edit list.
    pub(crate) fn put(&mut self, space: Space, row: Row) {
        let row = if space == Space::Data {
            row.into_entry_of_key()
        } else {
            row
        };
        self.spaces[space as usize].put(row);
    }

    /// Inserts rows or tombstones in order. Prefetches their leaves in batches, since parallel memory loads cost little more than
    /// one and each insert would otherwise take three sequential cache misses.
    pub(crate) fn put_all(&mut self, rows: impl IntoIterator<Item = (Space, Row)>) {
        let mut rows = rows.into_iter();
        loop {
            let some: SmallVec<(Space, Row), ROWS_PER_PREFETCH> =
                rows.by_ref().take(ROWS_PER_PREFETCH).collect();
            if some.is_empty() {
                return;
            }
            if !self.are_in_same_leaf(&some) {
                self.prefetch_rows(&some);
            }
            some.into_iter()
                .for_each(|(space, row)| self.put(space, row));
        }
    }

    /// Returns whether the first and last row belong in the same leaf, in which case prefetching is unnecessary.
    fn are_in_same_leaf(&self, rows: &[(Space, Row)]) -> bool {
        let leaf =
            |(space, row): &(Space, Row)| self.index(*space).leaf(row.key()).map(Arc::as_ptr);
        match rows {
            [first, .., last] => leaf(first).is_some_and(|first| leaf(last) == Some(first)),
            _ => true,
        }
    }

    fn prefetch_rows(&self, rows: &[(Space, Row)]) {
        let leaves: SmallVec<(&Arc<Leaf>, &Row), ROWS_PER_PREFETCH> = rows
            .iter()
            .filter_map(|(space, row)| Some((self.index(*space).leaf(row.key())?, row)))
            .collect();
        // Load each leaf into the CPU cache, along with its `Arc` reference count, which is on a separate cache line.
        black_box(leaves.iter().fold(0, |seen, (leaf, _)| {
            seen ^ leaf.prefetch() ^ Arc::strong_count(leaf) as u64
        }));
        black_box(
            leaves
                .iter()
                .fold(0, |seen, (leaf, row)| seen ^ leaf.prefetch_row(row.key())),
        );
    }

    /// Looks up a row. `Some(None)` means that it was removed, and `None` that older memtables or the tables must be searched.
    pub(crate) fn get(&self, space: Space, row: &[u8]) -> Option<Option<Bytes>> {
        match split_element_row(row).filter(|_| space == Space::Data) {
            Some((key, name)) => self.elements(&row_of(key, HEAD_NAME))?.get(name),
            None => self.index(space).get(row)?.change(),
        }
    }

    /// Returns the edits of the elements of the key whose head row is `head`.
    pub(crate) fn elements(&self, head: &[u8]) -> Option<&Elements> {
        self.entry_of_key(head)?.elements()
    }

    pub(crate) fn entry_of_key(&self, head: &[u8]) -> Option<&Row> {
        self.index(Space::Data).get(head)
    }

    /// Returns a snapshot of the entries in `[from, to)`. An empty `to` means no upper bound.
    pub(crate) fn range(&self, space: Space, from: &[u8], to: &[u8]) -> Rows {
        self.index(space).range(from, to)
    }

    /// Returns a snapshot of the entries that have rows in `span`.
    pub(crate) fn entries(&self, span: &Span) -> Rows {
        let head = span.first_head();
        self.range(span.space, head.as_ref().unwrap_or(&span.from), &span.to)
    }

    /// Returns a snapshot of one keyspace.
    pub(crate) fn snapshot_keyspace(&self, space: Space) -> Memtable {
        let mut copy = Memtable::default();
        copy.spaces[space as usize] = self.spaces[space as usize].clone();
        copy
    }

    /// Returns the number of entries in a keyspace.
    pub(crate) fn row_count(&self, space: Space) -> usize {
        self.index(space).rows
    }

    fn index(&self, space: Space) -> &Index {
        &self.spaces[space as usize]
    }
}

impl Index {
    fn put(&mut self, row: Row) {
        let at = self.groups.seek(row.key());
        let Some(group) = self.groups.child_mut(at) else {
            self.groups
                .insert(0, Group::with_child(Leaf::with_row(row)));
            self.rows = 1;
            return;
        };
        let Some(place) = put_into(group, row) else {
            return;
        };
        let upper = (group.len() > GROUP_LEAVES).then(|| group.split());
        self.rows += 1;
        if place == 0 {
            self.groups.update_abbreviated_key(at);
        }
        if let Some(upper) = upper {
            self.groups.insert(at + 1, upper);
        }
    }

    fn get(&self, key: &[u8]) -> Option<&Row> {
        let leaf = self.leaf(key)?;
        leaf.row(leaf.search(key).ok()?)
    }

    /// Returns the leaf that contains, or would contain, `key`.
    fn leaf(&self, key: &[u8]) -> Option<&Arc<Leaf>> {
        let group = self.groups.child(self.groups.seek(key))?;
        group.child(group.seek(key))
    }

    fn range(&self, from: &[u8], to: &[u8]) -> Rows {
        let groups = self.groups.children().iter().skip(self.groups.seek(from));
        let within =
            |group: &&Arc<Group>| to.is_empty() || group.first_key().is_some_and(|key| key < to);
        Rows::new(groups.take_while(within).cloned().collect(), from, to)
    }
}

/// Inserts a row into a group of leaves. Returns `None` if it replaced a row with the same key, `Some(0)` if it became the
/// group's first row, and a positive number otherwise.
fn put_into(group: &mut Group, row: Row) -> Option<usize> {
    let at = group.seek(row.key());
    let leaf = group.child_mut(at)?;
    let place = match leaf.search(row.key()) {
        Ok(found) => {
            leaf.update(found, row);
            return None;
        }
        Err(place) => place,
    };
    let upper = leaf.put(place, row);
    if place == 0 {
        group.update_abbreviated_key(at);
    }
    if let Some(upper) = upper {
        group.insert(at + 1, upper);
    }
    Some(at + place)
}

#[cfg(test)]
mod tests;
