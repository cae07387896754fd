//! The layout of a large value in the `pages` keyspace, and range reads over it.
//!
//! ```text
//! 0 · id (8) · page (4) · 0            →  a page: up to 32 KiB from its beginning
//! 0 · id (8) · page (4) · 1 + sector   →  a sector of that page: up to 512 bytes from its beginning
//! 1 · id (8)                           →  empty: the value is deleted, and its rows await removal
//! ```
//!
//! Sectors override pages, pages override the value's blob extents, and all other bytes read as zero. A row overrides only as
//! many bytes as it contains. So a small write costs one sector however long the value is, a gap costs nothing, and a value never
//! takes more than three times its length.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::{BufMut, Bytes};

use super::blob::BlobTable;
use redynamo_causality::text::{PagedString, TextSource, copy_overlap};
use redynamo_model::Fault;
use redynamo_model::row::next_row_key;
use redynamo_storage::{Damage, DamagedPart};

pub(super) const PAGE_BYTES: usize = 32 << 10;
pub(super) const SECTOR_BYTES: usize = 512;

const PAGE_PREFIX: u8 = 0;
const DELETION_MARKER_PREFIX: u8 = 1;

/// Page rows to write (`Some`) or delete (`None`).
pub(super) type PageRows = BTreeMap<Bytes, Option<Bytes>>;

/// A consistent view of the pages and blobs of large values.
pub(super) trait PageSource {
    fn get(&self, key: &Bytes) -> Result<Option<Bytes>, Fault>;

    /// Returns the rows of `[from, to)` in ascending order.
    fn range(&self, from: &Bytes, to: &Bytes) -> Result<Vec<(Bytes, Bytes)>, Fault>;

    fn blob_table(&self) -> BlobTable;

    fn known_damage(&self) -> &Damage;
}

/// Returns the row key of the page that contains `offset`.
pub(super) fn page_key(id: u64, offset: usize) -> Bytes {
    page_or_sector_key(id, offset, 0)
}

/// Returns the row key of the sector that contains `offset`.
pub(super) fn sector_key(id: u64, offset: usize) -> Bytes {
    page_or_sector_key(id, offset, 1 + (offset % PAGE_BYTES / SECTOR_BYTES) as u8)
}

/// Returns the key range of all pages and sectors of a value.
pub(super) fn value_key_range(id: u64) -> Range<Bytes> {
    let end = [&[PAGE_PREFIX][..], &id.to_be_bytes(), &[u8::MAX]].concat();
    page_key(id, 0)..end.into()
}

/// Returns the key of a value's deletion marker.
pub(super) fn deletion_marker_key(id: u64) -> Bytes {
    [&[DELETION_MARKER_PREFIX][..], &id.to_be_bytes()]
        .concat()
        .into()
}

/// The key range of all deletion markers. Each marks a deleted large value whose pages have yet to be removed.
pub(super) const DELETED_KEYS: Range<&[u8]> =
    &[DELETION_MARKER_PREFIX]..&[DELETION_MARKER_PREFIX + 1];

/// Returns the value id in a deletion marker's key.
pub(super) fn parse_deletion_marker(key: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(key.get(1..)?.try_into().ok()?))
}

fn page_or_sector_key(id: u64, offset: usize, position_in_page: u8) -> Bytes {
    let mut key = Vec::with_capacity(14);
    key.put_u8(PAGE_PREFIX);
    key.put_u64(id);
    key.put_u32((offset / PAGE_BYTES) as u32);
    key.put_u8(position_in_page);
    key.into()
}

/// Returns the offset of a page or sector within its value.
fn parse_offset_in_value(key: &[u8]) -> Option<usize> {
    let [page @ .., within] = *key.last_chunk::<5>()?;
    let sector = usize::from(within.saturating_sub(1));
    Some(u32::from_be_bytes(page) as usize * PAGE_BYTES + sector * SECTOR_BYTES)
}

/// Reads a non-empty range of a value. Bytes past its end read as zeros.
pub(super) fn read(
    source: &impl PageSource,
    paged: &PagedString,
    range: Range<usize>,
) -> Result<Bytes, Fault> {
    let rows = read_pages_and_sectors_in(source, paged, &range)?;
    let covers = |(offset, bytes): &(usize, Bytes)| {
        *offset <= range.start && range.end <= offset + bytes.len()
    };
    let mut layers = Vec::new();
    if !rows.iter().any(covers) {
        for extent in &paged.extents {
            let from = range.start.max(extent.offset);
            let to = range.end.min(extent.offset + extent.len);
            if from < to {
                let blob = source.blob_table().get(extent.blob)?;
                let bytes = blob.read(from - extent.offset..to - extent.offset);
                layers.push((from, bytes?));
            }
        }
    }
    layers.extend(rows);
    if let Some((offset, bytes)) = layers.last().filter(|top| covers(top)) {
        return Ok(bytes.slice(range.start - offset..range.end - offset));
    }
    if paged.is_dense && first_uncovered_offset(&layers, range.start) < range.end.min(paged.len) {
        let what = format!(
            "the tables in rows/keyspaces lack a page of value {:016x}",
            paged.id
        );
        let part = DamagedPart::Value(paged.id);
        return Err(source.known_damage().record_failed_read(part, what).into());
    }
    let mut out = vec![0; range.len()];
    for (offset, bytes) in layers {
        copy_overlap(&mut out, range.start, (offset, &bytes));
    }
    Ok(out.into())
}

/// Returns the first offset from `start` on that none of the `(offset, bytes)` ranges in `byte_ranges` covers.
fn first_uncovered_offset(byte_ranges: &[(usize, Bytes)], start: usize) -> usize {
    let mut spans: Vec<_> = byte_ranges
        .iter()
        .map(|(at, it)| (*at, at + it.len()))
        .collect();
    spans.sort_unstable();
    let extend =
        |end: usize, (from, to): (usize, usize)| if from <= end { end.max(to) } else { end };
    spans.into_iter().fold(start, extend)
}

/// Returns the pages and sectors that may overlap `range`, with their offsets; later ones override earlier ones. Uses point
/// lookups when there are few keys, because they are much cheaper than a range scan.
fn read_pages_and_sectors_in(
    source: &impl PageSource,
    paged: &PagedString,
    range: &Range<usize>,
) -> Result<Vec<(usize, Bytes)>, Fault> {
    let PagedString { id, .. } = *paged;
    let sector = range.start - range.start % SECTOR_BYTES;
    if paged.has_sectors && range.end > sector + SECTOR_BYTES {
        let to = next_row_key(&sector_key(id, range.end - 1));
        let rows = source.range(&page_key(id, range.start), &to)?;
        let placed = |(key, bytes): (Bytes, Bytes)| Some((parse_offset_in_value(&key)?, bytes));
        return Ok(rows.into_iter().filter_map(placed).collect());
    }
    let top = paged
        .has_sectors
        .then(|| source.get(&sector_key(id, sector)))
        .transpose()?
        .flatten();
    let is_enough = |bytes: &Bytes| sector + bytes.len() >= range.end.min(paged.len);
    let mut rows = Vec::new();
    if paged.has_pages && !top.as_ref().is_some_and(is_enough) {
        for page in (range.start - range.start % PAGE_BYTES..range.end).step_by(PAGE_BYTES) {
            rows.extend(source.get(&page_key(id, page))?.map(|bytes| (page, bytes)));
        }
    }
    rows.extend(top.map(|bytes| (sector, bytes)));
    Ok(rows)
}

/// Overlays `pending_writes`, including deletions, on the stored rows. Both inputs must be sorted.
pub(super) fn merge_pending<'a>(
    stored: Vec<(Bytes, Bytes)>,
    pending_writes: impl Iterator<Item = (&'a Bytes, &'a Option<Bytes>)>,
) -> Vec<(Bytes, Bytes)> {
    let mut pending_writes = pending_writes.peekable();
    if pending_writes.peek().is_none() {
        return stored;
    }
    let mut rows: BTreeMap<Bytes, Bytes> = stored.into_iter().collect();
    for (key, bytes) in pending_writes {
        match bytes {
            Some(bytes) => rows.insert(key.clone(), bytes.clone()),
            None => rows.remove(key),
        };
    }
    rows.into_iter().collect()
}
