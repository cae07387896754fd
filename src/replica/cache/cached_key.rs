//! What the row cache holds of one key. A small key is the one row that the tables have: its head, and its
//! [packed](redynamo_storage::pack) elements. A larger one is decoded, so that an edit does not move all its bytes.

use std::borrow::Cow;
use std::cell::RefCell;
use std::sync::Arc;

use bytes::Bytes;

use super::elements::{CachedRows, WalkEnd};
use super::row_cache::decode_zero_copy;
use redynamo_base::kind::Kind;
use redynamo_base::limits;
use redynamo_causality::{Cell, Clock, KeySummary, KindSummary, StringData, Version};
use redynamo_storage::EditList;
use redynamo_storage::pack::{PackedRun, begin_packed_row, split_packed_row};

/// A head row longer than this is cached decoded, so that reads share its value instead of copying it.
const MAX_PACKED_HEAD_BYTES: usize = 1024;
/// Each edit copies a packed key.
const MAX_PACKED_KEY_BYTES: usize = if cfg!(test) { 600 } else { 8 << 10 };

/// Each lookup walks the rows of a packed key, as in Redis' listpacks.
fn max_packed_rows() -> u64 {
    if cfg!(test) || limits::are_shrunk() {
        8
    } else {
        64
    }
}

thread_local! {
    static NEXT_ROW: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

#[derive(Debug)]
pub(super) enum CachedKey {
    /// A short head row in its stored form, with all elements if it has any. Empty if the key is absent.
    Packed(Box<[u8]>),
    /// A decoded head row, and the key's cached elements.
    Decoded(Box<(Arc<Cell>, CachedRows)>),
}

/// A head row to insert into the cache.
pub(crate) struct HeadRowToCache<'a> {
    pub(crate) cell: Arc<Cell>,
    /// The encoded cell; empty if the row is absent.
    pub(crate) stored: &'a [u8],
    /// Whether the key has no visible elements before `edits`, so that the cache will hold all of them without reading the store.
    pub(crate) starts_empty: bool,
    pub(crate) edits: Option<&'a EditList>,
}

impl<'a> HeadRowToCache<'a> {
    /// Describes the head row of a key that may already have elements.
    pub(crate) fn new(cell: Arc<Cell>, stored: &'a [u8]) -> Self {
        HeadRowToCache {
            cell,
            stored,
            starts_empty: false,
            edits: None,
        }
    }
}

/// Returns whether a key has few rows, and none that a reader would have to hide.
pub(super) fn may_be_packed(head: &Cell) -> bool {
    let with_index = |part: &KindSummary| part.rows << u8::from(part.kind == Kind::Zset);
    let has_few =
        |it: &KeySummary| it.parts.iter().map(with_index).sum::<u64>() <= max_packed_rows();
    head.summary().is_some_and(has_few) && !head.needs_collection_cleanup()
}

impl Default for CachedKey {
    fn default() -> Self {
        CachedKey::Packed(Box::default())
    }
}

impl CachedKey {
    pub(super) fn is_absent(&self) -> bool {
        matches!(self, CachedKey::Packed(stored) if stored.is_empty())
    }

    pub(super) fn heap_bytes(&self) -> usize {
        match self {
            CachedKey::Packed(stored) => stored.len(),
            CachedKey::Decoded(key) => {
                let (head, rows) = &**key;
                let versions = head.versions().iter();
                let versions = versions.map(|it| size_of::<Version>() + it.payload.data_len());
                let summary = head.summary().map_or(0, |_| size_of::<KeySummary>());
                size_of::<Cell>() + versions.sum::<usize>() + summary + rows.memory_bytes()
            }
        }
    }

    /// Returns `None` for a short string or an absent key.
    #[inline]
    pub(super) fn elements(&self) -> Option<CachedElements<'_>> {
        match self {
            CachedKey::Packed(stored) => split_packed_row(stored).1.map(CachedElements::Packed),
            CachedKey::Decoded(key) => Some(CachedElements::Blocks(&key.0, &key.1)),
        }
    }

    /// Replaces the head row and applies its edits. Returns the entry that this has replaced, which may be slow to free.
    #[inline]
    pub(super) fn put_head(&mut self, head: HeadRowToCache) -> CachedKey {
        if head.cell.summary().is_none() && head.stored.len() <= MAX_PACKED_HEAD_BYTES {
            return self.put_packed(head.stored);
        }
        self.put_head_with_elements(head)
    }

    fn put_head_with_elements(&mut self, head: HeadRowToCache) -> CachedKey {
        let (mut cell, stored) = (head.cell, head.stored);
        let edits = head.edits.filter(|_| cell.summary().is_some());
        let starts_empty =
            head.starts_empty || cell.summary().is_none() || edits.is_some_and(EditList::is_whole);
        if may_be_packed(&cell)
            && stored.len() <= MAX_PACKED_HEAD_BYTES
            && let Some(former) = self.try_pack(Some(stored), starts_empty, edits)
        {
            return former;
        }
        let is_small =
            |it: &StringData| it.as_large().is_none() && it.approx_bytes() <= MAX_PACKED_HEAD_BYTES;
        let was_packed = matches!(self.elements(), Some(CachedElements::Packed(_)));
        if was_packed || cell.value_data().any(is_small) {
            // Copy the cell: it may point into a scratch buffer, and would keep that whole buffer alive.
            cell = decode_zero_copy(Bytes::copy_from_slice(stored)).unwrap_or(cell);
        }
        let mut former = CachedKey::default();
        match (!starts_empty).then(|| self.decode()).flatten() {
            Some(decoded) => decoded.0 = cell,
            None => {
                let decoded = Box::new((cell, CachedRows::new(starts_empty)));
                former = std::mem::replace(self, CachedKey::Decoded(decoded));
            }
        }
        if let Some((edits, decoded)) = edits.zip(self.decode()) {
            decoded.1.apply(edits);
        }
        former
    }

    /// Replaces the elements of a decoded key, and packs it if it is small.
    pub(super) fn put_elements(&mut self, all: &EditList) {
        if let CachedKey::Decoded(key) = self {
            let (cell, mut stored) = (key.0.clone(), Vec::new());
            cell.put_stored(&mut stored);
            self.put_head(HeadRowToCache {
                edits: Some(all),
                ..HeadRowToCache::new(cell, &stored)
            });
        }
    }

    /// Applies edits that come without a head row.
    pub(super) fn apply(&mut self, edits: &EditList) {
        if self.try_pack(None, false, Some(edits)).is_none()
            && let Some(decoded) = self.decode()
        {
            decoded.1.apply(edits);
        }
    }

    /// Makes this a packed key, if all its elements are packed or gone, and the result is short. Then returns the replaced entry.
    /// Without `head`, the head row stays.
    fn try_pack(
        &mut self,
        head: Option<&[u8]>,
        starts_empty: bool,
        edits: Option<&EditList>,
    ) -> Option<CachedKey> {
        let written = |it: &EditList| {
            let runs = it.runs().map(|run| run.bytes().len());
            if it.is_whole() {
                runs.sum()
            } else {
                it.bytes().len()
            }
        };
        if edits.map_or(0, written) > MAX_PACKED_KEY_BYTES {
            return None;
        }
        NEXT_ROW.with_borrow_mut(|row| {
            let (own_head, own_run) = match self {
                CachedKey::Packed(stored) => split_packed_row(stored),
                CachedKey::Decoded(_) => (&[][..], None),
            };
            let run = starts_empty.then(PackedRun::default).or(own_run)?;
            row.clear();
            begin_packed_row(row, head.unwrap_or(own_head));
            match edits {
                Some(edits) => edits.put_edited_run(run, row),
                None => row.extend_from_slice(run.bytes()),
            }
            (row.len() <= MAX_PACKED_KEY_BYTES).then(|| self.put_packed(row))
        })
    }

    /// Returns the replaced entry, or an absent key if its buffer is reused.
    #[inline]
    fn put_packed(&mut self, stored: &[u8]) -> CachedKey {
        match self {
            CachedKey::Packed(packed) if packed.len() == stored.len() => {
                packed.copy_from_slice(stored);
                CachedKey::default()
            }
            _ => std::mem::replace(self, CachedKey::Packed(stored.into())),
        }
    }

    /// Returns the decoded key, after unpacking it if necessary. Returns `None` for a short string or an absent key.
    pub(super) fn decode(&mut self) -> Option<&mut (Arc<Cell>, CachedRows)> {
        if let CachedKey::Packed(stored) = self {
            let (head, run) = split_packed_row(stored);
            let (list, mut rows) = (EditList::of_run(run?), CachedRows::new(true));
            let head = decode_zero_copy(Bytes::copy_from_slice(head)).ok()?;
            rows.apply(&list);
            *self = CachedKey::Decoded(Box::new((head, rows)));
        }
        match self {
            CachedKey::Decoded(decoded) => Some(decoded),
            CachedKey::Packed(_) => None,
        }
    }
}

/// Reads the cached elements of a key.
#[derive(Clone, Copy)]
pub(super) enum CachedElements<'a> {
    Packed(PackedRun<'a>),
    /// With the head row.
    Blocks(&'a Cell, &'a CachedRows),
}

impl<'a> CachedElements<'a> {
    /// Returns the dots that the key's own range tombstones hide.
    #[inline]
    pub(super) fn tombstoned_dots(self) -> Option<Cow<'a, Clock>> {
        match self {
            CachedElements::Packed(_) => None,
            CachedElements::Blocks(head, _) => head.tombstoned_dots(),
        }
    }

    /// Returns whether the key has elements, and nothing is known of any.
    #[inline]
    pub(super) fn is_blank(self) -> bool {
        matches!(self, CachedElements::Blocks(_, rows) if rows.is_blank())
    }

    /// Calls `read` with an encoded row, which is empty if the row is absent. Returns `None` on a miss.
    #[inline]
    pub(super) fn with_row<T>(self, name: &[u8], read: impl FnOnce(&[u8]) -> T) -> Option<T> {
        match self {
            CachedElements::Packed(run) => {
                Some(run.with_value(name, |value| read(value.unwrap_or_default())))
            }
            CachedElements::Blocks(_, rows) => rows.get(name).map(read),
        }
    }

    /// Calls `each` with the rows of `[from, to)` until it returns false.
    #[inline]
    pub(super) fn scan(
        self,
        (from, to): (&[u8], &[u8]),
        descends: bool,
        each: impl FnMut(&[u8], &[u8]) -> bool,
    ) -> WalkEnd {
        match self {
            CachedElements::Packed(run) => {
                if run.scan((from, to), descends, each) {
                    WalkEnd::Complete
                } else {
                    WalkEnd::Stopped
                }
            }
            CachedElements::Blocks(_, rows) if descends => rows.scan_descending(from, to, each),
            CachedElements::Blocks(_, rows) => rows.scan_ascending(from, to, each),
        }
    }
}
