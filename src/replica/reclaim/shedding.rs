//! Limits the memory of the regions' indexes, and recovers dropped entries from the store.
//!
//! All these indexes are derived from rows, so dropping entries costs time but loses no data. Trimming waits for no lock: a busy
//! region is skipped until the next run.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use bytes::Bytes;

use super::Reclaimer;
use crate::expiry_index::{DEADLINE_BYTES, head_deadline};
use crate::read::break_if;
use crate::region::{merkle_leaf_of, tokens_of_leaf};
use redynamo_base::id::Region;
use redynamo_base::sort::IndirectSort;
use redynamo_model::{Fault, RowKey};
use redynamo_ring::slot::Token;

/// The expiry indexes may use `1 / ONE_IN` as much memory as the row cache, in addition to it.
const CACHE_TO_EXPIRY_INDEX_RATIO: u64 = 8;
/// The number of keys per region that one pass scans to find expired keys that were evicted from the expiry index.
const SCANNED_KEYS_PER_PASS: usize = if cfg!(test) { 3 } else { 8_192 };
/// Each region lists in memory the keys whose hidden rows await a purge. The first number is how many entries are kept when
/// memory is short; the second is how many are later reloaded from the store at a time.
const CLEANUP_KEYS_KEPT: usize = if cfg!(test) { 1 } else { 64 };
const CLEANUP_KEYS_PER_RELOAD: usize = if cfg!(test) { 2 } else { 1_024 };

impl Reclaimer<'_> {
    /// Trims the expiry indexes if together they exceed their memory budget, a fraction of `cache_bytes`.
    pub fn trim_expiry_indexes(&self, cache_bytes: u64) {
        let most = usize::try_from(cache_bytes / CACHE_TO_EXPIRY_INDEX_RATIO / DEADLINE_BYTES)
            .unwrap_or(usize::MAX);
        let entries = |region| {
            let state = self.regions.try_lock_existing(region)?;
            Some((region, state.expiry_index.entry_count()))
        };
        let mut regions: Vec<(Region, usize)> = self.regions.all().filter_map(entries).collect();
        // Starting with the smallest, each region keeps at most an equal share of the remaining budget.
        regions.sort_indirect_by_key(|(_, entries)| *entries);
        let mut left = most;
        for (at, &(region, entries)) in regions.iter().enumerate() {
            let kept = entries.min(left / (regions.len() - at));
            left -= kept;
            if kept < entries
                && let Some(mut state) = self.regions.try_lock_existing(region)
            {
                let leaf = |token| merkle_leaf_of(self.partitions, token);
                state.expiry_index.evict_latest_deadlines(kept, leaf);
            }
        }
    }

    /// Returns the hashes of about `limit` expired keys that were evicted from the expiry index, by scanning the Merkle leaves
    /// whose earliest deadline has passed.
    pub(super) fn find_unindexed_expired_keys(
        &self,
        region: Region,
        now: u64,
        limit: usize,
    ) -> Result<BTreeSet<Token>, Fault> {
        let state = self.regions.lock_existing(region);
        let leaves = state.map(|state| state.expiry_index.leaves_due_for_scan(now));
        let (mut due, mut visited) = (BTreeSet::new(), 0);
        let is_enough =
            |due: &BTreeSet<_>, visited| due.len() >= limit || visited >= SCANNED_KEYS_PER_PASS;
        for leaf in leaves.unwrap_or_default() {
            if is_enough(&due, visited) {
                break;
            }
            let from = self
                .regions
                .lock(region)
                .expiry_index
                .begin_or_resume_leaf_scan(leaf);
            // Commit pending writes first. The scan reads only the store, so it would miss an uncommitted key whose entry was
            // dropped from the expiry index.
            self.committer.commit_pending();
            let (first, end) = tokens_of_leaf(self.partitions, region.partition, leaf);
            let (mut earliest, mut last, mut next) = (u64::MAX, None, None);
            self.reader
                .walk_heads(region, first.max(from), end, |token, _, cell| {
                    if last.replace(token) != Some(token) && is_enough(&due, visited) {
                        next = Some(token.raw());
                        return ControlFlow::Break(());
                    }
                    let end = head_deadline(cell).unwrap_or(u64::MAX);
                    // Include already expired keys in the leaf's earliest deadline, so that the leaf is scanned again if deleting
                    // them fails.
                    earliest = earliest.min(end);
                    due.extend((end < now).then_some(token));
                    visited += 1;
                    ControlFlow::Continue(())
                })?;
            let mut state = self.regions.lock(region);
            state.expiry_index.end_leaf_scan(leaf, earliest, next);
        }
        Ok(due)
    }

    /// Frees each region's copies of its last edits, which otherwise stay until its next write.
    pub(crate) fn free_committed_edits(&self) {
        let try_lock = |region| self.regions.try_lock_existing(region);
        for mut state in self.regions.all().filter_map(try_lock) {
            let pending = state.pending.get_mut();
            pending.free_if_committed(self.committer.committed());
        }
    }

    /// Frees memory by shrinking each region's cache for rank lookups and its list of keys to purge. Call it when
    /// the row cache cannot shrink further.
    pub fn shrink_region_caches(&self) {
        let try_lock = |region| self.regions.try_lock_existing(region);
        for mut state in self.regions.all().filter_map(try_lock) {
            // Keep the rank counts of the most recently used collection, because a query may still be building them.
            state.ranks.get_mut().retain_most_recent(1);
            while state.ended.len() > CLEANUP_KEYS_KEPT {
                state.ended.pop_last();
                state.has_unlisted = true;
            }
        }
    }

    /// Each region lists in memory the keys whose hidden rows await a purge. Finds one region whose list was truncated to
    /// save memory and is now empty, and refills the list from the store. Blocks on the disk.
    pub fn reload_purge_list(&self) -> Result<(), Fault> {
        let is_next = |region: &Region| {
            let state = self.regions.try_lock_existing(*region);
            state.is_some_and(|mut it| it.ended.is_empty() && std::mem::take(&mut it.has_unlisted))
        };
        let Some(region) = self.regions.all().find(is_next) else {
            return Ok(());
        };
        self.committer.commit_pending();
        let mut found: Vec<Bytes> = Vec::new();
        let walked = self.reader.walk_heads(region, 0, u64::MAX, |_, key, cell| {
            if cell.unpurged_deleted_dots().is_some() {
                found.push(RowKey::head(region.db, &key));
            }
            break_if(found.len() >= CLEANUP_KEYS_PER_RELOAD)
        });
        let mut state = self.regions.lock(region);
        state.has_unlisted |= walked.is_err() || found.len() >= CLEANUP_KEYS_PER_RELOAD;
        // Copy the row keys, because a slice could keep a larger buffer alive.
        let found = found.iter().map(|row| Bytes::copy_from_slice(row));
        state.ended.extend(found);
        walked
    }
}
