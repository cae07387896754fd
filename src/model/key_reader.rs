//! Looking at what a key holds, whether rows are only read or are being changed: [`KeyReader`] is what a [`View`] and a
//! [`Draft`](super::Draft) have in common. Single elements, several, pages in order, counts; never a whole collection.

use std::sync::Arc;

use bytes::Bytes;
use smallvec::SmallVec;

use super::compact::CompactLimits;
use super::image::Image;
use super::order;
use super::row::RowKey;
use super::text::ReadText;
use super::view::{CellScroll, Fault, View};
use super::visible::Visible;
use crate::base::kind::{Kind, RowRole, Tag};
use crate::causality::expiry::{Deadline, of_whole};
use crate::causality::{Cell, KindSummary, Payload, Version};

/// Rows of a page where nobody says how many: enough that most collections are one page.
pub const PAGE: usize = 256;

/// What lies so near to an end is walked to: its place need not be counted.
pub const NEAR: u64 = 32;

/// What a key holds at a moment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyContents {
    /// A string or counter.
    pub text: bool,
    /// Collections, ascending by kind.
    pub parts: SmallVec<[HeldKind; 1]>,
    /// When the collections end.
    pub ends: Deadline,
}

/// What a key holds of one kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HeldKind {
    /// Which kind.
    pub kind: Kind,
    /// How many elements.
    pub count: u64,
    /// Elements written until then have ended with the key, and are not counted.
    pub hidden_until: Option<u64>,
}

impl KeyContents {
    /// The kind that answers plain commands: of several the greatest. None when the key is absent.
    pub fn kind(&self) -> Option<Kind> {
        self.parts
            .last()
            .map(|held| held.kind)
            .or(self.text.then_some(Kind::Text))
    }

    /// What there is of `kind`.
    pub fn part(&self, kind: Kind) -> Option<HeldKind> {
        self.parts.iter().copied().find(|held| held.kind == kind)
    }
}

/// What a key is to plain commands, as far as its head row tells: elements with deadlines of their own are there until
/// they are reaped.
pub fn kind_of_head(head: &Cell, now: u64) -> Option<Kind> {
    let past = of_whole(head.versions()).ms().filter(|ms| *ms < now);
    let there = |part: &&KindSummary| part.is_there() && past.is_none_or(|past| part.latest > past);
    let last = head
        .summary()
        .and_then(|summary| summary.parts.iter().rfind(there));
    let text = || Visible::of(head.versions(), now).map(|_| Kind::Text);
    last.map(|part| part.kind).or_else(text)
}

/// When a key was last written, in milliseconds since the epoch.
pub fn written_ms(head: &Cell) -> Option<u64> {
    let parts = head.summary().into_iter().flat_map(|it| &it.parts);
    let versions = head.versions().iter().map(|version| version.stamp.ms());
    versions.chain(parts.map(|part| part.latest)).max()
}

/// Whether a key was there until its deadline, and nothing has taken its place.
pub fn has_ended(head: &Cell, now: u64) -> bool {
    let may_end = |version: &Version| match &version.payload {
        Payload::Value(value) => value.deadline.is_some(),
        Payload::Expiry(expiry) => expiry.deadline.is_some(),
        _ => false,
    };
    // At time 0 nothing has ended: what is there is all that was.
    head.versions().iter().any(may_end)
        && kind_of_head(head, now).is_none()
        && kind_of_head(head, 0).is_some()
}

/// Whether a key has ended or one of its fields may have, and is still stored.
#[inline]
pub fn has_expired_part(head: &Cell, now: u64) -> bool {
    let is_due = |part: &KindSummary| part.ending > 0 && part.next_end < now;
    has_ended(head, now)
        || head
            .summary()
            .is_some_and(|summary| summary.parts.iter().any(is_due))
}

/// When something of a key ends next, as far as its head row tells.
pub fn next_end_of_head(head: &Cell, now: u64) -> Option<u64> {
    let text = Visible::of(head.versions(), now).and_then(|visible| visible.deadline().ms());
    let Some(summary) = head.summary() else {
        return text;
    };
    let there = || summary.parts.iter().filter(|part| part.is_there());
    let whole = of_whole(head.versions())
        .ms()
        .filter(|_| there().next().is_some());
    let own = there()
        .filter(|part| part.ending > 0)
        .map(|part| part.next_end);
    text.into_iter().chain(whole).chain(own).min()
}

/// An element that is there.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Element {
    /// What it is called: a member, a field, a position.
    pub name: Bytes,
    /// Its versions, with their texts whole.
    pub cell: Arc<Cell>,
}

impl Element {
    /// Its value: the winner, with what counters add.
    pub fn text(&self, now: u64) -> Bytes {
        Visible::of(self.cell.versions(), now)
            .map(|visible| visible.text().whole().clone())
            .unwrap_or_default()
    }

    fn visible((row, cell): (Bytes, Arc<Cell>), held: HeldKind, now: u64) -> Option<Element> {
        Some(Element {
            name: RowKey::element_of(&row),
            cell: seen(cell, held, now)?,
        })
    }
}

/// From where to where a page goes, in the order of elements.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Span<'a> {
    /// The first that may be in it.
    pub from: &'a [u8],
    /// The first that is not; none: to the end.
    pub to: Option<&'a [u8]>,
}

impl<'a> Span<'a> {
    pub fn new(from: &'a [u8], to: Option<&'a [u8]>) -> Self {
        Span { from, to }
    }

    /// The first row of a key's that may be in it, and the first that is not.
    fn rows(&self, head: &Bytes, tag: Tag) -> (Bytes, Bytes) {
        let to = self.to.map_or_else(
            || RowKey::after_tag(head, tag),
            |to| RowKey::element(head, tag, to),
        );
        (RowKey::element(head, tag, self.from), to)
    }
}

/// Bytes of a time at the beginning of an index row by ends.
const END_BYTES: usize = 8;

/// Elements of a page, and where to go on if there may be more.
pub type Elements = (Vec<Element>, Option<Bytes>);

/// A row of a collection, to be written under another name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExportedElement {
    /// What it is.
    pub tag: Tag,
    /// Its element.
    pub name: Bytes,
    /// What it says: siblings and all.
    pub image: Image,
}

/// What is known of each kind.
pub type Parts = SmallVec<[KindSummary; 1]>;

/// What a key's head row tells.
pub struct HeadFacts {
    /// The row.
    pub head: Arc<Cell>,
    /// What is known of the key's collections, where a draft has changed them: else it is what the row's key summary says.
    pub changed: Option<Parts>,
}

impl HeadFacts {
    /// What is known of the key's collections, all deadlines aside.
    pub fn parts(&self) -> &[KindSummary] {
        let stored = || {
            self.head
                .summary()
                .map_or(&[][..], |summary| &summary.parts)
        };
        self.changed.as_deref().unwrap_or_else(stored)
    }
}

/// Exported elements of a page, and where to go on if there may be more.
pub type ExportedElements = (Vec<ExportedElement>, Option<Bytes>);

/// Reading a key's rows. The texts of all but head rows come whole.
pub trait KeyReader: ReadText {
    /// Wall time, in milliseconds since the epoch.
    fn now(&self) -> u64;

    /// A number for drawing at random.
    fn chance(&mut self) -> u64;

    /// Up to which sizes collections count as compact.
    fn compact_limits(&mut self) -> CompactLimits;

    /// The key's head row.
    fn head_row(&self, key: &[u8]) -> Bytes;

    /// A row, without what its key's clearing hides.
    fn row(&mut self, row: &Bytes) -> Result<Arc<Cell>, Fault>;

    /// Rows of `[from, to)` of one key, ascending, without what its clearing hides; `limit` of those that are stored. With
    /// them where to go on if there may be more.
    fn rows(&mut self, from: &Bytes, to: &Bytes, limit: usize) -> Result<RowPage, Fault>;

    /// Rows of `[from, to)` of one key, descending. If there may be more, also returns the row
    /// before which to continue.
    fn rows_back(&mut self, from: &Bytes, to: &Bytes, limit: usize) -> Result<RowPage, Fault>;

    /// See [`RowSource::outermost`](super::RowSource::outermost).
    fn outermost_row(
        &mut self,
        kin: &Bytes,
        last: bool,
    ) -> Result<Option<(Bytes, Arc<Cell>)>, Fault>;

    /// See [`RowSource::rank`](super::RowSource::rank).
    fn rank_of_row(&mut self, row: &Bytes) -> Result<u64, Fault>;

    /// See [`RowSource::at_rank`](super::RowSource::at_rank).
    fn row_at_rank(&mut self, kin: &Bytes, rank: u64) -> Result<Option<Bytes>, Fault>;

    /// A key's head row, and what is known of its collections.
    fn known(&mut self, key: &[u8]) -> Result<HeadFacts, Fault>;

    /// What is known of the key's part of `kind`.
    fn part(&mut self, key: &[u8], kind: Kind) -> Result<Option<KindSummary>, Fault> {
        Ok(self
            .known(key)?
            .parts()
            .iter()
            .find(|part| part.kind == kind)
            .cloned())
    }

    /// What `key` holds.
    fn holds(&mut self, key: &[u8]) -> Result<KeyContents, Fault> {
        let (known, now) = (self.known(key)?, self.now());
        let text = Visible::of(known.head.versions(), now).is_some();
        let ends = of_whole(known.head.versions());
        let past = ends.ms().filter(|ms| *ms < now);
        let mut parts = SmallVec::new();
        for part in known.parts() {
            parts.extend(self.held(key, part, past)?);
        }
        Ok(KeyContents {
            text,
            ends: if parts.is_empty() {
                Deadline::Never
            } else {
                ends
            },
            parts,
        })
    }

    /// What is to be seen of a part whose deadline has passed at `past`, if it has.
    fn held(
        &mut self,
        key: &[u8],
        part: &KindSummary,
        past: Option<u64>,
    ) -> Result<Option<HeldKind>, Fault> {
        let kind = part.kind;
        let now = self.now();
        let hidden_until = past.filter(|past| part.latest > *past);
        if !part.is_there() || (past.is_some() && hidden_until.is_none()) {
            return Ok(None);
        }
        let held = HeldKind {
            kind,
            count: part.count,
            hidden_until,
        };
        if hidden_until.is_none() && (part.ending == 0 || part.next_end >= now) {
            return Ok(Some(held));
        }
        let count = match hidden_until {
            None => part
                .count
                .saturating_sub(self.ended(key, kind, u64::MAX)?.len() as u64),
            Some(_) => {
                // Some ended with the key and some were written after that: only a walk can tell.
                let mut count = 0;
                self.each(key, held, |_| {
                    count += 1;
                    Ok::<(), Fault>(())
                })?;
                count
            }
        };
        Ok((count > 0 || part.side > 0).then_some(HeldKind { count, ..held }))
    }

    /// Names of elements that had ends of their own, which have passed, and that are not reaped yet; at most so many.
    fn ended(&mut self, key: &[u8], kind: Kind, most: u64) -> Result<Vec<Bytes>, Fault> {
        let mut ended = Vec::new();
        if kind != Kind::Hash {
            return Ok(ended);
        }
        let (head, now) = (self.head_row(key), self.now());
        let mut from = Some(RowKey::element(&head, Tag::HASH_ENDS, b""));
        let end = RowKey::element(&head, Tag::HASH_ENDS, &now.to_be_bytes());
        while let Some(first) = from {
            let (rows, next) = self.rows(&first, &end, PAGE)?;
            for (row, _) in rows {
                let index = RowKey::element_of(&row);
                let name = index.slice(END_BYTES.min(index.len())..);
                let cell = self.row(&RowKey::element(&head, kind.tag(), &name))?;
                // What is being changed has its index row as it was.
                let there = |at| Visible::of(cell.versions(), at).is_some();
                if there(0) && !there(now) && (ended.len() as u64) < most {
                    ended.push(name);
                }
            }
            from = next.filter(|_| (ended.len() as u64) < most);
        }
        Ok(ended)
    }

    /// What `key` holds of `kind`; none when it is absent.
    ///
    /// # Errors
    /// [`Fault::WrongKind`] when plain commands find another kind there.
    fn open(&mut self, key: &[u8], kind: Kind) -> Result<Option<HeldKind>, Fault> {
        let holds = self.holds(key)?;
        match holds.kind() {
            None => Ok(None),
            Some(found) if found == kind => Ok(holds.part(kind)),
            Some(_) => Err(Fault::WrongKind),
        }
    }

    /// An element of what was opened, if it is there.
    fn element(
        &mut self,
        key: &[u8],
        held: HeldKind,
        name: &[u8],
    ) -> Result<Option<Element>, Fault> {
        self.beside(key, held, held.kind.tag(), name)
    }

    /// Like [`KeyReader::element`], for a row of the collection with another tag.
    fn beside(
        &mut self,
        key: &[u8],
        held: HeldKind,
        tag: Tag,
        name: &[u8],
    ) -> Result<Option<Element>, Fault> {
        let row = RowKey::element(&self.head_row(key), tag, name);
        let (cell, now) = (self.row(&row)?, self.now());
        Ok(seen(cell, held, now).map(|cell| Element {
            name: Bytes::copy_from_slice(name),
            cell,
        }))
    }

    /// Elements of what was opened, in order, about `limit` of them.
    fn page(
        &mut self,
        key: &[u8],
        held: HeldKind,
        span: Span,
        limit: usize,
    ) -> Result<Elements, Fault> {
        self.page_of(key, held, held.kind.tag(), span, limit)
    }

    /// Like [`KeyReader::page_back`], for the collection's rows with the given tag.
    fn page_of(
        &mut self,
        key: &[u8],
        held: HeldKind,
        tag: Tag,
        span: Span,
        limit: usize,
    ) -> Result<Elements, Fault> {
        let ((from, to), now) = (span.rows(&self.head_row(key), tag), self.now());
        let (rows, next) = self.rows(&from, &to, limit)?;
        let there = rows
            .into_iter()
            .filter_map(|row| Element::visible(row, held, now));
        Ok((there.collect(), next.map(|row| RowKey::element_of(&row))))
    }

    /// Elements of what was opened from the end of a span, descending, about `limit` of them; with them before which to go
    /// on, if there may be more.
    fn page_back(
        &mut self,
        key: &[u8],
        held: HeldKind,
        span: Span,
        limit: usize,
    ) -> Result<Elements, Fault> {
        self.page_back_of(key, held, held.kind.tag(), span, limit)
    }

    /// Like [`KeyReader::page_back`], for the collection's rows with the given tag.
    fn page_back_of(
        &mut self,
        key: &[u8],
        held: HeldKind,
        tag: Tag,
        span: Span,
        limit: usize,
    ) -> Result<Elements, Fault> {
        let ((from, to), now) = (span.rows(&self.head_row(key), tag), self.now());
        let (rows, next) = self.rows_back(&from, &to, limit)?;
        let there = rows
            .into_iter()
            .filter_map(|row| Element::visible(row, held, now));
        Ok((there.collect(), next.map(|row| RowKey::element_of(&row))))
    }

    /// The first element of what was opened, or the last, if it is known without reading any: else a page tells.
    fn outermost(
        &mut self,
        key: &[u8],
        held: HeldKind,
        last: bool,
    ) -> Result<Option<Element>, Fault> {
        let kin = RowKey::element(&self.head_row(key), held.kind.tag(), b"");
        let now = self.now();
        let known = self.outermost_row(&kin, last)?;
        Ok(known.and_then(|row| Element::visible(row, held, now)))
    }

    /// How many rows of `tag` stand before `name`, be it there or not, of what was opened.
    fn rank(&mut self, key: &[u8], held: HeldKind, tag: Tag, name: &[u8]) -> Result<u64, Fault> {
        if held.hidden_until.is_none() {
            return self.rank_of_row(&RowKey::element(&self.head_row(key), tag, name));
        }
        let mut from = Some(Bytes::new());
        let mut rank = 0;
        while let Some(first) = from {
            let (page, next) = self.page_of(key, held, tag, Span::new(&first, Some(name)), PAGE)?;
            (from, rank) = (next, rank + page.len() as u64);
        }
        Ok(rank)
    }

    /// The name of the row of `tag` that has so many before it; none if there are not so many.
    fn at_rank(
        &mut self,
        key: &[u8],
        held: HeldKind,
        tag: Tag,
        rank: u64,
    ) -> Result<Option<Bytes>, Fault> {
        let from_end = held.count.saturating_sub(rank);
        if from_end == 0 {
            return Ok(None);
        }
        if held.hidden_until.is_none() && rank >= NEAR && from_end > NEAR {
            let row = self.row_at_rank(&RowKey::element(&self.head_row(key), tag, b""), rank)?;
            return Ok(row.map(|row| RowKey::element_of(&row)));
        }
        let (mut left, back) = if rank < from_end {
            (rank, false)
        } else {
            (from_end - 1, true)
        };
        let mut from = Some(Bytes::new());
        while let Some(place) = from {
            let limit = usize::try_from(left + 1).unwrap_or(PAGE).min(PAGE);
            let (page, next) = if back {
                let to = Some(&place[..]).filter(|place| !place.is_empty());
                self.page_back_of(key, held, tag, Span { from: b"", to }, limit)?
            } else {
                self.page_of(key, held, tag, Span::new(&place, None), limit)?
            };
            if let Some(element) = usize::try_from(left).ok().and_then(|at| page.get(at)) {
                return Ok(Some(element.name.clone()));
            }
            (from, left) = (next, left - page.len() as u64);
        }
        Ok(None)
    }

    /// How many rows of `tag` lie in a span of what was opened.
    fn count_in(&mut self, key: &[u8], held: HeldKind, tag: Tag, span: Span) -> Result<u64, Fault> {
        let before = if span.from.is_empty() {
            0
        } else {
            self.rank(key, held, tag, span.from)?
        };
        let until = span
            .to
            .map_or(Ok(held.count), |to| self.rank(key, held, tag, to))?;
        Ok(until.saturating_sub(before))
    }

    /// All that is to be seen of a key's collections, of every kind, a page at a time: `from` is where the one before said
    /// to go on, empty to begin with. Those of a page are in the order in which they were put: what is made of them has it too.
    fn exported_elements(&mut self, key: &[u8], from: &Bytes) -> Result<ExportedElements, Fault> {
        let (holds, head, now) = (self.holds(key)?, self.head_row(key), self.now());
        let first = if from.is_empty() {
            RowKey::element(&head, Kind::Hash.tag(), b"")
        } else {
            from.clone()
        };
        let (mut rows, next) = self.rows(&first, &RowKey::after_key(&head), PAGE)?;
        order::as_put(&mut rows, |(_, cell)| cell);
        let exported_elements = rows.into_iter().filter_map(|(row, cell)| {
            let (tag, name) = RowKey::split(&row)?;
            let held = holds
                .part(tag.kind()?)
                .filter(|_| tag.role() != RowRole::Index)?;
            let image = Image::of(&*seen(cell, held, now)?, now)?;
            Some(ExportedElement {
                tag,
                name: Bytes::copy_from_slice(name),
                image,
            })
        });
        Ok((exported_elements.collect(), next))
    }

    /// Calls `each` with every element of what was opened, in order.
    fn each<E: From<Fault>>(
        &mut self,
        key: &[u8],
        held: HeldKind,
        each: impl FnMut(Element) -> Result<(), E>,
    ) -> Result<(), E> {
        self.each_in(key, held, Span::default(), each)
    }

    /// Calls `each` with every element in a span, in order.
    fn each_in<E: From<Fault>>(
        &mut self,
        key: &[u8],
        held: HeldKind,
        span: Span,
        mut each: impl FnMut(Element) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut from = Some(Bytes::copy_from_slice(span.from));
        while let Some(first) = from {
            let (elements, next) = self.page(key, held, Span::new(&first, span.to), PAGE)?;
            elements.into_iter().try_for_each(&mut each)?;
            from = next;
        }
        Ok(())
    }
}

/// Rows in order, and where to go on.
pub type RowPage = (Vec<(Bytes, Arc<Cell>)>, Option<Bytes>);

/// The visible part of an element's cell, if any.
pub fn seen(mut cell: Arc<Cell>, held: HeldKind, now: u64) -> Option<Arc<Cell>> {
    if let Some(until) = held.hidden_until
        && cell
            .versions()
            .iter()
            .any(|version| version.stamp.ms() <= until)
    {
        Arc::make_mut(&mut cell).retain(|version| version.stamp.ms() > until);
    }
    Visible::of(cell.versions(), now)?;
    Some(cell)
}

impl View<'_> {
    /// All elements of what was opened within `span` of its rows `tag`, in order, as they are now, whatever is written while
    /// they are read.
    pub fn scroll(
        &mut self,
        key: &[u8],
        held: HeldKind,
        tag: Tag,
        span: Span,
    ) -> Result<impl Iterator<Item = Result<Element, Fault>> + Send + use<>, Fault> {
        let (from, to) = span.rows(&self.head_row(key), tag);
        let rows = self.source().scroll(&from, &to)?;
        Ok(elements(rows, held, View::now(self)))
    }

    /// Like `scroll`, in descending order.
    pub fn scroll_back(
        &mut self,
        key: &[u8],
        held: HeldKind,
        tag: Tag,
        span: Span,
    ) -> Result<impl Iterator<Item = Result<Element, Fault>> + Send + use<>, Fault> {
        let (from, to) = span.rows(&self.head_row(key), tag);
        let rows = self.source().scroll_back(&from, &to)?;
        Ok(elements(rows, held, View::now(self)))
    }
}

/// What is to be seen of rows, up to the first error: behind it the store would leave rows out.
fn elements(
    rows: CellScroll,
    held: HeldKind,
    now: u64,
) -> impl Iterator<Item = Result<Element, Fault>> + Send {
    let mut has_failed = false;
    let rows = rows.take_while(move |row| !std::mem::replace(&mut has_failed, row.is_err()));
    rows.filter_map(move |row| row.map(|row| Element::visible(row, held, now)).transpose())
}

impl KeyReader for View<'_> {
    fn now(&self) -> u64 {
        View::now(self)
    }

    fn chance(&mut self) -> u64 {
        self.source().chance()
    }

    fn compact_limits(&mut self) -> CompactLimits {
        self.source().compact_limits()
    }

    fn head_row(&self, key: &[u8]) -> Bytes {
        RowKey::head(self.db(), key)
    }

    fn row(&mut self, row: &Bytes) -> Result<Arc<Cell>, Fault> {
        let cell = self.source().head(row)?;
        self.load_element(row, cell)
    }

    fn rows(&mut self, from: &Bytes, to: &Bytes, limit: usize) -> Result<RowPage, Fault> {
        let (mut rows, next) = self.source().range(from, to, limit)?;
        self.load_elements(&mut rows)?;
        Ok((rows, next))
    }

    fn rows_back(&mut self, from: &Bytes, to: &Bytes, limit: usize) -> Result<RowPage, Fault> {
        let (mut rows, next) = self.source().range_back(from, to, limit)?;
        self.load_elements(&mut rows)?;
        Ok((rows, next))
    }

    fn outermost_row(
        &mut self,
        kin: &Bytes,
        last: bool,
    ) -> Result<Option<(Bytes, Arc<Cell>)>, Fault> {
        let mut found = self.source().outermost(kin, last)?;
        self.load_elements(found.as_mut_slice())?;
        Ok(found)
    }

    fn rank_of_row(&mut self, row: &Bytes) -> Result<u64, Fault> {
        self.source().rank(row)
    }

    fn row_at_rank(&mut self, kin: &Bytes, rank: u64) -> Result<Option<Bytes>, Fault> {
        self.source().at_rank(kin, rank)
    }

    fn known(&mut self, key: &[u8]) -> Result<HeadFacts, Fault> {
        Ok(HeadFacts {
            head: self.cell(key)?,
            changed: None,
        })
    }
}
