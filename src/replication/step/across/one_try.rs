//! One try at a step across coordinators: locks its keys, evaluates its tasks over the fetched rows, and commits.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use tokio::time::Instant;

use super::LockPlan;
use crate::base::id::{NodeId, Region, Term};
use crate::base::invariant::check;
use crate::base::timeouts::replication::{REMOTE_READS, ROUND_SLICE};
use crate::causality::{Dot, Moment};
use crate::commands::core::outcome::{CommandOutcome, Obstacle};
use crate::commands::{Answer, CommandError};
use crate::memory::HEADROOM;
use crate::model::draft::RegionChanges;
use crate::model::intent::{IntentPart, build_region_delta, ensure_changes_have_dot};
use crate::model::{Draft, Fault, RowKey, RowSource, VisibleRow};
use crate::peer::{Action, Query};
use crate::replica::ROW_BYTES;
use crate::replication::shared::effects::PendingEffects;
use crate::replication::shared::progress::ProgressGuard;
use crate::replication::shared::trace::{self, TraceEvent};
use crate::replication::shared::write_error::WriteError;
use crate::replication::step::entry;
use crate::replication::step::locks::KeyLockMode;
use crate::replication::step::open_rounds::{JoinOutcome, JoinedTask};
use crate::replication::step::runner::{CrossNodeStepError, TwoPhaseCommit};
use crate::replication::step::scanner::ScanScope;
use crate::replication::step::{StepEngine, flush, listings, resend, round};
use crate::replication::{CommandResult, Task};

/// A step's memory use (draft, deltas and intents) as a multiple of the size of its rows.
const MEMORY_FACTOR: usize = 8;

/// Each further evaluation halves a round. If every task needs a fetch of its own, the cost would grow with the square of its size.
const MAX_SHARED_EVALUATIONS: usize = 12;

/// The state of one attempt to lock, evaluate and commit a step. A retry starts with a new `CrossNodeStep`.
struct CrossNodeStep<'a> {
    steps: &'a Arc<StepEngine>,
    task: &'a Task,
    home: Region,
    plan: &'a mut LockPlan,
    runner: TwoPhaseCommit<'a>,
    /// The tasks that run after `task`.
    joined: Vec<JoinedTask>,
    /// The effects of each task.
    noted: Vec<PendingEffects>,
}

/// The replies and the changes of tasks that ran without needing further rows to be fetched.
struct StepEvaluation {
    answer: Answer,
    joined_answers: Vec<Answer>,
    changes: BTreeMap<Region, RegionChanges>,
    /// The head rows of the changed collections.
    heads: Vec<Bytes>,
}

/// Tries once to run a task, and those that join it.
pub(super) async fn try_step(
    steps: &Arc<StepEngine>,
    home: Region,
    task: &Task,
    plan: &mut LockPlan,
) -> Result<CommandResult, CrossNodeStepError> {
    let runner = TwoPhaseCommit::new(steps, task.quorum);
    let mut step = CrossNodeStep {
        steps,
        task,
        home,
        plan,
        runner,
        joined: Vec::new(),
        noted: Vec::new(),
    };
    let ended = step.evaluate_and_commit().await;
    for joined in step.joined.drain(..) {
        joined.end(match &ended {
            Err(CrossNodeStepError::With(it)) if it.outcome.may_be_done() => {
                JoinOutcome::Finished(it.clone())
            }
            _ => JoinOutcome::Dismissed,
        });
    }
    ended
}

impl CrossNodeStep<'_> {
    fn tasks(&self) -> impl Iterator<Item = &Task> {
        [self.task]
            .into_iter()
            .chain(self.joined.iter().map(|it| &it.task))
    }

    /// Locks the keys of the plan, and those of the tasks that join meanwhile.
    async fn lock_named_keys(&mut self) -> Result<(), CrossNodeStepError> {
        let query = |row: &Bytes| Query::Row { row: row.clone() };
        let is_whole =
            !self.plan.databases.is_empty() && Box::pin(self.try_lock_whole_databases()).await?;
        let (steps, plan) = (self.steps, &*self.plan);
        let class = plan
            .class
            .filter(|_| plan.waits && plan.databases.is_empty());
        let round = class.map(|class| {
            steps.open_rounds.open(
                self.runner.number,
                class,
                plan.heads.clone(),
                !plan.has_keys_of_others,
            )
        });
        self.lock_and_fetch_rows(
            plan.heads.iter().map(query).collect(),
            plan.waits && !is_whole,
        )
        .await?;
        self.joined = round.map_or_else(Vec::new, |it| it.close());
        if self.joined.is_empty() {
            return Ok(());
        }
        self.plan.has_keys_of_others = true;
        let further = self
            .joined
            .iter()
            .flat_map(|it| it.heads.difference(&self.plan.heads));
        self.lock_and_fetch_rows(further.map(query).collect(), false)
            .await
    }

    /// Checks the deadlines and terms of the tasks, and excludes joined ones that fail. Call it only once the keys are locked: if a
    /// client times out with `UNKNOWN` after this check, its next read waits for the locks, so the write cannot follow that read.
    fn check_tasks_may_run(&mut self) -> Result<(), CrossNodeStepError> {
        let (steps, runner) = (self.steps, &self.runner);
        let check = |task: &Task, home: Region| {
            steps.evaluator.check_deadline(task)?;
            let term = runner
                .rows
                .regions
                .get(&home)
                .map(|it| it.0)
                .filter(|term| *term != Term::NONE);
            if task
                .step_options()
                .attempt
                .is_some_and(|attempt| Some(attempt.term) != term)
            {
                return Err(CrossNodeStepError::from_result(resend::wrong_term_error(
                    term,
                )));
            }
            Ok(())
        };
        check(self.task, self.home)?;
        let uses_stand_ins = runner.rows.regions.values().any(|it| it.0 == Term::NONE);
        let is_unfit = |it: &mut JoinedTask| {
            uses_stand_ins
                || runner.coordinators.get(&it.home) != runner.coordinators.get(&self.home)
                || check(&it.task, it.home).is_err()
        };
        self.joined
            .extract_if(.., is_unfit)
            .for_each(|it| it.end(JoinOutcome::Excluded));
        Ok(())
    }

    fn dismiss_joined_from(&mut self, first: usize) {
        self.joined
            .drain(first..)
            .for_each(|it| it.end(JoinOutcome::Dismissed));
    }

    /// Publishes the effects of a step that has committed, or changed nothing.
    fn publish_effects(&mut self) {
        self.noted
            .drain(..)
            .for_each(|it| self.steps.publisher.publish_effects(it));
    }

    fn discard_effects(&mut self) {
        self.noted
            .drain(..)
            .for_each(|mut it| self.steps.evaluator.discard_effects(&mut it));
    }

    /// Replies to the joined tasks, and returns the result of the first.
    fn reply_to_tasks(
        &mut self,
        evaluated: StepEvaluation,
        dots: &[(Region, Dot)],
    ) -> CommandResult {
        let result_of = |task: &Task, answer: Answer| CommandResult {
            wrote: if answer.is_ok() {
                dots.to_vec()
            } else {
                Vec::new()
            }
            .into(),
            ..round::answer_to_result(task, answer)
        };
        for (joined, answer) in self.joined.drain(..).zip(evaluated.joined_answers) {
            let finished = Box::new(result_of(&joined.task, answer));
            joined.end(JoinOutcome::Finished(finished));
        }
        result_of(self.task, evaluated.answer)
    }

    async fn evaluate_and_commit(&mut self) -> Result<CommandResult, CrossNodeStepError> {
        let steps = self.steps;
        self.lock_named_keys().await?;
        self.check_tasks_may_run()?;
        trace::record_event(TraceEvent::Locked);

        let moment = steps
            .replica
            .evaluator()
            .next_timestamp(steps.core.env.now_ms());
        let (mut reserved, mut locked) = (BTreeMap::new(), Instant::now());
        while locked.elapsed() < REMOTE_READS.of(steps.core.timeout) {
            if steps.core.progress.needs_progress_report(locked.elapsed()) {
                steps.core.progress.record_local_progress(self.home);
            }
            let Some(evaluated) = self.run_tasks_on_fetched_rows(moment)? else {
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
                if self.runner.rows.evaluations >= MAX_SHARED_EVALUATIONS {
                    self.dismiss_joined_from(self.joined.len() / 2);
                }
                self.lock_and_fetch_rows(missing, false).await?;
                // Evaluate the step again with the same reserved dots, unless a new key was locked. Some row keys contain dots,
                // so new dots could make the step need yet more rows that have not been fetched.
                if self.plan.heads.len() > keys {
                    self.check_tasks_may_run()?;
                    reserved.clear();
                }
                continue;
            };
            trace::record_event(TraceEvent::Evaluated);
            if evaluated.changes.is_empty() {
                self.runner.confirm_locks_held().await?;
                self.publish_effects();
                return Ok(self.reply_to_tasks(evaluated, &[]));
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

    /// Runs the tasks on the rows fetched so far. Returns `None` if they must run again: with further rows, or without a failed task.
    fn run_tasks_on_fetched_rows(
        &mut self,
        moment: Moment,
    ) -> Result<Option<StepEvaluation>, Fault> {
        let (steps, task, _in_progress) = (self.steps, self.task, self.extend_timeouts_if_large());
        self.discard_effects();
        let arguments = self.tasks().map(|it| it.args.len()).sum();
        self.runner
            .rows
            .begin_evaluation(self.runner.number, 1 + self.joined.len(), arguments);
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
        let (began, mut answers, mut durations) = (Instant::now(), Vec::new(), Vec::new());
        let joined = self
            .joined
            .iter()
            .map(|it| &it.task)
            .take_while(|_| began.elapsed() <= ROUND_SLICE);
        let mut performed = [task].into_iter().chain(joined).try_for_each(|task| {
            let (began, mut effects) = (Instant::now(), PendingEffects::default());
            let answer = round::execute_on_draft(steps, task, &mut draft, &mut effects, &offset_of);
            self.noted.push(effects);
            answers.push(answer?);
            durations.push(began.elapsed());
            Ok(())
        });
        let failed_at = performed.is_err().then_some(answers.len());
        if let (Ok(()), Some(effects)) = (&performed, self.noted.first_mut()) {
            performed = steps
                .publisher
                .delete_accessed_expired_keys(&mut draft, effects, |region| {
                    reapable.contains(&region)
                })
                .map_err(CommandError::from);
        }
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
            self.discard_effects();
            BTreeMap::new()
        };
        if performed.is_ok() {
            self.dismiss_joined_from(answers.len() - 1);
        }
        let rows = &mut self.runner.rows;
        // A failed task's changes cannot be removed from the draft, so the others are evaluated again without it.
        let needs_listing = !rows.listings.databases_with_cache_misses().is_empty();
        if !self.joined.is_empty()
            && (needs_listing || performed.is_err() && rows.missing.is_empty())
        {
            rows.listings = Default::default();
            match failed_at {
                Some(at @ 1..) => self.joined.remove(at - 1).end(JoinOutcome::Excluded),
                _ => self.dismiss_joined_from(0),
            }
            return Ok(None);
        }
        let rows = &self.runner.rows;
        if !rows.missing.is_empty() || needs_listing {
            return Ok(None);
        }
        for (task, took) in self.tasks().zip(durations) {
            steps.script_turns.record_duration(task, took);
        }
        let answer = performed.and_then(|()| answers.remove(0));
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
        let has_messages = self
            .noted
            .iter()
            .any(|it| !it.news.is_empty() || !it.events.is_empty());
        let is_forwarded = |task: &Task| task.step_options().attempt.is_some();
        let homes = self
            .joined
            .iter()
            .filter(|it| is_forwarded(&it.task))
            .map(|it| it.home);
        let homes = homes.chain((is_forwarded(task) || has_messages).then_some(self.home));
        let homes = BTreeSet::from_iter(homes.filter(|_| !changes.is_empty()));
        for (region, (_, dots)) in &self.runner.rows.regions {
            if changes.contains_key(region) || homes.contains(region) {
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
            joined_answers: answers,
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
        mut evaluated: StepEvaluation,
    ) -> Result<CommandResult, CrossNodeStepError> {
        let (steps, task, in_progress) = (self.steps, self.task, self.extend_timeouts_if_large());
        let (mut deltas, mut replies) = (Vec::new(), BytesMut::new());
        for (region, (changed, counter)) in std::mem::take(&mut evaluated.changes) {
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
        let messages =
            steps
                .publisher
                .take_messages_for_intent(&mut self.noted, &mut replies, &|| {
                    steps.next_step_or_attempt_id()
                });
        for (task, answer) in self.tasks().zip(
            [&evaluated.answer]
                .into_iter()
                .chain(&evaluated.joined_answers),
        ) {
            resend::append_recoverable_reply(task, answer, &mut replies);
        }
        let mut packed = self
            .runner
            .group_deltas_into_intents(deltas, Some((self.home, replies.freeze())))?;
        drop(in_progress);

        self.runner.prepare(&mut packed).await?;
        steps.publisher.publish_batch(&messages);
        self.publish_effects();
        let mut fed = std::mem::take(&mut evaluated.heads);
        if task.spec.waits.is_some() {
            let targets = self
                .tasks()
                .flat_map(|it| it.rows_that_may_unblock_clients(fed.clone()));
            fed = BTreeSet::from_iter(targets).into_iter().collect();
        }
        self.runner
            .commit(&packed, &fed, task.spec.waits.is_some())
            .await?;
        Ok(self.reply_to_tasks(evaluated, &packed.dots))
    }
}

impl Drop for CrossNodeStep<'_> {
    fn drop(&mut self) {
        self.discard_effects();
    }
}
