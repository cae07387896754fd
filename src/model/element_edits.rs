//! The edits of one key's elements. A draft makes this list, or a replica from a peer's delta. The log, the cache, the digests and
//! the intent are all written from it.
//!
//! Names and [plain](PlainCell) cells lie in one buffer, in their stored form, so an edit needs no allocation of its own.

use std::sync::Arc;

use bytes::Bytes;
use smallvec::SmallVec;

use super::name::compare_names;
use super::positions::Positions;
use super::row::RowKey;
use super::view::{Fault, RowSource};
use redynamo_base::codec::put_varint;
use redynamo_base::kind::RowTag;
use redynamo_causality::cell::put_versions;
use redynamo_causality::{Cell, CellRef, Dot, PlainCell, RowChange, Version};

/// A longer value is shared with the command or the message that has it, instead of being copied.
pub const MAX_COPIED_VALUE_BYTES: usize = 2 << 10;

/// A key is copied at this load, which has by then cost about as much, if it has at most these rows and bytes.
const COPIED_AT_LOAD: usize = 4;
const MAX_COPIED_ROWS_AND_BYTES: (u64, usize) = (64, 8 << 10);
/// Loads that do not reach the source are reported to it in groups of this size.
const LOADS_PER_REPORT: usize = 8;

/// Some of a key's elements, each before and after a change. They are found by their position, which is the order of their loading.
#[derive(Debug, Clone)]
pub struct ElementEdits {
    bytes: Vec<u8>,
    slots: Vec<Slot>,
    positions: Positions,
    /// How many of the first names ascend. While all do, a greater one is new, and `positions` is not needed.
    ascending: usize,
    /// Includes every element that is not empty, so that a transaction which refills a key many times does not walk the others.
    live: Vec<usize>,
    /// The number of elements that were asked of the source.
    loads: usize,
    stored: Option<StoredCopy>,
}

/// All stored elements with one tag that may not be loaded yet: the element and its cell, in the order of the elements. A small key
/// is packed, so each lookup in the source would walk it again.
#[derive(Debug, Clone)]
struct StoredCopy {
    tag: RowTag,
    elements: Vec<(ByteSpan, ByteSpan)>,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct ByteSpan {
    start: usize,
    len: u32,
}

#[derive(Debug, Clone)]
pub(crate) enum Held {
    Empty,
    Plain(ByteSpan),
    Decoded(Arc<Cell>),
}

impl Held {
    #[inline(always)]
    fn view<'a>(&'a self, bytes: &'a [u8]) -> CellRef<'a> {
        match self {
            Held::Empty => CellRef::Empty,
            Held::Plain(span) => CellRef::read(slice(bytes, *span)).unwrap_or(CellRef::Empty),
            Held::Decoded(cell) => CellRef::Decoded(cell),
        }
    }

    #[inline]
    fn is_empty(&self) -> bool {
        match self {
            Held::Empty => true,
            Held::Plain(_) => false,
            Held::Decoded(cell) => cell.is_empty(),
        }
    }
}

#[derive(Debug, Clone)]
struct Slot {
    tag: RowTag,
    /// The tag's byte and the element.
    name: ByteSpan,
    before: Held,
    after: Held,
    is_changed: bool,
    is_listed_live: bool,
    /// The number of dots that were issued for it.
    issued: u64,
    /// The superseded dots that `before` lacks: those of versions that came and went, and of versions that only a client has seen.
    unheld: Vec<Dot>,
    /// The number of the last savepoint that has its [`Undo`].
    saved_in: u32,
}

impl Slot {
    #[inline(always)]
    fn to_edit<'a>(&'a self, bytes: &'a [u8]) -> ElementEdit<'a> {
        ElementEdit {
            tag: self.tag,
            name: slice(bytes, self.name),
            before: self.before.view(bytes),
            after: self.after.view(bytes),
            stored: match self.after {
                Held::Plain(span) => Some(slice(bytes, span)),
                _ => None,
            },
            unheld: &self.unheld,
        }
    }
}

/// Iterates over a key's edits. Unlike a flattened `Option`, it is inlined, so that a caller decodes only the parts that it uses.
#[derive(Clone, Default)]
pub struct EditIter<'a> {
    bytes: &'a [u8],
    slots: std::slice::Iter<'a, Slot>,
}

impl<'a> Iterator for EditIter<'a> {
    type Item = ElementEdit<'a>;

    #[inline(always)]
    fn next(&mut self) -> Option<ElementEdit<'a>> {
        Some(self.slots.next()?.to_edit(self.bytes))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.slots.size_hint()
    }
}

/// What is needed to take back the later edits of an element.
#[derive(Debug, Clone)]
pub(crate) struct Undo {
    pub(crate) at: usize,
    pub(crate) cell: Held,
    is_changed: bool,
    issued: u64,
    unheld: usize,
}

/// One element before and after a change, without the versions that a range tombstone already hid.
#[derive(Debug, Clone, Copy)]
pub struct ElementEdit<'a> {
    pub tag: RowTag,
    /// What follows the key in the row key: the tag's byte and the element.
    pub name: &'a [u8],
    pub before: CellRef<'a>,
    pub after: CellRef<'a>,
    /// `after` in its stored form, if that is at hand.
    pub stored: Option<&'a [u8]>,
    unheld: &'a [Dot],
}

impl<'a> ElementEdit<'a> {
    #[inline]
    pub fn element(&self) -> &'a [u8] {
        self.name.get(1..).unwrap_or_default()
    }

    pub fn row_key(&self, head: &[u8]) -> Bytes {
        RowKey::element(head, self.tag, self.element())
    }

    /// Returns false for purges and repairs of pages, which rewrite a row with the same versions.
    #[inline]
    pub fn changes_versions(&self) -> bool {
        !self.before.dots().eq(self.after.dots())
    }

    /// Returns the dots that a draft has observed and replaced.
    #[inline]
    pub fn superseded(&self) -> impl Iterator<Item = Dot> + Clone + use<'a> {
        let after = self.after;
        let gone = self
            .before
            .dots()
            .filter(move |it| !after.contains_dot(*it));
        gone.chain(self.unheld.iter().copied())
    }

    /// Returns the superseded dots that the row did not hold.
    #[inline]
    pub fn superseded_unheld(&self) -> &'a [Dot] {
        self.unheld
    }

    /// Returns the change to send to other replicas.
    pub fn change(&self) -> RowChange {
        RowChange {
            new: self.new_versions(),
            superseded: self.superseded().collect(),
        }
    }

    fn new_versions(&self) -> SmallVec<Version, 1> {
        let mut after = self.after.to_cell();
        after.retain(|version| !self.before.contains_dot(version.dot));
        after.into_versions()
    }

    /// Encodes [`Self::change`].
    #[inline]
    pub(crate) fn put_change(&self, out: &mut Vec<u8>) {
        if self.after.dots().any(|dot| self.before.contains_dot(dot)) {
            put_versions(out, &self.new_versions());
        } else if let Some(stored) = self.stored {
            out.extend_from_slice(stored);
        } else {
            self.after.put(out);
        }
        put_varint(out, self.superseded().count() as u64);
        self.superseded().for_each(|dot| dot.put(out));
    }
}

impl ElementEdits {
    /// Clients must not know `seed`, or they could choose names that collide.
    pub fn new(seed: u64) -> Box<ElementEdits> {
        Box::new(ElementEdits {
            bytes: Vec::with_capacity(512),
            slots: Vec::with_capacity(8),
            positions: Positions::with_seed(seed),
            ascending: 0,
            live: Vec::new(),
            loads: 0,
            stored: None,
        })
    }

    /// Makes room for about this many more elements.
    pub fn reserve(&mut self, count: usize) {
        const MAX_COUNT: usize = 1 << 10;
        let count = count.min(MAX_COUNT);
        self.bytes.reserve(48 * count);
        self.slots.reserve(count);
        self.live.reserve(count);
    }

    #[inline]
    pub fn len(&self) -> usize {
        self.slots.len()
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    #[inline]
    pub fn iter(&self) -> EditIter<'_> {
        EditIter {
            bytes: &self.bytes,
            slots: self.slots.iter(),
        }
    }

    /// Returns the number of elements that are not empty afterwards.
    pub fn count_written(&self) -> usize {
        let slots = self.slots.iter();
        slots.filter(|slot| !slot.after.is_empty()).count()
    }

    #[inline]
    pub fn get(&self, at: usize) -> ElementEdit<'_> {
        self.slots[at].to_edit(&self.bytes)
    }

    #[inline(always)]
    pub(crate) fn view<'a>(&'a self, held: &'a Held) -> CellRef<'a> {
        held.view(&self.bytes)
    }

    pub(crate) fn share(&self, held: &Held) -> Arc<Cell> {
        match held {
            Held::Empty => Cell::shared_empty(),
            Held::Plain(_) => Arc::new(self.view(held).to_cell()),
            Held::Decoded(cell) => cell.clone(),
        }
    }

    #[inline]
    pub(crate) fn name(&self, at: usize) -> (RowTag, &[u8]) {
        let slot = &self.slots[at];
        (slot.tag, slice(&self.bytes, slot.name))
    }

    #[inline]
    pub(crate) fn current(&self, at: usize) -> &Held {
        &self.slots[at].after
    }

    /// Returns the position of an element that is loaded.
    #[inline]
    pub(crate) fn find(&mut self, tag: RowTag, element: &[u8]) -> Option<usize> {
        let (slots, bytes) = (&self.slots, &self.bytes);
        let name_at = |at: usize| (slots[at].tag.byte(), &slice(bytes, slots[at].name)[1..]);
        let is_below = |(last_tag, last): (u8, &[u8])| {
            (last_tag.cmp(&tag.byte()))
                .then_with(|| compare_names(last, element))
                .is_lt()
        };
        let last = slots.len().checked_sub(1);
        if self.ascending == slots.len() && last.map(name_at).is_none_or(is_below) {
            return None;
        }
        self.positions.catch_up(slots.len(), name_at);
        self.positions
            .find((tag.byte(), element), slots.len(), name_at)
    }

    /// Reads an element that is not loaded yet, and returns its position. `stored_head` is the key's head row as `source` gave it, or
    /// `None` if all stored elements count as deleted.
    #[inline]
    pub fn load(
        &mut self,
        source: &mut (impl RowSource + ?Sized),
        (head, stored_head): (&Bytes, Option<&Cell>),
        (tag, element): (RowTag, &[u8]),
    ) -> Result<usize, Fault> {
        self.loads += 1;
        if let Some(cell) = stored_head.filter(|_| self.loads == COPIED_AT_LOAD) {
            self.copy_small_key(source, (head, cell), tag)?;
        }
        let name = self.push_name(tag, element);
        let cell = match stored_head.map(|cell| (cell, self.copied_cell(tag, element))) {
            Some((cell, None)) => {
                let (start, key) = (self.bytes.len(), (head, cell.summary().is_some()));
                let cell = source.read_element(key, (tag, element), &mut self.bytes)?;
                cell.map_or_else(|| self.held_since(start), Held::Decoded)
            }
            known => {
                if self.loads.is_multiple_of(LOADS_PER_REPORT) {
                    source.count_work(head, LOADS_PER_REPORT)?;
                }
                known.and_then(|(_, cell)| cell).unwrap_or(Held::Empty)
            }
        };
        Ok(self.push_slot(tag, name, cell))
    }

    fn copy_small_key(
        &mut self,
        source: &mut (impl RowSource + ?Sized),
        (head, stored_head): (&Bytes, &Cell),
        tag: RowTag,
    ) -> Result<(), Fault> {
        let (max_rows, max_bytes) = MAX_COPIED_ROWS_AND_BYTES;
        let parts = stored_head.summary().map_or(&[][..], |it| &it.parts);
        let rows: u64 = parts.iter().map(|part| part.rows).sum();
        if rows > max_rows || self.stored.is_some() {
            return Ok(());
        }
        let (start, mut elements) = (self.bytes.len(), Vec::with_capacity(rows as usize));
        let mut copy = |element: &[u8], stored: &[u8]| {
            let fits = self.bytes.len() - start + element.len() + stored.len() <= max_bytes;
            if fits {
                elements.push((self.push_bytes(element), self.push_bytes(stored)));
            }
            fits
        };
        let (from, to) = (
            RowKey::element(head, tag, b""),
            RowKey::tag_upper_bound(head, tag),
        );
        match source.walk_cached((&from, &to), false, &mut copy)? {
            None => self.stored = Some(StoredCopy { tag, elements }),
            Some(_) => self.bytes.truncate(start),
        }
        Ok(())
    }

    /// Returns `None` if the source has to be asked.
    #[inline]
    fn copied_cell(&self, tag: RowTag, element: &[u8]) -> Option<Held> {
        let all = &self.stored.as_ref().filter(|it| it.tag == tag)?.elements;
        match all.binary_search_by(|(other, _)| slice(&self.bytes, *other).cmp(element)) {
            Ok(at) => {
                PlainCell::read(slice(&self.bytes, all[at].1)).map(|_| Held::Plain(all[at].1))
            }
            Err(_) => Some(Held::Empty),
        }
    }

    /// Adds an element that is not loaded yet, and returns its position. `cell` may have its large values loaded.
    pub fn push(&mut self, tag: RowTag, element: &[u8], cell: Arc<Cell>) -> usize {
        let name = self.push_name(tag, element);
        self.push_slot(tag, name, Held::Decoded(cell))
    }

    /// Like [`Self::push`], for a plain or empty cell in its stored form.
    #[inline]
    pub(crate) fn push_stored(&mut self, tag: RowTag, element: &[u8], stored: &[u8]) -> usize {
        let name = self.push_name(tag, element);
        let start = self.bytes.len();
        self.bytes.extend_from_slice(stored);
        self.push_slot(tag, name, self.held_since(start))
    }

    #[inline]
    fn push_name(&mut self, tag: RowTag, element: &[u8]) -> ByteSpan {
        let start = self.bytes.len();
        self.bytes.push(tag.byte());
        self.bytes.extend_from_slice(element);
        self.span_since(start)
    }

    #[inline]
    fn push_bytes(&mut self, bytes: &[u8]) -> ByteSpan {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(bytes);
        self.span_since(start)
    }

    #[inline]
    fn push_slot(&mut self, tag: RowTag, name: ByteSpan, cell: Held) -> usize {
        let (at, is_live) = (self.slots.len(), !cell.is_empty());
        let is_below = |last: &Slot| {
            compare_names(slice(&self.bytes, last.name), slice(&self.bytes, name)).is_lt()
        };
        if self.ascending == at && self.slots.last().is_none_or(is_below) {
            self.ascending += 1;
        }
        self.slots.push(Slot {
            tag,
            name,
            before: cell.clone(),
            after: cell,
            is_changed: false,
            is_listed_live: is_live,
            issued: 0,
            unheld: Vec::new(),
            saved_in: 0,
        });
        self.live.extend(is_live.then_some(at));
        at
    }

    /// Forgets the element that was loaded last, before any other has been searched for.
    pub(crate) fn unload_last(&mut self) {
        if let Some(slot) = self.slots.pop() {
            self.bytes.truncate(slot.name.start);
            self.live.pop_if(|at| *at == self.slots.len());
            self.ascending = self.ascending.min(self.slots.len());
        }
    }

    /// Forgets the elements from this position on, which must be unchanged.
    pub(crate) fn unload_from(&mut self, first: usize) {
        self.slots.truncate(first);
        self.live.retain(|at| *at < first);
        self.positions.clear();
        self.ascending = self.ascending.min(first);
        self.stored = None;
    }

    /// Notes that every stored element with this tag is loaded.
    pub(crate) fn mark_all_loaded(&mut self, tag: RowTag) {
        let elements = Vec::new();
        self.stored = Some(StoredCopy { tag, elements });
    }

    #[inline]
    fn span_since(&self, start: usize) -> ByteSpan {
        let len = (self.bytes.len() - start) as u32;
        ByteSpan { start, len }
    }

    #[inline]
    fn held_since(&self, start: usize) -> Held {
        match self.span_since(start) {
            ByteSpan { len: 0, .. } => Held::Empty,
            span => Held::Plain(span),
        }
    }

    #[inline]
    fn set_after(&mut self, at: usize, cell: Held) -> Held {
        let slot = &mut self.slots[at];
        if !slot.is_listed_live && !cell.is_empty() {
            slot.is_listed_live = true;
            self.live.push(at);
        }
        std::mem::replace(&mut slot.after, cell)
    }

    /// Sets what a replica makes of an element, without a dot of its own.
    #[inline]
    pub fn set(&mut self, at: usize, cell: Cell) {
        let start = self.bytes.len();
        let held = match PlainCell::of(&cell) {
            Some(plain) if plain.value.len() <= MAX_COPIED_VALUE_BYTES => {
                plain.put(&mut self.bytes);
                self.held_since(start)
            }
            _ if cell.is_empty() => Held::Empty,
            _ => Held::Decoded(Arc::new(cell)),
        };
        self.set_after(at, held);
        self.slots[at].is_changed = true;
    }

    /// Returns whether [`Self::write_plain`] may write a value. It does so once, since the buffer only grows.
    #[inline]
    pub(crate) fn is_unwritten(&self, at: usize) -> bool {
        self.slots[at].issued == 0
    }

    /// Supersedes all versions of an element, and writes `new` with a dot that was issued for it. Returns what they were.
    #[inline]
    pub(crate) fn write_plain(&mut self, at: usize, new: Option<PlainCell>) -> Held {
        let start = self.bytes.len();
        new.inspect(|new| new.put(&mut self.bytes));
        let former = self.set_after(at, self.held_since(start));
        if self.slots[at].is_changed {
            let superseded = SmallVec::<Dot, 2>::from_iter(self.view(&former).dots());
            self.note_superseded(at, &superseded);
        }
        let slot = &mut self.slots[at];
        slot.issued += u64::from(new.is_some());
        slot.is_changed = true;
        former
    }

    /// Returns an element's stored and current cell, for an edit that ends with [`Self::finish_edit`].
    pub(crate) fn begin_edit(&mut self, at: usize) -> (Arc<Cell>, Arc<Cell>) {
        let slot = &self.slots[at];
        let before = self.share(&slot.before);
        let current = if slot.is_changed {
            self.share(&slot.after)
        } else {
            before.clone()
        };
        (before, current)
    }

    /// Stores the result of an edit that has changed the element. Returns what it was.
    pub(crate) fn finish_edit(
        &mut self,
        at: usize,
        cell: Arc<Cell>,
        (issued, superseded): (usize, &[Dot]),
    ) -> Held {
        let is_empty = cell.is_empty();
        let former = self.set_after(
            at,
            if is_empty {
                Held::Empty
            } else {
                Held::Decoded(cell)
            },
        );
        self.note_superseded(at, superseded);
        let slot = &mut self.slots[at];
        slot.issued += issued as u64;
        slot.is_changed = true;
        former
    }

    fn note_superseded(&mut self, at: usize, dots: &[Dot]) {
        let mut unheld = std::mem::take(&mut self.slots[at].unheld);
        let before = self.view(&self.slots[at].before);
        unheld.extend(dots.iter().filter(|dot| !before.contains_dot(**dot)));
        self.slots[at].unheld = unheld;
    }

    /// Issues dots for an element that no version gets.
    pub(crate) fn add_unused_dots(&mut self, at: usize, dots: impl Iterator<Item = Dot>) {
        let slot = &mut self.slots[at];
        let known = slot.unheld.len();
        slot.unheld.extend(dots);
        slot.issued += (slot.unheld.len() - known) as u64;
    }

    /// Returns the first changed element for which no dot was issued.
    pub(crate) fn first_changed_without_dot(&self) -> Option<usize> {
        let mut slots = self.slots.iter();
        slots.position(|it| it.is_changed && it.issued == 0)
    }

    pub(crate) fn approx_bytes(&self) -> usize {
        let bytes = |slot: &Slot| match &slot.after {
            Held::Empty => 0,
            Held::Plain(span) => span.len as usize,
            Held::Decoded(cell) => CellRef::from(cell).data_len(),
        };
        self.slots.iter().map(bytes).sum()
    }

    pub(crate) fn issued_dot_count(&self) -> u64 {
        self.slots.iter().map(|slot| slot.issued).sum()
    }

    pub(crate) fn has_changes(&self) -> bool {
        self.slots.iter().any(|slot| slot.is_changed)
    }

    /// Returns the positions of the elements that are not empty.
    pub(crate) fn live_positions(&mut self) -> Vec<usize> {
        let slots = &mut self.slots;
        self.live.retain(|at| {
            let slot = &mut slots[*at];
            slot.is_listed_live = !slot.after.is_empty();
            slot.is_listed_live
        });
        self.live.clone()
    }

    /// Returns the undo record of an element, unless the savepoint with this number has it already.
    #[inline]
    pub(crate) fn save(&mut self, at: usize, savepoint: u32) -> Option<Undo> {
        let slot = &mut self.slots[at];
        (std::mem::replace(&mut slot.saved_in, savepoint) != savepoint).then(|| Undo {
            at,
            cell: slot.after.clone(),
            is_changed: slot.is_changed,
            issued: slot.issued,
            unheld: slot.unheld.len(),
        })
    }

    /// Takes back the edits since [`Self::save`], and returns the number of their dots.
    pub(crate) fn undo(&mut self, undo: Undo) -> u64 {
        self.set_after(undo.at, undo.cell);
        let slot = &mut self.slots[undo.at];
        slot.is_changed = undo.is_changed;
        slot.unheld.truncate(undo.unheld);
        std::mem::replace(&mut slot.issued, undo.issued) - undo.issued
    }

    /// Drops the elements that were only read. Returns `None` if that leaves none.
    pub fn finish(mut self: Box<Self>) -> Option<Box<ElementEdits>> {
        self.slots.retain(|slot| slot.is_changed);
        (self.positions, self.ascending, self.live, self.stored) = Default::default();
        (!self.slots.is_empty()).then_some(self)
    }

    /// Returns the new cells that are not in their stored form.
    pub fn decoded_cells_mut(&mut self) -> impl Iterator<Item = (RowTag, &Cell, &mut Arc<Cell>)> {
        static NOTHING: Cell = Cell::EMPTY;
        self.slots.iter_mut().filter_map(|slot| {
            let before = match &slot.before {
                Held::Decoded(cell) => cell,
                _ => &NOTHING,
            };
            match &mut slot.after {
                Held::Decoded(after) => Some((slot.tag, before, after)),
                _ => None,
            }
        })
    }
}

#[inline(always)]
fn slice(bytes: &[u8], span: ByteSpan) -> &[u8] {
    &bytes[span.start..][..span.len as usize]
}
