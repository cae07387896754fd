//! Forward and reverse iterators over a snapshot of a memtable range.

use std::cmp::Ordering;
use std::hint::black_box;
use std::sync::Arc;

use bytes::Bytes;

use super::guide::SortedEntries;
use super::{Content, Group, Row};
use crate::span::Span;

/// Rows in the order of a scan.
pub(crate) type SpanRows = Box<dyn Iterator<Item = Row> + Send>;

/// Merges two sorted lists of rows. Of two with the same key, the newer one stays.
pub(crate) fn merge_rows(
    newer: impl Iterator<Item = Row>,
    older: impl Iterator<Item = Row>,
    descends: bool,
) -> impl Iterator<Item = Row> {
    let (mut newer, mut older) = (newer.peekable(), older.peekable());
    std::iter::from_fn(move || {
        let order = match (newer.peek(), older.peek()) {
            (Some(new), Some(old)) if descends => old.key().cmp(new.key()),
            (Some(new), Some(old)) => new.key().cmp(old.key()),
            (Some(_), None) => Ordering::Less,
            (None, _) => Ordering::Greater,
        };
        let old = order.is_ge().then(|| older.next()).flatten();
        if order.is_le() { newer.next() } else { old }
    })
}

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

    /// Counts the entries, and the elements of those that have many.
    pub(crate) fn estimate_row_count(self) -> usize {
        self.map(|entry| 1 + entry.elements().map_or(0, |it| it.sorted_count()))
            .sum()
    }

    pub(super) fn in_direction(self, descends: bool) -> SpanRows {
        if descends {
            Box::new(self.into_descending())
        } else {
            Box::new(self)
        }
    }

    /// Returns the rows that these entries have in `span`, with their elements.
    pub(crate) fn flatten_within(self, span: Span) -> SpanRows {
        let mut entries = self.in_direction(span.descends);
        let mut of_key: SpanRows = Box::new(std::iter::empty());
        Box::new(std::iter::from_fn(move || {
            loop {
                if let Some(row) = of_key.next() {
                    return Some(row);
                }
                let entry = entries.next()?;
                if entry.elements().is_some() && !span.wants_only_heads {
                    of_key = rows_of_key(entry, &span);
                } else if has_own_row_in(&entry, &span) {
                    return Some(entry);
                }
            }
        }))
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

fn has_own_row_in(entry: &Row, span: &Span) -> bool {
    entry.content() != Content::Unchanged && entry.key() >= &span.from[..]
}

/// Returns the head row and the elements of an entry, as far as they lie in `span`.
fn rows_of_key(entry: Row, span: &Span) -> SpanRows {
    let key = entry
        .key_bytes()
        .slice(..entry.key().len().saturating_sub(1));
    let is_whole = entry.elements().is_some_and(|it| it.is_whole());
    let hiding = is_whole
        .then(|| Row::hiding_elements_of(key.clone()))
        .into_iter();
    let named = entry
        .elements()
        .map(|it| it.range(span.names_of(&key), span.descends));
    let elements = named
        .into_iter()
        .flatten()
        .map(move |row| row.under_key(&key));
    let head = has_own_row_in(&entry, span).then_some(entry);
    if span.descends {
        Box::new(hiding.chain(elements).chain(head))
    } else {
        Box::new(hiding.chain(head).chain(elements))
    }
}

impl Iterator for Rows {
    type Item = Row;

    fn next(&mut self) -> Option<Row> {
        let leaf = self.groups.get(self.group)?.child(self.leaf)?;
        if self.row == 0 {
            black_box(leaf.prefetch_keys());
        }
        let is_within = |row: &&Row| self.to.is_empty() || row.key() < &self.to[..];
        let row = leaf.row(self.row).filter(is_within)?.clone();
        self.row += 1;
        self.skip_exhausted_leaf();
        Some(row)
    }
}

impl Iterator for DescendingRows {
    type Item = Row;

    fn next(&mut self) -> Option<Row> {
        let leaf = self.groups.last()?.child(self.leaf)?;
        let row = leaf.row(self.left.checked_sub(1)?)?.clone();
        self.left -= 1;
        self.skip_exhausted_leaf();
        Some(row)
    }
}
