//! Iterates over a list from either end, reading rows in batches.

use std::ops::ControlFlow;

use bytes::Bytes;

use super::End;
use crate::elements::break_if;
use redynamo_model::key_reader::{CollectionInfo, ElementRange, PAGE_ROWS};
use redynamo_model::value_scan::ValueScan;
use redynamo_model::{Element, Fault, KeyReader};

/// The size of a list scan's first batch. It is small, because most commands need only a few elements at one end.
const FIRST_PAGE: u64 = 8;

/// Selects the elements of a list, starting from one end.
pub(crate) fn scan_from(key: &[u8], held: CollectionInfo, from: End) -> ValueScan<'_> {
    ValueScan {
        is_descending: from == End::Right,
        expected: FIRST_PAGE,
        ..ValueScan::of(key, held)
    }
}

fn walk_in_pages(
    reader: &mut impl KeyReader,
    key: &[u8],
    held: CollectionInfo,
    from: End,
    first_page: usize,
    mut each: impl FnMut(Element) -> ControlFlow<()>,
) -> Result<(), Fault> {
    let (mut limit, mut at) = (first_page.clamp(1, PAGE_ROWS), None::<Bytes>);
    loop {
        let place = at.as_deref();
        let (elements, next) = match from {
            End::Left => {
                let span = ElementRange::new(place.unwrap_or_default(), None);
                reader.read_element_page(key, held, span, limit)?
            }
            End::Right => {
                reader.read_element_page_rev(key, held, ElementRange::new(b"", place), limit)?
            }
        };
        if elements.into_iter().try_for_each(&mut each).is_break() || next.is_none() {
            return Ok(());
        }
        (limit, at) = (PAGE_ROWS, next);
    }
}

/// Returns up to `len` elements from one end of a list, outermost first.
pub(crate) fn from_end(
    reader: &mut impl KeyReader,
    key: &[u8],
    held: CollectionInfo,
    end: End,
    len: u64,
) -> Result<Vec<Element>, Fault> {
    let mut taken = Vec::new();
    if len == 0 {
        return Ok(taken);
    }
    if len == 1
        && let Some(element) = reader.cached_first_or_last_element(key, held, end == End::Right)?
    {
        taken.push(element);
        return Ok(taken);
    }
    let first_page = usize::try_from(len).unwrap_or(PAGE_ROWS);
    walk_in_pages(reader, key, held, end, first_page, |element| {
        taken.push(element);
        break_if(taken.len() as u64 == len)
    })?;
    Ok(taken)
}

/// Returns up to `len` list elements, starting at index `first`.
pub(crate) fn slice(
    reader: &mut impl KeyReader,
    key: &[u8],
    held: CollectionInfo,
    first: u64,
    len: u64,
) -> Result<Vec<Element>, Fault> {
    let mut taken = Vec::new();
    let mut from = match first {
        0 => Some(Bytes::new()),
        _ => reader.element_name_at_rank(key, held, held.kind.tag(), first)?,
    };
    while let Some(place) = from
        && let left @ 1.. = len.saturating_sub(taken.len() as u64)
    {
        let limit = usize::try_from(left).unwrap_or(PAGE_ROWS).min(PAGE_ROWS);
        let (page, next) =
            reader.read_element_page(key, held, ElementRange::new(&place, None), limit)?;
        taken.extend(page);
        from = next;
    }
    taken.truncate(usize::try_from(len).unwrap_or(usize::MAX));
    Ok(taken)
}
