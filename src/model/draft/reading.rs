//! Reading rows as a draft has them: what is stored, with the [`KeyChanges`] of the draft laid over it.

use super::key_changes::RowRange;
use super::*;
use crate::model::compact::CompactLimits;
use crate::model::look::{HeadFacts, RowPage};
use crate::model::view::CellScroll;

impl Draft<'_> {
    /// Whether what is stored of the key of `row` is all there is of it: the draft has changed nothing but its head row.
    fn is_as_stored(&self, row: &[u8]) -> bool {
        !self.withdrew && self.collections_of(row).is_none()
    }

    /// The up-to-date changes of the key of `row`, and the stored rows.
    fn changes_of(&mut self, row: &[u8]) -> (&mut KeyChanges, &mut dyn RowSource) {
        let head = RowKey::head_of(row).unwrap_or_default();
        let is_new = !self.key_changes.contains_key(&head);
        let all = is_new.then(|| self.positions_of(&head));
        let changes = self.key_changes.entry(head.clone()).or_default();
        changes.stale.extend(all.into_iter().flatten());
        changes.update(&head, &self.rows);
        (changes, &mut *self.row_source)
    }

    /// Notes for the ordered changes of its key, if there are any, that a row is new or about to change.
    #[inline]
    pub(super) fn mark_stale(&mut self, at: usize) {
        let row = &self.rows[at].key;
        if !self.key_changes.is_empty()
            && let Some((head, changes)) =
                self.key_changes.range_mut::<Bytes, _>(..=row).next_back()
            && head != row
            && RowKey::is_of(row, head)
            && changes.stale.last() != Some(&at)
        {
            changes.stale.push(at);
        }
    }

    /// Where the draft has the rows of a key, but for its head row.
    fn positions_of(&self, head: &Bytes) -> Vec<usize> {
        let is_meant = |at: &usize| {
            let row = &self.rows[*at].key;
            row != head && RowKey::is_of(row, head)
        };
        if self.places.is_empty() {
            return (0..self.rows.len()).filter(is_meant).collect();
        }
        let places = self.places.range(head.clone()..RowKey::after_key(head));
        places.map(|(_, at)| *at).filter(is_meant).collect()
    }

    /// Like [`Draft::positions_of`], but may leave out empty rows.
    pub(super) fn live_positions_of(&mut self, head: &Bytes) -> Vec<usize> {
        if self.places.is_empty() {
            return self.positions_of(head);
        }
        let live: Vec<Bytes> = self.changes_of(head).0.row_keys().cloned().collect();
        live.iter().filter_map(|row| self.place_of(row)).collect()
    }

    fn page_of_range(
        &mut self,
        (from, to): (&Bytes, &Bytes),
        descends: bool,
        limit: usize,
    ) -> Result<RowPage, Fault> {
        self.looked = true;
        let (mut rows, next) = if !self.is_as_stored(from) {
            let (range, limit) = (RowRange::new(from, to, descends), limit.max(1));
            let is_cleared = self.is_cleared(from);
            let (changes, source) = self.changes_of(from);
            let stored = if is_cleared {
                RowPage::default()
            } else {
                changes.stored_page(source, &range, limit)?
            };
            changes.lay_over(stored, &range, limit)
        } else if descends {
            self.row_source.range_back(from, to, limit)?
        } else {
            self.row_source.range(from, to, limit)?
        };
        self.load_elements(&mut rows)?;
        Ok((rows, next))
    }

    /// The rows of a range as they are now. The stored ones are read only when they are asked for.
    pub(super) fn scroll_range(&mut self, range: &RowRange) -> Result<CellScroll, Fault> {
        self.looked = true;
        let RowRange { from, to, descends } = range;
        let stored: CellScroll = if self.is_cleared(from) {
            Box::new(std::iter::empty())
        } else if *descends {
            self.row_source.scroll_back(from, to)?
        } else {
            self.row_source.scroll(from, to)?
        };
        if self.is_as_stored(from) {
            return Ok(stored);
        }
        let mut own = self.changes_of(from).0.own_rows(range, usize::MAX);
        self.load_elements(&mut own)?;
        Ok(self.changes_of(from).0.scroll(stored, own, *descends))
    }
}

impl Look for Draft<'_> {
    fn now(&self) -> u64 {
        Draft::now(self)
    }

    fn chance(&mut self) -> u64 {
        self.row_source.chance()
    }

    fn compact_limits(&mut self) -> CompactLimits {
        self.row_source.compact_limits()
    }

    fn head_row(&self, key: &[u8]) -> Bytes {
        // Most commands are about one key, whose head row is the first that they look at.
        let known = self.rows.first().filter(|row| {
            row.key.first() == Some(&self.db().0) && RowKey::is_head_of(&row.key, key)
        });
        known.map_or_else(
            || RowKey::head(self.context.region.db, key),
            |row| row.key.clone(),
        )
    }

    fn row(&mut self, row: &Bytes) -> Result<Arc<Cell>, Fault> {
        self.looked = true;
        let cell = match self.place_of(row) {
            Some(at) => self.rows[at].cell.clone(),
            None => self.load(row)?,
        };
        self.load_element(row, cell)
    }

    fn rows(&mut self, from: &Bytes, to: &Bytes, limit: usize) -> Result<RowPage, Fault> {
        self.page_of_range((from, to), false, limit)
    }

    fn rows_back(&mut self, from: &Bytes, to: &Bytes, limit: usize) -> Result<RowPage, Fault> {
        self.page_of_range((from, to), true, limit)
    }

    fn outermost_row(
        &mut self,
        kin: &Bytes,
        last: bool,
    ) -> Result<Option<(Bytes, Arc<Cell>)>, Fault> {
        self.looked = true;
        if !self.is_as_stored(kin) {
            return Ok(None);
        }
        let mut found = self.row_source.outermost(kin, last)?;
        self.load_elements(found.as_mut_slice())?;
        Ok(found)
    }

    fn rank_of_row(&mut self, row: &Bytes) -> Result<u64, Fault> {
        self.looked = true;
        if self.is_as_stored(row) {
            return self.row_source.rank(row);
        }
        if self.is_cleared(row) {
            return Ok(self.changes_of(row).0.moves(row).added.rank(row));
        }
        let (changes, stored) = self.changes_of(row);
        changes.moves(row).rank(stored, row)
    }

    fn row_at_rank(&mut self, kin: &Bytes, rank: u64) -> Result<Option<Bytes>, Fault> {
        self.looked = true;
        if self.is_as_stored(kin) {
            return self.row_source.at_rank(kin, rank);
        }
        if self.is_cleared(kin) {
            return Ok(self
                .changes_of(kin)
                .0
                .moves(kin)
                .added
                .at_rank(rank)
                .cloned());
        }
        let (changes, stored) = self.changes_of(kin);
        changes.moves(kin).at_rank(stored, kin, rank)
    }

    fn known(&mut self, key: &[u8]) -> Result<HeadFacts, Fault> {
        self.looked = true;
        self.known_of(key)
    }
}
