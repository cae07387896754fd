//! This node's data: regions with their clocks, Merkle trees and counts, and the apply path through which rows change.
//!
//! ```text
//! update (a command's draft) ┐
//! apply  (a peer's change)   ├─▶ the region's lock ─▶ apply path: rows, clock note, tree, counts ─▶ committer
//! merge  (a sync's row)      ┘
//! ```
//!
//! A change is applied and queued for commit atomically, under the region's lock or a [reservation](long_work_registry) of its keys, and
//! is visible to the next reader. A caller that needs durability waits for the [`Commit`]'s ticket. Changes therefore commit in
//! the order in which they were applied, and a connection's next command need not wait for the disk.
//!
//! A point read that misses the row cache reads the store on the caller's thread, which takes a few microseconds if the block is
//! cached. Writes reach the store on the committer's own thread.
//!
//! This module knows nothing about peers, quorums or liveness.

// The simulator runs this crate: see `clippy.toml`.
#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

mod apply;
mod arrivals;
mod audit;
mod batch_feed;
mod cache;
mod change_log;
mod checkpoint;
mod data_size;
mod doubt;
mod expiry_index;
mod hints;
mod identity;
mod intake;
mod intent_log;
pub mod intent_payload;
pub mod long_work;
mod observer;
mod open;
mod outcome;
pub mod pages;
mod policy_switch;
mod read;
mod reclaim;
mod region;
mod region_table;
mod row_hashes;
mod stamps;
mod step;
mod sync;
mod terms;
mod tombstone_index;
mod watches;

use std::sync::Arc;

use smallvec::SmallVec;

use redynamo_base::id::{ActorId, Db, NodeId, Region};
use redynamo_base::invariant;
use redynamo_causality::context::ContextSigner;
use redynamo_causality::{Cell, Clock, Dot, Moment, Stamp};
use redynamo_model::changed_keys::count_rows;
use redynamo_model::key_reader::RowPage;
use redynamo_model::{ChangedKey, Delta, Draft, Fault, KeySet, RowSource, View};
use redynamo_ring::partition::Partitions;
use redynamo_storage::{CommitTicket, Committer, Damage, Store, StoreError, SyncPolicy};

pub use self::arrivals::RemoteWriteCounts;
pub use self::batch_feed::{
    BatchFeed, DirtyKeys, DirtyKeysError, LoggedRow, LoggedRows, RegionDifference, RegionPosition,
};
use self::cache::access_stats::AccessStats;
use self::cache::row_cache::RowCache;
use self::change_log::ChangeLog;
pub use self::change_log::{INDEXED_DB, LoggedChange};
use self::doubt::delta_has_unissued_dot;
pub(crate) use self::expiry_index::ExpirySum;
pub use self::hints::HintStats;
pub(crate) use self::hints::Hints;
use self::hints::NewHint;
pub(crate) use self::identity::Identity;
pub use self::identity::SHUTDOWN_MARKER_KEY;
pub use self::intake::AcceptedWrites;
pub(crate) use self::intake::WriteAcceptance;
pub(crate) use self::intent_log::IntentLog;
pub use self::intent_log::{Rejection, STEP_KEYS, downgrade_stored_intents};
use self::intent_payload::EvaluatedPart;
pub(crate) use self::long_work::LongWorkRegistry;
use self::long_work::RegionAccess;
pub use self::long_work::{AccessRequest, ExpectedDuration, ROW_BYTES};
pub use self::observer::{ObservedKey, RowObserver};
pub use self::open::Options;
pub use self::open::ReplicaOpenError;
pub(crate) use self::pages::LargeValueStore;
pub use self::pages::load_paged_values;
use self::policy_switch::FsyncPolicySwitch;
pub(crate) use self::read::RowReader;
pub use self::read::backup::{CopiedRows, RegionCopy};
pub use self::read::shown::TombstoneFilter;
pub use self::read::siblings::{SIBLINGS_PER_PAGE, SiblingPlace};
use self::reclaim::forget::Pins;
pub use self::reclaim::forget::RegionPin;
pub use self::reclaim::sweep::ExpiredKey;
pub use self::reclaim::tombstones::{DeletedCounter, TombstoneCursor};
use self::reclaim::value_space::OversizedRows;
pub use self::reclaim::victims::{RegionSize, Victim, VictimPicker};
pub use self::region::KeyCounts;
use self::region::RegionState;
pub use self::region_table::BusyScriptCheck;
use self::region_table::RegionTable;
use self::stamps::HybridTimestampSource;
pub use self::step::{StepCommit, StepScope};
pub use self::sync::applied::AppliedWrites;
pub use self::sync::compare::LeafRows;
pub use self::sync::proof::HeldVersions;
use self::sync::proof::MissedRows;
pub use self::sync::pulling::AntiEntropyPullGuard;
pub use self::sync::range_digests::{
    ComparisonAction, RangeComparison, RangeDifferences, RangeHashes,
};
pub use self::sync::range_digests::{KeyRange, PartialResponseEnd, RangeContents};
pub use self::sync::region_snapshot::RegionSyncSnapshot;
pub use self::sync::weight::{ROW_COST_BYTES, row_and_byte_counts};
pub use self::terms::TERM_KEYS;
pub(crate) use self::terms::TermTable;
pub use self::tombstone_index::TombstoneCounts;
pub use self::watches::RegionWatches;
pub(crate) use self::watches::Watches;
pub use self::watches::fingerprint;

/// This node's rows, and the components that guard and observe their changes.
///
/// Each component keeps its state private. The methods of `Replica` combine several components to read or change rows.
pub struct Replica {
    store: Arc<dyn Store>,
    committer: Committer,
    partitions: Partitions,
    sealer: ContextSigner,
    hash_seed: u64,

    regions: RegionTable,
    long_work: Arc<LongWorkRegistry>,
    row_cache: RowCache,
    pages: Arc<LargeValueStore>,
    identity: Arc<Identity>,
    intake: Arc<WriteAcceptance>,
    policy: FsyncPolicySwitch,
    stamps: HybridTimestampSource,
    terms: Arc<TermTable>,
    intents: IntentLog,
    hints: Hints,
    pins: Pins,
    watches: Watches,
    observer: observer::ObserverSlot,
    change_log: ChangeLog,
    missed: MissedRows,
    arrivals: RemoteWriteCounts,
    overgrown: OversizedRows,
    checkpoint_progress: checkpoint::CheckpointProgress,
}

/// A change that is applied in memory and queued for the disk.
#[derive(Debug, Clone)]
pub struct Commit<S> {
    /// The last dot that the change issued.
    pub last: Dot,
    /// Pass this to [`Committer::wait`] to wait until the change is stored.
    pub ticket: CommitTicket,
    /// The value returned by the caller's `replicate` callback, which sends the delta to peers; `None` without a callback.
    pub replicated: Option<S>,
    /// Whether the command depended on data that it read, so that unseen versions are conflicts.
    pub conditional: bool,
    /// Whether the command overwrote or deleted a counter. If so, evaluating the command a second time could not read the
    /// counter's old total.
    pub took_sums: bool,
}

/// The result of applying a peer's delta.
#[derive(Debug, Clone)]
pub struct Applied {
    /// Pass this to [`Committer::wait`] to wait until the delta is stored, even if it was a duplicate.
    pub ticket: CommitTicket,
    /// Rows that missed an earlier update and may still hold a version that it replaced. They must be fetched from the sender
    /// immediately. See rule 11 (missed updates).
    pub missed_updates: Vec<bytes::Bytes>,
    /// Whether the delta's command depended on the rows that it read, and this replica has a version of such a row that the
    /// command did not see. See rule 7 (terms).
    pub conflict: bool,
}

impl Replica {
    pub fn partitions(&self) -> Partitions {
        self.partitions
    }

    #[inline]
    pub fn committer(&self) -> &Committer {
        &self.committer
    }

    pub fn store(&self) -> &Arc<dyn Store> {
        &self.store
    }

    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    pub fn write_acceptance(&self) -> &WriteAcceptance {
        &self.intake
    }

    pub fn terms(&self) -> &TermTable {
        &self.terms
    }

    pub fn intents(&self) -> &IntentLog {
        &self.intents
    }

    pub fn hints(&self) -> &Hints {
        &self.hints
    }

    /// Returns the record of which parts of the store are known to be damaged.
    #[inline]
    pub fn known_damage(&self) -> &Damage {
        self.pages.known_damage()
    }

    /// Returns the storage for large values.
    pub fn large_values(&self) -> &Arc<LargeValueStore> {
        &self.pages
    }

    pub fn long_work_registry(&self) -> &LongWorkRegistry {
        &self.long_work
    }

    /// Returns whether accessing these keys would have to wait for a slow operation. May itself block briefly.
    #[inline]
    pub fn is_held_by_long_work(&self, region: Region, keys: &dyn Fn() -> KeySet) -> bool {
        self.is_valid_region(region) && self.regions.is_held_by_long_work(region, keys)
    }

    pub fn remote_write_counts(&self) -> &RemoteWriteCounts {
        &self.arrivals
    }

    /// Changes the fsync policy. A weaker policy must first be recorded on disk, so it may take effect only at the next
    /// [`Replica::run_maintenance`].
    pub fn set_sync_policy(&self, policy: SyncPolicy) {
        self.policy.set(policy);
    }

    /// Applies a pending fsync policy, renews the dot lease, and audits some rows if invariants are checked. Blocks on the disk.
    /// Call it a few times a second.
    pub fn run_maintenance(&self) -> Result<(), StoreError> {
        self.row_cache.free_deleted_collections();
        self.reclaimer().free_committed_edits();
        self.policy.apply_pending()?;
        let counter = |region| self.read_region_state(region, |state| state.counter);
        let farthest = self.regions().map(counter).max().unwrap_or(0);
        self.identity.renew_dot_lease(farthest)?;
        if invariant::is_checking() {
            self.audit_memory_against_store();
        }
        Ok(())
    }

    pub fn row_cache(&self) -> &RowCache {
        &self.row_cache
    }

    pub fn access_stats(&self) -> &AccessStats {
        self.row_cache.access_stats()
    }

    /// Returns a row's contribution to the digest of its key.
    pub fn row_hash(&self, row: &[u8], cell: &Cell) -> u128 {
        row_hashes::row_hash(self.hash_seed, row, cell)
    }

    #[inline]
    pub fn actor(&self) -> ActorId {
        self.identity.actor()
    }

    /// Returns the key and cluster id that authenticate clients' causal contexts.
    pub fn causal_context_sealer(&self) -> &ContextSigner {
        &self.sealer
    }

    pub fn with_region_view<T>(
        &self,
        region: Region,
        now: u64,
        read: impl FnOnce(&mut View) -> T,
    ) -> T {
        let read =
            |rows: &mut dyn RowSource| read(&mut view_of(rows, &self.sealer, region.db, now));
        match self.regions.lock_existing_for_keys(region, &KeySet::all) {
            Ok(Some(state)) => self.read_locked_region(&state, read),
            found => read(&mut EmptyRowSource(found.map(drop))),
        }
    }

    /// Runs `read` on a read-only view of the keys in `access_request`. `read` may be called again from the start: if it runs long and
    /// must reserve its keys, or if a rank query releases the region's lock while counting a large collection.
    pub fn with_view_of_keys<T>(
        &self,
        (region, access_request): (Region, AccessRequest),
        now: u64,
        mut read: impl FnMut(&mut View) -> T,
    ) -> T {
        let mut read =
            |rows: &mut dyn RowSource| read(&mut view_of(rows, &self.sealer, region.db, now));
        if !self.regions.exists(region) {
            return read(&mut EmptyRowSource(Ok(())));
        }
        loop {
            let attempt =
                |state: &mut RegionAccess| Ok(self.read_and_check_needs_retry(state, &mut read));
            match self
                .regions
                .with_exclusive_key_access(region, access_request, attempt)
            {
                Ok((answer, false)) => return answer,
                Ok((_, true)) => {}
                Err(busy) => return read(&mut EmptyRowSource(Err(busy))),
            }
        }
    }

    /// Runs `read` once. Also returns whether it must be retried because a rank query has not finished counting rows.
    fn read_and_check_needs_retry<T>(
        &self,
        state: &RegionState,
        read: impl FnOnce(&mut dyn RowSource) -> T,
    ) -> (T, bool) {
        state
            .ranks
            .borrow_mut()
            .set_batched_and_take_unfinished(true);
        let answer = self.read_locked_region(state, read);
        (
            answer,
            state
                .ranks
                .borrow_mut()
                .set_batched_and_take_unfinished(false),
        )
    }

    fn read_locked_region<T>(
        &self,
        state: &RegionState,
        read: impl FnOnce(&mut dyn RowSource) -> T,
    ) -> T {
        match self.intake.check_is_readable(state) {
            Ok(()) => read(&mut self.reader().locked_region_rows(state)),
            failed => read(&mut EmptyRowSource(failed)),
        }
    }

    /// Runs `change` over a draft of a region and commits the result, unless `change` fails. `replicate` is called with the delta
    /// and whether the write is conditional, and its result is returned in the [`Commit`]. It runs under the region's lock, so
    /// that peers receive changes in order.
    pub fn update<T, S, E: From<Fault>>(
        &self,
        region: Region,
        now: u64,
        change: impl FnOnce(&mut Draft) -> Result<T, E>,
        replicate: Option<impl FnOnce(Delta, bool) -> S>,
    ) -> Result<(T, Option<Commit<S>>), E> {
        let mut change = Some(change);
        let once = |draft: &mut Draft| change.take().ok_or(Fault::Stopped)?(draft);
        let whole = (region, AccessRequest::WHOLE_REGION);
        self.update_keys(whole, now, || Ok(()), once, replicate)
    }

    /// Like [`Replica::update`], but `change` may be restarted, and only its last draft is committed. `check_write_is_accepted` runs each time the
    /// keys are acquired, and may refuse the command.
    pub fn update_keys<T, S, E: From<Fault>>(
        &self,
        (region, access_request): (Region, AccessRequest),
        now: u64,
        check_write_is_accepted: impl Fn() -> Result<(), E>,
        mut change: impl FnMut(&mut Draft) -> Result<T, E>,
        mut replicate: Option<impl FnOnce(Delta, bool) -> S>,
    ) -> Result<(T, Option<Commit<S>>), E> {
        self.intake.check_accepts(AcceptedWrites::Removals)?;
        self.regions
            .with_exclusive_key_access(region, access_request, |state| {
                check_write_is_accepted()?;
                loop {
                    let mut row_source = self.reader().locked_region_rows(state);
                    let context =
                        state.draft_context(region, self.partitions, self.stamps.tick(now));
                    let mut draft = Draft::new(&mut row_source, &self.sealer, context);
                    let answer = change(&mut draft);
                    let (unissued, conditional) =
                        (draft.client_sent_unissued_dot(), draft.depends_on_reads());
                    let (changed, mut counter) = draft.into_changes_and_dot_counter();
                    self.identity
                        .fail_and_suspend_on_unissued_dot(state, || unissued)?;
                    let answer = answer?;
                    if changed.is_empty() {
                        return Ok((answer, None));
                    }
                    let rows = count_rows(&changed);
                    state.effort.end_evaluation(rows, &self.long_work);
                    state.effort.add_processed_rows(rows, &self.long_work)?;
                    state.effort.claim_commit_memory(rows)?;
                    if state.effort.interrupt_reason().is_some() {
                        return Err(Fault::Stopped.into());
                    }
                    self.intake.check_disk_space_for(&changed)?;
                    if replicate.is_none() {
                        self.identity.ensure_change_has_dot(state, &mut counter);
                    }
                    if state.try_claim_dots(counter) {
                        let draft = (changed, counter, conditional);
                        let commit = self.commit(state, region, draft, replicate.take())?;
                        return Ok((answer, Some(commit)));
                    }
                }
            })
    }

    /// Commits the rows of a draft that has used the dots up to `last_dot_counter`.
    #[inline]
    fn commit<S>(
        &self,
        state: &mut RegionAccess,
        region: Region,
        (changed, last_dot_counter, is_conditional_write): (SmallVec<ChangedKey, 1>, u64, bool),
        replicate: Option<impl FnOnce(Delta, bool) -> S>,
    ) -> Result<Commit<S>, Fault> {
        state.effort.forbid_interrupts();
        let last = state.own_actor_dot(last_dot_counter);
        if last_dot_counter > state.counter {
            self.identity
                .check_may_issue_dots(last.actor, last_dot_counter)?;
        }
        let fan_out = replicate.is_some().then_some(is_conditional_write);
        let took_sums = changed.iter().any(ChangedKey::cancels_increments);
        let path = self.row_writer();
        let (delta, ticket) =
            path.commit_draft(state, region, changed, last_dot_counter, fan_out)?;
        Ok(Commit {
            last,
            ticket,
            replicated: replicate.map(|replicate| replicate(delta, is_conditional_write)),
            conditional: is_conditional_write,
            took_sums,
        })
    }

    /// Deletes all data of a region for `FLUSHDB`, by writing its clock as a range tombstone, and passes the delta to
    /// `replicate`. With `tombstone_gets_dot` the tombstone gets its own [dot](Delta::dot_of_flush_or_empty_delta).
    pub fn clear_region<S>(
        &self,
        region: Region,
        tombstone_gets_dot: bool,
        replicate: impl FnOnce(Delta) -> S,
    ) -> Result<Option<(CommitTicket, S)>, Fault> {
        self.intake.check_accepts(AcceptedWrites::Removals)?;
        let Some(mut state) = self.regions.lock_existing(region) else {
            return Ok(None);
        };
        if state.clock.is_empty() {
            return Ok(None);
        }
        let clear = state.clock.clone();
        let first = tombstone_gets_dot.then(|| state.own_actor_dot(state.counter + 1));
        if let Some(dot) = first {
            self.identity.check_may_issue_dots(dot.actor, dot.counter)?;
        }
        let path = self.row_writer();
        let mut ticket = path.store_range_tombstone(&mut state, region, &clear)?;
        state.reset_derived_state();
        if let Some(dot) = first {
            (_, ticket) =
                path.commit_draft(&mut state, region, SmallVec::new(), dot.counter, None)?;
        }
        let delta = Delta {
            clear: Some(clear),
            first,
            ..Delta::new(region)
        };
        Ok(Some((ticket, replicate(delta))))
    }

    /// Applies a peer's delta. Deltas are idempotent and may arrive in any order. `is_conditional_write` means that the write depended on
    /// data that it read; this replica then also reports conflicting versions that the write had not seen.
    #[inline]
    pub fn apply(
        &self,
        delta: &Delta,
        now: u64,
        is_conditional_write: bool,
    ) -> Result<Applied, Fault> {
        self.lock_and_apply_delta(delta, now, is_conditional_write, None)
    }

    /// Applies this node's own part of a committed step.
    pub fn apply_own_part(&self, part: EvaluatedPart, now: u64) -> Result<(), Fault> {
        let changes = &part.changes;
        let is_long = (self.long_work).reaches_long_work_threshold(count_rows(&changes.keys));
        let mut state = self.lock_or_reserve(changes.region, &|| changes.key_set(), is_long)?;
        if let Some(part) = self
            .row_writer()
            .commit_part_unless_stale(&mut state, part)?
        {
            self.validate_and_apply_delta(&mut state, &part.to_delta(), now, false, None)?;
        }
        Ok(())
    }

    /// Like [`Replica::apply`], but also stores the delta as a hint for the unreachable `owner`, in the same batch.
    pub fn apply_with_hint(
        &self,
        owner: NodeId,
        delta: &Delta,
        now: u64,
        is_conditional_write: bool,
    ) -> Result<Applied, Fault> {
        self.lock_and_apply_delta(
            delta,
            now,
            is_conditional_write,
            NewHint::new(owner, delta, now),
        )
    }

    /// Applies deltas of one region in order, under one lock. A delta's flag is true if its command depended on data that it
    /// read, so that concurrent versions must be reported as a conflict.
    pub fn apply_deltas<'d>(
        &self,
        region: Region,
        deltas: impl Iterator<Item = (&'d Delta, bool)> + Clone,
        now: u64,
    ) -> SmallVec<Result<Applied, Fault>, 1> {
        let mut state = self.lock_or_reserve_for(region, deltas.clone().map(|(delta, _)| delta));
        let apply = |(delta, conditional)| {
            let state = state.as_mut().map_err(|fault| fault.clone())?;
            self.validate_and_apply_delta(state, delta, now, conditional, None)
        };
        deltas.map(apply).collect()
    }

    fn lock_and_apply_delta(
        &self,
        delta: &Delta,
        now: u64,
        is_conditional_write: bool,
        hint: Option<NewHint>,
    ) -> Result<Applied, Fault> {
        let mut state = self.lock_or_reserve_for(delta.region, std::iter::once(delta))?;
        self.validate_and_apply_delta(&mut state, delta, now, is_conditional_write, hint)
    }

    /// Obtains exclusive access for applying `deltas`. Normally this locks the region. If a delta has many rows, only the deltas'
    /// keys are reserved, so that other keys stay available.
    fn lock_or_reserve_for<'d>(
        &self,
        region: Region,
        deltas: impl Iterator<Item = &'d Delta> + Clone,
    ) -> Result<RegionAccess<'_>, Fault> {
        let is_long = deltas.clone().all(|delta| delta.clear.is_none())
            && deltas
                .clone()
                .any(|delta| self.long_work.reaches_long_work_threshold(delta.rows.len()));
        let keys = || {
            let joined = deltas.clone().map(Delta::keys).reduce(|mut all, keys| {
                all.union_with(&keys);
                all
            });
            joined.unwrap_or_default()
        };
        self.lock_or_reserve(region, &keys, is_long)
    }

    fn lock_or_reserve(
        &self,
        region: Region,
        keys: &dyn Fn() -> KeySet,
        is_long: bool,
    ) -> Result<RegionAccess<'_>, Fault> {
        self.intake.check_accepts(AcceptedWrites::Removals)?;
        let length = if is_long {
            ExpectedDuration::Long
        } else {
            ExpectedDuration::Any
        };
        let demand = AccessRequest {
            keys,
            length,
            may_refuse: false,
        };
        self.regions.acquire_access(region, demand)
    }

    /// Applies the delta of a peer or of a committed step. The caller must have locked the region or reserved the delta's keys.
    fn validate_and_apply_delta(
        &self,
        state: &mut RegionState,
        delta: &Delta,
        now: u64,
        is_conditional_write: bool,
        hint: Option<NewHint>,
    ) -> Result<Applied, Fault> {
        self.stamps.observe(delta, now);
        self.identity
            .fail_and_suspend_on_unissued_dot(state, || delta_has_unissued_dot(state, delta))?;
        self.row_writer().apply_delta_locked(
            state,
            delta,
            is_conditional_write.then_some(now),
            hint,
        )
    }

    pub fn clock(&self, region: Region) -> Clock {
        self.regions.read(region, |state| state.clock.clone())
    }

    /// Returns whether the region's clock contains `dot`.
    pub fn has_seen_dot(&self, region: Region, dot: Dot) -> bool {
        self.read_region_state(region, |state| {
            // Check for data loss: if `dot` has this node's actor id but the node has no record of issuing it, this call stops
            // the node from issuing more dots under that id. The error can be ignored, since the clock lacks such a dot and the
            // result is false.
            let _ = self
                .identity
                .fail_and_suspend_on_unissued_dot(state, || state.is_unissued(dot));
            state.clock.contains(dot)
        })
    }

    /// Returns the commit ticket of a region's latest change.
    #[inline]
    pub fn last_commit_ticket(&self, region: Region) -> CommitTicket {
        self.read_region_state(region, |state| state.last)
    }

    /// Returns a region's key counts.
    pub fn key_counts(&self, region: Region) -> KeyCounts {
        self.read_region_state(region, |state| state.key_counts())
    }

    /// Returns the number of expiring keys in a region, and the sum of their deadlines.
    pub fn deadline_sum(&self, region: Region) -> ExpirySum {
        self.read_region_state(region, |state| state.expiry_index.deadline_sum())
    }

    /// Calls `read` under the region's lock, without waiting for reserved keys. A region that does not exist gives the default.
    #[inline]
    fn read_region_state<T: Default>(
        &self,
        region: Region,
        read: impl FnOnce(&RegionState) -> T,
    ) -> T {
        let state = self.regions.lock_existing_ignoring_reservation(region);
        state.map_or_else(T::default, |state| read(&state))
    }

    /// Returns the regions that have ever been used.
    #[inline]
    pub fn regions(&self) -> impl Iterator<Item = Region> + '_ {
        self.regions.all()
    }

    /// Returns whether a region lies within this node's databases and partitions. Validates peers' input.
    #[inline]
    pub fn is_valid_region(&self, region: Region) -> bool {
        self.regions.is_valid_region(region)
    }

    /// Backpressure: waits while the commit queue is over its limit. Call it before accepting more
    /// work.
    pub async fn wait_for_commit_queue(&self) {
        while self.is_commit_queue_full() {
            // Ignore a commit failure here: the next write reports it.
            let _ = self.committer.wait(self.committer.last_submitted()).await;
        }
    }

    /// Returns whether the commit queue is over its limit, so that new work must wait.
    #[inline]
    pub fn is_commit_queue_full(&self) -> bool {
        self.committer.is_queue_over_limit() && !self.committer.has_failed()
    }

    /// Sets the callback that supplies the error for requests waiting on a region that a script has held for too long. Call it
    /// once.
    pub fn set_busy_script_check(&self, busy: BusyScriptCheck) {
        self.regions.set_busy_script_check(busy);
    }
}

#[inline]
fn view_of<'a>(
    rows: &'a mut dyn RowSource,
    sealer: &'a ContextSigner,
    db: Db,
    now: u64,
) -> View<'a> {
    let stamp = Stamp::first_in_ms(now);
    View::new(rows, sealer, db, Moment { now, stamp })
}

/// A row source that is empty, for a region that was never written, or that fails every read with the given error.
struct EmptyRowSource(Result<(), Fault>);

impl RowSource for EmptyRowSource {
    fn read_row(&mut self, _: &bytes::Bytes) -> Result<Arc<Cell>, Fault> {
        self.0.clone().map(|()| Arc::default())
    }

    fn range(&mut self, _: &bytes::Bytes, _: &bytes::Bytes, _: usize) -> Result<RowPage, Fault> {
        self.0.clone().map(|()| (Vec::new(), None))
    }

    fn region_clock(&self, _: &[u8]) -> Clock {
        Clock::new()
    }
}

#[cfg(test)]
mod tests;
