//! Counts a region's tombstones, and remembers roughly where they are.
//!
//! Tombstones may wait for days while a node is down, so the index lists no keys. It keeps a count for each *span* of tokens,
//! which bounds its memory, and the collector scans only the spans that have any.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use redynamo_causality::{Cell, Dot, KindSummary, Payload};
use redynamo_ring::slot::Token;

/// A span has the tokens that differ only in this many low bits: a sixteenth of a slot.
const SPAN_BITS: u32 = 44;

/// Numbers of tombstones, or changes to them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct TombstoneCounts {
    /// Keys with a range tombstone.
    pub collections: i64,
    /// Rows of deleted counters.
    pub counters: i64,
}

impl TombstoneCounts {
    #[inline]
    fn of_key(head: &Cell) -> TombstoneCounts {
        let mut counts = TombstoneCounts {
            collections: 0,
            counters: deleted_counter_elements(head).cast_signed(),
        };
        if head.versions().iter().any(|it| it.payload.is_tombstone()) {
            counts.collections = head.range_tombstones().next().is_some().into();
            counts.counters += i64::from(dots_of_deleted_counter(head).next().is_some());
        }
        counts
    }

    pub(crate) fn add(&mut self, other: TombstoneCounts) {
        self.collections += other.collections;
        self.counters += other.counters;
    }
}

/// Returns the dots of a row's counter tombstones, unless the row also has a value or a share.
pub(crate) fn dots_of_deleted_counter(cell: &Cell) -> impl Iterator<Item = Dot> {
    let versions = || cell.versions().iter();
    let is_live = versions().any(|it| matches!(it.payload, Payload::Value(_) | Payload::Share(_)));
    versions()
        .filter(move |it| !is_live && matches!(it.payload, Payload::CounterTombstone(_)))
        .map(|it| it.dot)
}

/// Returns how many rows of a key's collections are deleted counters.
#[inline]
pub(crate) fn deleted_counter_elements(head: &Cell) -> u64 {
    let deleted = |it: &KindSummary| it.rows.saturating_sub(it.count + it.side).min(it.shares);
    head.summary()
        .map_or(0, |it| it.parts.iter().map(deleted).sum())
}

#[derive(Debug, Default)]
pub(crate) struct TombstoneIndex {
    spans: BTreeMap<u64, TombstoneCounts>,
    total: TombstoneCounts,
    /// A checkpoint does not hold the index. The keys from this token on are counted when the cache's warm-up reaches them.
    uncounted_from: Option<u64>,
    /// The head rows of the large collections whose deletion may have [saved counter totals](crate::apply).
    pub(crate) with_saved_totals: BTreeSet<Bytes>,
}

impl TombstoneIndex {
    pub(crate) fn awaiting_warm_up() -> TombstoneIndex {
        TombstoneIndex {
            uncounted_from: Some(0),
            ..TombstoneIndex::default()
        }
    }

    pub(crate) fn total(&self) -> TombstoneCounts {
        self.total
    }

    /// Returns whether the counts equal those of `scanned`, or are not known yet.
    pub(crate) fn agrees_with(&self, scanned: &TombstoneIndex) -> bool {
        self.uncounted_from.is_some() || self.spans == scanned.spans
    }

    #[inline]
    pub(crate) fn record_head_change(&mut self, token: Token, before: &Cell, after: &Cell) {
        let [old, new] = [before, after].map(TombstoneCounts::of_key);
        if old != new && self.is_counted(token) {
            let change = TombstoneCounts {
                collections: new.collections - old.collections,
                counters: new.counters - old.counters,
            };
            self.add(token.raw() >> SPAN_BITS, change);
        }
    }

    pub(crate) fn record_warmed_head(&mut self, token: Token, head: &Cell) {
        let counts = TombstoneCounts::of_key(head);
        if counts != TombstoneCounts::default() && !self.is_counted(token) {
            self.add(token.raw() >> SPAN_BITS, counts);
        }
    }

    /// Records that the warm-up resumes at `next`, or is done.
    pub(crate) fn advance_warm_up(&mut self, next: Option<Token>) {
        self.uncounted_from = self.uncounted_from.and(next.map(Token::raw));
    }

    /// Returns the bounds of the first span that begins at or after the token `from`, and whose counts are wanted.
    pub(crate) fn next_span(
        &self,
        from: u64,
        is_wanted: impl Fn(&TombstoneCounts) -> bool,
    ) -> Option<[u64; 2]> {
        let mut later = self.spans.range(from >> SPAN_BITS..);
        let (span, _) = later.find(|(_, counts)| is_wanted(counts))?;
        Some([span << SPAN_BITS, (span + 1) << SPAN_BITS])
    }

    /// Returns an index that collects the changes of a reservation for [`TombstoneIndex::merge_back`].
    pub(crate) fn empty_copy_for_reservation(&self) -> TombstoneIndex {
        TombstoneIndex {
            uncounted_from: self.uncounted_from,
            ..TombstoneIndex::default()
        }
    }

    pub(crate) fn merge_back(&mut self, changes: &mut TombstoneIndex) {
        for (span, change) in std::mem::take(&mut changes.spans) {
            self.add(span, change);
        }
        self.with_saved_totals
            .append(&mut changes.with_saved_totals);
    }

    pub(crate) fn reset_counts(&mut self) {
        (self.spans, self.total, self.uncounted_from) = Default::default();
    }

    fn is_counted(&self, token: Token) -> bool {
        self.uncounted_from.is_none_or(|from| token.raw() < from)
    }

    fn add(&mut self, span: u64, change: TombstoneCounts) {
        self.total.add(change);
        let counts = self.spans.entry(span).or_default();
        counts.add(change);
        if *counts == TombstoneCounts::default() {
            self.spans.remove(&span);
        }
    }
}
