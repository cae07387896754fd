//! Steps: operations that atomically read or change rows of several regions. See rule 16 (one step).
//!
//! ```text
//! lock the known regions, ascending ─▶ evaluate ─▶ one submission ─▶ release all
//!        ▲                                │ a row of a further region: lock that too, if it is free
//!        └─ release all, wait for it ◀────┘ it is not
//! ```
//!
//! A step never waits long while it holds a lock, so steps cannot deadlock. Each restart first locks all regions accessed so far,
//! so restarts are finite. A long step over a few regions gets a [reservation](crate::long_work) in each.

mod held;
mod proposed;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use self::held::HeldRegions;
use super::apply::RegionDraft;
use super::long_work::{InterruptReason, ROW_BYTES};
use super::{AcceptedWrites, AccessRequest, ExpectedDuration, Replica};
use crate::apply::RowWriter;
use crate::cache::row_cache::RowCache;
use crate::region_table::RegionTable;
use crate::stamps::HybridTimestampSource;
use crate::{Identity, LargeValueStore, LongWorkRegistry, RowReader, WriteAcceptance, view_of};
use redynamo_base::id::{Db, Partition, Region};
use redynamo_base::invariant::enforce;
use redynamo_causality::Dot;
use redynamo_causality::context::ContextSigner;
use redynamo_model::RegionChanges;
use redynamo_model::intent::KeyId;
use redynamo_model::{Draft, DraftContext, Fault, Fencing, KeySet, ReplicaBacking, View};
use redynamo_ring::partition::Partitions;
use redynamo_storage::{CommitTicket, Committer, Store};

/// The maximum number of regions in which a long-running step exchanges its region locks for key reservations. With more regions
/// it keeps the locks, because making the reservations would take too long.
const MAX_RESERVED_REGIONS: usize = 8;
/// After restarting for this many undeclared regions, a step locks the whole database.
const MAX_UNDECLARED_REGIONS: u32 = 4;

/// The regions and keys that a step declares before it runs.
pub struct StepScope<'a> {
    /// The initially selected database.
    pub db: Db,
    /// The number of databases that the step may select.
    pub databases: u16,
    /// The regions of the declared keys.
    pub regions: BTreeSet<Region>,
    /// The keys that the step declares, and how long it is expected to run.
    pub demand: AccessRequest<'a>,
    /// Returns the wall time. Called after the declared regions are locked.
    pub now: &'a dyn Fn() -> u64,
}

/// A step that is applied in memory and queued for the disk.
#[derive(Debug, Clone, Copy)]
pub struct StepCommit {
    /// One of the regions that the step changed, and the last dot that it issued there. One suffices, since all regions are
    /// committed in the same batch.
    pub last: (Region, Dot),
    /// Pass this to [`Committer::wait`](redynamo_storage::Committer::wait) to wait until the step is stored.
    pub ticket: CommitTicket,
    pub has_flushed: bool,
}

/// Evaluates steps over the rows of several regions.
pub struct StepEvaluator<'a> {
    reader: RowReader<'a>,
    apply_path: RowWriter<'a>,
    store: &'a dyn Store,
    committer: &'a Committer,
    partitions: Partitions,
    sealer: &'a ContextSigner,
    regions: &'a RegionTable,
    long_work: &'a Arc<LongWorkRegistry>,
    row_cache: &'a RowCache,
    pages: &'a Arc<LargeValueStore>,
    identity: &'a Identity,
    intake: &'a WriteAcceptance,
    stamps: &'a HybridTimestampSource,
}

impl Replica {
    #[inline]
    pub fn evaluator(&self) -> StepEvaluator<'_> {
        StepEvaluator {
            reader: self.reader(),
            apply_path: self.row_writer(),
            store: &*self.store,
            committer: &self.committer,
            partitions: self.partitions,
            sealer: &self.sealer,
            regions: &self.regions,
            long_work: &self.long_work,
            row_cache: &self.row_cache,
            pages: &self.pages,
            identity: &self.identity,
            intake: &self.intake,
            stamps: &self.stamps,
        }
    }
}

impl StepEvaluator<'_> {
    /// Runs `read` on an atomic view of a database, in which it may read keys of any region. `read` may be called more than once.
    pub fn run_read_only_step<T, E: From<Fault>>(
        &self,
        scope: StepScope,
        mut read: impl FnMut(&mut View) -> Result<T, E>,
    ) -> Result<T, E> {
        let (db, now) = (scope.db, scope.now);
        self.with_regions_held(scope, None, |held| {
            read(&mut view_of(held, self.sealer, db, now()))
        })
    }

    /// Runs `change` over a draft of any keys, and commits the result atomically. `change` may be restarted, and only its last
    /// draft is committed.
    pub fn run_and_commit_step<T, E: From<Fault>>(
        &self,
        scope: StepScope,
        mut change: impl FnMut(&mut Draft) -> Result<T, E>,
    ) -> Result<(T, Option<StepCommit>), E> {
        let (db, databases, now) = (scope.db, scope.databases, scope.now);
        self.with_regions_held(scope, None, |held| {
            loop {
                let (answer, mut changes) =
                    self.evaluate_in_draft(held, (db, databases, now()), &mut change)?;
                if !held.flushed.is_empty() {
                    held.hold_flushed_databases()?;
                } else if changes.is_empty() {
                    return Ok((answer, None));
                }
                self.check_may_commit(held, &changes)?;
                self.issue_dots_for_removals(held, &mut changes);
                if held.try_claim_dots(&changes) {
                    return Ok((answer, self.commit_step(held, changes)?));
                }
            }
        })
    }

    /// Runs `change` over a draft with `db` selected, and returns its changes by region.
    fn evaluate_in_draft<T, E: From<Fault>>(
        &self,
        held: &mut HeldRegions,
        (db, databases, now): (Db, u16, u64),
        change: &mut impl FnMut(&mut Draft) -> Result<T, E>,
    ) -> Result<(T, BTreeMap<Region, RegionChanges>), E> {
        // The dot counters `counter` and `forgot` are placeholders: each region that the draft accesses supplies its own.
        let context = DraftContext {
            region: placeholder_region(db),
            partitions: self.partitions,
            moment: self.stamps.tick(now),
            actor: self.identity.actor(),
            counter: 0,
            forgot: 0,
            fencing: Fencing::Unfenced,
            may_be_partitioned: false,
            backing: ReplicaBacking::Owners,
        };
        let mut draft = Draft::new(held, self.sealer, context).allow_any_region(databases);
        let answer = change(&mut draft);
        self.stamps.resume_after(draft.scope().last_stamp());
        let unissued = draft.client_sent_unissued_dot();
        let changes = draft.into_changes_by_region();
        if let Some(state) = held.states.values().next() {
            self.identity
                .fail_and_suspend_on_unissued_dot(state, || unissued)?;
        }
        Ok((answer?, changes))
    }

    /// Runs `work` with all regions that it uses locked. `work` is interrupted and restarted if it meets a locked region, runs
    /// long, or uses a key outside its reservation, so an interrupted run must have no side effects.
    fn with_regions_held<T, E: From<Fault>>(
        &self,
        scope: StepScope,
        accessed_keys: Option<&RefCell<Vec<KeyId>>>,
        mut work: impl FnMut(&mut HeldRegions) -> Result<T, E>,
    ) -> Result<T, E> {
        let (mut regions, mut demand, mut surprises) = (scope.regions, scope.demand, 0);
        loop {
            if regions.len() > MAX_RESERVED_REGIONS {
                demand.length = ExpectedDuration::Any;
            }
            let mut held = HeldRegions::new(self, demand, accessed_keys);
            let locked = regions
                .iter()
                .try_for_each(|region| held.lock_or_reserve_region(*region));
            let done = locked.map_err(E::from).and_then(|()| work(&mut held));
            let (stopped, contended) = (held.stop_reason(), held.contended);
            match stopped {
                None if contended.is_none() => return done,
                None => {}
                Some(InterruptReason::Long) => demand.length = ExpectedDuration::Long,
                Some(InterruptReason::Strayed) => demand.keys = &KeySet::all,
                Some(InterruptReason::NoMemory) => return Err(Fault::NoMemory.into()),
            }
            regions.extend(held.states.keys());
            if held.needs_locks {
                (demand.length, demand.keys) = (ExpectedDuration::Any, &KeySet::all);
            }
            drop(held);
            if let Some(region) = contended {
                surprises += u32::from(regions.insert(region));
                if surprises >= MAX_UNDECLARED_REGIONS {
                    let all = self.partitions.iter();
                    let db = region.db;
                    regions.extend(all.map(|partition| Region { db, partition }));
                }
                drop(self.regions.lock_for_keys(region, demand.keys)?);
            }
        }
    }

    /// Checks that a step may commit: it was not stopped, and there is enough memory and disk space.
    fn check_may_commit(
        &self,
        held: &mut HeldRegions,
        changes: &BTreeMap<Region, RegionChanges>,
    ) -> Result<(), Fault> {
        let keys = || changes.values().flat_map(|(changed, _)| changed);
        let count: usize = keys().map(|key| key.row_count()).sum();
        let bytes: usize = keys().map(|key| key.approx_data_bytes()).sum();
        let work = count + bytes / ROW_BYTES;
        held.effort.end_evaluation(work, self.long_work);
        held.add_processed_rows(work)?;
        held.effort.claim_commit_memory(count)?;
        // Refuse to commit a step that was interrupted. This is checked here because a command may have ignored the error that
        // signalled the interruption.
        if held.stop_reason().is_some() || held.contended.is_some() {
            return Err(Fault::Stopped);
        }
        self.intake.check_accepts(AcceptedWrites::Removals)?;
        changes
            .values()
            .try_for_each(|(changed, _)| self.intake.check_disk_space_for(changed))
    }

    /// Adds the flushed regions to `changes`, and issues a dot in each region that has none.
    fn issue_dots_for_removals(
        &self,
        held: &HeldRegions,
        changes: &mut BTreeMap<Region, RegionChanges>,
    ) {
        for (region, state) in &held.states {
            if held.flushed.contains(&region.db) && !state.clock.is_empty() {
                changes
                    .entry(*region)
                    .or_insert_with(|| (Default::default(), state.counter));
            }
            if let Some((_, counter)) = changes.get_mut(region) {
                self.identity.ensure_change_has_dot(state, counter);
            }
        }
    }

    fn commit_step(
        &self,
        held: &mut HeldRegions,
        mut changes: BTreeMap<Region, RegionChanges>,
    ) -> Result<Option<StepCommit>, Fault> {
        let mut drafts: Vec<RegionDraft> = Vec::with_capacity(changes.len());
        let mut last = None;
        for (region, state) in &mut held.states {
            if let Some((changed, counter)) = changes.remove(region) {
                state.effort.forbid_interrupts();
                last = Some((*region, state.own_actor_dot(counter)));
                drafts.push((&mut **state, *region, (changed, counter)));
            }
        }
        enforce!(
            changes.is_empty(),
            "a transaction changed a region that it has not locked"
        );
        let ticket = self
            .apply_path
            .flush_dbs_and_commit_drafts(drafts, &held.flushed)?;
        let has_flushed = !held.flushed.is_empty();
        Ok(last.map(|last| StepCommit {
            last,
            ticket,
            has_flushed,
        }))
    }
}

/// Returns a placeholder region, for uses in which only the database matters.
fn placeholder_region(db: Db) -> Region {
    Region {
        db,
        partition: Partition(0),
    }
}
