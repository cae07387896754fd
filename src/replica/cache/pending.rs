//! Collection rows that are still in the commit queue. A read that misses the cache overlays them on the stored rows.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound::{Excluded, Included};

use bytes::Bytes;

use redynamo_base::sort::IndirectSort;
use redynamo_model::KeySet;
use redynamo_model::row::next_row_key;
use redynamo_storage::CommitTicket;

/// Up to this many rows are searched linearly.
const LINEAR_SEARCH_MAX_ROWS: usize = if cfg!(test) { 2 } else { 256 };

/// Rows that were submitted to storage and may not be committed yet.
#[derive(Debug, Default)]
pub(crate) struct PendingRows {
    /// Commit ticket, row key and encoded row, in submission order. An empty row is a deletion.
    submitted: VecDeque<(CommitTicket, Bytes, Bytes)>,
    /// An index by row key over the first `sorted` entries of `submitted`, with each row's latest value. The remaining entries
    /// are indexed when a read needs them.
    rows: BTreeMap<Bytes, (Bytes, CommitTicket)>,
    sorted: usize,
}

impl PendingRows {
    /// Records a row submitted with `ticket`; an empty `cell` is a deletion. Drops the entries that are already `committed`.
    pub(crate) fn put(
        &mut self,
        row: Bytes,
        cell: Bytes,
        ticket: CommitTicket,
        committed: CommitTicket,
    ) {
        while matches!(self.submitted.front(), Some((oldest, ..)) if *oldest <= committed)
            && let Some((oldest, row, _)) = self.submitted.pop_front()
        {
            if self.sorted > 0 {
                self.sorted -= 1;
                if matches!(self.rows.get(&row), Some((_, latest)) if *latest <= oldest) {
                    self.rows.remove(&row);
                }
            }
        }
        self.submitted.push_back((ticket, row, cell));
    }

    /// Removes and returns the rows of the given keys.
    pub(crate) fn split_off(&mut self, keys: &KeySet) -> PendingRows {
        let all = std::mem::take(self).submitted.into_iter();
        let (submitted, others) = all.partition(|(_, row, _)| keys.contains_key_of_row(row));
        self.submitted = others;
        PendingRows {
            submitted,
            ..PendingRows::default()
        }
    }

    /// Merges back the uncommitted rows of reserved keys when their reservation ends.
    pub(crate) fn merge_back(&mut self, split_part: &mut PendingRows) {
        self.submitted = std::mem::take(self).submitted;
        self.submitted.append(&mut split_part.submitted);
        let all = self.submitted.make_contiguous();
        all.sort_indirect_by_key(|(ticket, ..)| *ticket);
    }

    /// Returns a pending row's encoded value, unless it was submitted after `latest_readable`.
    pub(crate) fn get(&mut self, row: &[u8], latest_readable: CommitTicket) -> Option<Bytes> {
        if self.submitted.len() > LINEAR_SEARCH_MAX_ROWS {
            let mut found = self.range(row, &next_row_key(row), latest_readable);
            return found.pop().map(|(_, cell)| cell);
        }
        let (ticket, _, cell) = self.submitted.iter().rfind(|(_, other, _)| other == row)?;
        (*ticket <= latest_readable).then(|| cell.clone())
    }

    /// Returns the pending rows of `[from, to)` in order, except those submitted after `latest_readable`.
    pub(crate) fn range(
        &mut self,
        from: &[u8],
        to: &[u8],
        latest_readable: CommitTicket,
    ) -> Vec<(Bytes, Bytes)> {
        for (ticket, row, cell) in self.submitted.iter().skip(self.sorted) {
            self.rows.insert(row.clone(), (cell.clone(), *ticket));
        }
        self.sorted = self.submitted.len();
        if from >= to || self.rows.is_empty() {
            return Vec::new();
        }
        let rows = self.rows.range::<[u8], _>((Included(from), Excluded(to)));
        rows.filter(|(_, (_, ticket))| *ticket <= latest_readable)
            .map(|(row, (cell, _))| (row.clone(), cell.clone()))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(pending: &mut PendingRows, latest: u64) -> Vec<(Bytes, bool)> {
        let rows = pending.range(b"a", b"z", CommitTicket(latest)).into_iter();
        rows.map(|(row, cell)| (row, !cell.is_empty())).collect()
    }

    #[test]
    fn row_stays_pending_until_its_latest_write_is_committed() {
        let mut pending = PendingRows::default();
        let cell = Bytes::from("cell");
        pending.put("b".into(), cell.clone(), CommitTicket(1), CommitTicket(0));
        pending.put("a".into(), cell.clone(), CommitTicket(2), CommitTicket(0));
        pending.put("b".into(), Bytes::new(), CommitTicket(3), CommitTicket(0));
        assert_eq!(
            names(&mut pending, 9),
            [("a".into(), true), ("b".into(), false)]
        );
        assert_eq!(
            names(&mut pending, 2),
            [("a".into(), true)],
            "a failed commit is not reported"
        );
        pending.put("c".into(), cell, CommitTicket(4), CommitTicket(2));
        assert_eq!(
            names(&mut pending, 9),
            [("b".into(), false), ("c".into(), true)]
        );
        assert!(pending.range(b"z", b"a", CommitTicket(9)).is_empty());
    }
}
