//! What this node holds: regions with their clocks, Merkle trees and counts, and the apply path through which rows change.
//!
//! ```text
//! update (a command's draft) ┐
//! apply  (a peer's delta)    ├─▶ the region's lock ─▶ apply path: rows, clock note, tree, counts ─▶ committer
//! merge  (a sync's row)      ┘
//! ```
//!
//! Everything up to the committer's queue happens at once, under the region's lock or a [reservation] of the keys, and is
//! visible to the next reader;
//! what must survive waits for the [`Commit`]'s ticket. So the order of commits is the order of changes, and a
//! connection's commands may follow each other without waiting for the disk.
//!
//! A point read that misses the row cache goes to the store in the caller's thread: a few microseconds as long as
//! the engine has the block. Writes never do: the committer has its own thread.
//!
//! Deliberately absent: peers, quorums, liveness. A replica does what it is told and knows nothing of others.

mod apply;
mod arrivals;
mod audit;
mod backup;
mod cache;
mod clock_notes;
mod data_size;
mod doubt;
mod hints;
mod identity;
mod intake;
mod intent_log;
mod long_work;
mod mending;
mod new_siblings;
mod observer;
mod open;
mod outcome;
mod pages;
mod policy_switch;
mod reclaim;
mod region;
mod region_table;
mod reservation;
mod seen;
mod sendable;
mod shown;
mod stamps;
mod step;
mod sync;
mod tap;
mod terms;

use std::sync::Arc;

use smallvec::SmallVec;

use crate::base::id::{ActorId, NodeId, Region};
use crate::base::invariant;
use crate::base::stream_settings::StreamSettings;
use crate::causality::context::Sealer;
use crate::causality::{Cell, Clock, Dot, Known, Moment, RowAnswer, RowChange, Stamp};
use crate::model::compact::CompactLimits;
use crate::model::look::RowPage;
use crate::model::{Changed, Delta, Draft, DraftContext, Fault, KeySet, RowKey, RowSource, View};
use crate::ring::partition::Partitions;
use crate::storage::{Committer, Store, StoreError, SyncPolicy, Ticket};

pub use self::arrivals::Arrivals;
pub use self::backup::{Copied, CopiedRows};
use self::cache::access_stats::AccessStats;
use self::cache::region_rows::RegionRows;
use self::cache::row_cache::RowCache;
use self::doubt::delta_names_unissued;
use self::hints::NewHint;
pub use self::hints::{Hint, HintStats, Hints};
pub use self::identity::{Identity, LAST_KEY};
pub use self::intake::{Intake, IntakeGate};
pub use self::intent_log::{IntentLog, Rejection, STEP_KEYS};
pub use self::long_work::{LongWork, ROW_BYTES};
pub use self::mending::LargeRows;
pub use self::new_siblings::NewSiblings;
pub use self::observer::{ObservedRow, RowObserver};
pub use self::open::{Options, ReplicaOpenError};
pub use self::pages::load_stored;
pub use self::pages::{NewBlob, Pages, Prepared};
use self::policy_switch::PolicySwitch;
pub use self::reclaim::expiry_index::ExpirySum;
pub use self::reclaim::forget::Pinned;
use self::reclaim::forget::Pins;
use self::reclaim::room::Overgrown;
pub use self::reclaim::sweep::{Expired, ScannedKey};
pub use self::reclaim::victims::{RegionSize, Victim, VictimPicker};
use self::region::RegionState;
pub use self::region::Tally;
pub use self::region_table::Busy;
use self::region_table::RegionTable;
use self::reservation::Access;
pub use self::reservation::{Demand, Length};
pub use self::shown::Hiding;
use self::stamps::Stamps;
pub use self::step::{StepCommit, StepScope};
pub use self::sync::compare::LeafRows;
use self::sync::proof::MissedRows;
pub use self::sync::proof::{DueRows, HeldVersions};
pub use self::sync::pulling::Pulling;
pub use self::sync::range_digests::{
    Comparison, Described, KeyRange, Next, PageEnd, RangeContents, RangeFindings, rows_said,
};
pub use self::sync::region_snapshot::Snapshot;
pub use self::sync::weight::{ROW_COST, weigh};
pub use self::tap::{Tap, TapError, Taps};
pub use self::terms::{TERM_KEYS, TermTable};

/// This node's data: rows, and the parts that guard and observe their changes.
///
/// Each part keeps its state private to its module. Methods of `Replica` itself read or change
/// rows, which takes several parts at once.
pub struct Replica {
    store: Arc<dyn Store>,
    committer: Committer,
    partitions: Partitions,
    sealer: Sealer,
    hash_seed: u64,

    regions: RegionTable,
    long_work: Arc<LongWork>,
    row_cache: RowCache,
    pages: Arc<Pages>,
    identity: Arc<Identity>,
    intake: Arc<IntakeGate>,
    policy: PolicySwitch,
    stamps: Stamps,
    terms: Arc<TermTable>,
    intents: IntentLog,
    hints: Hints,
    pins: Pins,
    taps: Taps,
    observer: observer::ObserverSlot,
    missed: MissedRows,
    arrivals: Arrivals,
    overgrown: Overgrown,
    new_siblings: NewSiblings,
}

/// A change that is in memory and on its way to the disk.
#[derive(Debug, Clone)]
pub struct Commit<S> {
    /// The last dot that it gave.
    pub last: Dot,
    /// Wait for it with [`Committer::wait`].
    pub ticket: Ticket,
    /// The result of the `replicate` callback, if there was one.
    pub told: Option<S>,
    /// The command looked at what was there before it decided: versions that it did not see matter.
    pub conditional: bool,
    /// It ended counters' shares: what they had added up to is known to this command only.
    pub took_sums: bool,
}

/// What became of a peer's delta.
#[derive(Debug, Clone)]
pub struct Applied {
    /// Wait for it with [`Committer::wait`], also where all was known already.
    pub ticket: Ticket,
    /// Rows whose earlier change has not arrived, and that still hold what it may have replaced: to be fetched from the sender
    /// at once (see rule 11 (missed updates)).
    pub missed_updates: Vec<bytes::Bytes>,
    /// Some row of a conditional delta shows something that its command had not seen (see rule 7 (terms)).
    pub conflict: bool,
}

impl Replica {
    /// The division of hash slots into partitions.
    pub fn partitions(&self) -> Partitions {
        self.partitions
    }

    /// The group commit queue.
    pub fn committer(&self) -> &Committer {
        &self.committer
    }

    /// Where rows are kept.
    pub fn store(&self) -> &Arc<dyn Store> {
        &self.store
    }

    /// The actor that issues this node's dots, and whether it can be trusted.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Decides which changes are accepted.
    pub fn intake(&self) -> &IntakeGate {
        &self.intake
    }

    /// The latest known term of each partition.
    pub fn terms(&self) -> &TermTable {
        &self.terms
    }

    /// The accepted intents and fences.
    pub fn intents(&self) -> &IntentLog {
        &self.intents
    }

    /// The hints kept for unreachable owners.
    pub fn hints(&self) -> &Hints {
        &self.hints
    }

    /// Where large values are kept.
    pub fn pages(&self) -> &Arc<Pages> {
        &self.pages
    }

    /// The keys that work holds for long.
    pub fn long_work(&self) -> &LongWork {
        &self.long_work
    }

    /// Whether getting at these keys would take more than a moment. May wait for that moment.
    pub fn is_held(&self, region: Region, keys: &dyn Fn() -> KeySet) -> bool {
        self.knows(region) && self.regions.is_held(region, keys)
    }

    /// The counts of elements that came from other nodes.
    pub fn arrivals(&self) -> &Arrivals {
        &self.arrivals
    }

    /// The taps that note changed keys for followers.
    pub fn taps(&self) -> &Taps {
        &self.taps
    }

    /// The keys that have just gained siblings.
    pub fn new_siblings(&self) -> &NewSiblings {
        &self.new_siblings
    }

    /// Changes when commits are synced. A policy weaker than the mark promises takes effect at the
    /// next [`Replica::tend`].
    pub fn set_sync_policy(&self, policy: SyncPolicy) {
        self.policy.set(policy);
    }

    /// Applies a waiting sync policy, renews the dot lease, and audits some rows if invariants are checked. Blocks on the
    /// disk. Call it a few times a second.
    pub fn tend(&self) -> Result<(), StoreError> {
        self.row_cache.free_garbage();
        self.policy.tend()?;
        let farthest = self
            .regions()
            .filter_map(|region| Some(self.regions.existing_beside(region)?.counter))
            .max();
        self.identity.renew(farthest.unwrap_or_default())?;
        if invariant::is_checking() {
            self.audit();
        }
        Ok(())
    }

    /// Bytes of rows kept in memory, as weighed.
    pub fn cache_bytes(&self) -> u64 {
        self.row_cache.weight()
    }

    /// Point reads that were answered from memory since the start.
    pub fn cache_hits(&self) -> u64 {
        self.row_cache.hits()
    }

    /// Reads that the store had to answer since the start.
    pub fn cache_misses(&self) -> u64 {
        self.row_cache.misses()
    }

    /// How many bytes of rows may be kept in memory.
    pub fn cache_capacity(&self) -> u64 {
        self.row_cache.capacity()
    }

    /// Changes how many bytes of rows may be kept in memory.
    pub fn set_cache_bytes(&self, bytes: u64) {
        self.row_cache.resize(bytes);
    }

    /// When and how often keys were used.
    pub fn access_stats(&self) -> &AccessStats {
        self.row_cache.access_stats()
    }

    /// What a row adds to the digest of its key.
    pub fn row_hash(&self, row: &[u8], cell: &Cell) -> u128 {
        region::row_hash(self.hash_seed, row, cell)
    }

    /// Changes the settings of streams.
    pub fn set_stream_settings(&self, settings: StreamSettings) {
        self.row_cache.set_stream_settings(settings);
    }

    /// See [`Replica::set_stream_settings`].
    pub fn stream_settings(&self) -> StreamSettings {
        self.row_cache.stream_settings()
    }

    /// Sets whether all members can store JSON documents and Bloom filters.
    pub fn allow_module_types(&self, allowed: bool) {
        self.row_cache.allow_module_types(allowed);
    }

    /// See [`Replica::allow_module_types`].
    pub fn allows_module_types(&self) -> bool {
        self.row_cache.allows_module_types()
    }

    /// See [`Replica::set_compact_limits`].
    pub fn compact_limits(&self) -> CompactLimits {
        self.row_cache.compact_limits()
    }

    /// Sets up to which sizes collections count as compact.
    pub fn set_compact_limits(&self, limits: CompactLimits) {
        self.row_cache.set_compact_limits(limits);
    }

    /// The actor that issues this node's dots.
    pub fn actor(&self) -> ActorId {
        self.identity.actor()
    }

    /// The key and cluster id that authenticate clients' contexts.
    pub fn sealer(&self) -> &Sealer {
        &self.sealer
    }

    /// The rows of a region whose lock the caller holds.
    fn rows<'a>(&'a self, state: &'a RegionState) -> RegionRows<'a> {
        RegionRows::new(
            (&self.row_cache, &*self.store, &self.pages),
            state,
            &self.long_work,
        )
    }

    /// Reads rows of a region.
    pub fn view<T>(&self, region: Region, now: u64, read: impl FnOnce(&mut View) -> T) -> T {
        match self.regions.existing_for(region, &KeySet::all) {
            Ok(Some(state)) => self.look(&state, region, now, read),
            found => self.look_at_rows(&mut Unread(found.map(drop)), region, now, read),
        }
    }

    /// Like [`Replica::view`], for a command: `read` may be started over. It is when it is long, and between the turns in
    /// which the rows of a large collection are counted for the first read by rank.
    pub fn view_keys<T>(
        &self,
        (region, demand): (Region, Demand),
        now: u64,
        mut read: impl FnMut(&mut View) -> T,
    ) -> T {
        if !self.regions.exists(region) {
            return self.look_at_rows(&mut Unread(Ok(())), region, now, read);
        }
        loop {
            let turn = |state: &mut Access| Ok(self.turn(state, region, now, &mut read));
            match self.within(region, demand, turn) {
                Ok((answer, false)) => return answer,
                Ok((_, true)) => {}
                Err(busy) => return self.look_at_rows(&mut Unread(Err(busy)), region, now, read),
            }
        }
    }

    /// One turn of [`Replica::view_keys`]; also returns whether another is needed.
    fn turn<T>(
        &self,
        state: &RegionState,
        region: Region,
        now: u64,
        read: impl FnOnce(&mut View) -> T,
    ) -> (T, bool) {
        state.ranks.borrow_mut().count_in_turns(true);
        let answer = self.look(state, region, now, read);
        (answer, state.ranks.borrow_mut().count_in_turns(false))
    }

    fn look<T>(
        &self,
        state: &RegionState,
        region: Region,
        now: u64,
        read: impl FnOnce(&mut View) -> T,
    ) -> T {
        match self.intake.check_stored(state) {
            Ok(()) => self.look_at_rows(&mut self.rows(state), region, now, read),
            failed => self.look_at_rows(&mut Unread(failed), region, now, read),
        }
    }

    fn look_at_rows<T>(
        &self,
        rows: &mut dyn RowSource,
        region: Region,
        now: u64,
        read: impl FnOnce(&mut View) -> T,
    ) -> T {
        let stamp = Stamp::at(now);
        read(&mut View::new(
            rows,
            &self.sealer,
            region.db,
            Moment { now, stamp },
        ))
    }

    /// Runs `change` over a draft of a region and commits what it changed. An error of its own
    /// drops the draft. `replicate`, if given, is called with the delta before the region's lock is
    /// released: so peers are told in the order of changes. It also learns whether the change is
    /// conditional, and may hand the delta back for conflict resolution.
    pub fn update<T, S, E: From<Fault>>(
        &self,
        region: Region,
        now: u64,
        change: impl FnOnce(&mut Draft) -> Result<T, E>,
        replicate: Option<impl FnOnce(Delta, bool) -> S>,
    ) -> Result<(T, Option<Commit<S>>), E> {
        let mut change = Some(change);
        let once = |draft: &mut Draft| change.take().ok_or(Fault::Stopped)?(draft);
        self.update_keys((region, Demand::WHOLE), now, || Ok(()), once, replicate)
    }

    /// Like [`Replica::update`], for a command: `change` may be started over, and only its last draft counts. `admit` may
    /// refuse it whenever it has just got its keys.
    pub fn update_keys<T, S, E: From<Fault>>(
        &self,
        (region, demand): (Region, Demand),
        now: u64,
        admit: impl Fn() -> Result<(), E>,
        mut change: impl FnMut(&mut Draft) -> Result<T, E>,
        mut replicate: Option<impl FnOnce(Delta, bool) -> S>,
    ) -> Result<(T, Option<Commit<S>>), E> {
        self.intake.check_takes(Intake::Removals)?;
        self.within(region, demand, |state| {
            admit()?;
            loop {
                let mut row_source = self.rows(state);
                let context = self.draft_context(state, region, self.stamps.tick(now));
                let mut draft = Draft::new(&mut row_source, &self.sealer, context);
                let answer = change(&mut draft);
                let (unissued, conditional) = (draft.names_unissued(), draft.is_conditional());
                let (changed, counter) = draft.finish();
                self.identity.refuse_unissued(state, || unissued)?;
                let answer = answer?;
                if changed.is_empty() {
                    return Ok((answer, None));
                }
                state.effort.spend(changed.len(), &self.long_work)?;
                state.effort.prepare_commit(changed.len())?;
                if state.effort.stopped().is_some() {
                    return Err(Fault::Stopped.into());
                }
                self.intake.check_changed(&changed)?;
                if state.take_dots(counter) {
                    let draft = (changed, counter, conditional);
                    let commit = self.commit(state, region, draft, replicate.take())?;
                    return Ok((answer, Some(commit)));
                }
            }
        })
    }

    fn draft_context(&self, state: &RegionState, region: Region, moment: Moment) -> DraftContext {
        DraftContext {
            region,
            partitions: self.partitions,
            moment,
            actor: state.dot(0).actor,
            counter: state.counter,
            forgot: state.forgot,
        }
    }

    /// Commits the rows of a draft, which has given the dots up to `counter`.
    #[inline]
    fn commit<S>(
        &self,
        state: &mut Access,
        region: Region,
        (changed, counter, conditional): (SmallVec<[Changed; 1]>, u64, bool),
        replicate: Option<impl FnOnce(Delta, bool) -> S>,
    ) -> Result<Commit<S>, Fault> {
        state.effort.begin_commit();
        let last = state.dot(counter);
        if counter > state.counter {
            self.identity.cover(last.actor, counter)?;
        }
        let fan_out = replicate.is_some().then_some(conditional);
        let took_sums = changed.iter().any(Changed::takes_sums);
        let (delta, ticket) = self.commit_draft(state, region, changed, counter, fan_out)?;
        Ok(Commit {
            last,
            ticket,
            told: replicate.map(|replicate| replicate(delta, conditional)),
            conditional,
            took_sums,
        })
    }

    /// Applies a peer's delta: idempotent, in any order. If its command is `conditional`, looks for what that had not seen.
    pub fn apply(&self, delta: &Delta, now: u64, conditional: bool) -> Result<Applied, Fault> {
        self.apply_and(delta, now, conditional, None)
    }

    /// Applies a delta for an `owner` that is away, and keeps it as a hint for that owner: in one submission. See
    /// [`Replica::apply`].
    pub fn keep(
        &self,
        owner: NodeId,
        delta: &Delta,
        now: u64,
        conditional: bool,
    ) -> Result<Applied, Fault> {
        self.apply_and(delta, now, conditional, NewHint::new(owner, delta, now))
    }

    /// Applies deltas of one region in order, under one lock. With each stands whether it is conditional.
    pub fn apply_all<'d>(
        &self,
        region: Region,
        deltas: impl Iterator<Item = (&'d Delta, bool)> + Clone,
        now: u64,
    ) -> SmallVec<[Result<Applied, Fault>; 1]> {
        let mut state = self.access_for(region, deltas.clone().map(|(delta, _)| delta));
        let apply = |(delta, conditional)| {
            let state = state.as_mut().map_err(|fault| fault.clone())?;
            self.receive(state, delta, now, conditional, None)
        };
        deltas.map(apply).collect()
    }

    fn apply_and(
        &self,
        delta: &Delta,
        now: u64,
        conditional: bool,
        hint: Option<NewHint>,
    ) -> Result<Applied, Fault> {
        let mut state = self.access_for(delta.region, std::iter::once(delta))?;
        self.receive(&mut state, delta, now, conditional, hint)
    }

    /// The region's lock, or a reservation if one of these deltas is long.
    fn access_for<'d>(
        &self,
        region: Region,
        deltas: impl Iterator<Item = &'d Delta> + Clone,
    ) -> Result<Access<'_>, Fault> {
        self.intake.check_takes(Intake::Removals)?;
        let is_long = deltas.clone().all(|delta| delta.clear.is_none())
            && deltas
                .clone()
                .any(|delta| self.long_work.is_long(delta.rows.len()));
        let keys = || {
            let joined = deltas.clone().map(Delta::keys).reduce(|mut all, keys| {
                all.join(&keys);
                all
            });
            joined.unwrap_or_default()
        };
        let length = if is_long { Length::Long } else { Length::Any };
        self.access(
            region,
            Demand {
                keys: &keys,
                length,
                may_refuse: false,
            },
        )
    }

    /// Applies a delta to the state that [`Replica::access_for`] gave.
    fn receive(
        &self,
        state: &mut RegionState,
        delta: &Delta,
        now: u64,
        conditional: bool,
        hint: Option<NewHint>,
    ) -> Result<Applied, Fault> {
        self.stamps.observe(delta, now);
        self.identity
            .refuse_unissued(state, || delta_names_unissued(state, delta))?;
        self.apply_locked(state, delta, conditional.then_some(now), hint)
    }

    /// Answers a peer that names the dots of its cell of a row.
    pub fn answer(
        &self,
        region: Region,
        row: &bytes::Bytes,
        theirs: &[Dot],
    ) -> Result<RowAnswer, Fault> {
        self.intake.check_sound()?;
        let state = self.regions.lock_for(region, &|| KeySet::of_row(row))?;
        self.identity
            .refuse_unissued(&state, || theirs.iter().any(|dot| state.is_unissued(*dot)))?;
        let cell = self.rows(&state).head(row)?;
        let hides = self.hides(&state, row)?;
        let known = Known {
            clock: &state.clock,
            clear: hides.as_ref(),
        };
        let mut answer = cell.answer(known, theirs);
        self.make_sendable(&state, &mut answer.change.new)?;
        Ok(answer)
    }

    /// What to send back to a peer that answered about a row, once its answer has been applied.
    pub fn reply(
        &self,
        region: Region,
        row: &bytes::Bytes,
        answer: &RowAnswer,
    ) -> Result<RowChange, Fault> {
        let state = self.regions.lock_for(region, &|| KeySet::of_row(row))?;
        let cell = self.rows(&state).head(row)?;
        let hides = self.hides(&state, row)?;
        let known = Known {
            clock: &state.clock,
            clear: hides.as_ref(),
        };
        let mut change = cell.reply(known, answer);
        self.make_sendable(&state, &mut change.new)?;
        Ok(change)
    }

    /// What clears hide of a row: that of its region, and for a row of a collection that of its key.
    fn hides(&self, state: &RegionState, row: &bytes::Bytes) -> Result<Option<Clock>, Fault> {
        let head = if RowKey::is_head(row) {
            None
        } else {
            RowKey::head_of(row)
        };
        let of_key = match head {
            Some(head) => {
                let head = self.rows(state).head(&head)?;
                head.hides().map(std::borrow::Cow::into_owned)
            }
            None => None,
        };
        Ok(match (of_key, &state.clear) {
            (Some(mut hides), Some(clear)) => {
                hides.join(clear);
                Some(hides)
            }
            (hides, clear) => hides.or_else(|| clear.clone()),
        })
    }

    /// The cell of a row as this replica has it.
    pub fn cell(&self, region: Region, row: &bytes::Bytes) -> Result<Arc<Cell>, Fault> {
        match self.regions.existing_for(region, &|| KeySet::of_row(row))? {
            Some(state) => {
                self.intake.check_stored(&state)?;
                self.rows(&state).head(row)
            }
            None => Ok(Arc::default()),
        }
    }

    /// A copy of a region's clock.
    pub fn clock(&self, region: Region) -> Clock {
        self.regions
            .existing(region)
            .map(|state| state.clock.clone())
            .unwrap_or_default()
    }

    /// Whether the effect of `dot` is here.
    pub fn has(&self, region: Region, dot: Dot) -> bool {
        self.regions.existing_beside(region).is_some_and(|state| {
            // A question about an unissued own dot puts the actor in doubt. The answer is no either
            // way.
            let _ = self
                .identity
                .refuse_unissued(&state, || state.is_unissued(dot));
            state.clock.contains(dot)
        })
    }

    /// The ticket of a region's latest change.
    pub fn submitted(&self, region: Region) -> Ticket {
        self.regions
            .existing_beside(region)
            .map(|state| state.last)
            .unwrap_or_default()
    }

    /// The tally of a region.
    pub fn tally(&self, region: Region) -> Tally {
        self.regions
            .existing_beside(region)
            .map(|state| state.tally())
            .unwrap_or_default()
    }

    /// The number and sum of a region's deadlines.
    pub fn ends(&self, region: Region) -> ExpirySum {
        self.regions
            .existing_beside(region)
            .map(|state| state.expiry_index.sum())
            .unwrap_or_default()
    }

    /// The regions that have ever held something.
    pub fn regions(&self) -> impl Iterator<Item = Region> + '_ {
        self.regions.all()
    }

    /// Whether a region lies within this node's databases and partitions. Validates peers' input.
    pub fn knows(&self, region: Region) -> bool {
        self.regions.knows(region)
    }

    /// Backpressure: waits while the commit queue is over its limit. Call it before accepting more
    /// work.
    pub async fn keep_up(&self) {
        while self.is_behind() {
            // The next change reports a failure.
            let _ = self.committer.wait(self.committer.last()).await;
        }
    }

    /// Whether [`Replica::keep_up`] would wait.
    pub fn is_behind(&self) -> bool {
        self.committer.over_limit() && !self.committer.has_failed()
    }

    /// Installs the check for regions that a script has held for too long. Call it once.
    pub fn set_busy(&self, busy: Busy) {
        self.regions.set_busy(busy);
    }
}

/// The rows of a region that was never written, or why they cannot be read.
struct Unread(Result<(), Fault>);

impl RowSource for Unread {
    fn head(&mut self, _: &bytes::Bytes) -> Result<Arc<Cell>, Fault> {
        self.0.clone().map(|()| Arc::default())
    }

    fn range(&mut self, _: &bytes::Bytes, _: &bytes::Bytes, _: usize) -> Result<RowPage, Fault> {
        self.0.clone().map(|()| (Vec::new(), None))
    }

    fn clock(&self, _: &[u8]) -> Clock {
        Clock::new()
    }
}

#[cfg(test)]
mod tests;
