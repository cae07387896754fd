//! Reads a region's rows for commands: from the cache, or else from the commit queue and the store. Versions that range
//! tombstones hide are omitted.

mod ranges;

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use smallvec::SmallVec;

use self::ranges::RangeScan;
use super::cached_key::{CachedElements, HeadRowToCache, may_be_packed};
use super::ranks::MAX_SCANNED_ROWS;
use super::row_cache::{
    RowCache, decode_into_scratch, decode_zero_copy, read_encoded_cell_or_empty,
    without_tombstoned_versions,
};
use crate::intake::latest_readable_ticket;
use crate::long_work::{LongWorkRegistry, ROW_BYTES};
use crate::pages::LargeValueStore;
use crate::region::RegionState;
use crate::row_hashes::row_hash;
use redynamo_base::id::Db;
use redynamo_base::kind::{Kind, RowTag};
use redynamo_base::memory::Budget;
use redynamo_base::sort::set_of;
use redynamo_base::type_settings::TypeSettings;
use redynamo_causality::text::PagedString;
use redynamo_causality::{Cell, CellRef, Clock, KeySummary, KindSummary, StringData};
use redynamo_model::compact::CompactLimits;
use redynamo_model::key_reader::RowPage;
use redynamo_model::view::{KeyUsage, KeyedCellIter, StoredRowVisitor};
use redynamo_model::{
    ElementEdits, Fault, PeekedCell, ReadText, RowKey, RowSource, SizeThresholds, rank, summarize,
};
use redynamo_storage::pack::PackedRun;
use redynamo_storage::{CommitTicket, EditList, Store};

/// A key with more rows is hardly ever packed in its head row, so the store is not asked.
const MAX_PACKED_ROWS: u64 = 1_024;

const CACHE_BYTES_PER_PACKED_ROW: u64 = 1 << 10;

/// Reads the rows of a region whose lock the caller holds.
pub struct RegionRows<'a> {
    cache: &'a RowCache,
    store: &'a dyn Store,
    pages: &'a LargeValueStore,
    state: &'a RegionState,
    long_work: &'a Arc<LongWorkRegistry>,
}

impl<'a> RegionRows<'a> {
    pub(crate) fn new(
        (cache, store, pages): (&'a RowCache, &'a dyn Store, &'a LargeValueStore),
        state: &'a RegionState,
        long_work: &'a Arc<LongWorkRegistry>,
    ) -> Self {
        RegionRows {
            cache,
            store,
            pages,
            state,
            long_work,
        }
    }

    /// Returns a row's latest submitted state, including versions that range tombstones hide.
    pub(crate) fn read_including_tombstoned(&self, row: &[u8]) -> Result<Arc<Cell>, Fault> {
        let Some(kin) = RowKey::collection_prefix(row) else {
            return Ok(Arc::default());
        };
        let head = self.get_or_load_head(kin)?.into_shared();
        if RowKey::is_head(row) {
            Ok(head)
        } else if head.needs_collection_cleanup() || self.state.clear.is_some() {
            decode_into_scratch(&self.read_uncached(row)?).map(Arc::new)
        } else {
            self.read_element_row(row)
        }
    }

    /// Returns a row other than a head row, omitting versions that its key's range tombstones hide.
    fn read_element_row(&self, row: &[u8]) -> Result<Arc<Cell>, Fault> {
        let Some(kin) = RowKey::collection_prefix(row) else {
            return Ok(Arc::default());
        };
        let shown = |hides: Option<&Clock>, stored: &[u8]| {
            if stored.is_empty() {
                return Ok(Cell::shared_empty());
            }
            let cell = Arc::new(decode_into_scratch(stored)?);
            Ok(without_tombstoned_versions(cell, hides))
        };
        let read_cached = || {
            self.cache.with_cached_elements(kin, |rows| {
                let hides = rows.tombstoned_dots();
                rows.with_row(&row[kin.len() - 1..], |it| shown(hides.as_deref(), it))
            })
        };
        if let Some(cell) = read_cached() {
            self.cache.count_hit();
            return cell;
        }
        let head = self.get_or_load_head(kin)?;
        if head.cell().summary().is_none() {
            return Ok(Cell::shared_empty());
        }
        self.cache_key_at_first_miss(head.cell(), kin)?;
        if let Some(cell) = read_cached() {
            return cell;
        }
        self.cache.count_miss(self.store);
        let stored = self.read_uncached(row)?;
        self.cache.put_element(row, &stored);
        shown(head.cell().tombstoned_dots().as_deref(), &stored)
    }

    /// Returns a key's latest submitted head row, including versions that range tombstones hide. `row_prefix` is the prefix (key and
    /// row type) of any of the key's rows.
    #[inline]
    fn get_or_load_head(&self, row_prefix: &[u8]) -> Result<PeekedCell, Fault> {
        match self.cache.get_head(row_prefix)? {
            Some(cell) => Ok(cell),
            None => self.load_key(row_prefix).map(PeekedCell::Shared),
        }
    }

    /// Reads and caches a head row that is not cached, and with it the elements of a small key.
    fn load_key(&self, row_prefix: &[u8]) -> Result<Arc<Cell>, Fault> {
        let (stored, elements) = self.read_stored_key(row_prefix)?;
        let cell = decode_zero_copy(Bytes::copy_from_slice(&stored))?;
        if !self.cache.has_commit_failed() {
            let head = HeadRowToCache {
                edits: elements.as_ref().filter(|_| may_be_packed(&cell)),
                ..HeadRowToCache::new(cell.clone(), &stored)
            };
            (self.cache).put_head(self.cache.hash(row_prefix), head, CommitTicket(0));
        }
        Ok(cell)
    }

    /// Caches all elements of a key of which none is cached, if the store keeps them together, so that reading one would cost as
    /// much. What is missing after that would be missing each time.
    fn cache_key_at_first_miss(&self, head: &Cell, row_prefix: &[u8]) -> Result<(), Fault> {
        let parts = head.summary().map_or(&[][..], |it| &it.parts);
        let rows: u64 = parts.iter().map(|part| part.rows).sum();
        // A cache that cannot keep the key would read it again for each element.
        let fits = rows <= MAX_PACKED_ROWS.min(self.cache.capacity() / CACHE_BYTES_PER_PACKED_ROW);
        let is_blank = |rows: CachedElements| rows.is_blank().then_some(());
        if fits
            && !head.needs_collection_cleanup()
            && (self.cache.with_cached_elements(row_prefix, is_blank)).is_some()
            && let (_, Some(elements)) = self.read_stored_key(row_prefix)?
        {
            (self.cache).put_elements(self.cache.hash(row_prefix), &elements);
        }
        Ok(())
    }

    /// Returns a key's stored head row, which is empty if it is absent, and the list of all its elements if they are at hand.
    fn read_stored_key(&self, row_prefix: &[u8]) -> Result<(Bytes, Option<EditList>), Fault> {
        self.cache.count_miss(self.store);
        let head = RowKey::head_of(row_prefix).unwrap_or_default();
        // Nothing is cached after a failed commit, so each lookup would read the whole key again.
        if self.cache.has_commit_failed() {
            self.latest_readable_ticket()?;
            return Ok((read_encoded_cell_or_empty(self.store, &head)?, None));
        }
        self.commit_unnamed_removals();
        let is_edited = (self.state.pending.borrow())
            .may_have_edits_of(&head, self.cache.committer().committed());
        let Some(key) = self.store.get_key(&head)? else {
            return Ok((Bytes::new(), None));
        };
        let run = key.elements.filter(|_| !is_edited);
        Ok((
            key.head,
            run.map(|it| EditList::of_run(PackedRun::new(&it))),
        ))
    }

    fn read_uncached(&self, row: &[u8]) -> Result<Bytes, Fault> {
        self.commit_unnamed_removals();
        let latest = self.latest_readable_ticket()?;
        let pending = self.state.pending.borrow_mut().get(row, latest);
        pending.map_or_else(|| read_encoded_cell_or_empty(self.store, row), Ok)
    }

    fn commit_unnamed_removals(&self) {
        (self.state.pending.borrow_mut()).commit_unnamed_removals(self.cache.committer());
    }

    /// A commit may fail while the region is locked, so each read of the store checks anew.
    fn latest_readable_ticket(&self) -> Result<CommitTicket, Fault> {
        latest_readable_ticket(self.cache.committer(), self.state)
    }

    #[inline]
    fn meter_rows_read(&self, rows: usize) -> Result<(), Fault> {
        self.state.effort.add_processed_rows(rows, self.long_work)
    }

    fn meter_page_read(&self, page: RowPage) -> Result<RowPage, Fault> {
        self.meter_rows_read(page.0.len()).map(|()| page)
    }
}

impl ReadText for RegionRows<'_> {
    fn source(&mut self) -> &mut dyn RowSource {
        self
    }
}

impl RowSource for RegionRows<'_> {
    fn read_row(&mut self, row: &Bytes) -> Result<Arc<Cell>, Fault> {
        if RowKey::is_head(row) {
            return self.peek_head(row).map(PeekedCell::into_shared);
        }
        self.meter_rows_read(1)?;
        self.state.check_reservation_allows_row(row)?;
        let cell = self.read_element_row(row)?;
        Ok(without_tombstoned_versions(cell, self.state.clear.as_ref()))
    }

    #[inline]
    fn read_element(
        &mut self,
        (head, has_elements): (&Bytes, bool),
        (tag, element): (RowTag, &[u8]),
        out: &mut Vec<u8>,
    ) -> Result<Option<Arc<Cell>>, Fault> {
        if !has_elements {
            return self.meter_rows_read(1).map(|()| None);
        }
        self.state.check_reservation_allows_row(head)?;
        let mut name = SmallVec::<u8, 64>::from([tag.byte()]);
        name.extend(element);
        let copy_if_plain = |rows: CachedElements| {
            let of_key = rows.tombstoned_dots();
            let tombstones = [of_key.as_deref(), self.state.clear.as_ref()];
            let is_hidden = |dot| tombstones.iter().flatten().any(|it| it.contains(dot));
            rows.with_row(&name, |stored| {
                let is_shown = !CellRef::read(stored)?.dots().any(is_hidden);
                out.extend_from_slice(if is_shown { stored } else { &[] });
                Some(())
            })?
        };
        if (self.cache.with_cached_elements(head, copy_if_plain)).is_none() {
            return self
                .read_row(&RowKey::element(head, tag, element))
                .map(Some);
        }
        self.cache.count_hit();
        self.meter_rows_read(1).map(|()| None)
    }

    fn count_work(&mut self, _: &Bytes, rows: usize) -> Result<(), Fault> {
        self.meter_rows_read(rows)
    }

    #[inline]
    fn peek_head(&mut self, row: &Bytes) -> Result<PeekedCell, Fault> {
        self.meter_rows_read(1)?;
        self.state.check_reservation_allows_row(row)?;
        let peeked = self.get_or_load_head(row)?;
        let clear = self.state.clear.as_ref();
        let is_hidden = |clear: &Clock| peeked.cell().dots().any(|dot| clear.contains(dot));
        if !clear.is_some_and(is_hidden) && !self.has_stale_summary(peeked.cell()) {
            return Ok(peeked);
        }
        let mut cell = without_tombstoned_versions(peeked.into_shared(), clear);
        if self.has_stale_summary(&cell) {
            cell = self.with_current_summary(row, cell)?;
        }
        Ok(PeekedCell::Shared(cell))
    }

    fn range(&mut self, from: &Bytes, to: &Bytes, limit: usize) -> Result<RowPage, Fault> {
        self.meter_page_read(self.scan_visible_rows(RangeScan::new(from, to, false), limit)?)
    }

    fn range_back(&mut self, from: &Bytes, to: &Bytes, limit: usize) -> Result<RowPage, Fault> {
        self.meter_page_read(self.scan_visible_rows(RangeScan::new(from, to, true), limit)?)
    }

    fn walk_cached(
        &mut self,
        (from, to): (&Bytes, &Bytes),
        is_descending: bool,
        each: &mut StoredRowVisitor,
    ) -> Result<Option<Bytes>, Fault> {
        let (rows, next) = self.walk_cached_range(RangeScan::new(from, to, is_descending), each)?;
        self.meter_rows_read(rows).map(|()| next)
    }

    fn first_or_last_row_if_cached(
        &mut self,
        row_prefix: &[u8],
        from_end: bool,
    ) -> Result<Option<(Bytes, Arc<Cell>)>, Fault> {
        self.meter_rows_read(1)?;
        self.cached_first_or_last_row(row_prefix, from_end)
    }

    fn rank(&mut self, row: &Bytes) -> Result<u64, Fault> {
        let state = self.state;
        if self.should_use_rank_index(row)? {
            state.ranks.borrow_mut().rank(self, row)
        } else {
            rank::rank_by_scan(self, row)
        }
    }

    fn at_rank(&mut self, row_prefix: &Bytes, rank: u64) -> Result<Option<Bytes>, Fault> {
        let state = self.state;
        if self.should_use_rank_index(row_prefix)? {
            state.ranks.borrow_mut().row_at_rank(self, row_prefix, rank)
        } else {
            rank::row_at_rank_by_scan(self, row_prefix, rank)
        }
    }

    fn iter_rows(&mut self, from: &Bytes, to: &Bytes) -> Result<KeyedCellIter, Fault> {
        self.iter_range_snapshot(RangeScan::new(from, to, false))
    }

    fn iter_rows_back(&mut self, from: &Bytes, to: &Bytes) -> Result<KeyedCellIter, Fault> {
        self.iter_range_snapshot(RangeScan::new(from, to, true))
    }

    fn kept_text(&mut self, head: &Bytes) -> Option<Bytes> {
        let digest = self.digest_of_elements(head)?;
        self.cache.with_cached_elements(head, |rows| match rows {
            CachedElements::Blocks(_, rows) => rows.text(digest),
            CachedElements::Packed(_) => None,
        })
    }

    fn keep_text(&mut self, head: &Bytes, text: &[u8]) {
        if let Some(digest) = self.digest_of_elements(head) {
            self.cache
                .modify_elements(head, |rows| rows.set_text(digest, text));
        }
    }

    fn read_pages(&mut self, paged: &PagedString, range: Range<usize>) -> Result<Bytes, Fault> {
        self.meter_rows_read(1 + range.len() / ROW_BYTES)?;
        self.pages.read(paged, range)
    }

    fn open_pages_snapshot(&mut self, paged: &PagedString) -> Result<StringData, Fault> {
        self.pages.snapshot_value(paged)
    }

    fn size_thresholds(&self) -> SizeThresholds {
        self.pages.size_thresholds()
    }

    fn memory_budget(&self) -> Option<Arc<Budget>> {
        Some(self.pages.memory_budget().clone())
    }

    fn region_clock(&self, _: &[u8]) -> Clock {
        self.state.clock.clone()
    }

    fn next_random(&mut self) -> u64 {
        self.cache.next_random()
    }

    fn key_access_stats(&self, db: Db, key: &[u8], now: u64) -> KeyUsage {
        self.cache.access_stats().usage_of(db, key, now)
    }

    fn set_key_access_stats(&self, db: Db, key: &[u8], now: u64, usage: KeyUsage) {
        self.cache.access_stats().set_usage(db, key, now, usage);
    }

    fn type_settings(&self) -> TypeSettings {
        self.cache.type_settings()
    }

    fn compact_encoding_limits(&self) -> CompactLimits {
        self.cache.compact_encoding_limits()
    }
}

impl RegionRows<'_> {
    fn digest_of_elements(&mut self, head: &Bytes) -> Option<u128> {
        self.read_row(head).ok()?.summary().map(KeySummary::digest)
    }

    /// Returns whether this row's collection is large enough to look up ranks in cached row counts instead of scanning it. Always
    /// false after a failed commit, because the counts may include rows that were never stored.
    fn should_use_rank_index(&mut self, row: &Bytes) -> Result<bool, Fault> {
        let Some((head, (tag, _))) = RowKey::head_of(row).zip(RowKey::tag_and_element(row)) else {
            return Ok(false);
        };
        let head = self.read_row(&head)?;
        let part = tag
            .kind()
            .and_then(|kind| head.summary()?.kind_summary(kind));
        Ok(
            part.is_some_and(|part| part.rows > MAX_SCANNED_ROWS)
                && !self.cache.has_commit_failed(),
        )
    }

    /// Returns whether a key's summary was computed before the region's current range tombstone, and so may count deleted rows.
    fn has_stale_summary(&self, head: &Cell) -> bool {
        self.state.clear.is_some()
            && head
                .summary()
                .is_some_and(|it| it.under != self.state.under)
    }

    /// Returns the head row with its key summary corrected for the region's range tombstone.
    fn with_current_summary(&self, row: &Bytes, mut head: Arc<Cell>) -> Result<Arc<Cell>, Fault> {
        let (Some(clear), Some(summary)) = (&self.state.clear, head.summary()) else {
            return Ok(head);
        };
        let is_covered = |part: &KindSummary| part.is_covered_by(clear, &self.state.clock);
        let mut sound = if summary.parts.iter().all(is_covered) {
            KeySummary {
                parts: Default::default(),
                ..summary.clone()
            }
        } else {
            self.recompute_summary(row, &head, &head, None)?
        };
        sound.under = self.state.under;
        Arc::make_mut(&mut head).set_summary(Some(Box::new(sound)));
        Ok(head)
    }

    /// Recomputes a key's summary by scanning its rows. The result includes the change being applied, which turns the head row
    /// from `before` into `after` and has these `edits`.
    pub(crate) fn recompute_summary(
        &self,
        row: &Bytes,
        before: &Cell,
        after: &Cell,
        edits: Option<&ElementEdits>,
    ) -> Result<KeySummary, Fault> {
        let mut summary = summarize::summary_with_zero_counts(before, after);
        self.any_row_after_change(row, (before, after), edits, |row, cell| {
            summarize::add_row_to_summary(&mut summary, row, cell, |row, cell| {
                row_hash(self.cache.hash_seed(), row, cell)
            });
            false
        })?;
        Ok(summary)
    }

    /// Calls `is_found` with each row that a key will have after a change, as [`Self::recompute_summary`] takes it, until it
    /// returns true. The edited rows come last.
    pub(crate) fn any_row_after_change(
        &self,
        head: &Bytes,
        (before, after): (&Cell, &Cell),
        edits: Option<&ElementEdits>,
        mut is_found: impl FnMut(&[u8], &Cell) -> bool,
    ) -> Result<bool, Fault> {
        let fresh = summarize::added_tombstone_union(before, after);
        let mut is_found = |row: &[u8], cell: Arc<Cell>| {
            is_found(row, &without_tombstoned_versions(cell, fresh.as_ref()))
        };
        // Collect the changed row keys in a set for fast lookup. A change may touch every row of the key, so a linear search
        // would take quadratic time.
        let mut edits = edits.into_iter().flat_map(ElementEdits::iter);
        let changes = set_of(edits.clone().map(|edit| edit.row_key(head)));
        let mut next = Some(RowKey::element(head, Kind::Hash.tag(), b""));
        let end = RowKey::key_upper_bound(head);
        while let Some(from) = next {
            let rows;
            (rows, next) =
                self.read_stored_range(&RangeScan::new(&from, &end, false), RECOUNT_BATCH_ROWS)?;
            let mut page = self.decode_visible(before, rows)?.into_iter();
            if page.any(|(row, cell)| !changes.contains(&row) && is_found(&row, cell)) {
                return Ok(true);
            }
        }
        Ok(edits.any(|it| is_found(&it.row_key(head), Arc::new(it.after.to_cell()))))
    }
}

/// The number of rows read per batch when a key's summary is recomputed.
const RECOUNT_BATCH_ROWS: usize = 1_000;
