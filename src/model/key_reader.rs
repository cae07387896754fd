//! [`KeyReader`] is the read interface that a [`View`] and a [`Draft`](super::Draft) share. It reads single elements, ordered
//! pages and counts, and never loads a whole collection.

mod json_export;
mod outlived;

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use smallvec::SmallVec;

use self::outlived::score_index_rows;
pub use self::outlived::unexpired_cell;
use super::compact::CompactLimits;
use super::image::VisibleValues;
use super::long_member;
use super::order;
use super::row::RowKey;
use super::text::ReadText;
use super::view::{Fault, KeyedCellIter, StoredRowVisitor, View};
use super::visible::VisibleRow;
use redynamo_base::kind::{Kind, RowRole, RowTag};
use redynamo_causality::expiry::{Deadline, elements_expired_up_to_ms, key_level_deadline};
use redynamo_causality::{Cell, KindSummary, Payload, Version};

/// The default number of rows per page. Most collections fit in one page.
pub const PAGE_ROWS: usize = 256;

/// An element within this distance of either end of its collection is found by scanning, without a rank lookup.
pub const MAX_ROWS_SCANNED_FROM_END: u64 = 32;

/// The data types that a key holds at a given time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyContents {
    /// Whether the key holds a string or counter.
    pub text: bool,
    /// The key's collections, sorted by type.
    pub parts: SmallVec<CollectionInfo, 1>,
    /// The expiry time of the key's collections.
    pub ends: Deadline,
}

/// The type and size of one collection under a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CollectionInfo {
    pub kind: Kind,
    /// The number of elements.
    pub count: u64,
    /// Elements written at or before this time have expired with the key, and are not counted.
    pub hidden_until: Option<u64>,
}

impl KeyContents {
    /// Returns the type that ordinary commands see, or `None` if the key is absent. If concurrent writes have left several types
    /// in the key, the greatest `Kind` wins.
    #[inline]
    pub fn kind(&self) -> Option<Kind> {
        self.parts
            .last()
            .map(|held| held.kind)
            .or(self.text.then_some(Kind::Text))
    }

    /// Returns the key's collection of type `kind`, if it has one.
    #[inline]
    pub fn collection(&self, kind: Kind) -> Option<CollectionInfo> {
        self.parts.iter().copied().find(|held| held.kind == kind)
    }

    /// Returns the key's deadline if it holds a collection.
    pub(super) fn collections_deadline(&self) -> Option<Deadline> {
        (!self.parts.is_empty()).then_some(self.ends)
    }
}

/// Returns a key's type from its head row alone. Elements with their own deadlines count as present until they are deleted.
pub fn kind_of_head(head: &Cell, now: u64) -> Option<Kind> {
    let past = elements_expired_up_to_ms(head.versions(), now);
    let there = |part: &&KindSummary| {
        part.collection_exists() && past.is_none_or(|past| part.latest > past)
    };
    let last = summaries_of(head).iter().rfind(there);
    let text = || VisibleRow::of(head, now).map(|_| Kind::Text);
    last.map(|part| part.kind).or_else(text)
}

/// Returns a key's last write time, in milliseconds since the epoch.
pub fn last_write_ms(head: &Cell) -> Option<u64> {
    let parts = summaries_of(head).iter();
    let versions = head.versions().iter().map(|version| version.stamp.ms());
    versions.chain(parts.map(|part| part.latest)).max()
}

/// Returns whether a key has expired and has not been deleted or overwritten yet.
#[inline]
pub(crate) fn is_expired_key(head: &Cell, now: u64) -> bool {
    let may_end = |version: &Version| match &version.payload {
        Payload::Value(value) => value.deadline.is_some(),
        Payload::Expiry(expiry) => expiry.deadline.is_some(),
        _ => false,
    };
    // The key has expired if it is absent now, but exists at time 0, before any deadline.
    head.versions().iter().any(may_end)
        && kind_of_head(head, now).is_none()
        && kind_of_head(head, 0).is_some()
}

/// Returns whether a stored key has expired or may have expired fields.
#[inline]
pub fn may_have_expired_data(head: &Cell, now: u64) -> bool {
    let is_due = |part: &KindSummary| part.ending > 0 && part.next_end < now;
    is_expired_key(head, now) || summaries_of(head).iter().any(is_due)
}

/// Returns the earliest deadline of a key or its fields, according to the head row.
pub fn earliest_deadline(head: &Cell, now: u64) -> Option<u64> {
    let text = VisibleRow::of(head, now).and_then(|visible| visible.deadline().ms());
    let Some(summary) = head.summary() else {
        return text;
    };
    let there = || summary.parts.iter().filter(|part| part.collection_exists());
    let whole = key_level_deadline(head.versions())
        .ms()
        .filter(|_| there().next().is_some());
    let own = there().filter(|it| it.ending > 0).map(|it| it.next_end);
    text.into_iter().chain(whole).chain(own).min()
}

/// A visible element of a collection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Element {
    /// The encoded member, field or list position.
    pub name: Bytes,
    /// The element's versions, with large values fully loaded.
    pub cell: Arc<Cell>,
}

impl Element {
    /// Returns the element's winning value, including counter increments.
    pub fn visible_value(&self, now: u64) -> Bytes {
        VisibleRow::of(&self.cell, now)
            .map(|visible| visible.resolved_value().inline_bytes().clone())
            .unwrap_or_default()
    }

    fn from_row_if_visible(
        (row, cell): KeyedCell,
        collection: CollectionInfo,
        now: u64,
    ) -> Option<Self> {
        unexpired_cell(cell, collection, now).map(|cell| long_member::row_to_element(&row, cell))
    }
}

/// A half-open range of element names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ElementRange<'a> {
    /// The inclusive start.
    pub from: &'a [u8],
    /// The exclusive end, or `None` for the end of the collection.
    pub to: Option<&'a [u8]>,
}

impl<'a> ElementRange<'a> {
    pub fn new(from: &'a [u8], to: Option<&'a [u8]>) -> Self {
        ElementRange { from, to }
    }

    /// Converts the span to a half-open range of row keys.
    pub(crate) fn row_bounds(&self, head: &Bytes, tag: RowTag) -> (Bytes, Bytes) {
        let to = self.to.map_or_else(
            || RowKey::tag_upper_bound(head, tag),
            |to| RowKey::element(head, tag, to),
        );
        (RowKey::element(head, tag, self.from), to)
    }
}

/// The length of the deadline prefix in the name of an expiry index row.
const DEADLINE_PREFIX_BYTES: usize = 8;

/// A page of elements, and a cursor if there may be more.
pub type ElementPage = (Vec<Element>, Option<Bytes>);

/// A collection row that is being copied to another key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExportedElement {
    pub tag: RowTag,
    /// The encoded member, field or list position.
    pub name: Bytes,
    /// The element's visible values, including siblings.
    pub image: VisibleValues,
}

/// A key's summaries, one per data type.
pub(crate) type KindSummaries = SmallVec<KindSummary, 1>;

/// A key's head row with the summaries of its collections.
pub struct HeadWithSummaries {
    pub head: Arc<Cell>,
    /// The collection summaries including a draft's uncommitted changes. If `None`, the summary stored in the head row applies.
    pub(crate) changed: Option<KindSummaries>,
}

impl HeadWithSummaries {
    /// Returns the summaries of the key's collections, ignoring expiry.
    #[inline]
    pub fn kind_summaries(&self) -> &[KindSummary] {
        let stored = || summaries_of(&self.head);
        self.changed.as_deref().unwrap_or_else(stored)
    }
}

/// A page of exported elements, and a cursor if there may be more.
pub type ExportedElements = (Vec<ExportedElement>, Option<Bytes>);

/// Read access to a key's rows. Large values are fully loaded, except in head rows.
pub trait KeyReader: ReadText {
    /// Wall time, in milliseconds since the epoch.
    fn now(&self) -> u64;

    fn next_random(&mut self) -> u64;

    /// Returns the size limits of Redis' compact encodings.
    fn compact_encoding_limits(&mut self) -> CompactLimits;

    /// Returns the encoded row key of the head row of `key`.
    fn head_row_key(&self, key: &[u8]) -> Bytes;

    /// Reads a row, excluding versions hidden by a range tombstone.
    fn read_cell(&mut self, row: &Bytes) -> Result<Arc<Cell>, Fault>;

    /// Reads up to `limit` stored rows of one key in `[from, to)`, ascending, excluding versions hidden by a range tombstone.
    /// Also returns a cursor if there may be more.
    fn read_row_page(&mut self, from: &Bytes, to: &Bytes, limit: usize) -> Result<RowPage, Fault>;

    /// Reads rows of one key in `[from, to)`, descending. If there may be more, also returns the `to` for the next page.
    fn read_row_page_rev(
        &mut self,
        from: &Bytes,
        to: &Bytes,
        limit: usize,
    ) -> Result<RowPage, Fault>;

    /// See [`RowSource::walk_cached`](super::RowSource::walk_cached).
    fn walk_cached_rows(
        &mut self,
        range: (&Bytes, &Bytes),
        is_descending: bool,
        each: &mut StoredRowVisitor,
    ) -> Result<Option<Bytes>, Fault> {
        self.source().walk_cached(range, is_descending, each)
    }

    /// Returns the first or last row with `row_prefix`, if it is cached.
    fn first_or_last_row_if_cached(
        &mut self,
        row_prefix: &Bytes,
        from_back: bool,
    ) -> Result<Option<KeyedCell>, Fault>;

    /// Counts the rows of the same collection or index that sort before `row`, which need not exist.
    fn rank_of_row(&mut self, row: &Bytes) -> Result<u64, Fault>;

    /// Returns the row at the zero-based `rank` among the rows with `row_prefix`.
    fn row_key_at_rank(&mut self, row_prefix: &Bytes, rank: u64) -> Result<Option<Bytes>, Fault>;

    /// Returns a key's head row and the summaries of its collections.
    fn head_with_summaries(&mut self, key: &[u8]) -> Result<HeadWithSummaries, Fault>;

    /// Returns the summary of the key's collection of type `kind`.
    fn kind_summary(&mut self, key: &[u8], kind: Kind) -> Result<Option<KindSummary>, Fault> {
        let facts = self.head_with_summaries(key)?;
        let mut parts = facts.kind_summaries().iter();
        Ok(parts.find(|part| part.kind == kind).cloned())
    }

    /// Returns the data types that `key` holds, with their sizes and expiry.
    fn contents(&mut self, key: &[u8]) -> Result<KeyContents, Fault> {
        let (known, now) = (self.head_with_summaries(key)?, self.now());
        let text = VisibleRow::of(&known.head, now).is_some();
        let mut ends = key_level_deadline(known.head.versions());
        let past = ends.expiry_cutoff_ms_if_passed(known.head.versions(), now);
        let mut parts = SmallVec::new();
        for part in known.kind_summaries() {
            parts.extend(self.collection_info(key, part, past)?);
        }
        if parts.is_empty() || past.is_some() {
            ends = Deadline::Never;
        }
        Ok(KeyContents { text, parts, ends })
    }

    /// Counts the unexpired elements of a collection. Those written up to `expired_until_ms` have expired with the key.
    fn collection_info(
        &mut self,
        key: &[u8],
        summary: &KindSummary,
        expired_until_ms: Option<u64>,
    ) -> Result<Option<CollectionInfo>, Fault> {
        let kind = summary.kind;
        let now = self.now();
        let hidden_until = expired_until_ms.filter(|until| summary.latest > *until);
        if !summary.collection_exists() || (expired_until_ms.is_some() && hidden_until.is_none()) {
            return Ok(None);
        }
        let held = CollectionInfo {
            kind,
            count: summary.count,
            hidden_until,
        };
        if hidden_until.is_none() && (summary.ending == 0 || summary.next_end >= now) {
            return Ok(Some(held));
        }
        let count = match hidden_until {
            None => {
                let due = self.fields_past_deadline(key, kind, u64::MAX)?;
                let gone = due.iter().filter(|(_, is_gone)| *is_gone).count();
                summary.count.saturating_sub(gone as u64)
            }
            Some(_) => {
                // Some elements expired with the key and others were written later, so counting needs a scan.
                let mut count = 0;
                self.for_each_element(key, held, |_| {
                    count += 1;
                    Ok::<(), Fault>(())
                })?;
                count
            }
        };
        Ok((count > 0 || summary.side > 0).then_some(CollectionInfo { count, ..held }))
    }

    /// Returns up to `limit` hash fields whose value has expired but is not deleted yet. With each name, returns whether the field
    /// is gone: a concurrent write may keep it alive.
    fn fields_past_deadline(
        &mut self,
        key: &[u8],
        kind: Kind,
        limit: u64,
    ) -> Result<Vec<(Bytes, bool)>, Fault> {
        let mut ended = Vec::new();
        if kind != Kind::Hash {
            return Ok(ended);
        }
        let (head, now) = (self.head_row_key(key), self.now());
        let mut from = Some(RowKey::element(&head, RowTag::HASH_ENDS, b""));
        let end = RowKey::element(&head, RowTag::HASH_ENDS, &now.to_be_bytes());
        while let Some(first) = from {
            let (rows, next) = self.read_row_page(&first, &end, PAGE_ROWS)?;
            for (row, _) in rows {
                let index = RowKey::element_of(&row);
                let name = index.slice(DEADLINE_PREFIX_BYTES.min(index.len())..);
                let cell = self.read_cell(&RowKey::element(&head, kind.tag(), &name))?;
                // Confirm in the field's own row that it has expired, because the expiry index may not reflect an uncommitted
                // change.
                let is_gone = VisibleRow::of(&cell, now).is_none();
                let is_due = |it: VisibleRow| is_gone || it.deadline() < Deadline::At(now);
                if VisibleRow::of(&cell, 0).is_some_and(is_due) && (ended.len() as u64) < limit {
                    ended.push((name, is_gone));
                }
            }
            from = next.filter(|_| (ended.len() as u64) < limit);
        }
        Ok(ended)
    }

    /// Opens the collection of type `kind` at `key`. Returns `None` if the key does not exist.
    ///
    /// # Errors
    /// [`Fault::WrongKind`] if the key holds another type.
    fn open_collection(&mut self, key: &[u8], kind: Kind) -> Result<Option<CollectionInfo>, Fault> {
        let holds = self.contents(key)?;
        match holds.kind() {
            None => Ok(None),
            Some(found) if found == kind => Ok(holds.collection(kind)),
            Some(_) => Err(Fault::WrongKind),
        }
    }

    /// Looks up an element of a collection by name.
    fn element(
        &mut self,
        key: &[u8],
        collection: CollectionInfo,
        name: &[u8],
    ) -> Result<Option<Element>, Fault> {
        self.element_with_tag(key, collection, collection.kind.tag(), name)
    }

    /// Looks up one of a collection's rows, such as a metadata row, by row type (`tag`) and name.
    fn element_with_tag(
        &mut self,
        key: &[u8],
        collection: CollectionInfo,
        tag: RowTag,
        name: &[u8],
    ) -> Result<Option<Element>, Fault> {
        let row = long_member::element_row_key(&self.head_row_key(key), tag, name);
        let (cell, now) = (self.read_cell(&row)?, self.now());
        Ok(unexpired_cell(cell, collection, now).map(|cell| Element {
            name: Bytes::copy_from_slice(name),
            cell,
        }))
    }

    /// Reads about `limit` elements of a collection in ascending order.
    fn read_element_page(
        &mut self,
        key: &[u8],
        collection: CollectionInfo,
        span: ElementRange,
        limit: usize,
    ) -> Result<ElementPage, Fault> {
        self.read_page_with_tag(key, collection, collection.kind.tag(), span, limit)
    }

    /// Reads about `limit` of a collection's rows of type `tag`, in ascending order.
    fn read_page_with_tag(
        &mut self,
        key: &[u8],
        collection: CollectionInfo,
        tag: RowTag,
        span: ElementRange,
        limit: usize,
    ) -> Result<ElementPage, Fault> {
        let ((from, to), now) = (span.row_bounds(&self.head_row_key(key), tag), self.now());
        if tag == RowTag::ZSET_INDEX && collection.hidden_until.is_some() {
            let rows = score_index_rows(self, key, collection, from..to)?;
            return Ok(visible_page((rows.collect(), None), collection, now));
        }
        Ok(visible_page(
            self.read_row_page(&from, &to, limit)?,
            collection,
            now,
        ))
    }

    /// Reads about `limit` elements from the end of `span`, descending. If there may be more, also returns the end of the next
    /// page.
    fn read_element_page_rev(
        &mut self,
        key: &[u8],
        collection: CollectionInfo,
        span: ElementRange,
        limit: usize,
    ) -> Result<ElementPage, Fault> {
        self.read_page_with_tag_rev(key, collection, collection.kind.tag(), span, limit)
    }

    /// Reads about `limit` of a collection's rows of type `tag`, in descending order.
    fn read_page_with_tag_rev(
        &mut self,
        key: &[u8],
        collection: CollectionInfo,
        tag: RowTag,
        span: ElementRange,
        limit: usize,
    ) -> Result<ElementPage, Fault> {
        let ((from, to), now) = (span.row_bounds(&self.head_row_key(key), tag), self.now());
        if tag == RowTag::ZSET_INDEX && collection.hidden_until.is_some() {
            let rows = score_index_rows(self, key, collection, from..to)?;
            return Ok(visible_page((rows.rev().collect(), None), collection, now));
        }
        Ok(visible_page(
            self.read_row_page_rev(&from, &to, limit)?,
            collection,
            now,
        ))
    }

    /// Returns the first or last element if it is cached. On `None`, the caller must read a page.
    fn cached_first_or_last_element(
        &mut self,
        key: &[u8],
        collection: CollectionInfo,
        from_back: bool,
    ) -> Result<Option<Element>, Fault> {
        let kin = RowKey::element(&self.head_row_key(key), collection.kind.tag(), b"");
        let now = self.now();
        let known = self.first_or_last_row_if_cached(&kin, from_back)?;
        Ok(known.and_then(|row| Element::from_row_if_visible(row, collection, now)))
    }

    /// Returns the name under which the row `name` is stored, for use as a bound. It differs only for a [`long_member`].
    fn stored_element_name(&self, key: &[u8], tag: RowTag, name: Bytes) -> Bytes {
        match long_member::stored_element_name(&self.head_row_key(key), tag, &name) {
            Cow::Owned(abbreviated) => abbreviated.into(),
            Cow::Borrowed(_) => name,
        }
    }

    /// Counts the collection's rows with `tag` that sort before `name`, which need not exist.
    fn rank_of_element(
        &mut self,
        key: &[u8],
        collection: CollectionInfo,
        tag: RowTag,
        name: &[u8],
    ) -> Result<u64, Fault> {
        if collection.hidden_until.is_none() {
            return self.rank_of_row(&RowKey::element(&self.head_row_key(key), tag, name));
        }
        let mut from = Some(Bytes::new());
        let mut rank = 0;
        while let Some(first) = from {
            let span = ElementRange::new(&first, Some(name));
            let (page, next) = self.read_page_with_tag(key, collection, tag, span, PAGE_ROWS)?;
            (from, rank) = (next, rank + page.len() as u64);
        }
        Ok(rank)
    }

    /// Returns the name of the row with `tag` at the zero-based `rank`, or `None` if that is out of range.
    fn element_name_at_rank(
        &mut self,
        key: &[u8],
        collection: CollectionInfo,
        tag: RowTag,
        rank: u64,
    ) -> Result<Option<Bytes>, Fault> {
        let from_end = collection.count.saturating_sub(rank);
        if from_end == 0 {
            return Ok(None);
        }
        if collection.hidden_until.is_none()
            && rank >= MAX_ROWS_SCANNED_FROM_END
            && from_end > MAX_ROWS_SCANNED_FROM_END
        {
            let row =
                self.row_key_at_rank(&RowKey::element(&self.head_row_key(key), tag, b""), rank)?;
            return Ok(row.map(|row| RowKey::element_of(&row)));
        }
        let back = rank >= from_end;
        let mut left = if back { from_end - 1 } else { rank };
        let mut from = Some(Bytes::new());
        while let Some(place) = from {
            let limit = (left + 1).min(PAGE_ROWS as u64) as usize;
            let (page, next) = if back {
                let to = Some(&place[..]).filter(|place| !place.is_empty());
                self.read_page_with_tag_rev(
                    key,
                    collection,
                    tag,
                    ElementRange { from: b"", to },
                    limit,
                )?
            } else {
                self.read_page_with_tag(
                    key,
                    collection,
                    tag,
                    ElementRange::new(&place, None),
                    limit,
                )?
            };
            if let Some(element) = usize::try_from(left).ok().and_then(|at| page.get(at)) {
                return Ok(Some(self.stored_element_name(
                    key,
                    tag,
                    element.name.clone(),
                )));
            }
            (from, left) = (next, left - page.len() as u64);
        }
        Ok(None)
    }

    /// Counts the collection's rows with `tag` in `span`.
    fn count_in_range(
        &mut self,
        key: &[u8],
        collection: CollectionInfo,
        tag: RowTag,
        span: ElementRange,
    ) -> Result<u64, Fault> {
        let before = if span.from.is_empty() {
            0
        } else {
            self.rank_of_element(key, collection, tag, span.from)?
        };
        let until = span.to.map_or(Ok(collection.count), |to| {
            self.rank_of_element(key, collection, tag, to)
        })?;
        Ok(until.saturating_sub(before))
    }

    /// Exports one page of a key's visible collection rows, of all types. `from` is the previous page's cursor, or empty for the
    /// first page. Each page is in insertion order, so that a copy preserves that order.
    fn export_element_page(&mut self, key: &[u8], from: &Bytes) -> Result<ExportedElements, Fault> {
        let (holds, head, now) = (self.contents(key)?, self.head_row_key(key), self.now());
        let first = if from.is_empty() {
            RowKey::element(&head, Kind::Hash.tag(), b"")
        } else {
            from.clone()
        };
        let (mut rows, next) =
            self.read_row_page(&first, &RowKey::key_upper_bound(&head), PAGE_ROWS)?;
        match holds.collection(Kind::Json) {
            // These rows stay in their order, so that the dot of a container precedes those of its content.
            Some(document) => json_export::hide_lost_writes(self, key, document, &mut rows)?,
            None => order::sort_by_insertion(&mut rows, |it| order::first_insertion(&it.1)),
        }
        let exported_elements = rows.into_iter().filter_map(|(row, cell)| {
            let (tag, _) = RowKey::tag_and_element(&row)?;
            let held = holds
                .collection(tag.kind()?)
                .filter(|_| tag.role() != RowRole::Index)?;
            let Element { name, cell } = Element::from_row_if_visible((row, cell), held, now)?;
            let image = VisibleValues::from_cell(&cell, now)?;
            Some(ExportedElement { tag, name, image })
        });
        Ok((exported_elements.collect(), next))
    }

    /// Calls `visit` with every element of a collection, in order.
    fn for_each_element<E: From<Fault>>(
        &mut self,
        key: &[u8],
        collection: CollectionInfo,
        visit: impl FnMut(Element) -> Result<(), E>,
    ) -> Result<(), E> {
        self.for_each_in_range(key, collection, ElementRange::default(), visit)
    }

    /// Calls `visit` with every element in a span, in order.
    fn for_each_in_range<E: From<Fault>>(
        &mut self,
        key: &[u8],
        collection: CollectionInfo,
        span: ElementRange,
        mut visit: impl FnMut(Element) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut from = Some(Bytes::copy_from_slice(span.from));
        while let Some(first) = from {
            let (elements, next) = self.read_element_page(
                key,
                collection,
                ElementRange::new(&first, span.to),
                PAGE_ROWS,
            )?;
            elements.into_iter().try_for_each(&mut visit)?;
            from = next;
        }
        Ok(())
    }
}

/// A page of rows in scan order, and a cursor if there may be more.
pub type RowPage = (Vec<KeyedCell>, Option<Bytes>);

/// A row's key and content.
pub type KeyedCell = (Bytes, Arc<Cell>);

impl View<'_> {
    /// Iterates in order over a snapshot of the collection's rows with `tag` in `span`.
    pub fn iter_elements(
        &mut self,
        key: &[u8],
        collection: CollectionInfo,
        tag: RowTag,
        span: ElementRange,
    ) -> Result<impl Iterator<Item = Result<Element, Fault>> + Send + use<>, Fault> {
        let (from, to) = span.row_bounds(&self.head_row_key(key), tag);
        let rows = self.source().iter_rows(&from, &to)?;
        Ok(visible_elements(rows, collection, View::now(self)))
    }

    /// Iterates in descending order over a snapshot of the collection's rows with `tag` in `span`.
    pub fn iter_elements_rev(
        &mut self,
        key: &[u8],
        collection: CollectionInfo,
        tag: RowTag,
        span: ElementRange,
    ) -> Result<impl Iterator<Item = Result<Element, Fault>> + Send + use<>, Fault> {
        let (from, to) = span.row_bounds(&self.head_row_key(key), tag);
        let rows = self.source().iter_rows_back(&from, &to)?;
        Ok(visible_elements(rows, collection, View::now(self)))
    }
}

/// Converts rows to visible elements. Ends after yielding the first read error, because a scan that continued could silently omit
/// rows.
fn visible_elements(
    rows: KeyedCellIter,
    collection: CollectionInfo,
    now: u64,
) -> impl Iterator<Item = Result<Element, Fault>> + Send {
    let mut has_failed = false;
    let rows = rows.take_while(move |row| !std::mem::replace(&mut has_failed, row.is_err()));
    rows.filter_map(move |row| {
        row.map(|row| Element::from_row_if_visible(row, collection, now))
            .transpose()
    })
}

fn visible_page((rows, next): RowPage, collection: CollectionInfo, now: u64) -> ElementPage {
    let visible = |row| Element::from_row_if_visible(row, collection, now);
    let elements = rows.into_iter().filter_map(visible).collect();
    (elements, next.map(|row| RowKey::element_of(&row)))
}

impl KeyReader for View<'_> {
    fn now(&self) -> u64 {
        View::now(self)
    }

    fn next_random(&mut self) -> u64 {
        self.source().next_random()
    }

    fn compact_encoding_limits(&mut self) -> CompactLimits {
        self.source().compact_encoding_limits()
    }

    #[inline]
    fn head_row_key(&self, key: &[u8]) -> Bytes {
        RowKey::head(self.db(), key)
    }

    fn read_cell(&mut self, row: &Bytes) -> Result<Arc<Cell>, Fault> {
        let cell = self.source().read_row(row)?;
        self.load_values_if_element(row, cell)
    }

    fn read_row_page(&mut self, from: &Bytes, to: &Bytes, limit: usize) -> Result<RowPage, Fault> {
        let (mut rows, next) = self.source().range(from, to, limit)?;
        self.load_values_of_elements(&mut rows)?;
        Ok((rows, next))
    }

    fn read_row_page_rev(
        &mut self,
        from: &Bytes,
        to: &Bytes,
        limit: usize,
    ) -> Result<RowPage, Fault> {
        let (mut rows, next) = self.source().range_back(from, to, limit)?;
        self.load_values_of_elements(&mut rows)?;
        Ok((rows, next))
    }

    fn first_or_last_row_if_cached(
        &mut self,
        row_prefix: &Bytes,
        from_back: bool,
    ) -> Result<Option<KeyedCell>, Fault> {
        let mut found = self
            .source()
            .first_or_last_row_if_cached(row_prefix, from_back)?;
        self.load_values_of_elements(found.as_mut_slice())?;
        Ok(found)
    }

    fn rank_of_row(&mut self, row: &Bytes) -> Result<u64, Fault> {
        self.source().rank(row)
    }

    fn row_key_at_rank(&mut self, row_prefix: &Bytes, rank: u64) -> Result<Option<Bytes>, Fault> {
        self.source().at_rank(row_prefix, rank)
    }

    #[inline]
    fn head_with_summaries(&mut self, key: &[u8]) -> Result<HeadWithSummaries, Fault> {
        Ok(HeadWithSummaries {
            head: self.cell(key)?,
            changed: None,
        })
    }
}

/// Returns the summaries of the collections that a head row describes.
#[inline]
fn summaries_of(head: &Cell) -> &[KindSummary] {
    head.summary().map_or(&[], |summary| &summary.parts)
}
