//! A command, transaction or script whose keys have several coordinators, or lack a majority. A [runner](super::runner) evaluates
//! it over their rows: the client's node if that coordinates one of the keys, and otherwise the coordinator of the first key.
//!
//! ```text
//! lock and read ─▶ evaluate ─▶ reserve dots ─▶ prepare ─▶ commit
//!       ▲             │  ▲          │
//!       └─ a row is missing         └─ others have issued dots since: evaluate with the reserved ones
//! ```
//!
//! The runner first tries all locks at once. If one is taken, it releases the others and waits for them in node order.
//!
//! A step that lists, counts or flushes a database runs here too. It begins by locking all keys at every coordinator.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::entry::{self, KEYS_LOCKED_ERROR, NO_TAKEOVER_ERROR};
use super::locks::KeyLockMode;
use super::runner::{CrossNodeStepError, LockDeadline, TwoPhaseCommit};
use super::scanner::ScanScope;
use super::{StepEngine, flush, listings, resend, round};
use crate::base::id::{Db, NodeId, Region, Term};
use crate::base::invariant::check;
use crate::base::timeouts::replication::REMOTE_READS;
use crate::causality::{Dot, Moment};
use crate::commands::core::handling::Mark;
use crate::commands::core::outcome::{CommandOutcome, Obstacle};
use crate::commands::core::session::Quorum;
use crate::commands::{Answer, Prefixed};
use crate::memory::HEADROOM;
use crate::metrics;
use crate::model::draft::RegionChanges;
use crate::model::intent::{IntentPart, build_region_delta, ensure_changes_have_dot};
use crate::model::{Draft, Fault, RowKey, RowSource, VisibleRow};
use crate::peer::{Action, Query};
use crate::replica::ROW_BYTES;
use crate::replication::shared::effects::PendingEffects;
use crate::replication::shared::load::LoadGuard;
use crate::replication::shared::progress::ProgressGuard;
use crate::replication::shared::script_call;
use crate::replication::shared::trace::{self, Trace, TraceEvent};
use crate::replication::shared::write_error::WriteError;
use crate::replication::{CommandResult, StartedCommand, Task};

/// A step's memory use (draft, deltas and intents) as a multiple of the size of its rows.
const MEMORY_FACTOR: usize = 8;

/// Lower bounds on how often the most frequent scripts have run across coordinators (a Misra-Gries summary).
#[derive(Default)]
pub(super) struct CrossNodeScriptCounts(Mutex<BTreeMap<Bytes, u64>>);

impl CrossNodeScriptCounts {
    const MAX_COUNTED_SCRIPTS: usize = 16;

    fn count_run(&self, task: &Task) {
        if !task.is_script() {
            return;
        }
        let (name, mut counts) = (
            script_call::function_name_or_sha(&task.as_call()),
            self.0.lock(),
        );
        if let Some(count) = counts.get_mut(&name) {
            *count += 1;
        } else if counts.len() < Self::MAX_COUNTED_SCRIPTS {
            counts.insert(Bytes::copy_from_slice(&name), 1);
        } else {
            counts.values_mut().for_each(|count| *count -= 1);
            counts.retain(|_, count| *count > 0);
        }
    }

    pub(crate) fn most_run_script(&self) -> Option<(Bytes, u64)> {
        self.0
            .lock()
            .iter()
            .max_by_key(|(_, count)| **count)
            .map(|(name, count)| (name.clone(), *count))
    }
}

/// The state that carries over between tries at a step.
struct LockPlan {
    /// The head rows of the keys that the step uses.
    heads: BTreeSet<Bytes>,
    /// The databases that the step lists, counts or flushes.
    databases: BTreeSet<Db>,
    mode: KeyLockMode,
    /// Whether to wait for locks instead of only trying them.
    waits: bool,
    deadline: LockDeadline,
}

/// The state of one attempt to lock, evaluate and commit a step. A retry starts with a new `CrossNodeStep`.
struct CrossNodeStep<'a> {
    steps: &'a Arc<StepEngine>,
    task: &'a Task,
    home: Region,
    plan: &'a mut LockPlan,
    runner: TwoPhaseCommit<'a>,
    noted: PendingEffects,
}

/// The reply and the changes of a command that ran without needing further rows to be fetched.
struct StepEvaluation {
    answer: Answer,
    changes: BTreeMap<Region, RegionChanges>,
    /// The head rows of the changed collections.
    heads: Vec<Bytes>,
}

/// Runs a step to completion, even if its client disconnects.
pub(in crate::replication) fn spawn_cross_node_step(
    steps: &Arc<StepEngine>,
    home: Region,
    task: Task,
    load_guard: Option<LoadGuard>,
) -> StartedCommand {
    let this = steps.clone();
    let work = Trace::instrument(Trace::current(), async move {
        let _entered = load_guard;
        run_step_with_retries(&this, home, &task).await
    });
    StartedCommand::Later(steps.core.spawn_detached(work))
}

async fn run_step_with_retries(
    steps: &Arc<StepEngine>,
    home: Region,
    task: &Task,
) -> CommandResult {
    let deadline = task.deadline(&steps.core, Instant::now());
    let mut heads: BTreeSet<Bytes> = task
        .named_keys()
        .into_iter()
        .map(|(db, key)| RowKey::head(db, key))
        .collect();
    if heads.is_empty() {
        heads.insert(RowKey::head(task.db, b""));
    }
    let deadline = LockDeadline::new(deadline, task.until_ms.is_some());
    let mut plan = LockPlan {
        heads,
        databases: task
            .calls()
            .filter(|(_, call)| call.spec.has(Mark::UsesAllKeys))
            .map(|(db, _)| db)
            .collect(),
        mode: entry::lock_mode_of(task),
        waits: false,
        deadline,
    };
    let _member = steps.cluster_membership_guard();
    let mut aborts = 0;
    loop {
        let run = CrossNodeStep {
            steps,
            task,
            home,
            plan: &mut plan,
            runner: TwoPhaseCommit::new(steps, task.quorum),
            noted: PendingEffects::default(),
        };
        let why = match run.evaluate_and_commit().await {
            Ok(mut finished) => {
                // A report lists the replicas of one partition, so here only its form remains.
                let form = Quorum {
                    trace: false,
                    ..task.quorum
                };
                finished.reply = Prefixed::reply_within_step(form, finished.reply);
                metrics::SPANNING_STEPS.increment();
                steps.spanning_scripts.count_run(task);
                return finished;
            }
            Err(CrossNodeStepError::With(finished)) => return *finished,
            // The lock on all keys does not wait for an intent in doubt, and each try at it stops all other steps.
            Err(CrossNodeStepError::Contended) if plan.waits && !plan.databases.is_empty() => {
                steps.terms.back_off_before_next_claim(4).await;
                KEYS_LOCKED_ERROR
            }
            Err(CrossNodeStepError::Contended) => KEYS_LOCKED_ERROR,
            Err(CrossNodeStepError::Aborted) => {
                aborts += 1;
                steps.terms.back_off_before_next_claim(aborts.min(4)).await;
                if !task.allows_retry(false) {
                    return CommandResult::client_disconnected();
                }
                NO_TAKEOVER_ERROR
            }
        };
        metrics::STEP_RESTARTS.increment();
        if !plan.deadline.count_failure_and_may_retry(&steps.core) {
            return entry::timeout_error(task, why);
        }
        plan.waits = true;
    }
}

impl CrossNodeStep<'_> {
    async fn evaluate_and_commit(mut self) -> Result<CommandResult, CrossNodeStepError> {
        let steps = self.steps;
        let named = self
            .plan
            .heads
            .iter()
            .map(|row| Query::Row { row: row.clone() })
            .collect();
        let is_whole =
            !self.plan.databases.is_empty() && Box::pin(self.try_lock_whole_databases()).await?;
        self.lock_and_fetch_rows(named, self.plan.waits && !is_whole)
            .await?;
        // Check the deadline only once the keys are locked. If the client times out with `UNKNOWN` after this check, its next
        // read waits for the locks, so the write cannot take effect after that read.
        steps.evaluator.check_deadline(self.task)?;
        trace::record_event(TraceEvent::Locked);
        let term = self
            .runner
            .rows
            .regions
            .get(&self.home)
            .map(|(term, _)| *term)
            .filter(|term| *term != Term::NONE);
        if self
            .task
            .step_options()
            .attempt
            .is_some_and(|attempt| Some(attempt.term) != term)
        {
            return Err(CrossNodeStepError::from_result(resend::wrong_term_error(
                term,
            )));
        }

        let moment = steps
            .replica
            .evaluator()
            .next_timestamp(steps.core.env.now_ms());
        let (mut reserved, mut locked) = (BTreeMap::new(), Instant::now());
        while locked.elapsed() < REMOTE_READS.of(steps.core.timeout) {
            if steps.core.progress.needs_progress_report(locked.elapsed()) {
                steps.core.progress.record_local_progress(self.home);
            }
            let Some(evaluated) = self.run_task_on_fetched_rows(moment)? else {
                let (missing, keys) = (
                    std::mem::take(&mut self.runner.rows.missing),
                    self.plan.heads.len(),
                );
                let unlisted = self.runner.rows.listings.databases_with_cache_misses();
                if !unlisted.is_subset(&self.plan.databases) {
                    self.plan.databases.extend(unlisted);
                    return Err(CrossNodeStepError::Contended);
                }
                if !unlisted.is_empty() {
                    let began = Instant::now();
                    Box::pin(
                        self.runner
                            .rows
                            .listings
                            .fetch_missing_listings(steps, self.home),
                    )
                    .await?;
                    // A listing takes as long as its database is large.
                    locked += began.elapsed();
                }
                self.lock_and_fetch_rows(missing, false).await?;
                // Evaluate the step again with the same reserved dots, unless a new key was locked. Some row keys contain dots,
                // so new dots could make the step need yet more rows that have not been fetched.
                if self.plan.heads.len() > keys {
                    steps.evaluator.check_deadline(self.task)?;
                    reserved.clear();
                }
                continue;
            };
            trace::record_event(TraceEvent::Evaluated);
            if evaluated.changes.is_empty() {
                self.runner.confirm_locks_held().await?;
                steps
                    .publisher
                    .publish_effects(std::mem::take(&mut self.noted));
                return Ok(round::answer_to_result(self.task, evaluated.answer));
            }
            // A read that deletes expired keys must restart with exclusive locks.
            if std::mem::replace(&mut self.plan.mode, KeyLockMode::Exclusive) == KeyLockMode::Shared
            {
                return Err(CrossNodeStepError::Contended);
            }
            let counts = self.used_dot_counts_by_region(&evaluated);
            let grows = |region: &Region| {
                let mut rows = evaluated
                    .changes
                    .get(region)
                    .into_iter()
                    .flat_map(|it| &it.0);
                rows.any(|row| VisibleRow::from_versions(row.after.versions(), 0).is_some())
            };
            if counts == reserved
                || self
                    .runner
                    .reserve_dots_and_check_unchanged(&counts, grows)
                    .await?
            {
                return match self.commit(evaluated).await {
                    Err(CrossNodeStepError::With(it))
                        if matches!(it.outcome, CommandOutcome::Unknown(_))
                            && entry::lock_mode_of(self.task) == KeyLockMode::Shared =>
                    {
                        Err(CrossNodeStepError::Aborted)
                    }
                    ended => ended,
                };
            }
            reserved = counts;
        }
        Err(CrossNodeStepError::from_result(
            CommandResult::too_few_replicas("reading its keys from other nodes takes too long"),
        ))
    }

    /// Locks all keys at the coordinators of the step's databases. For a client in cluster mode, a database consists of the slots
    /// of the node that it asked. Returns false, and locks nothing, if stand-ins serve a part of them.
    async fn try_lock_whole_databases(&mut self) -> Result<bool, CrossNodeStepError> {
        let (steps, task) = (self.steps, self.task);
        let scope = if !task.step_options().one_database {
            ScanScope::Everywhere
        } else if task.hops > 0 && task.named_keys().is_empty() {
            return Err(Obstacle::OtherRegion.into());
        } else {
            ScanScope::OwnSlots
        };
        let mut sources = BTreeMap::new();
        for &db in &self.plan.databases {
            sources.insert(
                db,
                steps
                    .scanner()
                    .node_for_each_region(scope, db)
                    .map_err(listings::to_step_error)?,
            );
        }
        let regions = Vec::from_iter(sources.values().flatten().map(|(region, _)| *region));
        let has_owners = {
            let view = steps.core.view.load();
            if view.is_sole_member_and_owner() {
                return Err(Obstacle::OtherRegion.into());
            }
            regions.iter().all(|it| {
                view.has_live_or_relayed_majority(*it)
                    || !entry::may_run_without_majority(steps, *it, task.quorum, false)
            })
        };
        let runner = &mut self.runner;
        if has_owners {
            flush::lock_all_keys_in_regions(steps, runner, regions, &mut self.plan.deadline, None)
                .await?;
            // Read the regions that were ever written, at the nodes that hold their locks.
            for (db, sources) in &mut sources {
                let written = runner.rows.regions.keys().filter(|region| region.db == *db);
                *sources = written
                    .filter_map(|it| Some((*it, *runner.coordinators.get(it)?)))
                    .collect();
            }
        }
        runner.rows.listings.sources = sources;
        runner.rows.listings.is_locked = has_owners && scope == ScanScope::Everywhere;
        Ok(has_owners)
    }

    /// Sends each query to its key's coordinator, which locks the key and returns the rows.
    async fn lock_and_fetch_rows(
        &mut self,
        queries: BTreeSet<Query>,
        wait_for_locks: bool,
    ) -> Result<(), CrossNodeStepError> {
        let mut by_node = BTreeMap::<NodeId, Vec<Query>>::new();
        for query in queries {
            // A newly locked key may have been written since its region's dot counter was fetched. Discard the counter so that it
            // is fetched again, and the draft's dots are higher than those of that write.
            if RowKey::head_of(query.row()).is_some_and(|head| self.plan.heads.insert(head))
                && let Some(region) =
                    RowKey::region_of(query.row(), self.steps.replica.partitions())
            {
                self.runner.rows.regions.remove(&region);
            }
            by_node
                .entry(self.coordinator_of(query.row())?)
                .or_default()
                .push(query);
        }
        let (shared, quorum, mut actions) = (
            self.plan.mode == KeyLockMode::Shared,
            self.task.quorum,
            Vec::new(),
        );
        for (node, queries) in by_node {
            let action = if self.runner.add_participant_if_new(node) {
                Action::Lock {
                    waits: wait_for_locks,
                    shared,
                    quorum,
                    queries,
                }
            } else {
                Action::Read { queries }
            };
            actions.push((node, action));
        }
        if wait_for_locks {
            self.runner
                .await_locks(actions, &mut self.plan.deadline)
                .await?;
        } else {
            self.runner.send_actions(actions).await?;
        }
        Ok(HEADROOM.check(self.runner.rows.bytes * MEMORY_FACTOR)?)
    }

    /// Returns the node that coordinates a row in this step.
    fn coordinator_of(&mut self, row: &[u8]) -> Result<NodeId, CrossNodeStepError> {
        let steps = self.steps;
        let region = RowKey::region_of(row, steps.replica.partitions())
            .ok_or(CrossNodeStepError::Aborted)?;
        if let Some(node) = self.runner.coordinators.get(&region) {
            return Ok(*node);
        }
        let view = steps.core.view.load();
        let may_serve = view.has_live_or_relayed_majority(region)
            || entry::may_run_without_majority(
                steps,
                region,
                self.task.quorum,
                self.plan.mode == KeyLockMode::Shared,
            );
        match view.coordinator(region.partition).filter(|_| may_serve) {
            _ if view.is_sole_member_and_owner() => Err(Obstacle::OtherRegion.into()),
            Some(node) => Ok(*self.runner.coordinators.entry(region).or_insert(node)),
            None if steps.core.has_view_changed_recently() => Err(CrossNodeStepError::Aborted),
            None => Err(CrossNodeStepError::from_result(
                CommandResult::too_few_replicas(WriteError::NoMajority),
            )),
        }
    }

    fn extend_timeouts_if_large(&self) -> Option<ProgressGuard> {
        let rows = self.task.args.len() + self.runner.rows.bytes / ROW_BYTES.min(128);
        self.steps
            .replica
            .long_work_registry()
            .reaches_long_work_threshold(rows)
            .then(|| self.steps.core.begin_large_operation(self.home))
    }

    /// Runs the command on the rows fetched so far. Returns `None` if it needs rows that must be fetched first.
    fn run_task_on_fetched_rows(
        &mut self,
        moment: Moment,
    ) -> Result<Option<StepEvaluation>, Fault> {
        let (steps, task, _in_progress) = (self.steps, self.task, self.extend_timeouts_if_large());
        steps.evaluator.discard_effects(&mut self.noted);
        self.runner
            .rows
            .begin_evaluation(self.runner.number, task.args.len());
        let region = Region {
            db: task.db,
            ..self.home
        };
        let context = self.runner.rows.lock_region(region, moment)?;
        let offsets = self.runner.rows.digest_offsets.clone();
        let reapable = self.runner.rows.reapable.clone();
        let draft = Draft::new(
            &mut self.runner.rows,
            steps.replica.causal_context_sealer(),
            context,
        );
        let mut draft = draft.allow_any_region(task.selectable_database_count(&steps.core));
        let offset_of = |head: &Bytes| offsets.get(head).copied().unwrap_or(0);
        let performed =
            round::execute_on_draft(steps, task, &mut draft, &mut self.noted, &offset_of).and_then(
                |answer| {
                    steps.publisher.delete_accessed_expired_keys(
                        &mut draft,
                        &mut self.noted,
                        |region| reapable.contains(&region),
                    )?;
                    Ok(answer)
                },
            );
        let heads = draft
            .working_set()
            .changed_collection_head_keys()
            .cloned()
            .collect();
        let mut changes = if performed.is_ok() {
            draft.into_changes_by_region()
        } else {
            drop(draft);
            self.runner.rows.listings.flushed.clear();
            steps.evaluator.discard_effects(&mut self.noted);
            BTreeMap::new()
        };
        let rows = &self.runner.rows;
        if !rows.missing.is_empty() || !rows.listings.databases_with_cache_misses().is_empty() {
            return Ok(None);
        }
        let answer = performed.and_then(|answer| answer);
        for (region, (_, dots)) in &rows.regions {
            if rows.listings.flushed.contains(&region.db) && !dots.clock.is_empty() {
                changes
                    .entry(*region)
                    .or_insert_with(|| (Default::default(), dots.last.counter));
            }
        }
        // A forwarded write needs a part in its first key's region (`home`), even if it changes nothing there. If the reply is
        // lost, the forwarding node looks in that region to learn whether the step committed.
        // That part's intent also carries the step's messages.
        let has_messages = !self.noted.news.is_empty() || !self.noted.events.is_empty();
        let needs_home =
            (task.step_options().attempt.is_some() || has_messages) && !changes.is_empty();
        for (region, (_, dots)) in &self.runner.rows.regions {
            if changes.contains_key(region) || needs_home && *region == self.home {
                ensure_changes_have_dot(
                    dots.last.actor,
                    changes
                        .entry(*region)
                        .or_insert_with(|| (Default::default(), dots.last.counter)),
                );
            }
        }
        Ok(Some(StepEvaluation {
            answer,
            changes,
            heads,
        }))
    }

    /// How many dots an evaluation has used in each region.
    fn used_dot_counts_by_region(&self, evaluated: &StepEvaluation) -> BTreeMap<Region, u64> {
        let regions = self.runner.rows.regions.iter();
        regions
            .filter_map(|(region, (_, dots))| {
                Some((
                    *region,
                    evaluated.changes.get(region)?.1 - dots.last.counter,
                ))
            })
            .collect()
    }

    async fn commit(
        &mut self,
        StepEvaluation {
            answer,
            changes,
            heads,
        }: StepEvaluation,
    ) -> Result<CommandResult, CrossNodeStepError> {
        let (steps, task, in_progress) = (self.steps, self.task, self.extend_timeouts_if_large());
        let (mut deltas, mut replies) = (Vec::new(), BytesMut::new());
        for (region, (changed, counter)) in changes {
            let (term, dots) = self
                .runner
                .rows
                .regions
                .get(&region)
                .ok_or(CrossNodeStepError::Aborted)?;
            check!(
                self.plan.mode == KeyLockMode::Exclusive
                    && changed.iter().all(|it| {
                        RowKey::head_of(&it.row).is_some_and(|it| self.plan.heads.contains(&it))
                    }),
                "a step changes a key that it has not locked"
            );
            let dot = |counter| Dot::new(dots.last.actor, counter);
            let mut delta = build_region_delta(region, dot(dots.last.counter + 1), &changed);
            if self.runner.rows.listings.flushed.contains(&region.db) && !dots.clock.is_empty() {
                delta.clear = Some(dots.clock.clone());
                // Beside a range tombstone, `first` would name a dot that no version has.
                delta.first.take_if(|_| !changed.is_empty());
            }
            deltas.push((
                IntentPart {
                    region,
                    term: *term,
                    dot: dot(counter),
                },
                delta,
            ));
        }
        let noted = std::slice::from_mut(&mut self.noted);
        let messages = steps
            .publisher
            .take_messages_for_intent(noted, &mut replies, &|| steps.next_step_or_attempt_id());
        resend::append_recoverable_reply(task, &answer, &mut replies);
        let mut packed = self
            .runner
            .group_deltas_into_intents(deltas, Some((self.home, replies.freeze())))?;
        drop(in_progress);

        self.runner.prepare(&mut packed).await?;
        steps.publisher.publish_batch(&messages);
        steps
            .publisher
            .publish_effects(std::mem::take(&mut self.noted));
        let fed = task.rows_that_may_unblock_clients(heads);
        self.runner
            .commit(&packed, &fed, task.spec.waits.is_some())
            .await?;
        packed.dots.retain(|_| answer.is_ok());
        Ok(CommandResult {
            wrote: packed.dots.into(),
            ..round::answer_to_result(task, answer)
        })
    }
}

impl Drop for CrossNodeStep<'_> {
    fn drop(&mut self) {
        self.steps.evaluator.discard_effects(&mut self.noted);
    }
}
