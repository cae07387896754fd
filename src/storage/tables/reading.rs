//! Reads rows from a snapshot of the tables, and unpacks the keys that are [packed](super::pack).

use std::sync::Arc;

use ::fjall::{Keyspace, Readable, Snapshot};
use bytes::Bytes;

use super::block_size::{TREES, detach_from_block};
use super::moving::TreeSplits;
use super::pack::{StoredElements, StoredHead, unpack};
use super::{bounds, read_error};
use crate::edits::{HEAD_NAME, key_of_row, row_of, split_element_row};
use crate::memtable::Row;
use crate::span::Span;
use crate::{Damage, DamagedPart, RESERVED_KEY, RowIterator, RowResult, Space, StoreError};
use redynamo_base::codec::DecodeError;
use redynamo_model::RowKey;

/// A snapshot of all tables.
pub(crate) struct TablesSnapshot {
    pub(super) snapshot: Snapshot,
    pub(super) cuts: Arc<TreeSplits>,
    pub(super) damage: Arc<Damage>,
}

/// A snapshot of the tables of one keyspace.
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
            return Ok(Some(loose));
        }
        let Some(head) = self.get_head(trees, &row_of(key, HEAD_NAME))? else {
            return Ok(None);
        };
        let rows = packed_rows(&self.damage, b"", &head.elements)?;
        Ok(rows
            .iter()
            .find(|row| row.key() == name)
            .and_then(Row::value))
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
        let stored = self.get_stored(trees, Space::Data, head)?;
        stored
            .map(|stored| decode_head(&self.damage, stored))
            .transpose()
    }

    pub(super) fn rows(&self, trees: Trees, span: &Span) -> RowIterator {
        // A lookup finds the key within which the span begins. If that is packed and the span ends within it, no seek is needed.
        let (mut first_key, is_within) = (Vec::new(), span.is_within_one_key());
        let first_head = span.first_head().filter(|_| !span.wants_only_heads);
        if let Some(row) = first_head.filter(|row| is_within || *row < span.from) {
            match self.get_head(trees, &row) {
                Err(error) => return Box::new(std::iter::once(Err(error))),
                Ok(Some(head))
                    if is_within && matches!(head.elements, StoredElements::Packed(_)) =>
                {
                    return Box::new(rows_of_key(&self.damage, (row, head), span).into_iter());
                }
                Ok(Some(head)) if row < span.from => {
                    first_key = rows_of_key(&self.damage, (row, head), span)
                }
                Ok(_) => {}
            }
        }
        let stored = self.stored_rows(trees, span.space, &span.from, &span.to);
        if span.descends {
            Box::new(self.unpack_all(stored.rev(), span.clone()).chain(first_key))
        } else {
            Box::new(
                first_key
                    .into_iter()
                    .chain(self.unpack_all(stored, span.clone())),
            )
        }
    }

    fn unpack_all<I: Iterator<Item = RowResult>>(
        &self,
        mut stored: I,
        span: Span,
    ) -> impl Iterator<Item = RowResult> + use<I> {
        let (damage, mut of_key) = (self.damage.clone(), Vec::new().into_iter());
        std::iter::from_fn(move || {
            loop {
                if let Some(row) = of_key.next() {
                    return Some(row);
                }
                match stored.next()? {
                    Ok((row, value)) if may_be_packed(span.space, &row, &value) => {
                        match decode_head(&damage, value) {
                            Ok(head) if span.wants_only_heads => return Some(Ok((row, head.head))),
                            Ok(head) => {
                                of_key = rows_of_key(&damage, (row, head), &span).into_iter()
                            }
                            Err(error) => return Some(Err(error)),
                        }
                    }
                    plain => return Some(plain),
                }
            }
        })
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

/// Returns the value of a row, given what is stored under its key.
pub(super) fn without_elements(
    damage: &Damage,
    space: Space,
    row: &[u8],
    stored: Option<Bytes>,
) -> Result<Option<Bytes>, StoreError> {
    match stored {
        Some(value) if may_be_packed(space, row, &value) => {
            Ok(Some(decode_head(damage, value)?.head))
        }
        plain => Ok(plain),
    }
}

/// Returns the head row and the packed elements of a key, as far as they lie in `span` and in its order.
fn rows_of_key(damage: &Damage, (row, stored): (Bytes, StoredHead), span: &Span) -> Vec<RowResult> {
    let elements = packed_rows(
        damage,
        key_of_row(&row).unwrap_or_default(),
        &stored.elements,
    );
    let mut rows = Vec::from_iter(span.contains(&row).then_some(Ok((row, stored.head))));
    match elements {
        Ok(elements) => {
            let within = elements.iter().filter(|row| span.contains(row.key()));
            rows.extend(within.map(|row| Ok((row.key_bytes(), row.value().unwrap_or_default()))));
        }
        Err(error) => rows.push(Err(error)),
    }
    if span.descends {
        rows.reverse();
    }
    rows
}

pub(super) fn packed_rows(
    damage: &Damage,
    key: &[u8],
    elements: &StoredElements,
) -> Result<Vec<Row>, StoreError> {
    match elements {
        StoredElements::Loose => Ok(Vec::new()),
        StoredElements::Packed(packed) => {
            unpack(key, packed).map_err(|error| invalid_pack(damage, error))
        }
        StoredElements::Lost => Err(damage.record_failed_read(
            DamagedPart::SomeTable,
            "a table in rows/keyspaces: the elements of a key were in a damaged block".into(),
        )),
    }
}

fn decode_head(damage: &Damage, stored: Bytes) -> Result<StoredHead, StoreError> {
    StoredHead::decode(stored).map_err(|error| invalid_pack(damage, error))
}

#[cold]
fn invalid_pack(damage: &Damage, error: DecodeError) -> StoreError {
    let what = format!("a table in rows/keyspaces: a packed key cannot be read: {error}");
    damage.record_failed_read(DamagedPart::SomeTable, what)
}
