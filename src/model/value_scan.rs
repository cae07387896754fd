//! Reads the values of a collection without building their cells.
//!
//! Cached rows are decoded where they lie. Whatever else a range has, such as uncached rows, large values or a draft's changes, is
//! read as a page of [`Element`]s.

use std::ops::ControlFlow;

use bytes::Bytes;

use super::key_reader::{CollectionInfo, Element, ElementRange, KeyReader, PAGE_ROWS};
use super::order::{Insertion, first_insertion, insertion_of_plain};
use super::view::Fault;
use super::{RowKey, VisibleRow, long_member};
use redynamo_base::codec::Reader;
use redynamo_base::kind::RowTag;
use redynamo_base::scratch;
use redynamo_causality::{Cell, PlainCell};

/// What clients see of an element.
#[derive(Debug, Clone, Copy)]
pub struct ElementValue<'a> {
    /// The encoded member, field or list position.
    pub name: &'a [u8],
    pub value: &'a [u8],
    /// `value`, if it can be kept without a copy.
    pub shared: Option<&'a Bytes>,
    pub inserted: Insertion,
}

/// The rows to read.
#[derive(Debug, Clone, Copy)]
pub struct ValueScan<'a> {
    pub key: &'a [u8],
    pub held: CollectionInfo,
    pub tag: RowTag,
    pub span: ElementRange<'a>,
    pub is_descending: bool,
    /// How many of them the caller expects to need.
    pub expected: u64,
}

type Visitor<'v> = dyn FnMut(ElementValue) -> ControlFlow<()> + 'v;

impl<'a> ValueScan<'a> {
    /// Selects all elements of a collection, ascending.
    pub fn of(key: &'a [u8], held: CollectionInfo) -> ValueScan<'a> {
        ValueScan {
            key,
            held,
            tag: held.kind.tag(),
            span: ElementRange::default(),
            is_descending: false,
            expected: u64::MAX,
        }
    }

    /// Calls `each` with the visible elements in order, until it breaks. It may run while the cache is locked.
    pub fn run(self, reader: &mut impl KeyReader, each: &mut Visitor) -> Result<(), Fault> {
        let (mut from, mut to) = self
            .span
            .row_bounds(&reader.head_row_key(self.key), self.tag);
        let (now, mut limit) = (
            reader.now(),
            self.expected.clamp(1, PAGE_ROWS as u64) as usize,
        );
        loop {
            let (mut taken, mut is_done) = (0, false);
            let mut take = |name: &[u8], stored: &[u8]| {
                let step = visit_stored(self.tag, name, stored, now, each);
                is_done = step == Some(ControlFlow::Break(()));
                taken += usize::from(step.is_some());
                step == Some(ControlFlow::Continue(()))
            };
            let mut next = match self.held.hidden_until {
                None => reader.walk_cached_rows((&from, &to), self.is_descending, &mut take)?,
                Some(_) => Some(from.clone()),
            };
            if next.is_some() && taken == 0 {
                let (page, rest) = self.read_page(reader, (&from, &to), limit)?;
                is_done = page
                    .iter()
                    .any(|it| visit_element(it, now, each).is_break());
                let head = reader.head_row_key(self.key);
                (next, limit) = (
                    rest.map(|it| RowKey::element(&head, self.tag, &it)),
                    PAGE_ROWS,
                );
            }
            match next.filter(|_| !is_done) {
                Some(bound) if self.is_descending => to = bound,
                Some(bound) => from = bound,
                None => return Ok(()),
            }
        }
    }

    fn read_page(
        &self,
        reader: &mut impl KeyReader,
        (from, to): (&Bytes, &Bytes),
        limit: usize,
    ) -> Result<(Vec<Element>, Option<Bytes>), Fault> {
        // The end of the collection has the next tag.
        let name = |row| {
            RowKey::tag_and_element(row)
                .filter(|it| it.0 == self.tag)
                .map(|it| it.1)
        };
        let span = ElementRange::new(name(from).unwrap_or_default(), name(to));
        if self.is_descending {
            reader.read_page_with_tag_rev(self.key, self.held, self.tag, span, limit)
        } else {
            reader.read_page_with_tag(self.key, self.held, self.tag, span, limit)
        }
    }
}

fn visit_element(element: &Element, now: u64, each: &mut Visitor) -> ControlFlow<()> {
    visit_cell(&element.name, &element.cell, now, each)
}

fn visit_cell(name: &[u8], cell: &Cell, now: u64, each: &mut Visitor) -> ControlFlow<()> {
    let Some(visible) = VisibleRow::of(cell, now) else {
        return ControlFlow::Continue(());
    };
    let value = visible.resolved_value();
    each(ElementValue {
        name,
        value: value.inline_bytes(),
        shared: Some(value.inline_bytes()),
        inserted: first_insertion(cell),
    })
}

/// Returns `None` for a row that has to be read as an [`Element`].
#[inline]
fn visit_stored(
    tag: RowTag,
    name: &[u8],
    stored: &[u8],
    now: u64,
    each: &mut Visitor,
) -> Option<ControlFlow<()>> {
    if long_member::may_be_abbreviated(tag, name) {
        return None;
    }
    if let Some(plain) = PlainCell::read(stored) {
        return Some(each(ElementValue {
            name,
            value: plain.value,
            shared: None,
            inserted: insertion_of_plain(&plain),
        }));
    }
    let cell = Cell::read_stored(&mut Reader::new(scratch::copy(stored))).ok()?;
    (!cell.has_large_value()).then(|| visit_cell(name, &cell, now, each))
}
