//! Reads within a draft: the stored rows, overlaid with the draft's [`KeyChanges`].

use std::ops::Range;

use super::key_changes::RowRange;
use super::*;
use crate::SizeThresholds;
use crate::compact::CompactLimits;
use crate::key_list::{KeyPage, PageRequest};
use crate::key_reader::{HeadWithSummaries, KeyedCell, RowPage};
use crate::view::{KeyedCellIter, StoredRowVisitor, View};
use redynamo_base::memory::Budget;
use redynamo_causality::Clock;
use redynamo_causality::text::PagedString;

impl Draft<'_> {
    fn page_of_range(
        &mut self,
        (from, to): (&Bytes, &Bytes),
        is_descending: bool,
        limit: usize,
    ) -> Result<RowPage, Fault> {
        self.has_read = true;
        let (mut rows, next) = if !self.rows.elements_unchanged(from) {
            let (range, limit) = (RowRange::new(from, to, is_descending), limit.max(1));
            let is_cleared = self.rows.is_range_deleted(from);
            let head_at = self.editor().find_or_load_head_of(from)?;
            let changes = self.rows.key_changes_at(head_at);
            let stored = if is_cleared {
                RowPage::default()
            } else {
                changes.read_unreplaced_stored_rows(self.row_source, &range, limit)?
            };
            changes.merge_into_page(stored, &range, limit)
        } else if is_descending {
            self.row_source.range_back(from, to, limit)?
        } else {
            self.row_source.range(from, to, limit)?
        };
        self.load_values_of_elements(&mut rows)?;
        Ok((rows, next))
    }

    /// Returns an iterator over a snapshot of `range`. Stored rows are read lazily.
    pub(super) fn iter_range(&mut self, range: &RowRange) -> Result<KeyedCellIter, Fault> {
        self.has_read = true;
        let RowRange { from, to, descends } = range;
        let stored: KeyedCellIter = if self.rows.is_range_deleted(from) {
            Box::new(std::iter::empty())
        } else if *descends {
            self.row_source.iter_rows_back(from, to)?
        } else {
            self.row_source.iter_rows(from, to)?
        };
        if self.rows.elements_unchanged(from) {
            return Ok(stored);
        }
        let head_at = self.editor().find_or_load_head_of(from)?;
        let mut own = self
            .rows
            .key_changes_at(head_at)
            .draft_rows(range, usize::MAX);
        self.load_values_of_elements(&mut own)?;
        let changes = self.rows.key_changes_at(head_at);
        Ok(changes.merge_into_iter(stored, own, *descends))
    }

    /// Runs `read` on a read-only view that includes the draft's changes.
    pub fn with_read_view<T>(&mut self, read: impl FnOnce(&mut View) -> T) -> T {
        self.has_read = true;
        let (sealer, db) = (self.sealer, self.scope.context().region.db);
        let moment: Moment = self.scope.context().moment;
        read(&mut View::new(self, sealer, db, moment))
    }
}

impl KeyReader for Draft<'_> {
    fn now(&self) -> u64 {
        Draft::now(self)
    }

    fn next_random(&mut self) -> u64 {
        RowSource::next_random(self)
    }

    fn compact_encoding_limits(&mut self) -> CompactLimits {
        self.row_source.compact_encoding_limits()
    }

    #[inline]
    fn head_row_key(&self, key: &[u8]) -> Bytes {
        self.rows.head_row_key(self.db(), key)
    }

    fn read_cell(&mut self, row: &Bytes) -> Result<Arc<Cell>, Fault> {
        self.has_read = true;
        let cell = match self.rows.cell_if_loaded(row) {
            Some(cell) => cell,
            None => self.editor().read_from_source(row)?,
        };
        self.load_values_if_element(row, cell)
    }

    fn read_row_page(&mut self, from: &Bytes, to: &Bytes, limit: usize) -> Result<RowPage, Fault> {
        self.page_of_range((from, to), false, limit)
    }

    fn read_row_page_rev(
        &mut self,
        from: &Bytes,
        to: &Bytes,
        limit: usize,
    ) -> Result<RowPage, Fault> {
        self.page_of_range((from, to), true, limit)
    }

    fn first_or_last_row_if_cached(
        &mut self,
        row_prefix: &Bytes,
        from_back: bool,
    ) -> Result<Option<KeyedCell>, Fault> {
        self.has_read = true;
        if !self.rows.elements_unchanged(row_prefix) {
            return Ok(None);
        }
        let mut found = self
            .row_source
            .first_or_last_row_if_cached(row_prefix, from_back)?;
        self.load_values_of_elements(found.as_mut_slice())?;
        Ok(found)
    }

    fn walk_cached_rows(
        &mut self,
        range: (&Bytes, &Bytes),
        is_descending: bool,
        each: &mut StoredRowVisitor,
    ) -> Result<Option<Bytes>, Fault> {
        self.walk_cached(range, is_descending, each)
    }

    fn rank_of_row(&mut self, row: &Bytes) -> Result<u64, Fault> {
        self.has_read = true;
        if self.rows.elements_unchanged(row) {
            return self.row_source.rank(row);
        }
        let head_at = self.editor().find_or_load_head_of(row)?;
        if self.rows.is_range_deleted(row) {
            return Ok(self
                .rows
                .key_changes_at(head_at)
                .rank_changes(row)
                .added
                .rank(row));
        }
        let changes = self.rows.key_changes_at(head_at);
        changes.rank_changes(row).rank(self.row_source, row)
    }

    fn row_key_at_rank(&mut self, row_prefix: &Bytes, rank: u64) -> Result<Option<Bytes>, Fault> {
        self.has_read = true;
        if self.rows.elements_unchanged(row_prefix) {
            return self.row_source.at_rank(row_prefix, rank);
        }
        let is_cleared = self.rows.is_range_deleted(row_prefix);
        let head_at = self.editor().find_or_load_head_of(row_prefix)?;
        let changes = self.rows.key_changes_at(head_at).rank_changes(row_prefix);
        if is_cleared {
            return Ok(changes.added.at_rank(rank).cloned());
        }
        changes.at_rank(self.row_source, row_prefix, rank)
    }

    #[inline]
    fn head_with_summaries(&mut self, key: &[u8]) -> Result<HeadWithSummaries, Fault> {
        self.has_read = true;
        self.editor().head_with_summaries(key)
    }
}

/// Reads rows with the draft's uncommitted changes applied.
impl RowSource for Draft<'_> {
    fn read_row(&mut self, row: &Bytes) -> Result<Arc<Cell>, Fault> {
        let head_at = self.editor().find_or_load_head_of(row)?;
        if RowKey::is_head(row) {
            return Ok(self.rows.key_at(head_at).current_cell());
        }
        let loaded = self.rows.cell_if_loaded(row);
        loaded.map_or_else(|| self.editor().read_from_source(row), Ok)
    }

    fn range(&mut self, from: &Bytes, to: &Bytes, limit: usize) -> Result<RowPage, Fault> {
        KeyReader::read_row_page(self, from, to, limit)
    }

    fn range_back(&mut self, from: &Bytes, to: &Bytes, limit: usize) -> Result<RowPage, Fault> {
        KeyReader::read_row_page_rev(self, from, to, limit)
    }

    fn walk_cached(
        &mut self,
        (from, to): (&Bytes, &Bytes),
        is_descending: bool,
        each: &mut StoredRowVisitor,
    ) -> Result<Option<Bytes>, Fault> {
        self.has_read = true;
        if self.rows.elements_unchanged(from) {
            return self.row_source.walk_cached((from, to), is_descending, each);
        }
        Ok(Some(if is_descending { to } else { from }.clone()))
    }

    fn rank(&mut self, row: &Bytes) -> Result<u64, Fault> {
        KeyReader::rank_of_row(self, row)
    }

    fn at_rank(&mut self, row_prefix: &Bytes, rank: u64) -> Result<Option<Bytes>, Fault> {
        KeyReader::row_key_at_rank(self, row_prefix, rank)
    }

    fn kept_text(&mut self, head: &Bytes) -> Option<Bytes> {
        self.rows
            .elements_unchanged(head)
            .then(|| self.row_source.kept_text(head))?
    }

    fn keep_text(&mut self, head: &Bytes, text: &[u8]) {
        if self.rows.elements_unchanged(head) {
            self.row_source.keep_text(head, text);
        }
    }

    fn read_pages(&mut self, paged: &PagedString, range: Range<usize>) -> Result<Bytes, Fault> {
        self.row_source.read_pages(paged, range)
    }

    fn open_pages_snapshot(&mut self, paged: &PagedString) -> Result<StringData, Fault> {
        self.row_source.open_pages_snapshot(paged)
    }

    fn size_thresholds(&self) -> SizeThresholds {
        self.row_source.size_thresholds()
    }

    fn memory_budget(&self) -> Option<Arc<Budget>> {
        self.row_source.memory_budget()
    }

    fn region_clock(&self, head: &[u8]) -> Clock {
        self.row_source.region_clock(head)
    }

    fn iter_rows(&mut self, from: &Bytes, to: &Bytes) -> Result<KeyedCellIter, Fault> {
        self.iter_range(&RowRange::new(from, to, false))
    }

    fn iter_rows_back(&mut self, from: &Bytes, to: &Bytes) -> Result<KeyedCellIter, Fault> {
        self.iter_range(&RowRange::new(from, to, true))
    }

    fn list_keys(&mut self, request: &PageRequest, now: u64) -> Result<Option<KeyPage>, Fault> {
        self.list_keys_including_draft(request, now)
    }

    fn count_keys(&mut self, db: Db) -> Result<Option<u64>, Fault> {
        self.count_keys_including_draft(db)
    }

    fn draw_key(&mut self, db: Db, now: u64) -> Result<Option<Bytes>, Fault> {
        super::key_list::draw_key_including_draft(self, db, now)
    }

    fn type_settings(&self) -> TypeSettings {
        self.row_source.type_settings()
    }

    fn compact_encoding_limits(&self) -> CompactLimits {
        self.row_source.compact_encoding_limits()
    }

    fn key_access_stats(&self, db: Db, key: &[u8], now: u64) -> KeyUsage {
        self.row_source.key_access_stats(db, key, now)
    }

    fn missing_row_count(&self) -> usize {
        self.row_source.missing_row_count()
    }

    fn next_random(&mut self) -> u64 {
        self.scope
            .next_seeded_random()
            .unwrap_or_else(|| self.row_source.next_random())
    }
}
