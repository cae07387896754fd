//! Reads within a draft: the stored rows, overlaid with the draft's [`KeyChanges`].

use std::ops::Range;

use super::key_changes::RowRange;
use super::*;
use crate::causality::Clock;
use crate::causality::text::PagedString;
use crate::memory::Budget;
use crate::model::SizeThresholds;
use crate::model::compact::CompactLimits;
use crate::model::key_list::{KeyPage, PageRequest};
use crate::model::key_reader::{HeadWithSummaries, KeyedCell, RowPage};
use crate::model::view::{KeyedCellIter, View};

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
            let changes = self.rows.changes_of(from);
            let stored = if is_cleared {
                RowPage::default()
            } else {
                changes.stored_page(self.row_source, &range, limit)?
            };
            changes.merge_into_page(stored, &range, limit)
        } else if is_descending {
            self.row_source.range_back(from, to, limit)?
        } else {
            self.row_source.range(from, to, limit)?
        };
        self.load_elements(&mut rows)?;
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
        let mut own = self.rows.changes_of(from).draft_rows(range, usize::MAX);
        self.load_elements(&mut own)?;
        let changes = self.rows.changes_of(from);
        Ok(changes.merge_into_iter(stored, own, *descends))
    }

    /// Runs `read` on a read-only view that includes the draft's changes.
    pub fn read<T>(&mut self, read: impl FnOnce(&mut View) -> T) -> T {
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

    fn compact_limits(&mut self) -> CompactLimits {
        self.row_source.compact_limits()
    }

    fn head_row(&self, key: &[u8]) -> Bytes {
        self.rows.head_row(self.db(), key)
    }

    fn row(&mut self, row: &Bytes) -> Result<Arc<Cell>, Fault> {
        self.has_read = true;
        let cell = match self.rows.position_of(row) {
            Some(at) => self.rows.row_at(at).cell.clone(),
            None => self.editor().load(row)?,
        };
        self.load_element(row, cell)
    }

    fn rows(&mut self, from: &Bytes, to: &Bytes, limit: usize) -> Result<RowPage, Fault> {
        self.page_of_range((from, to), false, limit)
    }

    fn rows_back(&mut self, from: &Bytes, to: &Bytes, limit: usize) -> Result<RowPage, Fault> {
        self.page_of_range((from, to), true, limit)
    }

    fn cached_end_row(
        &mut self,
        row_prefix: &Bytes,
        from_back: bool,
    ) -> Result<Option<KeyedCell>, Fault> {
        self.has_read = true;
        if !self.rows.elements_unchanged(row_prefix) {
            return Ok(None);
        }
        let mut found = self.row_source.cached_end_row(row_prefix, from_back)?;
        self.load_elements(found.as_mut_slice())?;
        Ok(found)
    }

    fn rank_of_row(&mut self, row: &Bytes) -> Result<u64, Fault> {
        self.has_read = true;
        if self.rows.elements_unchanged(row) {
            return self.row_source.rank(row);
        }
        if self.rows.is_range_deleted(row) {
            return Ok(self.rows.changes_of(row).rank_changes(row).added.rank(row));
        }
        let changes = self.rows.changes_of(row);
        changes.rank_changes(row).rank(self.row_source, row)
    }

    fn row_at_rank(&mut self, row_prefix: &Bytes, rank: u64) -> Result<Option<Bytes>, Fault> {
        self.has_read = true;
        if self.rows.elements_unchanged(row_prefix) {
            return self.row_source.at_rank(row_prefix, rank);
        }
        let is_cleared = self.rows.is_range_deleted(row_prefix);
        let changes = self.rows.changes_of(row_prefix).rank_changes(row_prefix);
        if is_cleared {
            return Ok(changes.added.at_rank(rank).cloned());
        }
        changes.at_rank(self.row_source, row_prefix, rank)
    }

    fn head_with_summaries(&mut self, key: &[u8]) -> Result<HeadWithSummaries, Fault> {
        self.has_read = true;
        self.editor().head_facts(key)
    }
}

/// Reads rows with the draft's uncommitted changes applied.
impl RowSource for Draft<'_> {
    fn read_row(&mut self, row: &Bytes) -> Result<Arc<Cell>, Fault> {
        let at = self.editor().find_or_load_row(row.clone())?;
        Ok(self.rows.row_at(at).current_cell())
    }

    fn range(&mut self, from: &Bytes, to: &Bytes, limit: usize) -> Result<RowPage, Fault> {
        KeyReader::rows(self, from, to, limit)
    }

    fn range_back(&mut self, from: &Bytes, to: &Bytes, limit: usize) -> Result<RowPage, Fault> {
        KeyReader::rows_back(self, from, to, limit)
    }

    fn rank(&mut self, row: &Bytes) -> Result<u64, Fault> {
        KeyReader::rank_of_row(self, row)
    }

    fn at_rank(&mut self, row_prefix: &Bytes, rank: u64) -> Result<Option<Bytes>, Fault> {
        KeyReader::row_at_rank(self, row_prefix, rank)
    }

    fn read_pages(&mut self, paged: &PagedString, range: Range<usize>) -> Result<Bytes, Fault> {
        self.row_source.read_pages(paged, range)
    }

    fn open_pages(&mut self, paged: &PagedString) -> Result<StringData, Fault> {
        self.row_source.open_pages(paged)
    }

    fn size_thresholds(&self) -> SizeThresholds {
        self.row_source.size_thresholds()
    }

    fn budget(&self) -> Option<Arc<Budget>> {
        self.row_source.budget()
    }

    fn clock(&self, head: &[u8]) -> Clock {
        self.row_source.clock(head)
    }

    fn iter_rows(&mut self, from: &Bytes, to: &Bytes) -> Result<KeyedCellIter, Fault> {
        self.iter_range(&RowRange::new(from, to, false))
    }

    fn iter_rows_back(&mut self, from: &Bytes, to: &Bytes) -> Result<KeyedCellIter, Fault> {
        self.iter_range(&RowRange::new(from, to, true))
    }

    fn list_keys(&mut self, request: &PageRequest, now: u64) -> Result<Option<KeyPage>, Fault> {
        self.list_keys_with_changes(request, now)
    }

    fn count_keys(&mut self, db: Db) -> Result<Option<u64>, Fault> {
        self.count_keys_with_changes(db)
    }

    fn shared_features(&self) -> ClusterWideFeatures {
        self.row_source.shared_features()
    }

    fn type_settings(&self) -> TypeSettings {
        self.row_source.type_settings()
    }

    fn compact_limits(&self) -> CompactLimits {
        self.row_source.compact_limits()
    }

    fn usage(&self, db: Db, key: &[u8], now: u64) -> KeyUsage {
        self.row_source.usage(db, key, now)
    }

    fn next_random(&mut self) -> u64 {
        self.scope
            .next_seeded_random()
            .unwrap_or_else(|| self.row_source.next_random())
    }
}
