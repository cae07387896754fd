//! The memtable: rows that are in the write-ahead log and not yet in sorted tables, in order.
//!
//! One [`Memtable`] belongs to one segment. A row is a slice of the frame that went to the write-ahead log: nothing is copied and
//! memory is bounded by the segment's size, also when one row is written again and again.
//!
//! ```text
//! groups ── up to 128 leaves each ── up to 32 rows each; at every level eight bytes of each key as a number
//! ```
//!
//! A B+ tree of fixed height, so that a search touches three short arrays of numbers and no key but those that begin
//! alike: 0.2 to 0.4 µs for one of half a million rows, where an ordered map of keys waits for memory a dozen times.
//! Groups and leaves are shared by reference count: a reader takes the groups of its range (hundreds, where a collection has
//! half a million rows) and reads them at leisure, and a writer that comes by meanwhile copies the group's list and the leaf.
//! So a range is one state of the rows, costs little more than what is read of it, and nobody waits for its end.
//!
//! Order does not wait for the flush, or any `SCAN`, sync or sweep would have to sort a whole segment first. See `disk/sorting.rs`.

mod branch;
mod guide;
mod leaf;
mod rows;

use std::hint::black_box;
use std::sync::Arc;

use bytes::Bytes;
use smallvec::SmallVec;

use super::Space;
use branch::{Begins, Branch};
use guide::Neighbours;
use leaf::Leaf;
pub(super) use rows::{RowCursor, Rows};

/// Most leaves of a group.
const GROUP_LEAVES: usize = 128;

/// Rows that are prefetched together.
const AT_ONCE: usize = 16;

/// A row set or removed: key and value behind each other, as in the write-ahead log.
#[derive(Debug, Clone)]
pub(super) struct Row {
    bytes: Bytes,
    key_len: u16,
    removed: bool,
}

/// The rows of one write-ahead log segment, sorted by space and key.
#[derive(Debug, Default)]
pub(super) struct Memtable {
    spaces: [Index; Space::ALL.len()],
}

/// The rows of one space.
#[derive(Debug, Clone, Default)]
struct Index {
    groups: Branch<Group>,
    rows: usize,
}

/// Neighbouring leaves.
type Group = Branch<Leaf>;

impl Row {
    /// A row whose first `key_len` bytes are its key.
    pub fn new(bytes: Bytes, key_len: u16, removed: bool) -> Row {
        Row {
            bytes,
            key_len,
            removed,
        }
    }

    /// Its key.
    pub fn key(&self) -> &[u8] {
        self.bytes
            .get(..usize::from(self.key_len))
            .unwrap_or_default()
    }

    /// Its key, sharing the frame's memory.
    pub fn key_bytes(&self) -> Bytes {
        self.bytes
            .slice(..usize::from(self.key_len).min(self.bytes.len()))
    }

    /// Its value, sharing the frame's memory; none if the row is removed.
    pub fn value(&self) -> Option<Bytes> {
        (!self.removed).then(|| {
            self.bytes
                .slice(usize::from(self.key_len).min(self.bytes.len())..)
        })
    }
}

impl Memtable {
    /// Sets or removes a row.
    pub fn put(&mut self, space: Space, row: Row) {
        if let Some(index) = self.spaces.get_mut(space as usize) {
            index.put(row);
        }
    }

    /// Sets or removes rows, in order. Prefetches the neighbours of all rows first: parallel memory
    /// loads cost little more than one, and each row alone would wait for three in sequence.
    pub fn put_all(&mut self, rows: impl IntoIterator<Item = (Space, Row)>) {
        let mut rows = rows.into_iter();
        loop {
            let some: SmallVec<[(Space, Row); AT_ONCE]> = rows.by_ref().take(AT_ONCE).collect();
            if some.is_empty() {
                return;
            }
            if !self.lie_together(&some) {
                self.look_at(&some);
            }
            some.into_iter()
                .for_each(|(space, row)| self.put(space, row));
        }
    }

    /// Whether the first and the last are of one leaf, as neighbours in a collection are: then one look is enough.
    fn lie_together(&self, rows: &[(Space, Row)]) -> bool {
        let leaf =
            |(space, row): &(Space, Row)| self.index(*space)?.leaf(row.key()).map(Arc::as_ptr);
        rows.len() < 2
            || rows
                .first()
                .and_then(leaf)
                .is_some_and(|first| rows.last().and_then(leaf) == Some(first))
    }

    fn look_at(&self, rows: &[(Space, Row)]) {
        let leaves: SmallVec<[(&Arc<Leaf>, &Row); AT_ONCE]> = rows
            .iter()
            .filter_map(|(space, row)| Some((self.index(*space)?.leaf(row.key())?, row)))
            .collect();
        // Whether a reader shares it stands on a line of its own.
        black_box(leaves.iter().fold(0, |seen, (leaf, _)| {
            seen ^ leaf.touch() ^ Arc::strong_count(leaf) as u64
        }));
        black_box(
            leaves
                .iter()
                .fold(0, |seen, (leaf, row)| seen ^ leaf.touch_row(row.key())),
        );
    }

    /// What is known of a row; none if another memtable or the tables have to be asked.
    pub fn get(&self, space: Space, key: &[u8]) -> Option<&Row> {
        self.index(space)?.get(key)
    }

    /// The rows of `[from, to)` as they are now; an empty `to` means no upper end.
    pub fn range(&self, space: Space, from: &[u8], to: &[u8]) -> Rows {
        self.index(space)
            .map_or_else(Rows::default, |index| index.range(from, to))
    }

    /// The rows of one space as they are now, whatever is written later.
    pub fn copy_of(&self, space: Space) -> Memtable {
        let mut copy = Memtable::default();
        copy.spaces[space as usize] = self.spaces[space as usize].clone();
        copy
    }

    /// How many rows it has of a space.
    pub fn rows(&self, space: Space) -> usize {
        self.index(space).map_or(0, |index| index.rows)
    }

    fn index(&self, space: Space) -> Option<&Index> {
        self.spaces.get(space as usize)
    }
}

impl Index {
    fn put(&mut self, row: Row) {
        let at = self.groups.seek(row.key());
        let Some(group) = self.groups.part_mut(at) else {
            self.groups.insert(0, Group::of(Leaf::of(row)));
            self.rows = 1;
            return;
        };
        let Some(place) = put_into(group, row) else {
            return;
        };
        let upper = (group.len() > GROUP_LEAVES).then(|| group.split());
        self.rows += 1;
        if place == 0 {
            self.groups.note_first(at);
        }
        if let Some(upper) = upper {
            self.groups.insert(at + 1, upper);
        }
    }

    fn get(&self, key: &[u8]) -> Option<&Row> {
        let leaf = self.leaf(key)?;
        leaf.row(leaf.search(key).ok()?)
    }

    /// The leaf in which `key` is, or would be.
    fn leaf(&self, key: &[u8]) -> Option<&Arc<Leaf>> {
        let group = self.groups.part(self.groups.seek(key))?;
        group.part(group.seek(key))
    }

    fn range(&self, from: &[u8], to: &[u8]) -> Rows {
        let groups = self.groups.parts().iter().skip(self.groups.seek(from));
        let within =
            |group: &&Arc<Group>| to.is_empty() || group.first().is_some_and(|key| key < to);
        Rows::new(groups.take_while(within).cloned().collect(), from, to)
    }
}

/// Puts a row into a group. If it is new: where it is in its leaf, and 0 only if it is the first of the group.
fn put_into(group: &mut Group, row: Row) -> Option<usize> {
    let at = group.seek(row.key());
    let leaf = group.part_mut(at)?;
    let place = match leaf.search(row.key()) {
        Ok(found) => {
            leaf.replace(found, row);
            return None;
        }
        Err(place) => place,
    };
    let upper = leaf.put(place, row);
    if place == 0 {
        group.note_first(at);
    }
    if let Some(upper) = upper {
        group.insert(at + 1, upper);
    }
    Some(at + place)
}

#[cfg(test)]
mod tests;
