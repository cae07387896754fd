//! What a scan asks of each layer of the store.

use std::cmp::Ordering;

use bytes::Bytes;

use super::Space;
use super::edits::{HEAD_NAME, key_of_row, row_of};

/// The rows `[from, to)` of a keyspace, and how to read them.
#[derive(Debug, Clone)]
pub(crate) struct Span {
    pub(crate) space: Space,
    pub(crate) from: Bytes,
    /// Empty if there is no upper bound.
    pub(crate) to: Bytes,
    pub(crate) descends: bool,
    /// Whether a layer may leave out elements.
    pub(crate) wants_only_heads: bool,
}

impl Span {
    pub(crate) fn new(space: Space, from: &[u8], to: &[u8]) -> Span {
        Span {
            space,
            from: Bytes::copy_from_slice(from),
            to: Bytes::copy_from_slice(to),
            descends: false,
            wants_only_heads: false,
        }
    }

    pub(crate) fn all(space: Space) -> Span {
        Span::new(space, b"", b"")
    }

    pub(crate) fn descending(self) -> Span {
        Span {
            descends: true,
            ..self
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        !self.to.is_empty() && self.from >= self.to
    }

    pub(crate) fn contains(&self, row: &[u8]) -> bool {
        row >= &self.from[..] && (self.to.is_empty() || row < &self.to[..])
    }

    /// Compares rows in the order in which the scan returns them.
    pub(crate) fn order(&self, a: &[u8], b: &[u8]) -> Ordering {
        if self.descends { b.cmp(a) } else { a.cmp(b) }
    }

    /// Returns the key within which the span begins.
    fn first_key(&self) -> Option<&[u8]> {
        key_of_row(&self.from).filter(|_| self.space == Space::Data)
    }

    /// Returns the head row of the key within which the span begins. A layer may keep the key's elements there.
    pub(crate) fn first_head(&self) -> Option<Bytes> {
        self.first_key().map(|key| row_of(key, HEAD_NAME))
    }

    pub(crate) fn is_within_one_key(&self) -> bool {
        self.first_key().is_some_and(|key| self.to.starts_with(key))
    }

    /// Returns the bounds of the names of `key` that lie in the span. The key must have such names.
    pub(crate) fn names_of(&self, key: &[u8]) -> (&[u8], &[u8]) {
        let [from, to] =
            [&self.from, &self.to].map(|row| row.strip_prefix(key).unwrap_or_default());
        (from, to)
    }
}
