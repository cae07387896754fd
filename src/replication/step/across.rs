//! A command, transaction or script whose keys have several coordinators, or lack a majority. A [runner](super::runner) evaluates
//! it over their rows: the client's node if that coordinates one of the keys, and otherwise the coordinator of the first key.
//!
//! ```text
//! lock, read and reserve dots ─▶ evaluate ─▶ prepare ─▶ reply, commit
//!       ▲                           │
//!       └─ rows or dots are missing ┘
//! ```
//!
//! The runner asks for all locks at once; a later try asks node by node. Meanwhile other tasks may [join](super::open_rounds) the step.
//!
//! A step that lists, counts or flushes a database runs here too. It begins by locking all keys at every coordinator.

mod commit;
mod evaluate;
mod fetch;
mod next_round;
mod one_try;
mod without_locks;

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use tokio::time::Instant;

use super::StepEngine;
use super::entry::{self, KEYS_LOCKED_ERROR, NO_TAKEOVER_ERROR};
use super::locks::KeyLockMode;
use super::open_rounds::{JoinOutcome, RoundClass, join_open_round};
use super::runner::{CrossNodeStepError, LockDeadline};
use crate::shared::load::LoadGuard;
use crate::shared::trace::Trace;
use crate::{CommandResult, StartedCommand, Task};
use redynamo_base::id::{Db, Region};
use redynamo_base::metrics;
use redynamo_base::timeouts::replication::URGENT_AFTER;
use redynamo_commands::Prefixed;
use redynamo_commands::core::handling::Mark;
use redynamo_commands::core::session::Quorum;
use redynamo_model::RowKey;

/// After this many failed rounds a task runs alone, so that the keys of others cannot keep it from committing.
const MAX_FAILED_ROUNDS: u32 = 3;

/// The state that carries over between tries at a step.
struct LockPlan {
    /// The head rows of the keys that the step uses.
    heads: BTreeSet<Bytes>,
    /// Those that its first task names, or probably derives from these.
    expected: BTreeSet<Bytes>,
    /// The databases that the step lists, counts or flushes.
    databases: BTreeSet<Db>,
    mode: KeyLockMode,
    /// Whether to wait for the locks node by node.
    waits: bool,
    deadline: LockDeadline,
    /// `None` if the task runs alone.
    class: Option<RoundClass>,
    /// Whether `heads` has keys of tasks that joined this try or an earlier one, or that were expected to.
    has_keys_of_others: bool,
    /// Whether the keys are [locked before any task wants them](next_round).
    is_ahead: bool,
}

/// Runs a step to completion, even if its client disconnects.
pub(crate) fn spawn_cross_node_step(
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
    let mut named: BTreeSet<Bytes> = task
        .named_keys()
        .into_iter()
        .map(|(db, key)| RowKey::head(db, key))
        .collect();
    if named.is_empty() {
        named.insert(RowKey::head(task.db, b""));
    }
    // A call that runs now may show that the script can share a round.
    let until = deadline.min(Instant::now() + URGENT_AFTER.of(steps.core.timeout));
    while !steps.script_turns.fits_in_round_slice(task)
        && steps.open_rounds.try_await_round_on(&named, until).await
    {}
    let mut expected = named.clone();
    expected.extend(steps.derived_keys.expected_of(task));
    let mut plan = LockPlan {
        heads: expected.clone(),
        expected,
        databases: task
            .calls()
            .filter(|(_, call)| call.spec.has(Mark::UsesAllKeys))
            .map(|(db, _)| db)
            .collect(),
        mode: entry::lock_mode_of(task),
        waits: false,
        deadline: LockDeadline::new(deadline, task.until_ms.is_some()),
        class: RoundClass::of(steps, home, task),
        has_keys_of_others: false,
        is_ahead: false,
    };
    let succeed = |mut finished: CommandResult| {
        // A report lists the replicas of one partition, so here only its form remains.
        let form = Quorum {
            trace: false,
            ..task.quorum
        };
        finished.reply = Prefixed::reply_within_step(form, finished.reply);
        metrics::SPANNING_STEPS.increment();
        steps.spanning_scripts.count_run(task);
        finished
    };
    let _member = steps.cluster_membership_guard();
    let (mut aborts, mut failed_rounds) = (0, 0);
    loop {
        if let Some(class) = plan.class.filter(|_| !plan.has_keys_of_others) {
            let leave_at = plan.deadline.at.min(Instant::now() + steps.core.timeout);
            match join_open_round(steps, class, (task, home, &plan.expected), leave_at).await {
                Some(JoinOutcome::Failed(it)) => return *it,
                Some(JoinOutcome::Finished(it)) => return succeed(*it),
                Some(_) if !task.allows_retry(false) => {
                    return CommandResult::client_disconnected();
                }
                Some(JoinOutcome::Missed) => continue,
                Some(JoinOutcome::Dismissed) if failed_rounds < MAX_FAILED_ROUNDS => {
                    failed_rounds += 1;
                    continue;
                }
                Some(_) => (plan.class, plan.waits) = (None, true),
                None => {}
            }
        }
        let why = match one_try::try_step(steps, home, task, &mut plan).await {
            Ok(finished) => return succeed(finished),
            Err(CrossNodeStepError::With(it)) if it.outcome.may_be_done() => return *it,
            Err(CrossNodeStepError::Contended)
                if plan.has_keys_of_others && failed_rounds < MAX_FAILED_ROUNDS =>
            {
                failed_rounds += 1;
                KEYS_LOCKED_ERROR
            }
            Err(_) if plan.has_keys_of_others && !task.allows_retry(false) => {
                return CommandResult::client_disconnected();
            }
            // The keys that the task has discovered stay in the plan. It would meet the same contention for them again.
            Err(CrossNodeStepError::Contended)
                if plan.has_keys_of_others && plan.class.is_some() =>
            {
                plan.class = None;
                KEYS_LOCKED_ERROR
            }
            // The cause may lie with another task.
            Err(_) if plan.has_keys_of_others => {
                (plan.heads, plan.class, plan.has_keys_of_others) = (named.clone(), None, false);
                NO_TAKEOVER_ERROR
            }
            // Or with a key that the task does not need.
            Err(_) if plan.expected.len() > named.len() && task.allows_retry(false) => {
                (plan.heads, plan.expected) = (named.clone(), named.clone());
                KEYS_LOCKED_ERROR
            }
            Err(CrossNodeStepError::With(it)) => return *it,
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
