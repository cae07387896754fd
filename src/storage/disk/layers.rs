//! Reads that merge the memtables, newest first, with the sorted tables.

use std::cmp::Ordering;
use std::iter::Peekable;
use std::sync::Arc;

use bytes::Bytes;
use smallvec::SmallVec;

use crate::disk_waits::DiskWaits;
use crate::edits::split_element_row;
use crate::memtable::{Content, Elements, Memtable, Row, Rows, SpanRows};
use crate::pack::{PackedRun, StoredElements, StoredHead};
use crate::span::Span;
use crate::tables::FrozenTables;
use crate::wal::SealedSegment;
use crate::{EditList, KeyspaceSnapshot, RowIterator, RowResult, Space, StoreError, StoredKey};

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
            Some(value) => Ok(value),
            None => self.waits.look_up(key, || self.tables.get(key)),
        }
    }

    fn iter_range(&self, from: &[u8], to: &[u8]) -> RowIterator {
        let entries = UnflushedEntries::new(self.memtables.iter(), Span::new(self.space, from, to));
        self.waits
            .iterate(|| entries.over(|span| self.tables.rows(span)))
    }
}

impl Layers {
    /// Looks up a row in the memtables. Returns `Some(None)` for a tombstone.
    pub(crate) fn get(&self, space: Space, key: &[u8]) -> Option<Option<Bytes>> {
        self.newest_first().find_map(|rows| rows.get(space, key))
    }

    pub(crate) fn newest_first(&self) -> impl Iterator<Item = &Memtable> {
        let sealed = self.sealed.iter().rev().map(|sealed| &*sealed.memtable);
        std::iter::once(&self.active).chain(sealed)
    }
}

/// What the memtables hold of one key: its entries, newest first, up to one that makes the older ones irrelevant.
pub(super) struct UnflushedKey {
    entries: SmallVec<Row, 2>,
    /// The value of the head row, if a memtable has changed it.
    head: Option<Option<Bytes>>,
    /// Whether the elements in the tables are all replaced.
    is_whole: bool,
}

impl UnflushedKey {
    pub(crate) fn new<'a>(newest_first: impl Iterator<Item = &'a Memtable>, head: &[u8]) -> Self {
        let mut key = UnflushedKey {
            entries: SmallVec::new(),
            head: None,
            is_whole: false,
        };
        for entry in newest_first.filter_map(|it| it.entry_of_key(head)) {
            key.head = key.head.or_else(|| entry.change());
            if !key.is_whole {
                key.is_whole = entry.elements().is_none_or(Elements::is_whole);
                key.entries.push(entry.clone());
            }
        }
        key
    }

    /// Applies the entries to the head row in the tables.
    pub(crate) fn over(
        self,
        tables: impl FnOnce() -> Result<Option<StoredHead>, StoreError>,
    ) -> Result<Option<StoredKey>, StoreError> {
        let oldest_first = self.entries.iter().rev();
        let lists: Option<Vec<_>> = oldest_first
            .map(|it| it.elements()?.short_lists())
            .collect();
        let (head, stored) = match self.head {
            Some(None) => return Ok(None),
            Some(Some(head)) if self.is_whole || lists.is_none() => (head, None),
            // A damaged table must not keep a newer head row from being read.
            Some(Some(head)) => (head, tables().ok().flatten().map(|it| it.elements)),
            None => match tables()? {
                Some(StoredHead { head, elements }) => (head, Some(elements)),
                None => return Ok(None),
            },
        };
        let run = match stored {
            _ if self.is_whole => Some(Bytes::new()),
            Some(StoredElements::Packed(run)) => Some(run),
            _ => None,
        };
        let edit = |run: Bytes, list: &EditList| {
            let mut edited = Vec::new();
            list.put_edited_run(PackedRun::new(&run), &mut edited);
            edited.into()
        };
        let elements = lists.zip(run);
        let elements = elements.map(|(lists, run)| lists.into_iter().flatten().fold(run, edit));
        Ok(Some(StoredKey { head, elements }))
    }
}

/// A snapshot of what the memtables hold of a span.
pub(super) struct UnflushedEntries {
    span: Span,
    /// Newest first.
    layers: Vec<Rows>,
    needs_tables: bool,
}

impl UnflushedEntries {
    pub(crate) fn new<'a>(newest_first: impl Iterator<Item = &'a Memtable>, span: Span) -> Self {
        let (mut layers, mut needs_tables) = (Vec::new(), !span.is_empty());
        let only_elements_of = span
            .first_head()
            .filter(|head| span.is_within_one_key() && *head < span.from);
        for memtable in newest_first {
            if needs_tables {
                layers.push(memtable.entries(&span));
                let elements = only_elements_of
                    .as_ref()
                    .and_then(|head| memtable.elements(head));
                needs_tables = !elements.is_some_and(|it| it.is_whole());
            }
        }
        UnflushedEntries {
            span,
            layers,
            needs_tables,
        }
    }

    /// Merges the entries with the rows of the tables.
    pub(crate) fn over(self, tables: impl FnOnce(&Span) -> RowIterator) -> MergeIterator {
        let UnflushedEntries {
            span,
            layers,
            needs_tables,
        } = self;
        let flatten = |entries: Rows| entries.flatten_within(span.clone()).peekable();
        let mut stored = if needs_tables {
            tables(&span)
        } else {
            Box::new(std::iter::empty())
        };
        MergeIterator {
            layers: layers.into_iter().map(flatten).collect(),
            next: stored.next(),
            stored,
            span,
            whole: None,
        }
    }
}

/// Merges the memtables and tables in the order of a span. The newest entry for a row wins.
pub(super) struct MergeIterator {
    span: Span,
    /// Newest first.
    layers: Vec<Peekable<SpanRows>>,
    next: Option<RowResult>,
    stored: RowIterator,
    /// The last key that was met whole, and the newest layer that holds it so.
    whole: Option<(Bytes, usize)>,
}

impl Iterator for MergeIterator {
    type Item = RowResult;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let span = &self.span;
            let heads = self.layers.iter_mut().map(Peekable::peek).enumerate();
            // `min_by` returns the first of equal keys, which comes from the newest memtable.
            let newest = heads
                .filter_map(|(layer, row)| Some((layer, row?)))
                .min_by(|(_, a), (_, b)| order_of_rows(span, a, b));
            let against_stored = match (&self.next, newest) {
                (None, None) => return None,
                (Some(Err(_)), _) => return self.next_table_row(),
                (Some(Ok(_)), None) => Ordering::Greater,
                (Some(Ok((key, _))), Some((_, row))) => order_against(span, row, key),
                (None, Some(_)) => Ordering::Less,
            };
            let Some((layer, _)) = newest.filter(|_| against_stored.is_le()) else {
                match self.next_table_row() {
                    Some(Ok((key, _))) if self.is_hidden(&key, usize::MAX) => continue,
                    row => return row,
                }
            };
            let row = self.layers[layer].next()?;
            if against_stored.is_eq() {
                self.next_table_row();
            }
            for older in &mut self.layers[layer + 1..] {
                older.next_if(|other| other.key() == row.key());
            }
            if row.content() == Content::HidesOlderElements {
                self.whole = Some((row.key_bytes(), layer));
            } else if let Some(value) = row.value().filter(|_| !self.is_hidden(row.key(), layer)) {
                return Some(Ok((row.key_bytes(), value)));
            }
        }
    }
}

impl MergeIterator {
    fn next_table_row(&mut self) -> Option<RowResult> {
        std::mem::replace(&mut self.next, self.stored.next())
    }

    /// Returns whether `row` is an element of a key that is whole in a layer newer than `layer`.
    fn is_hidden(&self, row: &[u8], layer: usize) -> bool {
        self.whole.as_ref().is_some_and(|(key, newest)| {
            layer > *newest && row.starts_with(key) && split_element_row(row).is_some()
        })
    }
}

/// Compares a row of a memtable with a row key. The announcement of a whole key precedes the key's rows in either direction.
fn order_against(span: &Span, row: &Row, other: &[u8]) -> Ordering {
    let key = row.key();
    if row.content() == Content::HidesOlderElements
        && other.len() > key.len()
        && other.starts_with(key)
    {
        return Ordering::Less;
    }
    span.order(key, other)
}

fn order_of_rows(span: &Span, a: &Row, b: &Row) -> Ordering {
    match b.content() {
        Content::HidesOlderElements => order_against(span, b, a.key()).reverse(),
        _ => order_against(span, a, b.key()),
    }
}
