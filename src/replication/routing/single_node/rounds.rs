//! Rounds on a single node: scripts and transactions that arrive together and share keys run over one draft, and commit as one step.
//! A queue's rows are then loaded, summarized and logged once for all its clients.
//!
//! Waiting costs a task more than it saves unless others join. So after small rounds, tasks run at once for a while.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicIsize, Ordering};

use parking_lot::Mutex;

use super::{Router, StepFailure, run_writes};
use crate::shared::inbox::{ReturnAddress, TaskOutcome};
use crate::shared::trace::Trace;
use crate::step::entry;
use crate::step::locks::{MAX_ROUND_BYTES, MAX_ROUND_COMMANDS};
use crate::{StartedCommand, Task};
use redynamo_base::id::Region;
use redynamo_commands::CommandError;
use redynamo_commands::core::session::Quorum;
use redynamo_commands::core::spec::Handler;
use redynamo_model::KeySet;
use redynamo_peer::env::let_ready_tasks_run;

/// The number of tasks at which a round saves what it costs.
const BREAK_EVEN_TASKS: isize = 3;
/// For each task that a round lacks of that number, this many run at once.
const CREDIT_OF_TASK: isize = 32;
const MAX_CREDIT: isize = 32 * CREDIT_OF_TASK;
const MAX_OPEN_ROUNDS: usize = 8;

#[derive(Default)]
pub(in crate::routing) struct SingleNodeRounds {
    open: Mutex<Vec<GatheredTasks>>,
    /// What the latest rounds have saved. While it is negative, no task waits for a round.
    credit: AtomicIsize,
}

#[derive(Default)]
struct GatheredTasks {
    regions: BTreeSet<Region>,
    bytes: usize,
    tasks: Vec<Task>,
    callers: Vec<ReturnAddress>,
}

pub(super) fn should_join(router: &Router, task: &Task) -> bool {
    let rounds = &router.single_node_rounds;
    if rounds.credit.load(Ordering::Relaxed) < 0 {
        rounds.credit.fetch_add(1, Ordering::Relaxed);
        return false;
    }
    matches!(task.spec.in_step(), Handler::Write(_))
        && task.options.any_keys
        && !task
            .step
            .as_ref()
            .is_some_and(|it| it.runs_here || it.runs_alone)
        && (task.quorum == Quorum::PLAIN && task.hops == 0 && Trace::current().is_none())
        && task.is_script() == task.has_script()
        && router
            .steps
            .rounds()
            .script_turns
            .is_fast_enough_to_batch(task)
        && !(entry::needs_stored_rows(task) || task.operates_on_whole_database())
        && entry::bytes_in_round(task) <= MAX_ROUND_BYTES / 4
        && rounds.open.lock().len() < MAX_OPEN_ROUNDS
}

/// Adds a task to a round that uses one of its `regions`, or opens one.
pub(super) fn join(
    router: &Arc<Router>,
    regions: BTreeSet<Region>,
    task: Task,
    caller: ReturnAddress,
) {
    let mut open = router.single_node_rounds.open.lock();
    let at = open
        .iter()
        .position(|it| it.accepts(&task, &regions))
        .unwrap_or(open.len());
    if at == open.len() {
        open.push(GatheredTasks::default());
        router.env.spawn(Box::pin(run_oldest_round(router.clone())));
    }
    let round = &mut open[at];
    round.regions.extend(regions);
    round.bytes += entry::bytes_in_round(&task);
    round.tasks.push(task);
    round.callers.push(caller);
}

async fn run_oldest_round(router: Arc<Router>) {
    let_ready_tasks_run().await;
    let rounds = &router.single_node_rounds;
    let round = rounds.open.lock().remove(0);
    let saved = (round.run(&router) as isize - BREAK_EVEN_TASKS) * CREDIT_OF_TASK;
    rounds.credit.fetch_add(saved, Ordering::Relaxed);
    rounds.credit.fetch_min(MAX_CREDIT, Ordering::Relaxed);
}

impl GatheredTasks {
    fn accepts(&self, task: &Task, regions: &BTreeSet<Region>) -> bool {
        let class = |it: &Task| (it.db, it.options.one_database);
        (self.tasks.len() < MAX_ROUND_COMMANDS && self.bytes < MAX_ROUND_BYTES)
            && class(&self.tasks[0]) == class(task)
            && !self.regions.is_disjoint(regions)
    }

    /// Returns how many of the tasks have committed.
    fn run(self, router: &Arc<Router>) -> usize {
        // Hold the view, so that no ownership change completes meanwhile.
        let (view, had_failed) = (router.view.load(), router.replica.committer().has_failed());
        let is_free = view.is_sole_member_and_owner()
            && !router.is_blocked_by_long_command(&self.regions, KeySet::all);
        let (started, mut failed) =
            match is_free.then(|| run_writes(router, self.regions, &self.tasks)) {
                Some(Ok(started)) => (started, None),
                // Alone a task may fit in memory, or be a deletion, which a full disk accepts.
                None | Some(Err(StepFailure(CommandError::Fault(_), _))) => Default::default(),
                Some(Err(failure)) => (Default::default(), Some(failure)),
            };
        let (count, mut started) = (started.len(), started.into_iter());
        for (at, (mut task, caller)) in self.tasks.into_iter().zip(self.callers).enumerate() {
            task.step_state_mut().runs_alone = count == 0;
            // A script that was killed must not run again.
            let error = failed.take_if(|it| it.1 == Some(at));
            let error = error.map(|it| router.reply_once_stored(it.0.into(), None, had_failed));
            caller.deliver(TaskOutcome::Ran(error.or(started.next()).unwrap_or_else(
                || {
                    let router = router.clone();
                    StartedCommand::Later(Box::pin(async move {
                        router.await_finished(router.start(task)).await
                    }))
                },
            )));
        }
        count
    }
}
