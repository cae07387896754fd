//! A draft's rows of one key in their order, to be laid over the stored ones.
//!
//! A transaction may change a key a hundred thousand times and read it in between, so no read may cost what all changes
//! before it do. The order is built by the first read in order after a change, and later reads only bring it up to date.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::{FEW, Row};
use crate::base::kind::{RowRole, Tag};
use crate::causality::Cell;
use crate::model::key_reader::{PAGE, RowPage};
use crate::model::rank::{Moves, has_place};
use crate::model::row::{RowKey, after};
use crate::model::summarize::index_of;
use crate::model::view::{CellScroll, Fault, RowSource};

/// The rows of `[from, to)`, and the direction in which they are read.
#[derive(Clone)]
pub(super) struct RowRange {
    pub from: Bytes,
    pub to: Bytes,
    pub descends: bool,
}

impl RowRange {
    pub fn new(from: &Bytes, to: &Bytes, descends: bool) -> RowRange {
        RowRange {
            from: from.clone(),
            to: to.clone(),
            descends,
        }
    }

    fn is_empty(&self) -> bool {
        self.from >= self.to
    }

    /// The part that is read before `bound`, and the part after it.
    fn split_at(&self, bound: &Bytes) -> (RowRange, RowRange) {
        let lower = RowRange::new(&self.from, bound, self.descends);
        let upper = RowRange::new(bound, &self.to, self.descends);
        if self.descends {
            (upper, lower)
        } else {
            (lower, upper)
        }
    }

    /// The part that is read before `bound`; all without one.
    fn until(&self, bound: Option<&Bytes>) -> RowRange {
        bound.map_or_else(|| self.clone(), |bound| self.split_at(bound).0)
    }

    /// The bound from which `row` is read first.
    fn bound_before(&self, row: &Bytes) -> Bytes {
        if self.descends {
            after(row)
        } else {
            row.clone()
        }
    }

    fn read(&self, source: &mut dyn RowSource, limit: usize) -> Result<RowPage, Fault> {
        if self.is_empty() {
            Ok(RowPage::default())
        } else if self.descends {
            source.range_back(&self.from, &self.to, limit)
        } else {
            source.range(&self.from, &self.to, limit)
        }
    }
}

/// All but the head row of one key. Index rows are stored only by the apply path; here they follow from their elements.
#[derive(Default)]
pub(super) struct KeyChanges {
    /// Positions of the draft's rows that were loaded or changed since the last update.
    pub stale: Vec<usize>,
    /// The draft's rows that are not empty.
    rows: BTreeMap<Bytes, Arc<Cell>>,
    /// Stored rows that the draft's rows replace, and whether each counts in ranks.
    replaced: BTreeMap<Bytes, bool>,
    /// Disjoint ranges in which every stored row is replaced. A pop skips the earlier pops by them.
    gaps: BTreeMap<Bytes, Bytes>,
    /// By [kin](RowKey::kin), where a rank was asked for.
    moves: BTreeMap<Bytes, Moves>,
}

impl KeyChanges {
    /// Takes in the stale ones of a draft's rows.
    pub fn update(&mut self, head: &Bytes, rows: &[Row]) {
        // Sorting them all again is then cheaper than inserting each.
        if self.stale.len() > FEW + self.rows.len() / 8 {
            self.moves.clear();
        }
        for at in std::mem::take(&mut self.stale) {
            let row = &rows[at];
            if let Some((tag, _)) = RowKey::split(&row.key)
                && tag != Tag::HEAD
                && tag.role() != RowRole::Index
            {
                self.update_row(head, tag, row);
            }
        }
    }

    fn update_row(&mut self, head: &Bytes, tag: Tag, row: &Row) {
        let with_index = |cell: Arc<Cell>| {
            let index = index_of(head, tag, &row.key, &cell);
            let own = (!cell.is_empty()).then(|| (row.key.clone(), cell));
            own.into_iter()
                .chain(index.map(|(key, cell)| (key, Arc::new(cell))))
        };
        if !self.replaced.contains_key(&row.key) {
            for (key, cell) in with_index(row.before.clone()) {
                let is_ranked = has_place(&cell);
                if is_ranked && let Some(moves) = self.known_moves(&key) {
                    moves.removed.insert(&key);
                }
                self.replaced.insert(key, is_ranked);
            }
        }
        let former = self.rows.get(&row.key).cloned();
        for (key, _) in former.into_iter().flat_map(with_index) {
            if let Some(moves) = self.known_moves(&key) {
                moves.added.remove(&key);
            }
            self.rows.remove(&key);
        }
        for (key, cell) in with_index(row.cell.clone()) {
            if let Some(moves) = self.known_moves(&key).filter(|_| has_place(&cell)) {
                moves.added.insert(&key);
            }
            self.rows.insert(key, cell);
        }
    }

    fn known_moves(&mut self, row: &[u8]) -> Option<&mut Moves> {
        self.moves.get_mut(RowKey::kin(row)?)
    }

    /// How the draft changes the ranks among the kin of `row`.
    pub fn moves(&mut self, row: &Bytes) -> &Moves {
        let (first, end) = RowKey::kin_of(row).unwrap_or_default();
        self.moves.entry(first.clone()).or_insert_with(|| {
            let added = self.rows.range::<Bytes, _>(&first..&end);
            let added = added.filter(|(_, cell)| has_place(cell));
            let removed = self.replaced.range::<Bytes, _>(&first..&end);
            let removed = removed.filter(|(_, is_ranked)| **is_ranked);
            Moves {
                added: added.map(|(row, _)| row.clone()).collect(),
                removed: removed.map(|(row, _)| row.clone()).collect(),
            }
        })
    }

    /// The keys of the draft's rows that are not empty.
    pub fn row_keys(&self) -> impl Iterator<Item = &Bytes> {
        self.rows.keys()
    }

    /// The first `limit` of the draft's rows in a range.
    pub fn own_rows(&self, range: &RowRange, limit: usize) -> Vec<(Bytes, Arc<Cell>)> {
        if range.is_empty() {
            return Vec::new();
        }
        let rows = self.rows.range::<Bytes, _>(&range.from..&range.to);
        let rows = rows.map(|(row, cell)| (row.clone(), cell.clone()));
        if range.descends {
            rows.rev().take(limit).collect()
        } else {
            rows.take(limit).collect()
        }
    }

    /// Adds the draft's rows to a [stored page](KeyChanges::stored_page), and cuts it to `limit` rows.
    pub fn lay_over(&self, (mut rows, next): RowPage, range: &RowRange, limit: usize) -> RowPage {
        rows.extend(self.own_rows(&range.until(next.as_ref()), limit.saturating_add(1)));
        rows.sort_by(|a, b| a.0.cmp(&b.0));
        if range.descends {
            rows.reverse();
        }
        let cut = rows.get(limit).map(|(row, _)| range.bound_before(row));
        rows.truncate(limit);
        (rows, cut.or(next))
    }

    /// Stored rows of a range that are not replaced: at least `limit`, if there are so many.
    pub fn stored_page(
        &mut self,
        source: &mut dyn RowSource,
        range: &RowRange,
        limit: usize,
    ) -> Result<RowPage, Fault> {
        let (mut rows, mut rest, mut size) = (Vec::new(), range.clone(), limit);
        loop {
            let (mut page, next) = self.after_gap(&rest).read(source, size)?;
            page.retain(|(row, _)| !self.replaced.contains_key(row));
            // Few replaced rows are cheaper to pass than to skip: the ends of a collection are cached.
            if self.replaced.len() > FEW {
                let found = page.first().map(|(row, _)| rest.bound_before(row));
                self.note_gap(rest.until(found.as_ref().or(next.as_ref())));
            }
            rows.append(&mut page);
            match next {
                Some(next) if rows.len() < limit => rest = rest.split_at(&next).1,
                next => return Ok((rows, next)),
            }
            size = size.saturating_mul(2).min(PAGE);
        }
    }

    /// Merges `own` rows of a range into the stored ones, as those are read.
    pub fn scroll(
        &self,
        stored: CellScroll,
        own: Vec<(Bytes, Arc<Cell>)>,
        descends: bool,
    ) -> CellScroll {
        let replaced = self.replaced.clone();
        let stored =
            stored.filter(move |read| !matches!(read, Ok((row, _)) if replaced.contains_key(row)));
        let (mut stored, mut own) = (stored.peekable(), own.into_iter().peekable());
        Box::new(std::iter::from_fn(move || {
            let comes_first = |(row, _): &(Bytes, Arc<Cell>)| match stored.peek() {
                Some(Ok((other, _))) => (row < other) != descends,
                Some(Err(_)) => false,
                None => true,
            };
            own.next_if(comes_first).map(Ok).or_else(|| stored.next())
        }))
    }

    /// A range without the gap in which it begins.
    fn after_gap(&self, range: &RowRange) -> RowRange {
        let start = if range.descends {
            &range.to
        } else {
            &range.from
        };
        match self.gaps.range::<Bytes, _>(..=start).next_back() {
            Some((from, to)) if to >= start => {
                range.split_at(if range.descends { from } else { to }).1
            }
            _ => range.clone(),
        }
    }

    fn note_gap(&mut self, mut gap: RowRange) {
        if gap.is_empty() {
            return;
        }
        while let Some((from, to)) = self.gaps.range::<Bytes, _>(..=&gap.to).next_back()
            && *to >= gap.from
        {
            let (from, to) = (from.clone(), to.clone());
            self.gaps.remove(&from);
            (gap.from, gap.to) = (gap.from.min(from), gap.to.max(to));
        }
        self.gaps.insert(gap.from, gap.to);
    }
}
