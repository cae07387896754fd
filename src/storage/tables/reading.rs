//! Reads rows from a snapshot of the tables, and unpacks the keys that are [packed](crate::pack).

use std::sync::Arc;

use ::fjall::{Keyspace, Readable, Snapshot};
use bytes::Bytes;

use super::block_size::{TREES, detach_from_block};
use super::blocks::{
    BlockEntry, END_OF_KEY, block_name, blocks_within, decode_directory, is_block_row,
};
use super::moving::TreeSplits;
use super::{bounds, read_error};
use crate::edits::{HEAD_NAME, key_of_row, row_of, split_element_row};
use crate::memtable::Row;
use crate::pack::{StoredElements, StoredHead, find_packed, unpack};
use crate::span::Span;
use crate::{Damage, DamagedPart, RESERVED_KEY, RowIterator, RowResult, Space, StoreError};
use redynamo_base::codec::Decoded;
use redynamo_model::RowKey;
use redynamo_model::row::next_row_key;

/// A scan passes the blocks of a key with a seek if their directory is longer than this. It takes about as long as reading five.
const SKIPPED_DIRECTORY_BYTES: usize = if cfg!(test) { 25 } else { 40 };

/// A snapshot of all tables.
#[derive(Clone)]
pub(crate) struct TablesSnapshot {
    pub(super) snapshot: Snapshot,
    pub(super) cuts: Arc<TreeSplits>,
    pub(super) damage: Arc<Damage>,
}

/// A snapshot of the tables of one keyspace.
#[derive(Clone)]
pub(crate) struct FrozenTables {
    pub(super) moment: TablesSnapshot,
    pub(super) trees: [Keyspace; TREES],
    pub(super) space: Space,
}

impl FrozenTables {
    pub(crate) fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.moment.get(self.trees.each_ref(), self.space, key)
    }

    pub(crate) fn rows(&self, span: &Span) -> RowIterator {
        self.moment.rows(self.trees.each_ref(), span)
    }

    /// Returns the rows of `span` that begin in it, with their packed elements.
    fn unpack_all(self, span: Span) -> impl Iterator<Item = RowResult> {
        let seek = |this: &Self, from: &[u8], to: &[u8]| {
            (this.moment).stored_rows(this.trees.each_ref(), this.space, from, to)
        };
        let mut stored = seek(&self, &span.from, &span.to);
        let mut of_key: RowIterator = Box::new(std::iter::empty());
        std::iter::from_fn(move || {
            loop {
                if let Some(row) = of_key.next() {
                    return Some(row);
                }
                let next = if span.descends {
                    stored.next_back()
                } else {
                    stored.next()
                };
                let (row, head) = match next? {
                    Ok((row, _)) if span.space == Space::Data && is_block_row(&row) => continue,
                    Ok((row, value)) if may_be_packed(span.space, &row, &value) => {
                        (row, checked(&self.moment.damage, StoredHead::decode(value)))
                    }
                    plain => return Some(plain),
                };
                if let Ok(StoredHead {
                    elements: StoredElements::Blocks(directory),
                    ..
                }) = &head
                    && directory.len() > SKIPPED_DIRECTORY_BYTES
                    && !span.descends
                {
                    stored = seek(&self, &end_of_key(&row), &span.to);
                }
                match head {
                    Ok(head) if !span.wants_only_heads => {
                        of_key = (self.moment).rows_of_key(self.trees.each_ref(), row, head, &span)
                    }
                    _ => return Some(head.map(|it| (row, it.head))),
                }
            }
        })
    }
}

type Trees<'a> = [&'a Keyspace; TREES];

impl TablesSnapshot {
    pub(super) fn get(
        &self,
        trees: Trees,
        space: Space,
        row: &[u8],
    ) -> Result<Option<Bytes>, StoreError> {
        let Some((key, name)) = split_element_row(row).filter(|_| space == Space::Data) else {
            return without_elements(
                &self.damage,
                space,
                row,
                self.get_stored(trees, space, row)?,
            );
        };
        if let Some(loose) = self.get_stored(trees, space, row)? {
            return Ok((!is_block_row(row)).then_some(loose));
        }
        let Some(head) = self.get_head(trees, &row_of(key, HEAD_NAME))? else {
            return Ok(None);
        };
        let packed = match head.elements {
            StoredElements::Loose => return Ok(None),
            StoredElements::Lost => return Err(lost_elements(&self.damage)),
            StoredElements::Packed(packed) => packed,
            StoredElements::Blocks(directory) => {
                let directory = self.directory(&directory)?;
                match blocks_within(&directory, (name, &next_row_key(name))).first() {
                    Some(block) => self.get_block(trees, key, block.number)?,
                    None => return Ok(None),
                }
            }
        };
        checked(&self.damage, find_packed(&packed, name))
    }

    pub(super) fn directory<'a>(&self, raw: &'a [u8]) -> Result<Vec<BlockEntry<'a>>, StoreError> {
        checked(&self.damage, decode_directory(raw))
    }

    pub(super) fn get_block(
        &self,
        trees: Trees,
        key: &[u8],
        number: u16,
    ) -> Result<Bytes, StoreError> {
        self.get_stored(trees, Space::Data, &row_of(key, &block_name(number)))?
            .ok_or_else(|| lost_elements(&self.damage))
    }

    pub(super) fn unpack(&self, key: &[u8], packed: &[u8]) -> Result<Vec<Row>, StoreError> {
        checked(&self.damage, unpack(key, packed))
    }

    fn get_stored(
        &self,
        trees: Trees,
        space: Space,
        row: &[u8],
    ) -> Result<Option<Bytes>, StoreError> {
        let tree = self.cuts.tree_of(space, row);
        let value = self.snapshot.get(trees[tree], row);
        let value = value.map_err(|error| read_error(&self.damage, &error))?;
        Ok(value.map(|value| detach_from_block(tree, value)))
    }

    pub(super) fn get_head(
        &self,
        trees: Trees,
        head: &[u8],
    ) -> Result<Option<StoredHead>, StoreError> {
        decode_head(&self.damage, self.get_stored(trees, Space::Data, head)?)
    }

    pub(super) fn frozen(&self, trees: Trees, space: Space) -> FrozenTables {
        FrozenTables {
            moment: self.clone(),
            trees: trees.map(Keyspace::clone),
            space,
        }
    }

    pub(super) fn rows(&self, trees: Trees, span: &Span) -> RowIterator {
        // A lookup finds the key within which the span begins. If that is packed and the span ends within it, no seek is needed.
        let (mut rest, is_within) = (span.clone(), span.is_within_one_key());
        let mut first_key: RowIterator = Box::new(std::iter::empty());
        let first_head = span.first_head().filter(|_| !span.wants_only_heads);
        if let Some(row) = first_head.filter(|row| is_within || *row < span.from) {
            match self.get_head(trees, &row) {
                Err(error) => return Box::new(std::iter::once(Err(error))),
                Ok(Some(head)) if head.elements.is_packed() => {
                    rest.from = end_of_key(&row).max(rest.from);
                    first_key = self.rows_of_key(trees, row, head, span);
                    if is_within {
                        return first_key;
                    }
                }
                Ok(Some(head)) if row < span.from => {
                    first_key = self.rows_of_key(trees, row, head, span)
                }
                Ok(_) => {}
            }
        }
        let rest = self.frozen(trees, span.space).unpack_all(rest);
        if span.descends {
            Box::new(rest.chain(first_key))
        } else {
            Box::new(first_key.chain(rest))
        }
    }

    /// Returns the head row and the packed elements of a key, as far as they lie in `span` and in its order. Blocks are read as the
    /// scan reaches them.
    fn rows_of_key(&self, trees: Trees, row: Bytes, head: StoredHead, span: &Span) -> RowIterator {
        let key = row.slice(..row.len() - HEAD_NAME.len());
        let failed = |error| -> RowIterator { Box::new(std::iter::once(Err(error))) };
        let elements: RowIterator = match &head.elements {
            StoredElements::Loose => Box::new(std::iter::empty()),
            StoredElements::Lost => failed(lost_elements(&self.damage)),
            StoredElements::Packed(packed) => {
                Box::new(rows_within(self.unpack(&key, packed), span).into_iter())
            }
            StoredElements::Blocks(raw) => self.directory(raw).map_or_else(failed, |directory| {
                let blocks = blocks_within(&directory, span.names_of(&key));
                let mut numbers = Vec::from_iter(blocks.iter().map(|it| it.number));
                if span.descends {
                    numbers.reverse();
                }
                let (tables, span) = (self.frozen(trees, span.space), span.clone());
                Box::new(numbers.into_iter().flat_map(move |number| {
                    let FrozenTables { moment, trees, .. } = &tables;
                    let block = moment.get_block(trees.each_ref(), &key, number);
                    rows_within(block.and_then(|it| moment.unpack(&key, &it)), &span)
                }))
            }),
        };
        let head = span.contains(&row).then_some(Ok((row, head.head)));
        if span.descends {
            Box::new(elements.chain(head))
        } else {
            Box::new(head.into_iter().chain(elements))
        }
    }

    /// Returns the rows of `[from, to)` as they are stored. An empty `to` means no upper bound.
    pub(super) fn stored_rows(
        &self,
        trees: Trees,
        space: Space,
        from: &[u8],
        to: &[u8],
    ) -> impl DoubleEndedIterator<Item = RowResult> + use<> {
        let [before, behind] = self.cuts.ranges_by_tree(space, from, to).map(|part| {
            let (tree, from, to) = part?;
            let bounds = bounds(from, to)?;
            let rows = self.snapshot.range::<&[u8], _>(trees[tree], bounds);
            Some(rows.map(move |row| (tree, row)))
        });
        let behind = behind.into_iter().flatten();
        let rows = before.into_iter().flatten().chain(behind);
        let pair = |(tree, row): (usize, ::fjall::Guard)| {
            row.into_inner()
                .map(|(key, value)| (detach_from_block(tree, key), detach_from_block(tree, value)))
        };
        let damage = self.damage.clone();
        rows.map(move |row| pair(row).map_err(|error| read_error(&damage, &error)))
            .filter(|row| !matches!(row, Ok((key, _)) if *key == RESERVED_KEY[..]))
    }
}

#[inline]
pub(super) fn may_be_packed(space: Space, row: &[u8], value: &[u8]) -> bool {
    StoredHead::has_magic(value) && space == Space::Data && RowKey::is_head(row)
}

pub(super) fn decode_head(
    damage: &Damage,
    stored: Option<Bytes>,
) -> Result<Option<StoredHead>, StoreError> {
    checked(damage, stored.map(StoredHead::decode).transpose())
}

/// Returns the value of a row, given what is stored under its key.
pub(super) fn without_elements(
    damage: &Damage,
    space: Space,
    row: &[u8],
    stored: Option<Bytes>,
) -> Result<Option<Bytes>, StoreError> {
    match stored {
        Some(value) if may_be_packed(space, row, &value) => {
            Ok(Some(checked(damage, StoredHead::decode(value))?.head))
        }
        plain => Ok(plain),
    }
}

fn end_of_key(head: &[u8]) -> Bytes {
    row_of(key_of_row(head).unwrap_or_default(), END_OF_KEY)
}

/// Returns those of some sorted rows that lie in `span`, in its order.
fn rows_within(rows: Result<Vec<Row>, StoreError>, span: &Span) -> Vec<RowResult> {
    let mut rows = match rows {
        Ok(rows) => rows,
        Err(error) => return vec![Err(error)],
    };
    rows.drain(..rows.partition_point(|row| row.key() < &span.from[..]));
    rows.truncate(rows.partition_point(|row| span.contains(row.key())));
    if span.descends {
        rows.reverse();
    }
    let pair = |row: Row| Ok((row.key_bytes(), row.value().unwrap_or_default()));
    rows.into_iter().map(pair).collect()
}

#[cold]
fn lost_elements(damage: &Damage) -> StoreError {
    let what = "a table in rows/keyspaces: the elements of a key were in a damaged block";
    damage.record_failed_read(DamagedPart::SomeTable, what.into())
}

fn checked<T>(damage: &Damage, decoded: Decoded<T>) -> Result<T, StoreError> {
    decoded.map_err(|error| {
        let what = format!("a table in rows/keyspaces: a packed key cannot be read: {error}");
        damage.record_failed_read(DamagedPart::SomeTable, what)
    })
}
