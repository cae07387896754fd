//! One try at a step across coordinators: [fetches](super::fetch) and [evaluates](super::evaluate) until nothing is missing, and
//! then [commits](super::commit).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tokio::time::Instant;

use super::CrossNodeRunner;
use super::dot_supply::{DotEvent, DotSupply};
use super::evaluate::{DotCounts, Evaluated, StepEvaluation, last_counters};
use super::lock_plan::LockPlan;
use super::open_rounds::{JoinOutcome, OpenRound};
use super::try_state::CrossNodeStep;
use crate::shared::trace::{self, TraceEvent};
use crate::step::consensus::resend;
use crate::step::locks::KeyLockMode;
use crate::step::two_phase::runner::CrossNodeStepError;
use crate::step::{entry, stand_ins};
use crate::{CommandResult, Task};
use redynamo_base::id::{Region, Term};
use redynamo_base::sort::set_of;
use redynamo_base::timeouts::replication::REMOTE_READS;
use redynamo_commands::core::outcome::{CommandOutcome, Obstacle};
use redynamo_model::{RowKey, VisibleRow};
use redynamo_peer::Query;
use redynamo_resp::Reply;

/// If each evaluation finds one more row, the cost grows with the square of their number. So each further evaluation halves a round,
/// and a task that is alone is [suspended](super::suspended) for its rows.
const MAX_GUESSING_EVALUATIONS: usize = 12;

/// A script keeps the time of an earlier evaluation for so long. Deadlines that it computes from that time come as much too early.
const MAX_SCRIPT_TIME_LAG_MS: u64 = 100;

/// How many of the keys that an evaluation has discovered are compared with those that its scripts name.
const MAX_KEYS_EXAMINED: usize = 8;

/// A batch whose rows fill more messages is split, so that a command on a large key runs at its coordinator.
const MAX_BATCH_MESSAGES: usize = 2;

/// Tries once to run a task, and those that join it.
pub(super) async fn try_step(
    across: &Arc<CrossNodeRunner>,
    home: Region,
    task: &Task,
    plan: &mut LockPlan,
) -> Result<CommandResult, CrossNodeStepError> {
    let mut step = CrossNodeStep::new(across, home, task, plan);
    let ended = match step.lock_and_admit_tasks().await {
        Ok(()) => step.evaluate_and_commit().await,
        Err(error) => Err(error),
    };
    step.end(ended)
}

impl CrossNodeStep<'_> {
    pub(super) async fn lock_and_admit_tasks(&mut self) -> Result<(), CrossNodeStepError> {
        self.lock_named_keys().await?;
        self.await_expected_tasks().await;
        self.admit_waiting_tasks(1).await
    }

    pub(super) async fn evaluate_and_commit(
        &mut self,
    ) -> Result<CommandResult, CrossNodeStepError> {
        let across = self.across;
        self.check_tasks_may_run()?;
        trace::record_event(TraceEvent::Locked);

        let now = || {
            across
                .replica
                .evaluator()
                .next_timestamp(across.core.env.now_ms())
        };
        let (mut moment, mut locked) = (
            self.snapshot.as_ref().map_or_else(now, |it| it.moment),
            Instant::now(),
        );
        let earlier = self.task.step.as_ref().and_then(|it| it.evaluated_at_ms);
        let is_recent = |it: &u64| moment.now.abs_diff(*it) <= MAX_SCRIPT_TIME_LAG_MS;
        self.script_time_ms = earlier
            .filter(|it| is_recent(it) && self.joined.is_empty())
            .unwrap_or(moment.now);
        while locked.elapsed() < REMOTE_READS.of(across.core.timeout) {
            if across.core.progress.needs_progress_report(locked.elapsed()) {
                across.core.progress.record_local_progress(self.home);
            }
            // A script that branches on the time must take the same branch again. But it must not see a write from its future.
            let latest_write_ms = std::mem::take(&mut self.runner.rows.latest_write_ms);
            if latest_write_ms > self.script_time_ms && self.tasks().any(Task::has_script) {
                moment = now();
                self.script_time_ms = moment.now;
            }
            let heads = self.plan.heads.len();
            let is_due =
                (self.runner.rows.evaluations + 1).is_multiple_of(MAX_GUESSING_EVALUATIONS);
            self.set_evaluating(true);
            let evaluated = if is_due && self.joined.is_empty() {
                Box::pin(self.fetch_while_suspended(moment)).await
            } else {
                self.run_tasks_on_fetched_rows(moment).map_err(Into::into)
            };
            self.set_evaluating(false);
            let before = (heads, self.joined.len());
            match evaluated? {
                Evaluated::Incomplete(used) => {
                    // A listing takes as long as its database is large.
                    locked += self.fetch_missing_listings().await?;
                    self.fetch_missing_rows(used).await?;
                }
                Evaluated::Complete(evaluated) => {
                    trace::record_event(TraceEvent::Evaluated);
                    self.round.iter().for_each(OpenRound::close);
                    if let Some(refusal) = self.refusal_by_stand_ins(&evaluated) {
                        return Err(CrossNodeStepError::from_result(refusal));
                    }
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
                self.script_time_ms = moment.now;
            }
            if (self.plan.heads.len(), self.joined.len()) != before {
                self.check_tasks_may_run()?;
            }
        }
        Err(CrossNodeStepError::from_result(
            CommandResult::too_few_replicas("reading its keys from other nodes takes too long"),
        ))
    }

    /// Fetches the rows that an evaluation lacked, and somewhat more dots than it has `used` without them.
    async fn fetch_missing_rows(&mut self, used: DotCounts) -> Result<(), CrossNodeStepError> {
        if self.runner.rows.evaluations >= MAX_GUESSING_EVALUATIONS {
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
        let message = self.across.replica.large_values().size_thresholds().message;
        if self.runner.rows.bytes + pages.sum::<usize>() > MAX_BATCH_MESSAGES * message
            && (self.has_unrelated_tasks() || self.tasks().any(Task::is_batch))
        {
            return Err(Obstacle::OtherRegion.into());
        }
        if self.dots.comes_with_rows() {
            for row in missing
                .iter()
                .map(Query::row)
                .filter(|row| RowKey::is_head(row))
                .take(MAX_KEYS_EXAMINED)
            {
                if let Ok(RowKey { key, .. }) = RowKey::decode(row.clone()) {
                    self.across
                        .predictions
                        .derived_keys
                        .learn(&key, self.tasks());
                }
            }
            let partitions = self.across.replica.partitions();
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
        let counts = self.used_dots(last_counters(&evaluated.changes));
        if self.dots.comes_with_rows() {
            let before = self.runner.rows.last_dots();
            self.fetch(BTreeSet::new(), counts, false).await?;
            return Ok(self.dots.comes_with_rows() && self.runner.rows.last_dots() == before);
        }
        if self.dots == DotSupply::Confirmed && counts == self.runner.rows.reserved {
            return Ok(true);
        }
        self.dots.advance(DotEvent::ReadsConfirmed);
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
            self.plan.retries.sharing.absolve_others();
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
        let may_mix = self.dots.comes_with_rows()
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

    /// Returns the error for an evaluated task that stand-ins must not serve. No other task joins a step that uses them.
    fn refusal_by_stand_ins(&self, evaluated: &StepEvaluation) -> Option<CommandResult> {
        let (core, rows) = (&self.across.core, &self.runner.rows);
        let without_term = rows
            .regions
            .iter()
            .filter(|(_, it)| it.0 == Term::NONE)
            .map(|it| *it.0);
        let guarded =
            set_of(without_term.filter(|it| stand_ins::is_guarded(core, *it, self.task.quorum)));
        guarded.first()?;
        let decides =
            stand_ins::decides(self.task) || self.noted.iter().any(|it| it.script_writes > 0);
        let (view, mut exists) = (core.view.load(), BTreeMap::new());
        for head in &rows.used {
            let region = RowKey::region_of(head, core.replica.partitions());
            let Some(region) = region.filter(|it| guarded.contains(it)) else {
                continue;
            };
            if decides {
                return Some(stand_ins::refuse_decision());
            }
            if !self
                .runner
                .coordinators
                .get(&region)
                .is_some_and(|it| view.is_voting_owner(*it, region))
            {
                exists.insert(head.clone(), rows.has_key(head, core.env.now_ms()));
            }
        }
        let reply = evaluated.answer.as_ref().unwrap_or(&Reply::Nil);
        stand_ins::has_found_nothing(self.task, reply, &exists).then(stand_ins::refuse_empty_read)
    }

    fn refusal_of(&self, task: &Task, home: Region) -> Option<CommandResult> {
        if let Err(late) = self.across.rounds.evaluator.check_deadline(task) {
            return Some(late.into());
        }
        let term = self.runner.rows.regions.get(&home).map(|it| it.0);
        let (term, attempt) = (
            term.filter(|term| *term != Term::NONE),
            task.options.attempt?,
        );
        (Some(attempt.term) != term).then(|| resend::wrong_term_error(term))
    }
}
