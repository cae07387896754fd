//! One try at a step across coordinators: [fetches](super::fetch) and [evaluates](super::evaluate) until nothing is missing, and
//! then [commits](super::commit).

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use tokio::time::{Duration, Instant};

use super::LockPlan;
use super::evaluate::{DotCounts, Evaluated, StepEvaluation};
use super::without_locks::UnlockedSnapshot;
use crate::shared::effects::PendingEffects;
use crate::shared::progress::ProgressGuard;
use crate::shared::trace::{self, TraceEvent};
use crate::step::entry;
use crate::step::footprints::ExpectedTasks;
use crate::step::locks::KeyLockMode;
use crate::step::open_rounds::OpenRound;
use crate::step::open_rounds::{JoinOutcome, JoinedTask};
use crate::step::round::MAX_ROUND_BYTES;
use crate::step::runner::{CrossNodeStepError, TwoPhaseCommit};
use crate::step::{StepEngine, resend};
use crate::{CommandResult, Task};
use redynamo_base::id::{Region, Term};
use redynamo_base::timeouts::replication::REMOTE_READS;
use redynamo_cluster::SHORT_STEPS;
use redynamo_commands::core::outcome::{CommandOutcome, Obstacle};
use redynamo_model::{RowKey, VisibleRow};
use redynamo_peer::Query;
use redynamo_replica::ROW_BYTES;

/// Each further evaluation halves a round. If every task needs a fetch of its own, the cost would grow with the square of its size.
const MAX_SHARED_EVALUATIONS: usize = 12;

/// How many of the keys that an evaluation has discovered are compared with those that its scripts name.
const MAX_KEYS_EXAMINED: usize = 8;

/// A batch whose rows fill more messages is split, so that a command on a large key runs at its coordinator.
const MAX_BATCH_MESSAGES: usize = 2;

/// The state of one attempt to lock, evaluate and commit a step. A retry starts with a new `CrossNodeStep`.
pub(super) struct CrossNodeStep<'a> {
    pub(super) steps: &'a Arc<StepEngine>,
    pub(super) task: &'a Task,
    pub(super) home: Region,
    pub(super) plan: &'a mut LockPlan,
    pub(super) runner: TwoPhaseCommit<'a>,
    pub(super) round: Option<OpenRound<'a>>,
    /// The tasks that run after `task`.
    pub(super) joined: Vec<JoinedTask>,
    /// The effects of each task.
    pub(super) noted: Vec<PendingEffects>,
    /// Whether the step uses the requests of [`SHORT_STEPS`].
    pub(super) is_short: bool,
    /// Whether dots come with the rows. Otherwise they take a round trip of their own, which also confirms the reads.
    pub(super) reserves_early: bool,
    pub(super) are_reads_confirmed: bool,
    /// Whether the step has locked keys because earlier rounds used them.
    pub(super) has_predicted: bool,
    /// The head rows of the keys that round after round uses.
    pub(super) hot: Vec<Bytes>,
    /// Set if the round closely follows another on those keys.
    pub(super) expected: Option<ExpectedTasks>,

    /// Set for a read that takes no locks.
    pub(super) snapshot: Option<UnlockedSnapshot>,
}

/// Tries once to run a task, and those that join it.
pub(super) async fn try_step(
    steps: &Arc<StepEngine>,
    home: Region,
    task: &Task,
    plan: &mut LockPlan,
) -> Result<CommandResult, CrossNodeStepError> {
    let mut step = CrossNodeStep::new(steps, home, task, plan);
    let ended = match step.lock_and_admit_tasks().await {
        Ok(()) => step.evaluate_and_commit().await,
        Err(error) => Err(error),
    };
    step.end(ended)
}

pub(super) fn outcome_after_failure(error: &CrossNodeStepError) -> JoinOutcome {
    match error {
        CrossNodeStepError::With(it) if it.outcome.may_be_done() => JoinOutcome::Failed(it.clone()),
        _ => JoinOutcome::Dismissed,
    }
}

impl<'a> CrossNodeStep<'a> {
    pub(super) fn new(
        steps: &'a Arc<StepEngine>,
        home: Region,
        task: &'a Task,
        plan: &'a mut LockPlan,
    ) -> Self {
        let runner = TwoPhaseCommit::new(steps, task.quorum);
        let is_short = plan.databases.is_empty() && steps.core.view.load().all_support(SHORT_STEPS);
        CrossNodeStep {
            reserves_early: is_short
                && plan.mode == KeyLockMode::Exclusive
                && entry::bytes_in_round(task) <= MAX_ROUND_BYTES,
            is_short,
            are_reads_confirmed: false,
            has_predicted: false,
            hot: Vec::new(),
            snapshot: UnlockedSnapshot::begin(steps, task, plan).filter(|_| is_short),
            round: None,
            expected: None,

            steps,
            task,
            home,
            plan,
            runner,
            joined: Vec::new(),
            noted: Vec::new(),
        }
    }

    /// Passes on the result of the first task, and tells the joined ones that have no reply yet.
    pub(super) fn end(
        mut self,
        ended: Result<CommandResult, CrossNodeStepError>,
    ) -> Result<CommandResult, CrossNodeStepError> {
        for joined in self.joined.drain(..) {
            joined.end(
                ended
                    .as_ref()
                    .err()
                    .map_or(JoinOutcome::Dismissed, outcome_after_failure),
            );
        }
        ended
    }

    pub(super) fn tasks(&self) -> impl Iterator<Item = &Task> {
        [self.task]
            .into_iter()
            .chain(self.joined.iter().map(|it| &it.task))
    }

    pub(super) async fn lock_and_admit_tasks(&mut self) -> Result<(), CrossNodeStepError> {
        self.lock_named_keys().await?;
        self.await_expected_tasks().await;
        self.admit_waiting_tasks(1).await
    }

    pub(super) async fn evaluate_and_commit(
        &mut self,
    ) -> Result<CommandResult, CrossNodeStepError> {
        let steps = self.steps;
        self.check_tasks_may_run()?;
        trace::record_event(TraceEvent::Locked);

        let now = || {
            steps
                .replica
                .evaluator()
                .next_timestamp(steps.core.env.now_ms())
        };
        let (mut moment, mut locked) = (
            self.snapshot.as_ref().map_or_else(now, |it| it.moment),
            Instant::now(),
        );
        while locked.elapsed() < REMOTE_READS.of(steps.core.timeout) {
            if steps.core.progress.needs_progress_report(locked.elapsed()) {
                steps.core.progress.record_local_progress(self.home);
            }
            let evaluated = self.run_tasks_on_fetched_rows(moment)?;
            let before = (self.plan.heads.len(), self.joined.len());
            match evaluated {
                Evaluated::Incomplete(used) => {
                    // A listing takes as long as its database is large.
                    locked += self.fetch_missing_listings().await?;
                    self.fetch_missing_rows(used).await?;
                }
                Evaluated::Complete(evaluated) => {
                    trace::record_event(TraceEvent::Evaluated);
                    self.round.iter().for_each(OpenRound::close);
                    if evaluated.changes.is_empty() {
                        self.record_footprint(&evaluated);
                        return self.confirm_reads(evaluated).await;
                    }
                    // A read that deletes expired keys must restart with exclusive locks.
                    if std::mem::replace(&mut self.plan.mode, KeyLockMode::Exclusive)
                        == KeyLockMode::Shared
                    {
                        return Err(CrossNodeStepError::Contended);
                    }
                    if self.try_reserve_used_dots(&evaluated).await? {
                        self.record_footprint(&evaluated);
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
                }
            }
            // The clients of the round before have come back by now. They are worth another fetch if they are many.
            self.admit_waiting_tasks(1 + self.joined.len() / 2).await?;
            self.round.iter().for_each(OpenRound::close);
            if self.joined.len() > before.1 {
                moment = now();
            }
            if (self.plan.heads.len(), self.joined.len()) != before {
                self.check_tasks_may_run()?;
            }
        }
        Err(CrossNodeStepError::from_result(
            CommandResult::too_few_replicas("reading its keys from other nodes takes too long"),
        ))
    }

    /// Returns how long it took.
    async fn fetch_missing_listings(&mut self) -> Result<Duration, CrossNodeStepError> {
        let (listings, began) = (&mut self.runner.rows.listings, Instant::now());
        let unlisted = listings.databases_with_cache_misses();
        if !unlisted.is_subset(&self.plan.databases) {
            self.plan.databases.extend(unlisted);
            return Err(CrossNodeStepError::Contended);
        }
        if !unlisted.is_empty() {
            Box::pin(listings.fetch_missing_listings(self.steps, self.home)).await?;
        }
        Ok(began.elapsed())
    }

    /// Fetches the rows that an evaluation lacked, and somewhat more dots than it has `used` without them.
    async fn fetch_missing_rows(&mut self, used: DotCounts) -> Result<(), CrossNodeStepError> {
        if self.runner.rows.evaluations >= MAX_SHARED_EVALUATIONS {
            self.dismiss_joined_from(self.joined.len() / 2);
        }
        if !self.hot.is_empty() {
            self.runner.rows.widen_queries_on_kept_keys();
        }
        let (missing, mut counts) = (
            std::mem::take(&mut self.runner.rows.missing),
            DotCounts::new(),
        );
        let pages = missing.iter().map(|it| {
            if let Query::Pages { start, end, .. } = it {
                end - start
            } else {
                0
            }
        });
        let message = self.steps.replica.large_values().size_thresholds().message;
        if self.runner.rows.bytes + pages.sum::<usize>() > MAX_BATCH_MESSAGES * message
            && self.tasks().any(Task::is_batch)
        {
            return Err(Obstacle::OtherRegion.into());
        }
        if self.reserves_early {
            for row in missing
                .iter()
                .map(Query::row)
                .filter(|row| RowKey::is_head(row))
                .take(MAX_KEYS_EXAMINED)
            {
                if let Ok(RowKey { key, .. }) = RowKey::decode(row.clone()) {
                    self.steps.derived_keys.learn(&key, self.tasks());
                }
            }
            let partitions = self.steps.replica.partitions();
            counts.extend(self.runner.rows.regions.keys().map(|region| (*region, 1)));
            counts.extend(
                missing
                    .iter()
                    .filter_map(|it| Some((RowKey::region_of(it.row(), partitions)?, 2))),
            );
            for (region, used) in used {
                let enough = self
                    .runner
                    .rows
                    .reserved
                    .get(&region)
                    .filter(|it| **it > used);
                counts.insert(region, enough.copied().unwrap_or(used + used / 2 + 2));
            }
        }
        self.fetch(missing, counts, false).await
    }

    /// Reserves the dots that an evaluation has used, unless the step has them. Returns false if it must be evaluated with others.
    async fn try_reserve_used_dots(
        &mut self,
        evaluated: &StepEvaluation,
    ) -> Result<bool, CrossNodeStepError> {
        let counts = self.used_dots(&evaluated.changes);
        if self.reserves_early {
            let before = self.runner.rows.last_dots();
            self.fetch(BTreeSet::new(), counts, false).await?;
            return Ok(self.reserves_early && self.runner.rows.last_dots() == before);
        }
        if std::mem::replace(&mut self.are_reads_confirmed, true)
            && counts == self.runner.rows.reserved
        {
            return Ok(true);
        }
        let grows = |region: &Region| {
            let mut rows = evaluated
                .changes
                .get(region)
                .into_iter()
                .flat_map(|it| &it.0);
            rows.any(|row| VisibleRow::from_versions(row.after.versions(), 0).is_some())
        };
        self.runner
            .reserve_dots_and_check_unchanged(&counts, grows)
            .await
    }

    /// Checks the deadlines and terms of the tasks, and removes joined ones that fail. Call it only once the keys are locked: if a
    /// client times out with `UNKNOWN` after this check, its next read waits for the locks, so the write cannot follow that read.
    fn check_tasks_may_run(&mut self) -> Result<(), CrossNodeStepError> {
        if let Some(refusal) = self.refusal_of(self.task, self.home) {
            self.joined
                .drain(..)
                .for_each(|it| it.end(JoinOutcome::Missed));
            self.plan.has_keys_of_others = false;
            return Err(CrossNodeStepError::from_result(refusal));
        }
        let uses_stand_ins = self
            .runner
            .rows
            .regions
            .values()
            .any(|it| it.0 == Term::NONE);
        // The reply of such a command waits for blocked clients, while that of another write may wait for the command itself.
        let is_blocking = |task: &Task| task.spec.waits.is_some();
        let may_mix = self.reserves_early
            && !self
                .tasks()
                .any(|it| is_blocking(it) && self.may_feed_blocked_clients(it));
        for joined in std::mem::take(&mut self.joined) {
            match self.refusal_of(&joined.task, joined.home) {
                _ if uses_stand_ins => joined.end(JoinOutcome::Excluded),
                Some(refusal) => joined.end(JoinOutcome::Failed(Box::new(refusal))),
                None if may_mix || is_blocking(&joined.task) == is_blocking(self.task) => {
                    self.joined.push(joined)
                }
                None => joined.end(JoinOutcome::Dismissed),
            }
        }
        Ok(())
    }

    fn refusal_of(&self, task: &Task, home: Region) -> Option<CommandResult> {
        if let Err(late) = self.steps.evaluator.check_deadline(task) {
            return Some(late.into());
        }
        let term = self.runner.rows.regions.get(&home).map(|it| it.0);
        let (term, attempt) = (
            term.filter(|term| *term != Term::NONE),
            task.step_options().attempt?,
        );
        (Some(attempt.term) != term).then(|| resend::wrong_term_error(term))
    }

    /// Returns whether clients are blocked on a key to which a command may add data.
    pub(super) fn may_feed_blocked_clients(&self, task: &Task) -> bool {
        let keys = task.keys_that_may_unblock_clients();
        keys.iter().any(|key| {
            self.runner
                .rows
                .awaited
                .contains(&RowKey::head(task.db, key))
        })
    }

    pub(super) fn dismiss_joined_from(&mut self, first: usize) {
        self.joined
            .drain(first..)
            .for_each(|it| it.end(JoinOutcome::Dismissed));
    }

    pub(super) fn discard_effects(&mut self) {
        self.noted
            .drain(..)
            .for_each(|mut it| self.steps.evaluator.discard_effects(&mut it));
    }

    pub(super) fn extend_timeouts_if_large(&self) -> Option<ProgressGuard> {
        let rows = self.task.args.len() + self.runner.rows.bytes / ROW_BYTES.min(128);
        self.steps
            .replica
            .long_work_registry()
            .reaches_long_work_threshold(rows)
            .then(|| self.steps.core.begin_large_operation(self.home))
    }
}

impl Drop for CrossNodeStep<'_> {
    fn drop(&mut self) {
        self.keep_hot_rows(&Default::default());
        self.discard_effects();
    }
}
