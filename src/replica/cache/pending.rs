//! Collection rows that are still in the commit queue. A read that misses the cache overlays them on the stored rows.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound::{Excluded, Included};

use bytes::Bytes;

use redynamo_base::sort::IndirectSort;
use redynamo_model::KeySet;
use redynamo_model::row::next_row_key;
use redynamo_storage::edits::split_element_row;
use redynamo_storage::{CommitTicket, Committer, EditList};

/// Up to this many lists are searched linearly.
const LINEAR_SEARCH_MAX_LISTS: usize = if cfg!(test) { 2 } else { 32 };

/// Edits that were submitted to storage and may not be committed yet.
#[derive(Debug, Default)]
pub(crate) struct PendingRows {
    /// Commit ticket, head row and edits, in submission order.
    submitted: VecDeque<(CommitTicket, Bytes, EditList)>,
    /// An index by row key over the first `sorted` entries of `submitted`, with each row's latest value, which is empty for a
    /// deletion. The remaining entries are indexed when a read needs them.
    rows: BTreeMap<Bytes, (Bytes, CommitTicket)>,
    sorted: usize,
    /// The ticket of the latest list with unnamed removals.
    unnamed_removals: Option<CommitTicket>,
}

/// Calls `each` with the row key and the encoded row of each edit.
fn for_each_row(head: &[u8], list: &EditList, mut each: impl FnMut(Bytes, Bytes)) {
    let key = head.split_last().map_or(head, |(_, key)| key);
    let edits = list.unpacked();
    for edit in edits.iter() {
        let value = edits.share(edit.value.unwrap_or_default());
        each([key, edit.name].concat().into(), value);
    }
}

impl PendingRows {
    /// Records edits that were submitted with `ticket`. Drops the entries that are already `committed`.
    pub(crate) fn put(
        &mut self,
        head: Bytes,
        list: EditList,
        ticket: CommitTicket,
        committed: CommitTicket,
    ) {
        if list.has_unnamed_removals() {
            self.unnamed_removals = Some(ticket);
        }
        self.submitted.push_back((ticket, head, list));
        self.drop_committed(committed);
    }

    /// Commits the lists whose removals are unnamed, since no overlay can hide those rows. Call it before reading the store.
    #[inline]
    pub(crate) fn commit_unnamed_removals(&mut self, committer: &Committer) {
        if let Some(ticket) = self.unnamed_removals.take() {
            if ticket > committer.committed() {
                committer.commit_pending();
            }
            self.drop_committed(committer.committed());
        }
    }

    fn drop_committed(&mut self, committed: CommitTicket) {
        while matches!(self.submitted.front(), Some((oldest, ..)) if *oldest <= committed)
            && let Some((oldest, head, list)) = self.submitted.pop_front()
        {
            if self.sorted > 0 {
                self.sorted -= 1;
                for_each_row(&head, &list, |row, _| {
                    if matches!(self.rows.get(&row), Some((_, latest)) if *latest <= oldest) {
                        self.rows.remove(&row);
                    }
                });
            }
        }
    }

    /// Frees all memory if everything is `committed`.
    pub(crate) fn free_if_committed(&mut self, committed: CommitTicket) {
        if self.submitted.back().is_some_and(|it| it.0 <= committed) {
            *self = PendingRows::default();
        }
    }

    /// Removes and returns the rows of the given keys.
    pub(crate) fn split_off(&mut self, keys: &KeySet) -> PendingRows {
        let unnamed_removals = self.unnamed_removals;
        let all = std::mem::take(self).submitted.into_iter();
        let (submitted, others) = all.partition(|(_, head, _)| keys.contains_key_of_row(head));
        (self.submitted, self.unnamed_removals) = (others, unnamed_removals);
        PendingRows {
            submitted,
            unnamed_removals,
            ..PendingRows::default()
        }
    }

    /// Merges back the uncommitted rows of reserved keys when their reservation ends.
    pub(crate) fn merge_back(&mut self, split_part: &mut PendingRows) {
        let unnamed_removals = self.unnamed_removals.max(split_part.unnamed_removals);
        self.submitted = std::mem::take(self).submitted;
        self.unnamed_removals = unnamed_removals;
        self.submitted.append(&mut split_part.submitted);
        let all = self.submitted.make_contiguous();
        all.sort_indirect_by_key(|(ticket, ..)| *ticket);
    }

    /// Returns whether the store may lack edits of the key with this head row. A long queue is not searched.
    pub(crate) fn may_have_edits_of(&self, head: &[u8], committed: CommitTicket) -> bool {
        let newest_first = self.submitted.iter().rev();
        let mut queued = newest_first.take_while(|it| it.0 > committed).enumerate();
        queued.any(|(at, (_, edited, _))| at >= LINEAR_SEARCH_MAX_LISTS || edited == head)
    }

    /// Returns a pending row's encoded value, unless it was submitted after `latest_readable`.
    pub(crate) fn get(&mut self, row: &[u8], latest_readable: CommitTicket) -> Option<Bytes> {
        if self.submitted.len() > LINEAR_SEARCH_MAX_LISTS {
            let mut found = self.range(row, &next_row_key(row), latest_readable);
            return found.pop().map(|(_, cell)| cell);
        }
        let (key, name) = split_element_row(row)?;
        let of_key = self
            .submitted
            .iter()
            .rev()
            .filter(|(_, head, _)| head.starts_with(key));
        let mut edits = of_key.filter_map(|(ticket, _, list)| Some((ticket, list.find(name)?)));
        let (ticket, value) = edits.next()?;
        (*ticket <= latest_readable).then(|| value.unwrap_or_default())
    }

    /// Returns the pending rows of `[from, to)` in order, except those submitted after `latest_readable`.
    pub(crate) fn range(
        &mut self,
        from: &[u8],
        to: &[u8],
        latest_readable: CommitTicket,
    ) -> Vec<(Bytes, Bytes)> {
        for (ticket, head, list) in self.submitted.iter().skip(self.sorted) {
            for_each_row(head, list, |row, cell| {
                _ = self.rows.insert(row, (cell, *ticket))
            });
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
        let (head, cell) = (Bytes::from("\0"), Some(&b"cell"[..]));
        pending.put(
            head.clone(),
            EditList::of_one(b"b", cell),
            CommitTicket(1),
            CommitTicket(0),
        );
        pending.put(
            head.clone(),
            EditList::of_one(b"a", cell),
            CommitTicket(2),
            CommitTicket(0),
        );
        pending.put(
            head.clone(),
            EditList::of_one(b"b", None),
            CommitTicket(3),
            CommitTicket(0),
        );
        assert_eq!(
            names(&mut pending, 9),
            [("a".into(), true), ("b".into(), false)]
        );
        assert_eq!(
            names(&mut pending, 2),
            [("a".into(), true)],
            "a failed commit is not reported"
        );
        pending.put(
            head,
            EditList::of_one(b"c", cell),
            CommitTicket(4),
            CommitTicket(2),
        );
        assert_eq!(
            names(&mut pending, 9),
            [("b".into(), false), ("c".into(), true)]
        );
        assert!(pending.range(b"z", b"a", CommitTicket(9)).is_empty());
    }
}
