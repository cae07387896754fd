//! An entry of the memtable.

use std::sync::Arc;

use bytes::Bytes;

use super::Elements;
use crate::EditList;
use crate::edits::{HEAD_NAME, row_of, split_element_row};

/// The change of a row. The value directly follows the key, as in the WAL.
#[derive(Debug, Clone)]
pub(crate) struct Row {
    bytes: Bytes,
    key_len: u16,
    content: Content,
    /// For a head row, the edits of its key's elements.
    elements: Option<Arc<Elements>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Content {
    Value,
    Removed,
    /// Only the elements have changed.
    Unchanged,
    /// Comes in a scan before the rows of a key whose older elements are all gone. Its key is the prefix of those rows.
    HidesOlderElements,
}

impl Row {
    /// Creates a row whose first `key_len` bytes are the key.
    pub(crate) fn new(bytes: Bytes, key_len: u16, is_removed: bool) -> Row {
        Row {
            bytes,
            key_len,
            content: if is_removed {
                Content::Removed
            } else {
                Content::Value
            },
            elements: None,
        }
    }

    fn without_value(key: Bytes, content: Content, edits: Option<EditList>) -> Row {
        Row {
            key_len: key.len() as u16,
            bytes: key,
            content,
            elements: edits.map(|list| Arc::new(Elements::new(list))),
        }
    }

    /// Takes the value as the edits of the key's elements.
    pub(crate) fn into_edit_list(mut self) -> Row {
        let key = self.bytes.split_to(self.key().len());
        Row::without_value(
            key,
            Content::Unchanged,
            Some(EditList::from_bytes(self.bytes)),
        )
    }

    /// Turns the change of an element into an edit under its head row.
    pub(super) fn into_entry_of_key(self) -> Row {
        let Some((key, name)) = split_element_row(self.key()) else {
            return self;
        };
        let list = EditList::of_one(name, self.value_slice());
        Row::without_value(row_of(key, HEAD_NAME), Content::Unchanged, Some(list))
    }

    /// Returns the row that announces that `key` has no older elements.
    pub(super) fn hiding_elements_of(key: Bytes) -> Row {
        Row::without_value(key, Content::HidesOlderElements, None)
    }

    /// Returns an element with its full row key.
    pub(super) fn under_key(&self, key: &[u8]) -> Row {
        let key_len = (key.len() + self.key().len()) as u16;
        Row::new(
            row_of(key, &self.bytes),
            key_len,
            self.content == Content::Removed,
        )
    }

    /// Applies a later change of the same row.
    pub(super) fn update(&mut self, later: Row) {
        if later.content != Content::Unchanged {
            (self.bytes, self.content) = (later.bytes, later.content);
        }
        match (&mut self.elements, later.elements) {
            (Some(own), Some(later)) => Elements::update(own, later),
            (own @ None, later) => *own = later,
            (Some(_), None) => {}
        }
    }

    pub(crate) fn key(&self) -> &[u8] {
        self.bytes.get(..self.key_len.into()).unwrap_or_default()
    }

    /// Returns the key without copying it.
    pub(crate) fn key_bytes(&self) -> Bytes {
        self.bytes.slice(..self.key().len())
    }

    pub(crate) fn content(&self) -> Content {
        self.content
    }

    /// Returns the value without copying it; `None` for a tombstone.
    pub(crate) fn value(&self) -> Option<Bytes> {
        (self.content == Content::Value).then(|| self.bytes.slice(self.key().len()..))
    }

    pub(crate) fn value_slice(&self) -> Option<&[u8]> {
        (self.content == Content::Value).then(|| &self.bytes[self.key().len()..])
    }

    /// Like [`Row::value`], but returns `None` if the row has not changed.
    pub(crate) fn change(&self) -> Option<Option<Bytes>> {
        (self.content != Content::Unchanged).then(|| self.value())
    }

    pub(crate) fn elements(&self) -> Option<&Elements> {
        self.elements.as_deref()
    }
}
