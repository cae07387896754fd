//! Rows of collections that are in the commit queue. A read that misses the cache lays them over what the store has.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use crate::model::KeySet;
use crate::model::row::after;
use crate::storage::Ticket;

/// So many rows are searched without sorting them.
const FEW: usize = if cfg!(test) { 2 } else { 256 };

/// Rows that were submitted and, when last looked, not committed.
#[derive(Debug, Default)]
pub struct PendingRows {
    /// As they were submitted; empty for one that was removed.
    submitted: VecDeque<(Ticket, Bytes, Bytes)>,
    /// The first `sorted` of them by row, each as it was submitted last. The others are sorted in
    /// when a read needs that.
    rows: BTreeMap<Bytes, (Bytes, Ticket)>,
    sorted: usize,
}

impl PendingRows {
    /// A row was submitted with `ticket`; empty if it was removed. What was `committed` by now is let go.
    pub fn put(&mut self, row: Bytes, cell: Bytes, ticket: Ticket, committed: Ticket) {
        while self
            .submitted
            .front()
            .is_some_and(|(oldest, ..)| *oldest <= committed)
            && let Some((oldest, row, _)) = self.submitted.pop_front()
        {
            if self.sorted > 0 {
                self.sorted -= 1;
                if self
                    .rows
                    .get(&row)
                    .is_some_and(|(_, latest)| *latest <= oldest)
                {
                    self.rows.remove(&row);
                }
            }
        }
        self.submitted.push_back((ticket, row, cell));
    }

    /// Takes out the rows of some keys.
    pub fn split_off(&mut self, keys: &KeySet) -> PendingRows {
        let all = std::mem::take(self).submitted.into_iter();
        let (submitted, others) = all.partition(|(_, row, _)| keys.has_row(row));
        self.submitted = others;
        PendingRows {
            submitted,
            ..PendingRows::default()
        }
    }

    /// Takes back what was split off.
    pub fn rejoin(&mut self, part: &mut PendingRows) {
        self.submitted = std::mem::take(self).submitted;
        self.submitted.append(&mut part.submitted);
        let all = self.submitted.make_contiguous();
        all.sort_by_key(|(ticket, ..)| *ticket);
    }

    /// The stored form of a row, if it was submitted until `latest`.
    pub fn get(&mut self, row: &[u8], latest: Ticket) -> Option<Bytes> {
        if self.submitted.len() > FEW {
            return self
                .range(row, &after(row), latest)
                .pop()
                .map(|(_, cell)| cell);
        }
        let (ticket, _, cell) = self.submitted.iter().rfind(|(_, other, _)| other == row)?;
        (*ticket <= latest).then(|| cell.clone())
    }

    /// Rows of `[from, to)` that were submitted until `latest`, in order.
    pub fn range(&mut self, from: &[u8], to: &[u8], latest: Ticket) -> Vec<(Bytes, Bytes)> {
        for (ticket, row, cell) in self.submitted.iter().skip(self.sorted) {
            self.rows.insert(row.clone(), (cell.clone(), *ticket));
        }
        self.sorted = self.submitted.len();
        let bounds = (
            std::ops::Bound::Included(from),
            std::ops::Bound::Excluded(to),
        );
        let empty = from >= to || self.rows.is_empty();
        let rows = (!empty).then(|| self.rows.range::<[u8], _>(bounds));
        let submitted = rows
            .into_iter()
            .flatten()
            .filter(|(_, (_, ticket))| *ticket <= latest);
        submitted
            .map(|(row, (cell, _))| (row.clone(), cell.clone()))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(pending: &mut PendingRows, latest: u64) -> Vec<(Bytes, bool)> {
        let rows = pending.range(b"a", b"z", Ticket(latest)).into_iter();
        rows.map(|(row, cell)| (row, !cell.is_empty())).collect()
    }

    #[test]
    fn rows_stay_until_what_they_were_last_submitted_with_is_committed() {
        let mut pending = PendingRows::default();
        let cell = Bytes::from("cell");
        pending.put("b".into(), cell.clone(), Ticket(1), Ticket(0));
        pending.put("a".into(), cell.clone(), Ticket(2), Ticket(0));
        pending.put("b".into(), Bytes::new(), Ticket(3), Ticket(0));
        assert_eq!(
            names(&mut pending, 9),
            [("a".into(), true), ("b".into(), false)]
        );
        assert_eq!(
            names(&mut pending, 2),
            [("a".into(), true)],
            "of a failed commit nothing is told"
        );
        pending.put("c".into(), cell, Ticket(4), Ticket(2));
        assert_eq!(
            names(&mut pending, 9),
            [("b".into(), false), ("c".into(), true)]
        );
        assert!(pending.range(b"z", b"a", Ticket(9)).is_empty());
    }
}
