//! Runs a task across coordinators to its end: it joins a round or [tries](super::one_try) itself, as often as [`Retries`] decides.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use tokio::time::Instant;

use super::lock_plan::LockPlan;
use super::open_rounds::{JoinOutcome, RoundClass, join_open_round};
use super::retries::{LockOrder, MAX_BACKOFF, NextMove, Retries, RetryFacts, Setback, Sharing};
use super::{CrossNodeRunner, one_try};
use crate::shared::load::LoadGuard;
use crate::shared::trace::Trace;
use crate::step::entry::{self, KEYS_LOCKED_ERROR, NO_TAKEOVER_ERROR};
use crate::step::two_phase::runner::{CrossNodeStepError, LockDeadline};
use crate::{CommandResult, StartedCommand, Task};
use redynamo_base::id::Region;
use redynamo_base::metrics;
use redynamo_base::sort::set_of;
use redynamo_base::timeouts::replication::URGENT_AFTER;
use redynamo_commands::Prefixed;
use redynamo_commands::core::handling::Mark;
use redynamo_commands::core::session::Quorum;
use redynamo_model::RowKey;

/// Runs a step to completion, even if its client disconnects.
pub(crate) fn spawn_cross_node_step(
    across: &Arc<CrossNodeRunner>,
    home: Region,
    task: Task,
    load_guard: Option<LoadGuard>,
) -> StartedCommand {
    let this = across.clone();
    let work = Trace::instrument(Trace::current(), async move {
        let _entered = load_guard;
        run_step_with_retries(&this, home, &task).await
    });
    StartedCommand::Later(across.core.spawn_detached(work))
}

async fn run_step_with_retries(
    across: &Arc<CrossNodeRunner>,
    home: Region,
    task: &Task,
) -> CommandResult {
    let (deadline, named) = (
        task.deadline(&across.core, Instant::now()),
        named_heads(task),
    );
    // A call that runs now may show that the script can share a round.
    let until = deadline.min(Instant::now() + URGENT_AFTER.of(across.core.timeout));
    while !across.rounds.script_turns.fits_in_round_slice(task)
        && across.open_rounds.try_await_round_on(&named, until).await
    {}
    let mut plan = first_plan(across, home, task, &named, deadline);
    let _member = across.two_phase.cluster_membership_guard();
    loop {
        let (setback, error) = match join_or_try(across, home, task, &mut plan).await {
            ControlFlow::Break(finished) => return finished,
            ControlFlow::Continue(failure) => failure,
        };
        let next = plan.retries.decide(
            setback,
            &RetryFacts {
                has_derived_keys: plan.expected.len() > named.len(),
                locks_all_keys: !plan.databases.is_empty(),
                allows_retry: &|| task.allows_retry(false),
            },
        );
        let terms = &across.consensus.terms;
        let why = match next {
            NextMove::Continue => continue,
            NextMove::Fail => {
                return error
                    .map_or_else(|| entry::timeout_error(task, NO_TAKEOVER_ERROR), |it| *it);
            }
            NextMove::Abandon => return CommandResult::client_disconnected(),
            NextMove::Retry => KEYS_LOCKED_ERROR,
            NextMove::RetryWithoutKeysOfOthers => {
                plan.heads = named.clone();
                NO_TAKEOVER_ERROR
            }
            NextMove::RetryWithoutDerivedKeys => {
                (plan.heads, plan.expected) = (named.clone(), named.clone());
                KEYS_LOCKED_ERROR
            }
            NextMove::RetryAfterLongestBackoff => {
                terms.back_off_before_next_claim(MAX_BACKOFF).await;
                KEYS_LOCKED_ERROR
            }
            NextMove::RetryAfterTakeover(exponent) => {
                terms.back_off_before_next_claim(exponent).await;
                if !task.allows_retry(false) {
                    return CommandResult::client_disconnected();
                }
                NO_TAKEOVER_ERROR
            }
        };
        metrics::STEP_RESTARTS.increment();
        if !plan.deadline.count_failure_and_may_retry(&across.core) {
            return entry::timeout_error(task, why);
        }
    }
}

fn named_heads(task: &Task) -> BTreeSet<Bytes> {
    let mut named = set_of(
        task.named_keys()
            .into_iter()
            .map(|(db, key)| RowKey::head(db, key)),
    );
    if named.is_empty() {
        named.insert(RowKey::head(task.db, b""));
    }
    named
}

fn first_plan(
    across: &CrossNodeRunner,
    home: Region,
    task: &Task,
    named: &BTreeSet<Bytes>,
    deadline: Instant,
) -> LockPlan {
    let mut expected = named.clone();
    expected.extend(across.predictions.derived_keys.expected_of(task));
    let class = RoundClass::of(&across.rounds, home, task);
    LockPlan {
        heads: expected.clone(),
        expected,
        databases: task
            .calls()
            .filter(|(_, call)| call.spec.has(Mark::UsesAllKeys))
            .map(|(db, _)| db)
            .collect(),
        mode: entry::lock_mode_of(task),
        deadline: LockDeadline::new(deadline, task.until_ms.is_some()),
        class,
        retries: Retries::new(
            class.map_or(Sharing::Alone, |_| Sharing::Joins),
            LockOrder::AtOnce,
        ),
    }
}

/// Runs the task in an open round, or else in a try of its own. Ends with its result, or with a setback and the error that came with
/// it, if any.
async fn join_or_try(
    across: &Arc<CrossNodeRunner>,
    home: Region,
    task: &Task,
    plan: &mut LockPlan,
) -> ControlFlow<CommandResult, (Setback, Option<Box<CommandResult>>)> {
    if let (Sharing::Joins, Some(class)) = (plan.retries.sharing, plan.class) {
        let leave_at = plan.deadline.at.min(Instant::now() + across.core.timeout);
        if let Some(outcome) = join_open_round(
            across,
            (class, plan.gathers(task)),
            (task, home, &plan.expected),
            leave_at,
        )
        .await
        {
            let setback = match outcome {
                JoinOutcome::Finished(it) => {
                    return ControlFlow::Break(record_success(across, task, *it));
                }
                JoinOutcome::Failed(it) => return ControlFlow::Break(*it),
                JoinOutcome::Missed => Setback::Missed,
                JoinOutcome::Dismissed => Setback::Dismissed,
                JoinOutcome::Excluded => Setback::Excluded,
            };
            return ControlFlow::Continue((setback, None));
        }
    }
    ControlFlow::Continue(match one_try::try_step(across, home, task, plan).await {
        Ok(finished) => return ControlFlow::Break(record_success(across, task, finished)),
        Err(CrossNodeStepError::Contended) => (Setback::Contended, None),
        Err(CrossNodeStepError::Aborted) => (Setback::Aborted, None),
        Err(CrossNodeStepError::With(it)) if it.outcome.may_be_done() => {
            (Setback::InDoubt, Some(it))
        }
        Err(CrossNodeStepError::With(it)) => (Setback::Refused, Some(it)),
    })
}

fn record_success(
    across: &CrossNodeRunner,
    task: &Task,
    mut finished: CommandResult,
) -> CommandResult {
    // A report lists the replicas of one partition, so here only its form remains.
    let form = Quorum {
        trace: false,
        ..task.quorum
    };
    finished.reply = Prefixed::reply_within_step(form, finished.reply);
    metrics::SPANNING_STEPS.increment();
    across.script_counts.count_run(task);
    finished
}
