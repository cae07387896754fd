//! Edit lists: the changes to the elements of one key, as one record of the log.
//!
//! ```text
//! list   flags 1 · edit…
//! edit   name length · value length + 1, or 0 for a removal · name · value        (lengths are varints)
//! ```
//!
//! Here a key's **elements** are all its rows but the head, and a row's name is what follows the key: its tag and element. Edits
//! come in any order, and the last one of a name wins.
//!
//! A list means the same as a [`Change`] for each edit. It also tells the store two things, which spare it from reading:
//!
//! - A **whole** list leaves the key with no elements but those that it writes. Its removals come before its writes of the same
//!   name. The store forgets the earlier elements, and may pack the new ones.
//! - A batch that changes the head of a key with elements has a list for that key, which may be empty. A head that comes without
//!   one replaces a packed key.

use std::cmp::Ordering;

use bytes::Bytes;

use super::{Batch, Change, Space};
use redynamo_base::codec::{put_varint, split_varint};
use redynamo_base::scratch::carve;
use redynamo_model::RowKey;

const WHOLE: u8 = 1;
const FEW_REMOVALS: usize = if cfg!(test) { 1 } else { 128 };

/// An encoded list of edits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EditList(Bytes);

/// The change of one element.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Edit<'a> {
    pub name: &'a [u8],
    /// `None` removes the element.
    pub value: Option<&'a [u8]>,
    /// The name and the value, which are adjacent.
    pub(crate) both: &'a [u8],
}

/// Encodes the edits of one key.
#[derive(Debug, Default)]
pub struct EditListWriter(Vec<u8>);

impl EditListWriter {
    #[inline]
    pub fn push(&mut self, name: &[u8], value: Option<&[u8]>) {
        put_varint(&mut self.0, name.len() as u64);
        put_varint(&mut self.0, value.map_or(0, |it| it.len() as u64 + 1));
        self.0.extend_from_slice(name);
        self.0.extend_from_slice(value.unwrap_or_default());
    }

    pub fn size_bytes(&self) -> usize {
        self.0.len()
    }

    /// Returns the list of the edits so far, and starts another.
    pub fn take(&mut self, is_whole: bool) -> EditList {
        let list = carve(1 + self.0.len(), |out| {
            out.push(if is_whole { WHOLE } else { 0 });
            out.extend_from_slice(&self.0);
        });
        self.0.clear();
        EditList(list)
    }
}

impl EditList {
    /// Says that a key's elements stay as they are.
    pub const EMPTY: EditList = EditList(Bytes::from_static(&[0]));

    pub fn of_one(name: &[u8], value: Option<&[u8]>) -> EditList {
        let mut writer = EditListWriter::default();
        writer.push(name, value);
        writer.take(false)
    }

    /// Wraps bytes that [`EditList::bytes`] returned.
    pub(crate) fn from_bytes(bytes: Bytes) -> EditList {
        EditList(bytes)
    }

    pub fn bytes(&self) -> &Bytes {
        &self.0
    }

    pub fn is_whole(&self) -> bool {
        self.0.first() == Some(&WHOLE)
    }

    pub fn is_empty(&self) -> bool {
        self.0.len() <= 1
    }

    /// Iterates over the edits in the order in which they were made.
    #[inline]
    pub fn iter(&self) -> impl Iterator<Item = Edit<'_>> {
        let mut rest = self.0.get(1..).unwrap_or_default();
        std::iter::from_fn(move || {
            let (name_len, after) = split_varint(rest)?;
            let (value_len, after) = split_varint(after)?;
            let len = name_len.checked_add(value_len.saturating_sub(1))?;
            let both;
            (both, rest) = after.split_at_checked(usize::try_from(len).ok()?)?;
            let (name, value) = both.split_at(name_len as usize);
            let value = (value_len > 0).then_some(value);
            Some(Edit { name, value, both })
        })
    }

    /// Drops the removals with which a whole list begins, if they are many. Those who know it to be whole need not search them.
    pub(crate) fn without_leading_removals(self) -> EditList {
        let is_removal = |edit: &Edit| edit.value.is_none();
        if !self.is_whole()
            || self
                .iter()
                .take_while(is_removal)
                .nth(FEW_REMOVALS)
                .is_none()
        {
            return self;
        }
        let mut writer = EditListWriter::default();
        self.iter()
            .skip_while(is_removal)
            .for_each(|edit| writer.push(edit.name, edit.value));
        writer.take(true)
    }

    /// Returns the last edit of `name`.
    pub fn find(&self, name: &[u8]) -> Option<Edit<'_>> {
        self.iter().filter(|edit| edit.name == name).last()
    }
}

/// Splits the row key of an element into its key and its name. Returns `None` for a head row, or a row of no key.
#[inline]
pub fn split_element_row(row: &[u8]) -> Option<(&[u8], &[u8])> {
    let key = key_of_row(row)?;
    Some((key, &row[key.len()..])).filter(|(_, name)| *name != HEAD_NAME)
}

/// Compares names bytewise. Their first bytes mostly decide, which needs no call.
#[inline]
pub fn compare_names(a: &[u8], b: &[u8]) -> Ordering {
    match (a.first_chunk(), b.first_chunk()) {
        (Some(x), Some(y)) if x != y => u64::from_be_bytes(*x).cmp(&u64::from_be_bytes(*y)),
        _ => a.cmp(b),
    }
}

/// The name of a head row.
pub(crate) const HEAD_NAME: &[u8] = &[0];

/// Returns the prefix that all rows of a key share.
#[inline]
pub(crate) fn key_of_row(row: &[u8]) -> Option<&[u8]> {
    Some(RowKey::collection_prefix(row)?.split_last()?.1)
}

/// Returns the row key for `name` under `key`.
pub(crate) fn row_of(key: &[u8], name: &[u8]) -> Bytes {
    [key, name].concat().into()
}

impl Change {
    /// Creates the change of the elements of the key whose head row is `head`.
    pub fn edit_elements(head: Bytes, list: EditList) -> Change {
        Change {
            is_edit_list: true,
            ..Change::put(Space::Data, head, list.0)
        }
    }

    /// Returns how many entries the change adds to the memtable's trees at most. A whole list is sorted only when it is read.
    pub fn sorted_row_count(&self) -> usize {
        let list = self.edit_list().filter(|list| !list.is_whole());
        list.map_or(1, |list| list.iter().count())
    }

    pub fn edit_list(&self) -> Option<EditList> {
        let list = self.value.as_ref().filter(|_| self.is_edit_list);
        list.cloned().map(EditList)
    }
}

/// Replaces each edit list by a change for each of its rows.
pub fn one_change_per_row(batch: Batch) -> Batch {
    let mut rows = Vec::with_capacity(batch.len());
    for change in batch {
        let Some((list, key)) = change.edit_list().zip(key_of_row(&change.key)) else {
            rows.push(change);
            continue;
        };
        rows.extend(list.iter().map(|edit| Change {
            value: edit.value.map(|value| list.0.slice_ref(value)),
            ..Change::remove(Space::Data, row_of(key, edit.name))
        }));
    }
    rows
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_list_returns_its_edits_in_order(edits: Vec<(Vec<u8>, Option<Vec<u8>>)>, is_whole: bool) {
            let mut writer = EditListWriter::default();
            edits.iter().for_each(|(name, value)| writer.push(name, value.as_deref()));
            let list = writer.take(is_whole);
            let read = list.iter().map(|edit| (edit.name.to_vec(), edit.value.map(<[u8]>::to_vec)));
            prop_assert_eq!(read.collect::<Vec<_>>(), edits);
            prop_assert_eq!(list.is_whole(), is_whole);
            prop_assert!(writer.take(false).is_empty());
        }

        #[test]
        fn reading_random_bytes_as_a_list_does_not_panic(raw: Vec<u8>) {
            let list = EditList(raw.into());
            prop_assert!(list.iter().all(|edit| edit.both.len() < list.0.len()));
        }
    }
}
