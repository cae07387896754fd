//! Looking at rows as a draft has them: what is stored, with the draft's own changes laid over. Index rows are made when
//! changes pass the apply path; here they follow from the elements that were changed.
//!
//! Only the changes of the key in question are laid over a range. Going through all of them would make RENAME of a
//! large collection quadratic.

use crate::model::compact::CompactLimits;
use std::collections::BTreeMap;

use super::*;
use crate::base::kind::RowRole;
use crate::model::look::{HeadFacts, RowPage};
use crate::model::rank::{Moves, at_rank_after, has_place};
use crate::model::summarize::index_of;

/// A row and what it says.
type Said = (Bytes, Arc<Cell>);

impl Draft<'_> {
    /// Rows of the draft that lie under the key of `kin`, each as it was and as it is; if `kin` is an index row, the index
    /// rows that follow from them.
    fn own(&self, kin: &[u8]) -> Vec<(Option<Said>, Option<Said>)> {
        let Some((head, (tag, _))) = RowKey::head_of(kin).zip(RowKey::split(kin)) else {
            return Vec::new();
        };
        let Some((_, key)) = head.split_last() else {
            return Vec::new();
        };
        let rows = self.rows.iter().filter(|row| row.key.starts_with(key));
        if tag.role() != RowRole::Index {
            let said = |row: &Row, cell: &Arc<Cell>| Some((row.key.clone(), cell.clone()));
            return rows
                .map(|row| (said(row, &row.before), said(row, &row.cell)))
                .collect();
        }
        let indexed = rows.filter_map(|row| {
            let (of, _) = RowKey::split(&row.key).filter(|(of, _)| of.kind() == tag.kind())?;
            let index = |cell: &Cell| {
                index_of(&head, of, &row.key, cell).map(|(row, cell)| (row, Arc::new(cell)))
            };
            Some((index(&row.before), index(&row.cell)))
        });
        indexed.collect()
    }

    /// Rows from `from` to before `to` that differ from what is stored, or may; an empty one is gone.
    fn own_between(&self, from: &Bytes, to: &Bytes) -> BTreeMap<Bytes, Arc<Cell>> {
        let mut own = BTreeMap::new();
        let mut put =
            |said: Option<Said>| own.extend(said.filter(|(row, _)| row >= from && row < to));
        for (before, after) in self.own(from) {
            put(before.map(|(row, _)| (row, Arc::default())));
            put(after);
        }
        own
    }

    /// Whether what is stored of the key of `row` is all there is of it: the draft has changed nothing but its head row.
    fn is_as_stored(&self, row: &[u8]) -> bool {
        !self.withdrew
            && !self
                .touched
                .iter()
                .any(|touched| RowKey::is_of(row, &touched.head))
    }

    /// What the draft makes of the order of the rows that are kin to `row`.
    fn moves(&self, row: &Bytes) -> Moves {
        let mut moves = Moves::new();
        let cleared = self.is_cleared(row);
        let tag = RowKey::split(row).map(|(tag, _)| tag);
        let mut moved = |said: Option<Said>, by: i64| {
            let placed = said.filter(|(row, cell)| {
                RowKey::split(row).map(|(tag, _)| tag) == tag && has_place(cell)
            });
            placed
                .into_iter()
                .for_each(|(row, _)| *moves.entry(row).or_default() += by);
        };
        for (before, after) in self.own(row) {
            moved(before.filter(|_| !cleared), -1);
            moved(after, 1);
        }
        moves.retain(|_, by| *by != 0);
        moves
    }

    fn stored_rank(&mut self, row: &Bytes) -> Result<u64, Fault> {
        if self.is_cleared(row) {
            Ok(0)
        } else {
            self.row_source.rank(row)
        }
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
        let known = self
            .rows
            .first()
            .filter(|row| RowKey::is_head_of(&row.key, key));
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
        self.looked = true;
        let (mut stored, next) = if self.is_cleared(from) {
            (Vec::new(), None)
        } else {
            self.row_source.range(from, to, limit)?
        };
        self.load_elements(&mut stored)?;
        if self.is_as_stored(from) {
            return Ok((stored, next));
        }
        let mut rows: BTreeMap<Bytes, Arc<Cell>> = stored.into_iter().collect();
        for (row, cell) in self.own_between(from, next.as_ref().unwrap_or(to)) {
            let cell = self.load_element(&row, cell)?;
            rows.insert(row, cell);
        }
        Ok((
            rows.into_iter()
                .filter(|(_, cell)| !cell.is_empty())
                .collect(),
            next,
        ))
    }

    fn rows_back(&mut self, from: &Bytes, to: &Bytes, limit: usize) -> Result<RowPage, Fault> {
        self.looked = true;
        let (mut stored, next) = if self.is_cleared(from) {
            (Vec::new(), None)
        } else {
            self.row_source.range_back(from, to, limit)?
        };
        self.load_elements(&mut stored)?;
        if self.is_as_stored(from) {
            return Ok((stored, next));
        }
        let mut rows: BTreeMap<Bytes, Arc<Cell>> = stored.into_iter().collect();
        for (row, cell) in self.own_between(next.as_ref().unwrap_or(from), to) {
            let cell = self.load_element(&row, cell)?;
            rows.insert(row, cell);
        }
        Ok((
            rows.into_iter()
                .rev()
                .filter(|(_, cell)| !cell.is_empty())
                .collect(),
            next,
        ))
    }

    fn outermost_row(
        &mut self,
        kin: &Bytes,
        last: bool,
    ) -> Result<Option<(Bytes, Arc<Cell>)>, Fault> {
        self.looked = true;
        let stored = !self.is_cleared(kin) && self.is_as_stored(kin);
        if !stored {
            return Ok(None);
        }
        let mut found = self.row_source.outermost(kin, last)?;
        self.load_elements(found.as_mut_slice())?;
        Ok(found)
    }

    fn rank_of_row(&mut self, row: &Bytes) -> Result<u64, Fault> {
        self.looked = true;
        let moved: i64 = self.moves(row).range(..row.clone()).map(|(_, by)| by).sum();
        Ok(self.stored_rank(row)?.saturating_add_signed(moved))
    }

    fn row_at_rank(&mut self, kin: &Bytes, rank: u64) -> Result<Option<Bytes>, Fault> {
        self.looked = true;
        let (moves, cleared) = (self.moves(kin), self.is_cleared(kin));
        let find = |draft: &mut Self, rank| {
            if cleared {
                Ok(None)
            } else {
                draft.row_source.at_rank(kin, rank)
            }
        };
        at_rank_after(self, &moves, rank, Self::stored_rank, find)
    }

    fn known(&mut self, key: &[u8]) -> Result<HeadFacts, Fault> {
        self.looked = true;
        self.known_of(key)
    }
}
