//! Neighbouring rows of a collection, packed into one buffer.

use std::sync::atomic::{AtomicBool, Ordering};

/// The maximum (entries, bytes) in one block of cached rows; a larger block is split.
const MAX_BLOCK_ENTRIES: usize = if cfg!(test) { 6 } else { 64 };
const MAX_BLOCK_BYTES: usize = if cfg!(test) { 200 } else { 4096 };

/// The cached rows of one contiguous range of a collection, sorted by name. The range starts at the first entry's name.
#[derive(Debug, Default)]
pub(super) struct RowBlock {
    /// Names and values in insertion order. Replaced entries stay until the buffer is compacted.
    bytes: Vec<u8>,
    places: Vec<BlockSlot>,
    /// The number of buffer bytes still in use.
    live: usize,
    /// The length of a prefix that all names share.
    common: u16,
    is_used: AtomicBool,
}

/// A cache entry, which covers all row names from its own name up to that of the next entry.
#[derive(Debug, Clone, Copy)]
pub(super) struct Interval<'a> {
    pub(crate) name: &'a [u8],
    /// The encoded row with this name; empty if there is no such row.
    pub(crate) value: &'a [u8],
    /// True if no row exists between this entry's name and the next entry's; false if the cache does not know.
    pub(crate) is_known: bool,
}

#[derive(Debug, Clone, Copy)]
struct BlockSlot {
    /// The four bytes of the name after the common prefix. A search compares these, and usually reads only one full name.
    hint: u32,
    start: u32,
    value_len: u32,
    name_len: u16,
    is_known: bool,
}

impl BlockSlot {
    fn len(self) -> usize {
        usize::from(self.name_len) + self.value_len as usize
    }
}

impl RowBlock {
    pub(crate) fn new(bound: &[u8], is_range_cached: bool) -> RowBlock {
        let mut piece = RowBlock::default();
        piece.insert(0, bound, b"", is_range_cached);
        piece
    }

    /// Appends the next of all rows of a key, and returns the block before it if that was full. This one cannot be searched until it
    /// is [taken](Self::take_appended).
    #[inline]
    pub(crate) fn append_or_begin_next(&mut self, name: &[u8], value: &[u8]) -> Option<RowBlock> {
        let bytes = self.bytes.len() + name.len() + value.len();
        let is_full = self.len() + 1 >= MAX_BLOCK_ENTRIES || bytes > MAX_BLOCK_BYTES;
        let full = is_full.then(|| self.take_appended());
        self.places.push(BlockSlot {
            hint: 0,
            start: self.bytes.len() as u32,
            value_len: value.len() as u32,
            name_len: name.len() as u16,
            is_known: true,
        });
        self.bytes.extend_from_slice(name);
        self.bytes.extend_from_slice(value);
        full
    }

    /// Returns the appended rows as a block without spare capacity, and keeps its own buffers for more.
    pub(crate) fn take_appended(&mut self) -> RowBlock {
        let mut block = RowBlock {
            bytes: self.bytes.clone(),
            places: self.places.clone(),
            live: self.bytes.len(),
            ..RowBlock::default()
        };
        block.rebuild_search_prefixes();
        self.bytes.clear();
        self.places.clear();
        block
    }

    pub(crate) fn len(&self) -> usize {
        self.places.len()
    }

    /// Returns the memory usage in bytes, including the piece's slot in a half-full B-tree.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.bytes.capacity()
            + self.places.capacity() * size_of::<BlockSlot>()
            + 3 * size_of::<RowBlock>()
    }

    #[inline]
    pub(crate) fn entry(&self, index: usize) -> Interval<'_> {
        let place = self.places[index];
        let (name, value) =
            self.bytes[place.start as usize..][..place.len()].split_at(place.name_len.into());
        Interval {
            name,
            value,
            is_known: place.is_known,
        }
    }

    /// Returns the index of the entry whose interval contains `name`, and whether the name matches exactly. `name` must not be
    /// below the piece's lower bound.
    pub(crate) fn find_index_and_is_exact(&self, name: &[u8]) -> (usize, bool) {
        let (common, hint) = (
            usize::from(self.common),
            four_bytes_after_common_prefix(name, self.common),
        );
        // A linear scan avoids the dependent memory loads of a binary search.
        let below = self.places.iter().take_while(|it| it.hint < hint).count();
        if !name.starts_with(&self.name_of(&self.places[0])[..common]) {
            return (self.len() - 1, false);
        }
        let rest = &self.places[below..];
        let alike = rest.iter().take_while(|place| place.hint == hint).count();
        match rest[..alike].binary_search_by(|place| self.name_of(place).cmp(name)) {
            Ok(at) => (below + at, true),
            Err(next) => ((below + next).saturating_sub(1), false),
        }
    }

    fn name_of(&self, slot: &BlockSlot) -> &[u8] {
        &self.bytes[slot.start as usize..][..slot.name_len.into()]
    }

    /// Recomputes the common prefix of the row names, and the four following bytes that each entry keeps for fast search.
    fn rebuild_search_prefixes(&mut self) {
        let (first, last) = (self.entry(0).name, self.entry(self.len() - 1).name);
        self.common = first.iter().zip(last).take_while(|(a, b)| a == b).count() as u16;
        for at in 0..self.len() {
            self.places[at].hint =
                four_bytes_after_common_prefix(self.name_of(&self.places[at]), self.common);
        }
    }

    /// Returns whether this block holds no row, only the entry for its lower bound.
    pub(crate) fn has_no_rows(&self) -> bool {
        matches!(self.places[..], [BlockSlot { value_len: 0, .. }])
    }

    pub(crate) fn mark_used(&self) {
        self.is_used.store(true, Ordering::Relaxed);
    }

    /// Returns and resets the piece's "recently used" flag.
    pub(crate) fn take_used_flag(&mut self) -> bool {
        std::mem::take(self.is_used.get_mut())
    }

    /// Sets a row, or removes it if `value` is empty. Does nothing and returns false if the row's interval is not cached.
    pub(crate) fn put_if_range_cached(&mut self, name: &[u8], value: &[u8]) -> bool {
        let (at, is_there) = self.find_index_and_is_exact(name);
        let place = self.places[at];
        if !place.is_known {
            return false;
        }
        if is_there && place.value_len as usize == value.len() {
            self.bytes[place.start as usize + name.len()..][..value.len()].copy_from_slice(value);
        } else if is_there {
            self.live -= self.places.remove(at).len();
            if !value.is_empty() || at == 0 || !self.places[at - 1].is_known {
                self.insert(at, name, value, true);
            }
            if self.bytes.capacity() > 4 * self.live + 256 {
                self.compact(0);
            }
        } else if !value.is_empty() {
            self.insert(at + 1, name, value, true);
        }
        true
    }

    /// Marks `[from, to)` as completely cached. Without `to`, the range extends to the end of the piece.
    pub(crate) fn mark_range_cached(&mut self, from: &[u8], to: Option<&[u8]>) {
        let start = self.ensure_entry_at(from);
        let end = to.map_or(self.len(), |to| self.ensure_entry_at(to));
        self.places[start..end]
            .iter_mut()
            .for_each(|place| place.is_known = true);
        self.places
            .dedup_by(|next, kept| next.value_len == 0 && next.is_known == kept.is_known);
        self.live = self.places.iter().map(|place| place.len()).sum();
    }

    /// If this block of cached rows exceeds its size limits, removes and returns its upper half.
    pub(crate) fn split(&mut self) -> Option<RowBlock> {
        if self.len() <= MAX_BLOCK_ENTRIES && (self.live <= MAX_BLOCK_BYTES || self.len() <= 2) {
            return None;
        }
        let half = self.len() / 2;
        let mut upper = self.copy_slots_to_new_block(&self.places[half..], 0);
        *self = self.copy_slots_to_new_block(&self.places[..half], 0);
        self.rebuild_search_prefixes();
        upper.rebuild_search_prefixes();
        Some(upper)
    }

    /// Ensures that a cache entry begins at `name`, splitting the enclosing interval if necessary. Returns the entry's index.
    fn ensure_entry_at(&mut self, name: &[u8]) -> usize {
        let (at, is_there) = self.find_index_and_is_exact(name);
        if is_there {
            return at;
        }
        self.insert(at + 1, name, b"", self.places[at].is_known);
        at + 1
    }

    fn insert(&mut self, index: usize, name: &[u8], value: &[u8], is_range_cached: bool) {
        let len = name.len() + value.len();
        if self.bytes.len() + len > self.bytes.capacity() {
            self.compact(len + self.live.min(MAX_BLOCK_BYTES) / 2);
        }
        let place = BlockSlot {
            hint: four_bytes_after_common_prefix(name, self.common),
            start: self.bytes.len() as u32,
            value_len: value.len() as u32,
            name_len: name.len() as u16,
            is_known: is_range_cached,
        };
        self.places.insert(index, place);
        self.bytes.extend_from_slice(name);
        self.bytes.extend_from_slice(value);
        self.live += len;
        if !name.starts_with(&self.entry(0).name[..self.common.into()]) {
            self.rebuild_search_prefixes();
        }
    }

    fn compact(&mut self, spare_bytes: usize) {
        *self = self.copy_slots_to_new_block(&self.places, spare_bytes);
    }

    /// Copies the given entries into a new piece with `spare_bytes` of extra capacity.
    fn copy_slots_to_new_block(&self, slots: &[BlockSlot], spare_bytes: usize) -> RowBlock {
        let live = slots.iter().map(|place| place.len()).sum();
        let mut bytes = Vec::with_capacity(live + spare_bytes);
        let moved = slots.iter().map(|place| {
            let start = bytes.len() as u32;
            bytes.extend_from_slice(&self.bytes[place.start as usize..][..place.len()]);
            BlockSlot { start, ..*place }
        });
        let slots = moved.collect();
        RowBlock {
            bytes,
            places: slots,
            live,
            common: self.common,
            is_used: self.is_used.load(Ordering::Relaxed).into(),
        }
    }
}

fn four_bytes_after_common_prefix(name: &[u8], common_prefix_len: u16) -> u32 {
    let rest = name.get(common_prefix_len.into()..).unwrap_or_default();
    let padded = || std::array::from_fn(|at| rest.get(at).copied().unwrap_or(0));
    u32::from_be_bytes(rest.first_chunk().copied().unwrap_or_else(padded))
}
