//! Forward and reverse iterators over a snapshot of a memtable range.

use std::cmp::Ordering;
use std::sync::Arc;

use bytes::Bytes;

use super::guide::SortedEntries;
use super::{Group, Row};

/// An ascending iterator over a snapshot of a key range, including tombstones.
#[derive(Debug, Default)]
pub(crate) struct Rows {
    groups: Vec<Arc<Group>>,
    group: usize,
    leaf: usize,
    row: usize,
    to: Bytes,
}

impl Rows {
    /// Creates an iterator over `[from, to)`. The first of `groups` must be the one that would contain `from`.
    pub(super) fn new(groups: Vec<Arc<Group>>, from: &[u8], to: &[u8]) -> Rows {
        let leaf = groups.first().map_or(0, |group| group.seek(from));
        let first = groups.first().and_then(|group| group.child(leaf));
        let row = first.map_or(0, |leaf| leaf.lower_bound(from));
        let mut rows = Rows {
            groups,
            group: 0,
            leaf,
            row,
            to: Bytes::copy_from_slice(to),
        };
        rows.skip_exhausted_leaf();
        rows
    }

    fn skip_exhausted_leaf(&mut self) {
        let Some(group) = self.groups.get(self.group) else {
            return;
        };
        let leaf = group.child(self.leaf);
        if leaf.is_some_and(|leaf| self.row < leaf.len()) {
            return;
        }
        (self.leaf, self.row) = (self.leaf + 1, 0);
        if self.leaf >= group.len() {
            (self.group, self.leaf) = (self.group + 1, 0);
        }
    }

    /// Turns the range into a descending one.
    pub(crate) fn into_descending(self) -> DescendingRows {
        let Rows { mut groups, to, .. } = self;
        groups.drain(..self.group.min(groups.len()));
        let mut rows = DescendingRows {
            groups,
            first: (self.leaf, self.row),
            leaf: 0,
            left: 0,
        };
        rows.enter_last_group();
        if let Some(last) = rows.groups.last().filter(|_| !to.is_empty()) {
            rows.leaf = last.seek(&to);
            rows.left = last.child(rows.leaf).map_or(0, |it| it.lower_bound(&to));
        }
        rows.skip_exhausted_leaf();
        rows
    }
}

/// Like [`Rows`], in descending key order.
#[derive(Debug, Default)]
pub(crate) struct DescendingRows {
    groups: Vec<Arc<Group>>,
    /// The start of the range: (leaf index, row index) within the first inner node in `groups`.
    first: (usize, usize),
    /// The index of the current leaf in the last of `groups`.
    leaf: usize,
    /// The number of rows left to read in the current leaf.
    left: usize,
}

impl DescendingRows {
    fn skip_exhausted_leaf(&mut self) {
        while !self.groups.is_empty() {
            if self.groups.len() == 1 && (self.leaf, self.left) <= self.first {
                return self.groups.clear();
            }
            if self.left > 0 {
                return;
            }
            match self.leaf.checked_sub(1) {
                Some(leaf) => self.enter_leaf(leaf),
                None => {
                    self.groups.pop();
                    self.enter_last_group();
                }
            }
        }
    }

    /// Positions the iterator at the end of the last remaining group of B+ tree leaves.
    fn enter_last_group(&mut self) {
        let leaves = self.groups.last().map_or(0, |group| group.len());
        self.enter_leaf(leaves.saturating_sub(1));
    }

    fn enter_leaf(&mut self, leaf: usize) {
        let entered = self.groups.last().and_then(|group| group.child(leaf));
        self.leaf = leaf;
        self.left = entered.map_or(0, |leaf| leaf.len());
    }
}

impl Iterator for Rows {
    type Item = Row;

    fn next(&mut self) -> Option<Row> {
        let row = self.peek()?.clone();
        self.advance();
        Some(row)
    }
}

/// A position in a range of rows that moves in one direction.
pub(crate) trait RowCursor {
    /// Compares keys in the order in which the cursor returns them.
    fn order(a: &[u8], b: &[u8]) -> Ordering;
    fn peek(&self) -> Option<&Row>;
    fn advance(&mut self);
}

impl RowCursor for Rows {
    fn order(a: &[u8], b: &[u8]) -> Ordering {
        a.cmp(b)
    }

    fn peek(&self) -> Option<&Row> {
        let leaf = self.groups.get(self.group)?.child(self.leaf)?;
        let row = leaf.row(self.row)?;
        (self.to.is_empty() || row.key() < &self.to[..]).then_some(row)
    }

    fn advance(&mut self) {
        self.row += 1;
        self.skip_exhausted_leaf();
    }
}

impl RowCursor for DescendingRows {
    fn order(a: &[u8], b: &[u8]) -> Ordering {
        b.cmp(a)
    }

    fn peek(&self) -> Option<&Row> {
        let leaf = self.groups.last()?.child(self.leaf)?;
        leaf.row(self.left.checked_sub(1)?)
    }

    fn advance(&mut self) {
        self.left = self.left.saturating_sub(1);
        self.skip_exhausted_leaf();
    }
}
