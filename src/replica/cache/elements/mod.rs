//! An ordered cache of the element rows of one key.
//!
//! ```text
//! names ─▶ │ known: row, row, row │ unknown │ known: row │ known, empty │ unknown │
//! ```
//!
//! The cache records which ranges it holds completely ("known" ranges). A read of such a range does not reach the store, so it
//! need not skip deletion markers or rows that a range tombstone hides. A collection created while its key was cached is
//! completely known.
//!
//! In this module, a row's name is its tag followed by its element. A large collection is evicted block by block.

mod piece;

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};

use bytes::Bytes;
use smallvec::SmallVec;

use self::piece::RowBlock;
use redynamo_storage::EditList;

/// Longer rows are not cached. They occur only in storage format 2, until their values are moved into pages.
const MAX_ROW_BYTES: usize = 16 << 20;
const MAX_TEXT_BYTES: usize = 1 << 20;
/// The maximum length of a row name or range bound.
pub(super) const MAX_NAME_BYTES: usize = u16::MAX as usize;

/// The cached ranges of one key's element rows.
#[derive(Debug)]
pub(super) struct CachedRows {
    /// The first block of cached rows. Its lower bound is the empty name.
    first: RowBlock,
    others: BTreeMap<LowerBound, RowBlock>,
    weight: usize,
    /// The CLOCK eviction hand: the lower bound of the block of rows that was examined last.
    hand: Option<Box<LowerBound>>,
    /// A text that was made from all elements, and their digest at that time. A range tombstone changes only the digest.
    text: Option<Box<(u128, Bytes)>>,
}

/// A row name, preceded by its first 24 bytes as integers, which decide most comparisons. The blocks of a Bloom filter share 18.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct LowerBound([u64; 3], SmallVec<u8, 32>);

impl LowerBound {
    fn from_name(name: &[u8]) -> LowerBound {
        let (mut words, len) = ([[0; 8]; 3], name.len().min(24));
        words.as_flattened_mut()[..len].copy_from_slice(&name[..len]);
        LowerBound(words.map(u64::from_be_bytes), SmallVec::from(name))
    }
}

/// Why an iteration over cached rows ended.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum WalkEnd {
    /// The range has no more rows.
    Complete,
    /// The callback stopped the iteration.
    Stopped,
    /// The iteration reached a range that is not cached. Holds the row name at which the caller must continue in the store.
    Unknown(Vec<u8>),
}

impl CachedRows {
    /// Creates an empty cache. `is_known_empty` means that the key is known to have no rows.
    pub(crate) fn new(is_known_empty: bool) -> CachedRows {
        CachedRows::with_block(RowBlock::new(b"", is_known_empty))
    }

    fn with_block(first: RowBlock) -> CachedRows {
        CachedRows {
            weight: first.memory_bytes(),
            first,
            others: BTreeMap::new(),
            hand: None,
            text: None,
        }
    }

    /// Returns the memory usage in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.weight
            + self
                .text
                .as_ref()
                .map_or(0, |it| size_of_val(&**it) + it.1.len())
    }

    pub(crate) fn text(&self, digest: u128) -> Option<Bytes> {
        self.text
            .as_ref()
            .filter(|it| it.0 == digest)
            .map(|it| it.1.clone())
    }

    pub(crate) fn set_text(&mut self, digest: u128, text: &[u8]) {
        self.text = (text.len() <= MAX_TEXT_BYTES)
            .then(|| Box::new((digest, Bytes::copy_from_slice(text))));
    }

    pub(crate) fn is_single_block(&self) -> bool {
        self.others.is_empty()
    }

    /// Returns whether nothing is known of any row.
    pub(crate) fn is_blank(&self) -> bool {
        self.is_single_block() && (0..self.first.len()).all(|at| !self.first.entry(at).is_known)
    }

    /// Returns the encoded row, an empty slice if the row is known to be absent, or `None` on a cache miss.
    pub(crate) fn get(&self, name: &[u8]) -> Option<&[u8]> {
        let piece = if self.is_single_block() {
            &self.first
        } else {
            self.blocks_descending_from(&LowerBound::from_name(name))
                .next()?
        };
        let (at, is_there) = piece.find_index_and_is_exact(name);
        let entry = piece.entry(at);
        entry.is_known.then(|| {
            piece.mark_used();
            if is_there { entry.value } else { &[] }
        })
    }

    /// Sets a row, or removes it if `value` is empty.
    pub(crate) fn put(&mut self, name: &[u8], value: &[u8]) {
        if value.len() > MAX_ROW_BYTES {
            *self = CachedRows::new(false);
        } else if name.len() < MAX_NAME_BYTES
            && !self.modify_block(name, |piece| piece.put_if_range_cached(name, value))
        {
            self.mark_range_cached(name, &[name, &[0]].concat());
            self.modify_block(name, |piece| piece.put_if_range_cached(name, value));
        }
    }

    /// Applies a list of edits. After a whole one, all rows of the key are known.
    pub(crate) fn apply(&mut self, list: &EditList) {
        if !list.is_whole() {
            return list
                .unpacked()
                .iter()
                .for_each(|edit| self.put(edit.name, edit.value.unwrap_or_default()));
        }
        let (mut blocks, mut open, mut fits) = (Vec::new(), RowBlock::new(b"", true), true);
        let mut add = |name: &[u8], value: &[u8]| {
            fits &= value.len() <= MAX_ROW_BYTES;
            if fits && name.len() < MAX_NAME_BYTES {
                blocks.extend(open.append_or_begin_next(name, value));
            }
        };
        list.runs().for_each(|run| run.for_each(&mut add));
        if !fits {
            return *self = CachedRows::new(false);
        }
        let mut blocks = blocks.into_iter().chain([open.take_appended()]);
        *self = CachedRows::with_block(blocks.next().unwrap_or_default());
        let with_bound = |block: RowBlock| {
            self.weight += block.memory_bytes();
            (LowerBound::from_name(block.entry(0).name), block)
        };
        self.others = blocks.map(with_bound).collect();
    }

    /// Caches `rows`, which must be all visible rows in `[from, to)`, and marks that range as completely cached.
    pub(crate) fn cache_range<'r>(
        &mut self,
        from: &[u8],
        to: &[u8],
        rows: impl Iterator<Item = (&'r [u8], &'r [u8])>,
    ) {
        if from < to {
            self.mark_range_cached(from, to);
            rows.for_each(|(name, value)| self.put(name, value));
        }
    }

    /// Calls `each` with the rows of `[from, to)` in ascending order, until it returns false.
    pub(crate) fn scan_ascending(
        &self,
        from: &[u8],
        to: &[u8],
        mut each: impl FnMut(&[u8], &[u8]) -> bool,
    ) -> WalkEnd {
        let bound = LowerBound::from_name(from);
        let later =
            std::iter::once_with(|| self.others.range((Excluded(&bound), Unbounded))).flatten();
        let first = self
            .blocks_descending_from(&bound)
            .take(1)
            .map(|piece| (piece, piece.find_index_and_is_exact(from).0));
        for (piece, start) in first.chain(later.map(|(_, piece)| (piece, 0))) {
            piece.mark_used();
            for entry in (start..piece.len()).map(|at| piece.entry(at)) {
                if entry.name >= to {
                    return WalkEnd::Complete;
                } else if !entry.is_known {
                    return WalkEnd::Unknown(entry.name.max(from).to_vec());
                } else if !entry.value.is_empty()
                    && entry.name >= from
                    && !each(entry.name, entry.value)
                {
                    return WalkEnd::Stopped;
                }
            }
        }
        WalkEnd::Complete
    }

    /// Calls `each` with the rows of `[from, to)` in descending order, until it returns false.
    pub(crate) fn scan_descending(
        &self,
        from: &[u8],
        to: &[u8],
        mut each: impl FnMut(&[u8], &[u8]) -> bool,
    ) -> WalkEnd {
        let mut reached = to;
        for piece in self.blocks_descending_from(&LowerBound::from_name(to)) {
            piece.mark_used();
            let (at, is_bound) = piece.find_index_and_is_exact(to);
            let end = at + usize::from(!is_bound);
            for entry in (0..end).rev().map(|at| piece.entry(at)) {
                if !entry.is_known {
                    return WalkEnd::Unknown(reached.to_vec());
                } else if !entry.value.is_empty()
                    && entry.name >= from
                    && !each(entry.name, entry.value)
                {
                    return WalkEnd::Stopped;
                } else if entry.name <= from {
                    return WalkEnd::Complete;
                }
                reached = entry.name;
            }
        }
        WalkEnd::Complete
    }

    /// Evicts the next block of rows, unless it was used since the previous eviction pass. Returns false at the end of a pass.
    pub(crate) fn try_evict_next_block(&mut self) -> bool {
        let next = match self.hand.take() {
            None => Some(LowerBound::from_name(b"")),
            Some(last) => self.next_block_bound(&last),
        };
        let Some(bound) = next else { return false };
        self.modify_block(&bound.1, |piece| {
            if !piece.take_used_flag() {
                *piece = RowBlock::new(&bound.1, false);
            }
        });
        self.hand = Some(Box::new(bound));
        true
    }

    fn mark_range_cached(&mut self, from: &[u8], to: &[u8]) {
        let mut next = Some(LowerBound::from_name(from));
        while let Some(bound) = next.filter(|bound| &bound.1[..] < to) {
            next = self
                .next_block_bound(&bound)
                .filter(|next| &next.1[..] <= to);
            let end = next.is_none().then_some(to);
            self.modify_block(&bound.1, |piece| piece.mark_range_cached(&bound.1, end));
        }
    }

    /// Returns the lower bound of the first block that begins after `name`.
    fn next_block_bound(&self, name: &LowerBound) -> Option<LowerBound> {
        let mut later = self.others.range((Excluded(name), Unbounded));
        later.next().map(|(bound, _)| bound.clone())
    }

    /// Returns the block of cached rows that covers `name`, then all lower blocks in descending order.
    fn blocks_descending_from<'s>(
        &'s self,
        name: &LowerBound,
    ) -> impl Iterator<Item = &'s RowBlock> + use<'s> {
        let others = self.others.range(..=name).rev();
        others.map(|(_, piece)| piece).chain([&self.first])
    }

    /// Modifies the block of cached rows that covers `name`, then splits the block if too large or drops it if redundant.
    fn modify_block<T>(&mut self, name: &[u8], change: impl FnOnce(&mut RowBlock) -> T) -> T {
        let bound = (!self.is_single_block()).then(|| LowerBound::from_name(name));
        let found = bound.and_then(|bound| self.others.range_mut(..=bound).next_back());
        let piece = found.map_or(&mut self.first, |(_, piece)| piece);
        self.weight -= piece.memory_bytes();
        let result = change(piece);
        let upper = piece.split();
        self.weight += piece.memory_bytes();
        if let Some(upper) = upper {
            self.weight += upper.memory_bytes();
            self.others
                .insert(LowerBound::from_name(upper.entry(0).name), upper);
        } else if piece.has_no_rows() {
            let bound = LowerBound::from_name(piece.entry(0).name);
            let is_known = piece.entry(0).is_known;
            let before = self.blocks_descending_from(&bound).nth(1);
            if before.is_some_and(|it| it.entry(it.len() - 1).is_known == is_known) {
                self.weight -= self.others.remove(&bound).map_or(0, |it| it.memory_bytes());
            }
        }
        result
    }
}

#[cfg(test)]
mod tests;
