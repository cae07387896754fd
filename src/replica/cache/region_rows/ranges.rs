//! Range reads of a key's rows. The cached part of a range comes from the cache, and the rest from the store, overlaid with
//! uncommitted rows.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use smallvec::SmallVec;

use super::RegionRows;
use crate::cache::cached_key::{CachedElements, may_be_packed};
use crate::cache::elements::{MAX_NAME_BYTES, WalkEnd};
use crate::cache::row_cache::{decode_into_scratch, decode_zero_copy, without_tombstoned_versions};
use redynamo_base::scratch::carve;
use redynamo_causality::{Cell, Clock, PlainCell};
use redynamo_model::key_reader::RowPage;
use redynamo_model::row::next_row_key;
use redynamo_model::view::{KeyedCellIter, StoredRowVisitor};
use redynamo_model::{Fault, RowKey};
use redynamo_storage::{Space, StoreError, max_page_bytes};

/// The minimum number of rows read from the store at once, so that a queue's next pops hit the cache.
const READ_AHEAD_ROWS: usize = if cfg!(test) { 2 } else { 32 };
/// The maximum (rows, bytes) that are taken from the cache at once. A range iterator reads the rest lazily from the store.
const CACHE_COPY_MAX_ROWS_AND_BYTES: (usize, usize) = if cfg!(test) {
    (5, 1_000)
} else {
    (1_024, 256 << 10)
};

/// Fewer rows are looked up one by one, since a scan may have to skip thousands of deleted rows between them.
const MIN_SCANNED_ROWS: usize = if cfg!(test) { 2 } else { 16 };

/// Scanning this many rows costs less than looking one up.
const SCANNED_ROWS_PER_LOOKUP: usize = 4;

/// A row key and the encoded row.
type StoredRow = (Bytes, Bytes);

/// The rows `[from, to)` of one key, and the order in which to read them.
#[derive(Clone)]
pub(super) struct RangeScan {
    from: Bytes,
    to: Bytes,
    descends: bool,
}

impl RangeScan {
    pub(crate) fn new(from: &Bytes, to: &Bytes, is_descending: bool) -> RangeScan {
        RangeScan {
            from: from.clone(),
            to: to.clone(),
            descends: is_descending,
        }
    }

    /// Returns the bound at which to resume the scan after `row`.
    fn bound_after(&self, row: &Bytes) -> Bytes {
        if self.descends {
            row.clone()
        } else {
            next_row_key(row)
        }
    }

    fn start_at(&mut self, bound: Bytes) {
        *if self.descends {
            &mut self.to
        } else {
            &mut self.from
        } = bound;
    }

    fn end_at(&mut self, bound: Bytes) {
        *if self.descends {
            &mut self.from
        } else {
            &mut self.to
        } = bound;
    }

    /// Returns the length of the key prefix that all rows of the range share, or `None` if the range cannot be cached.
    fn key_prefix_len(&self) -> Option<usize> {
        let len = RowKey::collection_prefix(&self.from)?.len() - 1;
        let fits = self.from.len().max(self.to.len()) < MAX_NAME_BYTES + len;
        (fits && self.to.starts_with(&self.from[..len])).then_some(len)
    }
}

/// A draft reads the ranges of a collection that it has just created. The store would walk all the rows that the key has had before.
fn has_no_rows(head: &Cell) -> bool {
    head.summary().is_none()
}

fn is_wholly_visible(stored: &[u8], tombstones: [Option<&Clock>; 2]) -> bool {
    let is_visible = |dot| tombstones.iter().flatten().all(|it| !it.contains(dot));
    match PlainCell::read(stored) {
        Some(plain) => is_visible(plain.dot),
        None => decode_into_scratch(stored).is_ok_and(|cell| cell.dots().all(is_visible)),
    }
}

impl RegionRows<'_> {
    /// Returns up to `limit` visible rows of a range, and the bound at which to resume if there may be more.
    pub(super) fn scan_visible_rows(
        &self,
        mut scan: RangeScan,
        limit: usize,
    ) -> Result<RowPage, Fault> {
        let (head, limit) = (self.head_row_of_scanned_key(&scan)?, limit.max(1));
        if has_no_rows(&head) {
            return Ok(RowPage::default());
        }
        let (mut rows, mut end) = self.read_cached(&mut scan, (limit, max_page_bytes()));
        if let (WalkEnd::Unknown(_), [], Some(len)) = (&end, &rows[..], scan.key_prefix_len())
            && may_be_packed(&head)
        {
            self.cache_key_at_first_miss(&head, &scan.from[..=len])?;
            (rows, end) = self.read_cached(&mut scan, (limit, max_page_bytes()));
        }
        let mut next = None;
        if matches!(end, WalkEnd::Unknown(_)) {
            let (read, rest) = self.read_range_and_cache(&head, &scan, limit - rows.len())?;
            rows.extend(read);
            next = rest;
        }
        if rows.len() >= limit || end == WalkEnd::Stopped {
            rows.truncate(limit);
            next = rows.last().map(|(row, _)| scan.bound_after(row));
        }
        Ok((self.decode_visible(&head, rows)?, next))
    }

    /// Implements [`RowSource::walk_cached`](redynamo_model::RowSource::walk_cached), and also counts the rows.
    pub(super) fn walk_cached_range(
        &self,
        scan: RangeScan,
        each: &mut StoredRowVisitor,
    ) -> Result<(usize, Option<Bytes>), Fault> {
        self.state.check_reservation_allows_row(&scan.from)?;
        let start = if scan.descends { &scan.to } else { &scan.from };
        let Some(len) = scan.key_prefix_len().filter(|_| scan.from < scan.to) else {
            return Ok((0, Some(start.clone())));
        };
        let ((prefix, from), to) = (scan.from.split_at(len), &scan.to[len..]);
        let row = |name: &[u8], is_after: bool| {
            let parts = [prefix, name, if is_after { &[0] } else { &[] }];
            carve(0, |out| {
                parts.iter().for_each(|it| out.extend_from_slice(it))
            })
        };
        let (mut rows, mut bytes, mut next) = (0, 0, None);
        let walk = |cached: CachedElements| {
            let of_key = cached.tombstoned_dots();
            let tombstones = [of_key.as_deref(), self.state.clear.as_ref()];
            let take = |name: &[u8], stored: &[u8]| {
                let (max_rows, max_bytes) = CACHE_COPY_MAX_ROWS_AND_BYTES;
                let goes_on = rows < max_rows
                    && bytes < max_bytes
                    && (tombstones == [None, None] || is_wholly_visible(stored, tombstones))
                    && each(&name[1..], stored);
                if goes_on {
                    (rows, bytes) = (rows + 1, bytes + name.len() + stored.len());
                } else {
                    next = Some(row(name, scan.descends));
                }
                goes_on
            };
            let is_string = matches!(cached, CachedElements::Blocks(head, _) if has_no_rows(head));
            (!is_string).then(|| cached.scan((from, to), scan.descends, take))
        };
        let end = self.cache.with_cached_elements(&scan.from[..=len], walk);
        Ok(match end {
            Some(WalkEnd::Unknown(name)) => (rows, Some(row(&name, false))),
            Some(_) => (rows, next),
            None => {
                let head = self.cache.get_head(&scan.from[..=len])?;
                let is_empty = head.is_some_and(|it| has_no_rows(it.cell()));
                (0, (!is_empty).then(|| start.clone()))
            }
        })
    }

    /// Calls `each` with the name and the encoding of a key's rows while it returns true. Returns whether it has got all of them.
    pub(crate) fn walk_whole_key_if_cached(
        &self,
        head: &[u8],
        each: impl FnMut(&[u8], &[u8]) -> bool,
    ) -> bool {
        let walk = |cached: CachedElements| Some(cached.scan((b"", &[u8::MAX; 2]), false, each));
        self.cache.with_cached_elements(head, walk) == Some(WalkEnd::Complete)
    }

    /// Returns the first row whose key starts with `row_prefix`, or the last one if `is_descending` is set. Returns `None` if that row is not
    /// cached.
    pub(super) fn cached_first_or_last_row(
        &self,
        row_prefix: &[u8],
        is_descending: bool,
    ) -> Result<Option<(Bytes, Arc<Cell>)>, Fault> {
        let Some((tag, key)) = row_prefix.split_last() else {
            return Ok(None);
        };
        let (from, to) =
            build_stored_row_from_parts(row_prefix, b"", &[key, &[tag.saturating_add(1)]]);
        let mut scan = RangeScan {
            from,
            to,
            descends: is_descending,
        };
        let head = self.head_row_of_scanned_key(&scan)?;
        let (rows, _) = self.read_cached(&mut scan, (1, usize::MAX));
        Ok(self.decode_visible(&head, rows)?.pop())
    }

    /// Returns an iterator over a snapshot of the rows in a range.
    pub(super) fn iter_range_snapshot(&self, mut scan: RangeScan) -> Result<KeyedCellIter, Fault> {
        let head = self.head_row_of_scanned_key(&scan)?;
        if has_no_rows(&head) {
            return Ok(Box::new(std::iter::empty()));
        }
        let (cached, end) = self.read_cached(&mut scan, CACHE_COPY_MAX_ROWS_AND_BYTES);
        match (&end, cached.last()) {
            (WalkEnd::Stopped, Some((row, _))) => scan.start_at(scan.bound_after(row)),
            // The scan has reached rows that are not cached. Load a few of them, so that repeated scans of the range are
            // eventually served from memory.
            (WalkEnd::Unknown(_), _) => {
                drop(self.read_range_and_cache(&head, &scan, READ_AHEAD_ROWS)?)
            }
            _ => {}
        }
        let rest = (end != WalkEnd::Complete).then(|| {
            self.commit_unnamed_removals();
            let stored = if scan.descends {
                self.store
                    .iter_range_back(Space::Data, &scan.from, &scan.to)
            } else {
                self.store.iter_range(Space::Data, &scan.from, &scan.to)
            };
            let pending = self.uncommitted_rows_in(&scan);
            pending.map(|pending| merge_pending(stored, pending, scan.descends))
        });
        let rest = rest.transpose()?;
        let state = self.state;
        let clear = state.clear.clone();
        let hides = head.tombstoned_dots().map(Cow::into_owned);
        let pages = state.has_pages.then(|| self.pages.snapshot()).transpose()?;
        let show = move |read: Result<StoredRow, Fault>| {
            let (row, stored) = read?;
            let cell = without_tombstoned_versions(decode_zero_copy(stored)?, clear.as_ref());
            let mut cell = without_tombstoned_versions(cell, hides.as_ref());
            if let Some(pages) = pages.as_ref().filter(|_| cell.has_large_value()) {
                pages.load_or_stream_paged_values(Arc::make_mut(&mut cell), usize::MAX)?;
            }
            Ok((!cell.is_empty()).then_some((row, cell)))
        };
        let rows = cached.into_iter().map(Ok).chain(rest.into_iter().flatten());
        Ok(Box::new(rows.map(show).filter_map(Result::transpose)))
    }

    fn head_row_of_scanned_key(&self, scan: &RangeScan) -> Result<Arc<Cell>, Fault> {
        self.state.check_reservation_allows_row(&scan.from)?;
        let kin = RowKey::collection_prefix(&scan.from).ok_or_else(|| {
            Fault::Store("cannot determine which key a scanned row range belongs to".into())
        })?;
        Ok(self.get_or_load_head(kin)?.into_shared())
    }

    /// Reads up to `max_rows` rows or `max_bytes` bytes from the cache. If it reaches an uncached range, it advances `scan` to that
    /// point.
    fn read_cached(
        &self,
        scan: &mut RangeScan,
        (max_rows, max_bytes): (usize, usize),
    ) -> (Vec<StoredRow>, WalkEnd) {
        if scan.from >= scan.to {
            return (Vec::new(), WalkEnd::Complete);
        }
        let Some(len) = scan.key_prefix_len() else {
            return (Vec::new(), WalkEnd::Unknown(Vec::new()));
        };
        let ((prefix, from), to) = (scan.from.split_at(len), &scan.to[len..]);
        // One buffer takes all rows.
        let (mut lengths, mut end) = (SmallVec::<(usize, usize), 32>::new(), None);
        let mut bytes = carve(0, |out| {
            let take = |name: &[u8], value: &[u8]| {
                [prefix, name, value]
                    .iter()
                    .for_each(|part| out.extend_from_slice(part));
                lengths.push((prefix.len() + name.len(), value.len()));
                lengths.len() < max_rows && out.len() < max_bytes
            };
            let walk = |cached: CachedElements| Some(cached.scan((from, to), scan.descends, take));
            end = self.cache.with_cached_elements(&scan.from[..=len], walk);
        });
        let split = |(key_len, value_len)| (bytes.split_to(key_len), bytes.split_to(value_len));
        let rows = lengths.into_iter().map(split).collect();
        if let Some(WalkEnd::Unknown(name)) = &end {
            scan.start_at([prefix, name].concat().into());
        }
        (rows, end.unwrap_or(WalkEnd::Unknown(Vec::new())))
    }

    /// Like [`Self::read_including_tombstoned`], for several elements of one key. A scan finds many if they are neighbours or most
    /// of the key. It ends once it has passed too many others.
    pub(crate) fn read_all_including_tombstoned(
        &self,
        rows: &[Bytes],
    ) -> Result<Vec<Arc<Cell>>, Fault> {
        let mut cells = vec![Cell::shared_empty(); rows.len()];
        let mut wanted = Vec::from_iter(rows.iter().zip(&mut cells));
        wanted.sort_unstable_by_key(|(row, _)| *row);
        let (mut wanted, mut budget) = (&mut wanted[..], SCANNED_ROWS_PER_LOOKUP * rows.len());
        while wanted.len() >= MIN_SCANNED_ROWS
            && budget > 0
            && let [(first, _), .., (last, _)] = wanted
        {
            let scan = RangeScan::new(first, &next_row_key(last), false);
            let (scanned, next) = self.read_stored_range(&scan, budget)?;
            budget = budget.saturating_sub(scanned.len().max(1));
            let end = next.unwrap_or(scan.to);
            let passed;
            (passed, wanted) = wanted.split_at_mut(wanted.partition_point(|it| *it.0 < end));
            let mut scanned = scanned.into_iter().peekable();
            for (row, cell) in passed {
                while scanned.next_if(|(other, _)| other < row).is_some() {}
                if let Some((_, stored)) = scanned.next_if(|(other, _)| other == row) {
                    **cell = decode_zero_copy(stored)?;
                }
            }
        }
        for (row, cell) in wanted {
            **cell = self.read_including_tombstoned(row)?;
        }
        Ok(cells)
    }

    /// Reads a range from the store and the commit queue, and caches the visible rows and some that follow them.
    fn read_range_and_cache(
        &self,
        head: &Cell,
        scan: &RangeScan,
        limit: usize,
    ) -> Result<(Vec<StoredRow>, Option<Bytes>), Fault> {
        self.cache.count_miss(self.store);
        let Some((len, (first, end))) = scan
            .key_prefix_len()
            .zip(RowKey::collection_bounds(&scan.from))
        else {
            return self.read_stored_range(scan, limit);
        };
        let mut read = scan.clone();
        read.end_at(if scan.descends {
            first
        } else {
            end.max(scan.to.clone())
        });
        let (mut rows, next) = self.read_stored_range(&read, limit.max(READ_AHEAD_ROWS))?;
        if head.tombstoned_dots().is_some() || self.state.clear.is_some() {
            let visible = self.decode_visible(head, rows.clone())?;
            let mut visible = visible.into_iter().peekable();
            rows.retain(|(row, _)| visible.next_if(|(shown, _)| shown == row).is_some());
        }
        if let Some(next) = &next {
            read.end_at(next.clone());
        }
        self.cache.modify_elements(&scan.from[..=len], |cached| {
            let rows = rows.iter().map(|(row, value)| (&row[len..], &value[..]));
            cached.cache_range(&read.from[len..], &read.to[len..], rows);
        });
        rows.retain(|(row, _)| (&scan.from..&scan.to).contains(&row));
        let next = next.filter(|next| scan.from < *next && *next < scan.to);
        Ok((rows, next))
    }

    /// Returns up to `limit` stored rows of a range, including hidden ones, overlaid with uncommitted rows. Also returns the
    /// bound at which to resume if there may be more.
    pub(super) fn read_stored_range(
        &self,
        scan: &RangeScan,
        limit: usize,
    ) -> Result<(Vec<StoredRow>, Option<Bytes>), Fault> {
        self.commit_unnamed_removals();
        let page = self
            .store
            .page(Space::Data, &scan.from..&scan.to, scan.descends, limit)?;
        let next = page.stopped_at.map(|row| scan.bound_after(&row));
        let mut read = scan.clone();
        if let Some(next) = &next {
            read.end_at(next.clone());
        }
        let stored = page.rows.into_iter().map(Ok);
        let rows = merge_pending(stored, self.uncommitted_rows_in(&read)?, scan.descends);
        Ok((rows.collect::<Result<_, _>>()?, next))
    }

    fn uncommitted_rows_in(&self, scan: &RangeScan) -> Result<Vec<StoredRow>, Fault> {
        let latest = self.latest_readable_ticket()?;
        let mut pending = (self.state.pending.borrow_mut()).range(&scan.from, &scan.to, latest);
        if scan.descends {
            pending.reverse();
        }
        Ok(pending)
    }

    /// Decodes rows of the key whose head row is `head`, omitting versions that range tombstones hide.
    pub(super) fn decode_visible(
        &self,
        head: &Cell,
        rows: Vec<StoredRow>,
    ) -> Result<Vec<(Bytes, Arc<Cell>)>, Fault> {
        let (hides, mut shown) = (head.tombstoned_dots(), Vec::with_capacity(rows.len()));
        for (row, stored) in rows {
            let cell =
                without_tombstoned_versions(decode_zero_copy(stored)?, self.state.clear.as_ref());
            let cell = without_tombstoned_versions(cell, hides.as_deref());
            if !cell.is_empty() {
                shown.push((row, cell));
            }
        }
        Ok(shown)
    }
}

/// Builds a row whose key is `prefix + name` and whose value is the concatenation of `value_parts`. Both are copied into a shared
/// buffer, to avoid an allocation per row.
fn build_stored_row_from_parts(prefix: &[u8], name: &[u8], value_parts: &[&[u8]]) -> StoredRow {
    let len = prefix.len() + name.len();
    let rest_len: usize = value_parts.iter().map(|part| part.len()).sum();
    let mut both = carve(len + rest_len, |out| {
        for part in [prefix, name].iter().chain(value_parts) {
            out.extend_from_slice(part);
        }
    });
    (both.split_to(len), both)
}

/// Overlays uncommitted rows on a key's stored rows, omitting the head row. Rows are copied, because a slice would keep the
/// store's block alive.
fn merge_pending(
    stored: impl Iterator<Item = Result<StoredRow, StoreError>>,
    pending: Vec<StoredRow>,
    is_descending: bool,
) -> impl Iterator<Item = Result<StoredRow, Fault>> {
    let (mut stored, mut pending) = (stored.peekable(), pending.into_iter().peekable());
    let next = move || match (stored.peek(), pending.peek()) {
        (Some(Ok((row, _))), Some((other, _)))
            if other == row || (other < row) != is_descending =>
        {
            if other == row {
                stored.next();
            }
            pending.next().map(Ok)
        }
        (None, _) => pending.next().map(Ok),
        _ => stored.next().map(|found| {
            let (row, value) = found?;
            Ok(build_stored_row_from_parts(&row, b"", &[&value]))
        }),
    };
    std::iter::from_fn(next).filter(
        |read| !matches!(read, Ok((row, value)) if value.is_empty() || RowKey::is_head(row)),
    )
}
