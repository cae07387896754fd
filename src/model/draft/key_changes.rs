//! A sorted overlay of a draft's changes to one key, which scans merge with the stored rows.
//!
//! A transaction may change a key a hundred thousand times with reads in between, so a read must not cost time proportional to
//! all earlier changes. The first scan after a change builds the overlay, and later scans update it incrementally.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use crate::element_edits::{ElementEdit, ElementEdits};
use crate::key_reader::{PAGE_ROWS, RowPage};
use crate::rank::{RankChanges, holds_element};
use crate::row::{RowKey, next_row_key};
use crate::summarize::index_row_of;
use crate::view::{Fault, KeyedCellIter, RowSource};
use redynamo_base::kind::RowTag;
use redynamo_causality::Cell;

/// Work on up to this many rows is not worth avoiding.
const FEW_ROWS: usize = 16;

/// The rows of `[from, to)`, and the direction in which they are read.
#[derive(Clone)]
pub(super) struct RowRange {
    pub(crate) from: Bytes,
    pub(crate) to: Bytes,
    pub(crate) descends: bool,
}

impl RowRange {
    pub(crate) fn new(from: &Bytes, to: &Bytes, is_descending: bool) -> RowRange {
        RowRange {
            from: from.clone(),
            to: to.clone(),
            descends: is_descending,
        }
    }

    fn is_empty(&self) -> bool {
        self.from >= self.to
    }

    /// Splits the range at `bound`, and returns the two parts in scan order.
    fn split_at(&self, bound: &Bytes) -> (RowRange, RowRange) {
        let lower = RowRange::new(&self.from, bound, self.descends);
        let upper = RowRange::new(bound, &self.to, self.descends);
        if self.descends {
            (upper, lower)
        } else {
            (lower, upper)
        }
    }

    /// Returns the part of the range that is scanned before `bound`, or the whole range for `None`.
    fn truncated_at(&self, bound: Option<&Bytes>) -> RowRange {
        bound.map_or_else(|| self.clone(), |bound| self.split_at(bound).0)
    }

    /// Returns the start bound for a scan whose first result must be `row`. For a descending scan, that is the exclusive bound
    /// just above `row`.
    fn bound_for_scan_starting_at(&self, row: &Bytes) -> Bytes {
        if self.descends {
            next_row_key(row)
        } else {
            row.clone()
        }
    }

    fn read_page(&self, source: &mut dyn RowSource, limit: usize) -> Result<RowPage, Fault> {
        if self.is_empty() {
            Ok(RowPage::default())
        } else if self.descends {
            source.range_back(&self.from, &self.to, limit)
        } else {
            source.range(&self.from, &self.to, limit)
        }
    }
}

/// The draft's changes to one key's rows, except the head row. Index rows are not stored until commit, so they are derived from
/// the elements here.
#[derive(Default)]
pub(super) struct KeyChanges {
    /// The positions of the edits that are not yet reflected in this struct.
    pub(crate) stale: Vec<usize>,
    /// The draft's rows that are not empty.
    rows: BTreeMap<Bytes, Arc<Cell>>,
    /// The stored rows that the draft overrides, and whether each held an element (which rank queries count).
    replaced: BTreeMap<Bytes, bool>,
    /// Disjoint ranges in which the draft has overwritten or deleted every stored row. Scans skip the stored rows there, so
    /// repeated pops do not reread the elements already popped.
    gaps: BTreeMap<Bytes, Bytes>,
    /// The rows added and removed under each [row prefix](RowKey::collection_prefix), for correcting ranks. Built on the first rank query.
    moves: BTreeMap<Bytes, RankChanges>,
}

/// Returns an element's row unless it is empty, and its index row if it has one.
fn with_index_row(
    head: &[u8],
    (tag, row): (RowTag, &Bytes),
    cell: Arc<Cell>,
) -> impl Iterator<Item = (Bytes, Arc<Cell>)> + use<> {
    let index = index_row_of(head, tag, row, &cell).map(|(key, cell)| (key, Arc::new(cell)));
    let own = (!cell.is_empty()).then(|| (row.clone(), cell));
    own.into_iter().chain(index)
}

impl KeyChanges {
    /// Makes the next scan see the change of the element at this position.
    #[inline]
    pub(crate) fn mark_stale(&mut self, at: usize) {
        if self.stale.last() != Some(&at) {
            self.stale.push(at);
        }
    }

    /// Updates this sorted overlay with the elements that the draft has changed since the last call.
    pub(crate) fn update_from_draft_rows(&mut self, head: &Bytes, edits: &ElementEdits) {
        // If many rows have changed, discard the cached rank corrections (`moves`): rebuilding them at the next rank query is
        // cheaper than updating them row by row.
        if self.stale.len() > FEW_ROWS + self.rows.len() / 8 {
            self.moves.clear();
            if self.rows.is_empty() && self.replaced.is_empty() {
                return self.build(head, edits);
            }
        }
        for at in std::mem::take(&mut self.stale) {
            let after = edits.share(edits.current(at));
            self.update_row(head, edits.get(at), after);
        }
    }

    /// Sorts the rows once, which costs a fraction of inserting each.
    fn build(&mut self, head: &Bytes, edits: &ElementEdits) {
        let (mut rows, mut replaced) = (Vec::new(), Vec::new());
        for at in std::mem::take(&mut self.stale) {
            let edit = edits.get(at);
            let (tag, row) = (edit.tag, edit.row_key(head));
            if !edit.before.is_empty() {
                let stored = with_index_row(head, (tag, &row), Arc::new(edit.before.to_cell()));
                replaced.extend(stored.map(|(key, cell)| (key, holds_element(&cell))));
            }
            rows.extend(with_index_row(
                head,
                (tag, &row),
                edits.share(edits.current(at)),
            ));
        }
        (self.rows, self.replaced) = (BTreeMap::from_iter(rows), BTreeMap::from_iter(replaced));
    }

    fn update_row(&mut self, head: &Bytes, edit: ElementEdit, after: Arc<Cell>) {
        let (tag, row) = (edit.tag, edit.row_key(head));
        let with_index = |cell| with_index_row(head, (tag, &row), cell);
        if !edit.before.is_empty() && !self.replaced.contains_key(&row) {
            for (key, cell) in with_index(Arc::new(edit.before.to_cell())) {
                let is_ranked = holds_element(&cell);
                if is_ranked && let Some(moves) = self.cached_rank_changes(&key) {
                    moves.removed.insert(&key);
                }
                self.replaced.insert(key, is_ranked);
            }
        }
        let former = self.rows.get(&row).cloned();
        for (key, _) in former.into_iter().flat_map(with_index) {
            if let Some(moves) = self.cached_rank_changes(&key) {
                moves.added.remove(&key);
            }
            self.rows.remove(&key);
        }
        for (key, cell) in with_index(after) {
            if let Some(moves) = self
                .cached_rank_changes(&key)
                .filter(|_| holds_element(&cell))
            {
                moves.added.insert(&key);
            }
            self.rows.insert(key, cell);
        }
    }

    fn cached_rank_changes(&mut self, row: &[u8]) -> Option<&mut RankChanges> {
        self.moves.get_mut(RowKey::collection_prefix(row)?)
    }

    /// Returns the rows that the draft has added to and removed from the collection or index of `row`. Ranks computed from stored
    /// rows must be adjusted for them.
    pub(crate) fn rank_changes(&mut self, row: &Bytes) -> &RankChanges {
        let (first, end) = RowKey::collection_bounds(row).unwrap_or_default();
        self.moves.entry(first.clone()).or_insert_with(|| {
            let added = self.rows.range::<Bytes, _>(&first..&end);
            let added = added.filter(|(_, cell)| holds_element(*cell));
            let removed = self.replaced.range::<Bytes, _>(&first..&end);
            let removed = removed.filter(|(_, is_ranked)| **is_ranked);
            RankChanges {
                added: added.map(|(row, _)| row.clone()).collect(),
                removed: removed.map(|(row, _)| row.clone()).collect(),
            }
        })
    }

    /// Returns the first `limit` of the draft's rows in `range`.
    pub(crate) fn draft_rows(&self, range: &RowRange, limit: usize) -> Vec<(Bytes, Arc<Cell>)> {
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

    /// Merges the draft's uncommitted rows into a [batch of stored rows](KeyChanges::read_unreplaced_stored_rows). Returns the first `limit`
    /// rows, and the position at which the scan continues.
    pub(crate) fn merge_into_page(
        &self,
        (mut rows, next): RowPage,
        range: &RowRange,
        limit: usize,
    ) -> RowPage {
        rows.extend(self.draft_rows(&range.truncated_at(next.as_ref()), limit.saturating_add(1)));
        rows.sort_by(|a, b| a.0.cmp(&b.0));
        if range.descends {
            rows.reverse();
        }
        let cut = rows
            .get(limit)
            .map(|(row, _)| range.bound_for_scan_starting_at(row));
        rows.truncate(limit);
        (rows, cut.or(next))
    }

    /// Reads stored rows in `range` that the draft has not replaced, until it has at least `limit` or the range ends.
    pub(crate) fn read_unreplaced_stored_rows(
        &mut self,
        source: &mut dyn RowSource,
        range: &RowRange,
        limit: usize,
    ) -> Result<RowPage, Fault> {
        let (mut rows, mut rest, mut size) = (Vec::new(), range.clone(), limit);
        loop {
            let (mut page, next) = self.skip_overridden_range(&rest).read_page(source, size)?;
            page.retain(|(row, _)| !self.replaced.contains_key(row));
            // Remember ranges in which the draft has replaced every stored row, so that later scans skip them. With few replaced
            // rows, rereading them is cheaper, because the ends of a collection are cached.
            if self.replaced.len() > FEW_ROWS {
                let found = page
                    .first()
                    .map(|(row, _)| rest.bound_for_scan_starting_at(row));
                self.record_overridden_range(rest.truncated_at(found.as_ref().or(next.as_ref())));
            }
            rows.append(&mut page);
            match next {
                Some(next) if rows.len() < limit => rest = rest.split_at(&next).1,
                next => return Ok((rows, next)),
            }
            size = size.saturating_mul(2).min(PAGE_ROWS);
        }
    }

    /// Lazily merges `draft_rows` into an iterator over stored rows.
    pub(crate) fn merge_into_iter(
        &self,
        stored: KeyedCellIter,
        draft_rows: Vec<(Bytes, Arc<Cell>)>,
        is_descending: bool,
    ) -> KeyedCellIter {
        let replaced = self.replaced.clone();
        let stored =
            stored.filter(move |read| !matches!(read, Ok((row, _)) if replaced.contains_key(row)));
        let (mut stored, mut draft_rows) = (stored.peekable(), draft_rows.into_iter().peekable());
        Box::new(std::iter::from_fn(move || {
            let comes_first = |(row, _): &(Bytes, Arc<Cell>)| match stored.peek() {
                Some(Ok((other, _))) => (row < other) != is_descending,
                Some(Err(_)) => false,
                None => true,
            };
            draft_rows
                .next_if(comes_first)
                .map(Ok)
                .or_else(|| stored.next())
        }))
    }

    /// Returns `range` without any leading interval in which the draft overrides every stored row, so that a scan need not read
    /// those rows from the store.
    fn skip_overridden_range(&self, range: &RowRange) -> RowRange {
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

    fn record_overridden_range(&mut self, mut range: RowRange) {
        if range.is_empty() {
            return;
        }
        while let Some((from, to)) = self.gaps.range::<Bytes, _>(..=&range.to).next_back()
            && *to >= range.from
        {
            let (from, to) = (from.clone(), to.clone());
            self.gaps.remove(&from);
            (range.from, range.to) = (range.from.min(from), range.to.max(to));
        }
        self.gaps.insert(range.from, range.to);
    }
}
