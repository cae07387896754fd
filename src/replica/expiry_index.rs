//! The expiry index orders a region's keys by deadline, so that expired keys are found without a scan.
//!
//! Each expiring key has an entry of a deadline and a token: 16 bytes, or about 30 with the map's overhead. The index is rebuilt
//! at startup and maintained by writes. It holds no key names, which would take most of the memory; a token locates the stored
//! row just as quickly. A stored index would add two rows to every write with a deadline, and would have to be kept consistent
//! with the rows.
//!
//! If the index takes too much memory, the entries with the latest deadlines are [spilled](ExpiryIndex::evict_latest_deadlines): only their
//! earliest deadline per Merkle leaf is kept. When that deadline passes, the leaf's rows are scanned for expired keys and the
//! next deadline. Keys that expire soon thus keep exact entries, and the others cost nothing until they are due.

use std::collections::{BTreeMap, BTreeSet};

use redynamo_base::invariant::check;
use redynamo_base::sort::IndirectSort;
use redynamo_causality::expiry::{key_level_deadline, latest_deadline};
use redynamo_causality::{Cell, KeySummary};
use redynamo_model::VisibleRow;
use redynamo_model::key_reader::kind_of_head;
use redynamo_ring::slot::Token;
use redynamo_storage::tree::LEAVES;

/// The approximate memory usage of one index entry.
pub(crate) const DEADLINE_BYTES: u64 = 32;

/// The deadlines of a region's keys, in order.
#[derive(Debug, Default)]
pub(crate) struct ExpiryIndex {
    /// The number of keys with each (deadline, token) pair, since two keys may share both.
    keys: BTreeMap<(u64, Token), u32>,
    sum: ExpirySum,
    /// Set in a reservation's private index, which only collects deadline changes for the region's index to apply later.
    moves: Option<Vec<MovedDeadline>>,
    spilled: Option<Box<SpilledDeadlines>>,
}

/// Lower bounds on the expiry times of keys that were evicted from the expiry index to save memory.
#[derive(Debug)]
struct SpilledDeadlines {
    /// For each Merkle leaf, a lower bound on the expiry times of keys evicted from the expiry index. It may be too early,
    /// because deleting a key does not update it.
    earliest: [u64; LEAVES],
    /// A lower bound on the expiry times of all keys evicted from the expiry index.
    first: u64,
    /// The Merkle leaf being scanned for expired keys, and the key hash at which to resume. Meanwhile the leaf's bound in
    /// `earliest` covers only the scanned keys.
    visit: Option<(usize, u64)>,
    /// Whether all bounds in `earliest` were loaded from a checkpoint. If so, the cache warm-up after startup can replace them
    /// with exact per-key expiry times.
    is_restored: bool,
}

impl SpilledDeadlines {
    fn new() -> Box<SpilledDeadlines> {
        Box::new(SpilledDeadlines {
            earliest: [u64::MAX; LEAVES],
            first: u64::MAX,
            visit: None,
            is_restored: true,
        })
    }

    fn record_deadline(&mut self, leaf: usize, deadline_ms: u64) {
        self.earliest[leaf] = self.earliest[leaf].min(deadline_ms);
        self.first = self.first.min(deadline_ms);
    }
}

/// A change of a key's expiry time: (the key's token, old time, new time). `None` means no expiry.
type MovedDeadline = (Token, Option<u64>, Option<u64>);

/// The number of expiring keys and the sum of their deadlines, for the mean TTL.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct ExpirySum {
    pub keys: u64,
    /// The sum of the deadlines, in milliseconds since the epoch.
    pub ms: u128,
}

impl ExpiryIndex {
    /// Creates an expiry index from a checkpoint, which has only the earliest deadline of each Merkle leaf.
    pub(crate) fn from_checkpoint(
        sum: ExpirySum,
        earliest_by_leaf: BTreeMap<usize, u64>,
    ) -> ExpiryIndex {
        let mut index = ExpiryIndex {
            sum,
            ..ExpiryIndex::default()
        };
        for (leaf, end) in earliest_by_leaf {
            let spilled = index.spilled.get_or_insert_with(SpilledDeadlines::new);
            spilled.record_deadline(leaf, end);
        }
        index
    }

    /// Returns a lower bound for the deadlines of each leaf, or `u64::MAX` if it has none.
    pub(crate) fn earliest_by_leaf(&self, leaf_of: impl Fn(Token) -> usize) -> [u64; LEAVES] {
        let spilled = self.spilled.as_ref();
        let mut earliest = spilled.map_or([u64::MAX; LEAVES], |it| it.earliest);
        let partly_read = spilled.and_then(|it| Some((it.visit?.0, 1)));
        let exact = self.keys.keys().map(|(end, token)| (leaf_of(*token), *end));
        for (leaf, end) in exact.chain(partly_read) {
            earliest[leaf] = earliest[leaf].min(end);
        }
        earliest
    }

    /// Adds exact per-key expiry times to an index that was restored from a checkpoint, which holds only a lower bound per Merkle
    /// leaf. `is_last_batch` marks the final batch, after which those bounds are dropped. Does nothing if the index has been reset or
    /// trimmed since the restore.
    pub(crate) fn load_exact_deadlines(
        &mut self,
        entries: BTreeMap<(u64, Token), u32>,
        is_last_batch: bool,
    ) {
        if self.spilled.as_ref().is_some_and(|it| it.is_restored) {
            self.keys.extend(entries);
            self.spilled.take_if(|_| is_last_batch);
        }
    }

    /// Returns an index that buffers a reservation's deadline changes until [`ExpiryIndex::merge_back`] applies them.
    pub(crate) fn new_deadline_change_buffer() -> ExpiryIndex {
        ExpiryIndex {
            moves: Some(Vec::new()),
            ..ExpiryIndex::default()
        }
    }

    /// Applies the expiry time changes that a long command buffered in `split_part` while it ran without the region's lock.
    pub(crate) fn merge_back(&mut self, split_part: &ExpiryIndex) {
        for &(token, before, after) in split_part.moves.iter().flatten() {
            self.update_deadline(token, before, after);
        }
    }

    /// Changes the deadline of the key with hash `token` from `before` to `after`, in milliseconds since the epoch.
    pub(crate) fn update_deadline(
        &mut self,
        token: Token,
        before: Option<u64>,
        after: Option<u64>,
    ) {
        if before == after {
            return;
        }
        if let Some(moves) = &mut self.moves {
            return moves.push((token, before, after));
        }
        if let Some(end) = after {
            *self.keys.entry((end, token)).or_default() += 1;
            self.sum.keys += 1;
            self.sum.ms += u128::from(end);
        }
        if let Some(end) = before
            && (self.remove(end, token) || self.spilled.is_some())
        {
            check!(
                self.sum.keys > 0 && self.sum.ms >= end.into(),
                "a removed expiry time was not counted in the expiry index"
            );
            self.sum.keys = self.sum.keys.saturating_sub(1);
            self.sum.ms = self.sum.ms.saturating_sub(end.into());
        }
    }

    /// Removes a key's expiry index entry, and returns whether one was found. Entries hold only a deadline and a token, so if
    /// this key's entry was dropped to save memory, a colliding key's entry may be removed instead. That key still expires,
    /// because the Merkle leaf of a dropped entry is scanned at its deadline.
    fn remove(&mut self, deadline_ms: u64, token: Token) -> bool {
        let Some(keys) = self.keys.get_mut(&(deadline_ms, token)) else {
            return false;
        };
        *keys = keys.saturating_sub(1);
        if *keys == 0 {
            self.keys.remove(&(deadline_ms, token));
        }
        true
    }

    pub(crate) fn entry_count(&self) -> usize {
        self.keys.len()
    }

    /// Shrinks the expiry index to the `max_entries` entries that expire first. Of the evicted entries, only the earliest expiry time in
    /// each Merkle leaf is kept, so that the leaf can be scanned when that time passes.
    pub(crate) fn evict_latest_deadlines(
        &mut self,
        max_entries: usize,
        leaf_of: impl Fn(Token) -> usize,
    ) {
        while self.keys.len() > max_entries
            && let Some(((end, token), _)) = self.keys.pop_last()
        {
            let spilled = self.spilled.get_or_insert_with(SpilledDeadlines::new);
            spilled.is_restored = false;
            spilled.record_deadline(leaf_of(token), end);
        }
    }

    /// Returns the Merkle leaves that may contain expired keys without an index entry: first any partly scanned leaf, then the
    /// most overdue.
    pub(crate) fn leaves_due_for_scan(&self, now: u64) -> Vec<usize> {
        let Some(spilled) = &self.spilled else {
            return Vec::new();
        };
        let visited = spilled.visit.map(|(leaf, _)| leaf);
        let is_due = |leaf: &usize| spilled.earliest[*leaf] < now && visited != Some(*leaf);
        let mut due: Vec<usize> = (0..LEAVES).filter(is_due).collect();
        due.sort_indirect_by_key(|leaf| spilled.earliest[*leaf]);
        visited.into_iter().chain(due).collect()
    }

    /// Starts or resumes scanning a Merkle leaf for expired keys. Returns the key hash at which to resume, or 0.
    pub(crate) fn begin_or_resume_leaf_scan(&mut self, leaf: usize) -> u64 {
        let Some(spilled) = &mut self.spilled else {
            return 0;
        };
        let begun = spilled.visit.get_or_insert_with(|| {
            spilled.earliest[leaf] = u64::MAX;
            (leaf, 0)
        });
        if begun.0 == leaf { begun.1 } else { 0 }
    }

    /// Records the result of scanning part of a Merkle leaf's keys for expiry times: the earliest one found, and the token at
    /// which to resume, if any.
    pub(crate) fn end_leaf_scan(
        &mut self,
        leaf: usize,
        earliest_deadline_ms: u64,
        resume_token: Option<u64>,
    ) {
        let Some(spilled) = &mut self.spilled else {
            return;
        };
        spilled.record_deadline(leaf, earliest_deadline_ms);
        if spilled.visit.is_some_and(|(visited, _)| visited == leaf) {
            spilled.visit = resume_token.map(|resume_token| (leaf, resume_token));
        }
        spilled.first = spilled.earliest.iter().copied().min().unwrap_or(u64::MAX);
        if spilled.first == u64::MAX && spilled.visit.is_none() {
            self.spilled = None;
        }
    }

    pub(crate) fn deadline_sum(&self) -> ExpirySum {
        self.sum
    }

    /// Returns the earliest deadline, or a lower bound on it if entries were dropped to save memory.
    pub(crate) fn earliest_deadline(&self) -> Option<u64> {
        let exact = self.keys.first_key_value().map(|((end, _), _)| *end);
        let spilled = self
            .spilled
            .iter()
            .map(|it| it.visit.map_or(it.first, |_| 1));
        spilled.chain(exact).min()
    }

    /// Returns the tokens of the in-memory entries whose deadline is within `period`.
    pub(crate) fn tokens_expiring_in(&self, period: std::ops::Range<u64>) -> Vec<Token> {
        let from = self
            .keys
            .range((period.start.saturating_sub(1), Token::MAX)..);
        let within = from.take_while(|((end, _), _)| *end < period.end);
        within.map(|((_, token), _)| *token).collect()
    }

    /// Returns the tokens of up to `limit` entries that have expired at `now`, choosing the earliest deadlines.
    pub(crate) fn expired_tokens(&self, now: u64, limit: usize) -> BTreeSet<Token> {
        let expired = self.keys.keys().take_while(|(end, _)| *end < now);
        expired.take(limit).map(|(_, token)| *token).collect()
    }
}

/// Returns the deadline of a head row's key, or of its first expiring element; `None` if nothing in it ever expires.
pub(crate) fn head_deadline(row: &Cell) -> Option<u64> {
    let collections = row
        .summary()
        .and_then(|it| earliest_collection_deadline(row, it));
    string_deadline(row).into_iter().chain(collections).min()
}

/// Returns the earliest deadline of a key's collections or their elements. The key's deadline is ignored if elements were written
/// after it, because those keep the collection alive.
fn earliest_collection_deadline(row: &Cell, summary: &KeySummary) -> Option<u64> {
    let there = || summary.parts.iter().filter(|part| part.collection_exists());
    let end = key_level_deadline(row.versions());
    let whole = end
        .expiry_cutoff_ms(row.versions())
        .filter(|reach| there().next().is_some() && there().all(|part| part.latest <= *reach))
        .and(end.ms());
    let own = there().filter(|it| it.ending > 0).map(|it| it.next_end);
    whole.into_iter().chain(own).min()
}

fn string_deadline(row: &Cell) -> Option<u64> {
    let end = latest_deadline(row.versions()).ms()?;
    let visible_at = |now| VisibleRow::from_versions(row.versions(), now);
    if visible_at(0).is_none() {
        // A removal may have left its expiry for concurrent writes.
        return kind_of_head(row, 0).is_none().then_some(end);
    }
    // A version that was written after that time is not affected by it, and keeps the key alive.
    visible_at(end.saturating_add(1)).map_or(Some(end), |left| {
        left.deadline()
            .ms()
            .filter(|_| visible_at(u64::MAX).is_none())
    })
}
