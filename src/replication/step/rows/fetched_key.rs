//! The rows of one key that a runner has received.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use redynamo_causality::{Cell, StringData, Version};
use redynamo_model::key_reader::RowPage;
use redynamo_model::row::next_row_key;

/// The memory of a row or range, apart from its name and value.
const ENTRY_BYTES: usize = 256;

#[derive(Default)]
pub(crate) struct FetchedKey {
    rows: BTreeMap<Bytes, Arc<Cell>>,
    /// The disjoint ranges that have been fetched completely, from start to end.
    known: BTreeMap<Bytes, Bytes>,
    bytes: usize,
    /// Whether the rows are copies, which keep no message buffer alive.
    is_detached: bool,
    /// How many rounds had to fetch further rows of this key.
    pub(crate) rounds_with_misses: usize,
}

impl FetchedKey {
    /// Adds all rows of `from..to`.
    pub(crate) fn add_range(
        &mut self,
        from: Bytes,
        to: Bytes,
        rows: impl IntoIterator<Item = (Bytes, Arc<Cell>)>,
    ) {
        rows.into_iter()
            .for_each(|(row, cell)| self.store(row, cell));
        let (mut from, mut to) = (self.retained(from), self.retained(to));
        while let Some((start, end)) = self.known.range::<Bytes, _>(..=&to).next_back()
            && *end >= from
        {
            let start = start.clone();
            self.bytes -= ENTRY_BYTES + start.len() + end.len();
            (from, to) = (from.min(start.clone()), to.max(end.clone()));
            self.known.remove(&start);
        }
        self.bytes += ENTRY_BYTES + from.len() + to.len();
        self.known.insert(from, to);
    }

    /// Adds what is known of the same state of the key.
    pub(crate) fn merge(&mut self, other: FetchedKey) {
        other
            .rows
            .into_iter()
            .for_each(|(row, cell)| self.store(row, cell));
        other
            .known
            .into_iter()
            .for_each(|(from, to)| self.add_range(from, to, []));
    }

    /// Records that a row has been written, or deleted.
    pub(crate) fn replace_row(&mut self, row: Bytes, cell: Arc<Cell>) {
        match self.end_of_range_with(&row) {
            Some(_) => self.store(row, cell),
            None => self.add_range(row.clone(), next_row_key(&row), [(row, cell)]),
        }
    }

    pub(crate) fn into_detached(self) -> FetchedKey {
        if self.is_detached {
            return self;
        }
        let mut copy = FetchedKey {
            is_detached: true,
            rounds_with_misses: self.rounds_with_misses,
            ..FetchedKey::default()
        };
        copy.merge(self);
        copy
    }

    fn retained(&self, name: Bytes) -> Bytes {
        if self.is_detached {
            Bytes::copy_from_slice(&name)
        } else {
            name
        }
    }

    fn store(&mut self, row: Bytes, mut cell: Arc<Cell>) {
        let overhead = ENTRY_BYTES + row.len();
        let size = |cell: &Cell| overhead + cell.value_data().map(StringData::len).sum::<usize>();
        let former = if cell.has_nothing_to_store() {
            self.rows.remove(&row)
        } else {
            // A head row is fetched anew in each round.
            if self.is_detached && cell.summary().is_none() {
                cell = Arc::new(
                    cell.versions()
                        .iter()
                        .map(Version::detached_from_receive_buffer)
                        .collect(),
                );
            }
            self.bytes += size(&cell);
            self.rows.insert(self.retained(row), cell)
        };
        self.bytes -= former.map_or(0, |it| size(&it));
    }

    pub(crate) fn memory(&self) -> usize {
        self.bytes
    }

    pub(crate) fn memory_per_row(&self) -> usize {
        self.bytes / (self.rows.len() + self.known.len()).max(1)
    }

    /// Returns `None` for a row that is absent, or has not been fetched.
    pub(crate) fn row(&self, row: &[u8]) -> Option<&Arc<Cell>> {
        self.rows.get(row)
    }

    pub(crate) fn rows_in(
        &self,
        range: Range<Bytes>,
    ) -> impl Iterator<Item = (&Bytes, &Arc<Cell>)> {
        self.rows.range(range)
    }

    /// Returns the end of the fetched range that contains `row`.
    pub(crate) fn end_of_range_with(&self, row: &Bytes) -> Option<&Bytes> {
        let (_, end) = self.known.range::<Bytes, _>(..=row).next_back()?;
        (end > row).then_some(end)
    }

    /// Reads up to `limit` rows from one end of `from..to`. Returns `None` if that end has not been fetched.
    pub(crate) fn read_page(
        &self,
        (from, to): (&Bytes, &Bytes),
        descends: bool,
        limit: usize,
    ) -> Option<RowPage> {
        let (start, end) = if descends {
            let last = self.known.range::<Bytes, _>(..to).next_back();
            (last.filter(|(_, end)| *end >= to)?.0.max(from), to)
        } else {
            (from, self.end_of_range_with(from)?.min(to))
        };
        let fetched = self.rows.range::<Bytes, _>(start..end);
        let all = fetched.map(|(row, cell)| (row.clone(), cell.clone()));
        let limit = limit.max(1);
        let rows: Vec<_> = if descends {
            all.rev().take(limit).collect()
        } else {
            all.take(limit).collect()
        };
        let next = match rows.last().filter(|_| rows.len() == limit) {
            Some((last, _)) => Some(scan_bound_after(last, descends)),
            None if descends => (start > from).then(|| start.clone()),
            None => (end < to).then(|| end.clone()),
        };
        Some((rows, next))
    }
}

/// Returns the bound at which a range scan resumes after `row`.
pub(super) fn scan_bound_after(row: &Bytes, descends: bool) -> Bytes {
    if descends {
        row.clone()
    } else {
        next_row_key(row)
    }
}
