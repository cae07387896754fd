//! Writes a memtable to the tables. Each key is written once, however often it has changed, and not at all if it came and went.
//!
//! | the key in the tables | its edits | it is written |
//! |---|---|---|
//! | any | whole, and small | packed |
//! | packed | small key, or a good part of it | packed again |
//! | packed | a few of a larger key | loose, so that later edits need not rewrite it |
//! | loose | not whole | loose: only the edited rows |
//!
//! Large keys stay loose because their elements are ordered by hash: a flush would rewrite a whole block for nearly every edit.
//!
//! All rows of a key go into one table, so a flush that is repeated after a crash finds the key either unchanged or done. The
//! exception is a key that a [copying compaction](super::moving) has split between two trees, which therefore stays loose.

use std::cmp::Ordering;
use std::io;
use std::sync::atomic::Ordering::Relaxed;

use ::fjall::{Error, Keyspace};
use bytes::Bytes;

use super::pack::{StoredElements, StoredHead, pack};
use super::reading::{TablesSnapshot, may_be_packed, packed_rows};
use super::stale::{FlushedBytes, Sampler};
use super::{Tables, encode_marker, manifest};
use crate::edits::{HEAD_NAME, key_of_row, row_of};
use crate::memtable::{Elements, Memtable, Row};
use crate::span::Span;
use crate::wal::FlushPosition;
use crate::{RESERVED_KEY, Space, StoreError};

/// The limit of a key's packed elements. Reading its head or one element reads them all.
const MAX_PACKED_BYTES: usize = if cfg!(test) { 900 } else { 16 << 10 };
/// A packed key up to this size is packed again after any change.
const ALWAYS_REPACKED_BYTES: usize = if cfg!(test) { 300 } else { 1 << 10 };
/// A larger one may be this many times the size of its edits.
const MAX_REPACKED_PER_EDITED_BYTE: usize = 4;

const ALL_NAMES: (&[u8], &[u8]) = (b"", b"");

/// Takes rows in order; `None` removes one.
pub(super) type RowSink<'a> = dyn FnMut(Bytes, Option<Bytes>) -> Result<(), Error> + 'a;

impl Tables {
    /// Flushes one keyspace of a memtable to tables. Also stores `marker`, the flushed WAL position, if given.
    pub(crate) fn ingest_space(
        &self,
        space: Space,
        memtable: &Memtable,
        marker: Option<FlushPosition>,
    ) -> Result<FlushedBytes, Error> {
        let (stored, marker) = (self.snapshot(), marker.map(encode_marker));
        let mut sampler = Sampler::new(memtable.range(space, b"", b"").estimate_row_count());
        let mut bytes = FlushedBytes::default();
        for (tree, from, to) in stored
            .cuts
            .ranges_by_tree(space, b"", b"")
            .into_iter()
            .flatten()
        {
            let span = Span::new(space, from, to);
            // Record the flushed WAL position only with the last key range, once all other rows are written.
            let marker = marker.clone().filter(|_| to.is_empty());
            ingest(self.tree(space, tree), marker, |table| {
                let mut write = |row: Bytes, value: Option<Bytes>| {
                    if !span.contains(&row) {
                        return Ok(());
                    }
                    bytes.written += (row.len() + value.as_ref().map_or(0, Bytes::len)) as u64;
                    bytes.replaced +=
                        sampler.weigh(|| self.bytes_of_stored_row(space, &row, value.is_none()));
                    table(row, value)
                };
                memtable
                    .entries(&span)
                    .try_for_each(|entry| match entry.elements() {
                        Some(edits) => KeyWriter {
                            tables: self,
                            stored: &stored,
                            entry: &entry,
                            edits,
                        }
                        .write(&mut write),
                        None => write(
                            entry.key_bytes(),
                            entry.value().map(|it| plain_value(space, entry.key(), it)),
                        ),
                    })
            })?;
        }
        Ok(bytes)
    }

    /// From now on, every key that is flushed is written loose.
    pub(crate) fn stop_packing(&self) {
        self.packs.store(false, Relaxed);
    }

    /// Returns whether the head row holds more than the head.
    pub(crate) fn is_packed(&self, head: &[u8]) -> Result<bool, StoreError> {
        let stored = self
            .snapshot()
            .get_head(self.trees_by_index(Space::Data), head)?;
        Ok(stored.is_some_and(|it| it.elements != StoredElements::Loose))
    }
}

fn plain_value(space: Space, row: &[u8], value: Bytes) -> Bytes {
    if !may_be_packed(space, row, &value) {
        return value;
    }
    StoredHead {
        head: value,
        elements: StoredElements::Loose,
    }
    .encode()
}

/// Writes a key whose elements were edited.
struct KeyWriter<'a> {
    tables: &'a Tables,
    stored: &'a TablesSnapshot,
    entry: &'a Row,
    edits: &'a Elements,
}

/// What the tables hold of a key.
#[derive(Default)]
struct StoredKey {
    head: Option<Bytes>,
    /// Its packed elements, unless the edits replace them.
    packed: Option<Bytes>,
    /// Whether the edits replace loose elements, which then need tombstones.
    replaces_loose: bool,
    is_lost: bool,
}

impl KeyWriter<'_> {
    fn write(&self, write: &mut RowSink) -> Result<(), Error> {
        let (row, mut stored) = (self.entry.key_bytes(), self.read_stored()?);
        let key = key_of_row(&row).unwrap_or_default();
        let unpacked = match &stored.packed {
            Some(packed) => packed_rows(
                &self.tables.damage,
                b"",
                &StoredElements::Packed(packed.clone()),
            ),
            None => Ok(Vec::new()),
        };
        let unpacked = unless_damaged(unpacked, &mut stored.is_lost)?;
        let replaced = if stored.replaces_loose {
            self.loose_elements(key)
        } else {
            Ok(Vec::new())
        };
        let replaced = unless_damaged(replaced, &mut stored.is_lost)?;
        let elements = || merge_rows(self.edits.range(ALL_NAMES, false), unpacked.iter().cloned());

        let changed = self.entry.change();
        let head = changed.clone().unwrap_or(stored.head.clone());
        let packed = head
            .as_ref()
            .and(self.max_packed_bytes(&stored))
            .and_then(|most| pack(elements(), most));
        let is_packed = packed.is_some();
        let state = match packed.filter(|it| !it.is_empty()) {
            Some(packed) => StoredElements::Packed(packed),
            None if stored.is_lost => StoredElements::Lost,
            None => StoredElements::Loose,
        };
        let is_all_known = self.edits.is_whole() || stored.packed.is_some();
        if changed.is_some() || is_all_known && head.is_some() {
            write(
                row.clone(),
                head.map(|head| {
                    StoredHead {
                        head,
                        elements: state,
                    }
                    .encode()
                }),
            )?;
        }
        let loose = (!is_packed).then(elements).into_iter().flatten();
        // If all elements are known, so are the rows that need a tombstone.
        let loose = loose.filter(|row| !is_all_known || row.value_slice().is_some());
        merge_rows(loose, replaced.into_iter())
            .try_for_each(|row| write(row_of(key, row.key()), row.value()))
    }

    fn read_stored(&self) -> Result<StoredKey, Error> {
        let (mut is_lost, is_whole) = (false, self.edits.is_whole());
        let found = self
            .stored
            .get_head(self.tables.trees_by_index(Space::Data), self.entry.key());
        let (head, elements) = unless_damaged(found, &mut is_lost)?
            .map(|it| (it.head, it.elements))
            .unzip();
        let may_have_loose = match &elements {
            Some(StoredElements::Packed(_)) => false,
            Some(_) => true,
            None => is_lost || self.edits.has_dropped_edits() || self.is_split(),
        };
        Ok(StoredKey {
            head,
            replaces_loose: is_whole && may_have_loose,
            is_lost: !is_whole && (is_lost || elements == Some(StoredElements::Lost)),
            packed: match elements {
                Some(StoredElements::Packed(packed)) if !is_whole => Some(packed),
                _ => None,
            },
        })
    }

    /// Returns a tombstone for each element that has a row in the tables.
    fn loose_elements(&self, key: &[u8]) -> Result<Vec<Row>, StoreError> {
        let (trees, first) = (
            self.tables.trees_by_index(Space::Data),
            row_of(key, &[HEAD_NAME, &[0]].concat()),
        );
        let rows = self
            .stored
            .stored_rows(trees, Space::Data, &first, &row_of(key, &[u8::MAX; 2]));
        let tombstone =
            |name: &[u8]| Row::new(Bytes::copy_from_slice(name), name.len() as u16, true);
        rows.map(|row| Ok(tombstone(&row?.0[key.len()..])))
            .collect()
    }

    /// Returns the size up to which the key is packed, or `None` if it must be loose.
    fn max_packed_bytes(&self, stored: &StoredKey) -> Option<usize> {
        if stored.is_lost || self.is_split() || !self.tables.packs.load(Relaxed) {
            return None;
        }
        if self.edits.is_whole() {
            return Some(MAX_PACKED_BYTES);
        }
        stored.packed.as_ref()?;
        let size = |row: Row| row.key().len() + row.value_slice().map_or(0, <[u8]>::len);
        let edited: usize = self.edits.range(ALL_NAMES, false).map(size).sum();
        Some((edited * MAX_REPACKED_PER_EDITED_BYTE).clamp(ALWAYS_REPACKED_BYTES, MAX_PACKED_BYTES))
    }

    fn is_split(&self) -> bool {
        let key = key_of_row(self.entry.key()).unwrap_or_default();
        self.stored.cuts.is_within(Space::Data, key)
    }
}

/// A damaged block must not keep the log from being flushed, or the node could never write again. The key is marked instead.
fn unless_damaged<T: Default>(read: Result<T, StoreError>, is_lost: &mut bool) -> Result<T, Error> {
    match read {
        Err(StoreError::Damaged(_)) => {
            *is_lost = true;
            Ok(T::default())
        }
        read => read.map_err(|error| Error::Io(io::Error::other(error))),
    }
}

/// Merges two sorted lists of rows. Of two with the same key, the newer one stays.
fn merge_rows(
    newer: impl Iterator<Item = Row>,
    older: impl Iterator<Item = Row>,
) -> impl Iterator<Item = Row> {
    let (mut newer, mut older) = (newer.peekable(), older.peekable());
    std::iter::from_fn(move || {
        let order = match (newer.peek(), older.peek()) {
            (Some(new), Some(old)) => new.key().cmp(old.key()),
            (Some(_), None) => Ordering::Less,
            (None, _) => Ordering::Greater,
        };
        let old = order.is_ge().then(|| older.next()).flatten();
        if order.is_le() { newer.next() } else { old }
    })
}

/// Bulk-loads the sorted rows that `fill` writes into an LSM tree. `reserved` is optional store metadata, written under
/// `RESERVED_KEY`.
pub(super) fn ingest(
    tree: &Keyspace,
    mut reserved: Option<Vec<u8>>,
    fill: impl FnOnce(&mut RowSink) -> Result<(), Error>,
) -> Result<(), Error> {
    let mut ingestion = None;
    let mut write = |row: Bytes, value: Option<Bytes>| {
        let is_first = ingestion.is_none();
        let ingestion = match &mut ingestion {
            Some(ingestion) => ingestion,
            None => {
                manifest::check_run_limit(tree)?;
                ingestion.insert(tree.start_ingestion()?)
            }
        };
        match value {
            Some(value) => ingestion.write(row, value),
            // Omit the tombstone if the tables do not contain the row. Never omit the first entry, so that the flush is not
            // empty: a flush that is repeated after a crash must still sync the manifest.
            None if !is_first && matches!(tree.contains_key(&row), Ok(false)) => Ok(()),
            None => ingestion.write_tombstone(row),
        }
    };
    let reserved_key = || Bytes::from_static(&RESERVED_KEY);
    fill(&mut |row, value| {
        if let Some(reserved) = reserved.take_if(|_| row[..] > RESERVED_KEY[..]) {
            write(reserved_key(), Some(reserved.into()))?;
        }
        write(row, value)
    })?;
    if let Some(reserved) = reserved {
        write(reserved_key(), Some(reserved.into()))?;
    }
    ingestion.map_or(Ok(()), |ingestion| ingestion.finish())
}
