//! Rounds across coordinators. While a step waits for its locks, later writes on this node that name one of its keys join it. They
//! run after it on its draft and commit with it, so contention makes batches and not queues. See rule 27 (joined tasks).
//!
//! ```text
//! join ─▶ the step has its locks ─▶ committed, or outcome unknown ─▶ reply
//!   ▲                            └▶ dismissed without effect ─┬▶ run as a step of its own
//!   └─────────────────────────────────────────────────────────┘
//! ```

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use super::entry::{bytes_in_round, needs_stored_rows};
use super::locks::KeyLockMode;
use super::round::{MAX_ROUND_BYTES, MAX_ROUND_COMMANDS};
use super::{StepEngine, entry};
use crate::base::id::{Db, NodeId, Region};
use crate::commands::core::session::Quorum;
use crate::replication::shared::trace::Trace;
use crate::replication::{CommandResult, Task};

/// Tasks share a round only if they agree in all of this.
#[derive(Clone, Copy, PartialEq)]
pub(super) struct RoundClass {
    db: Db,
    quorum: Quorum,
    one_database: bool,
    is_blocking: bool,
    /// The coordinator of the first key, whose intents carry the replies.
    home_coordinator: NodeId,
}

impl RoundClass {
    /// Returns `None` for a task that runs alone.
    pub(super) fn of(steps: &StepEngine, home: Region, task: &Task) -> Option<RoundClass> {
        let may_share = entry::lock_mode_of(task) == KeyLockMode::Exclusive
            && !needs_stored_rows(task)
            && !task.operates_on_whole_database()
            && !task.step.as_ref().is_some_and(|it| it.runs_here)
            && bytes_in_round(task) <= MAX_ROUND_BYTES
            && steps.script_turns.fits_in_round_slice(task)
            && Trace::current().is_none();
        may_share.then_some(RoundClass {
            db: task.db,
            quorum: task.quorum,
            one_database: task.step_options().one_database,
            is_blocking: task.spec.waits.is_some(),
            home_coordinator: steps.core.view.load().coordinator(home.partition)?,
        })
    }
}

pub(super) enum JoinOutcome {
    Finished(Box<CommandResult>),
    /// The task had no effect, and may join another round.
    Dismissed,
    /// The task had no effect, and must run as a step of its own.
    Excluded,
}

/// A task that runs in the step of another.
pub(super) struct JoinedTask {
    number: u64,
    pub(super) task: Task,
    pub(super) home: Region,
    /// The head rows of the keys that it names.
    pub(super) heads: BTreeSet<Bytes>,
    done: oneshot::Sender<JoinOutcome>,
}

impl JoinedTask {
    pub(super) fn end(self, outcome: JoinOutcome) {
        drop(self.done.send(outcome));
    }
}

struct WaitingStep {
    class: RoundClass,
    heads: BTreeSet<Bytes>,
    takes_new_keys: bool,
    joined: Vec<JoinedTask>,
    bytes: usize,
}

/// The steps of this runner that tasks can join, by number. A round is found through any of its keys.
#[derive(Default)]
pub(super) struct OpenRounds(Mutex<Registry>);

#[derive(Default)]
struct Registry {
    steps: BTreeMap<u64, WaitingStep>,
    by_head: BTreeSet<(Bytes, u64)>,
}

/// How many of the latest rounds on a key a task tries to join.
const MAX_ROUNDS_TRIED: usize = 8;

/// Keeps a round open. If it is dropped without being closed, its tasks are dismissed.
pub(super) struct OpenRound<'a> {
    rounds: &'a OpenRounds,
    step: u64,
}

impl OpenRounds {
    /// Lets tasks join a step that waits for the locks on `heads`. Without `takes_new_keys`, they may name no other key.
    pub(super) fn open(
        &self,
        step: u64,
        class: RoundClass,
        heads: BTreeSet<Bytes>,
        takes_new_keys: bool,
    ) -> OpenRound<'_> {
        let mut open = self.0.lock();
        open.by_head
            .extend(heads.iter().map(|head| (head.clone(), step)));
        open.steps.insert(
            step,
            WaitingStep {
                class,
                heads,
                takes_new_keys,
                joined: Vec::new(),
                bytes: 0,
            },
        );
        OpenRound { rounds: self, step }
    }
}

/// Runs a task in an open round. Returns `None` if there is none for it. A round may be waiting for a sick node that the task does
/// not need, so the task leaves it if it has not begun by `leave_at`.
pub(super) async fn join_open_round(
    steps: &StepEngine,
    class: RoundClass,
    (task, home, heads): (&Task, Region, &BTreeSet<Bytes>),
    leave_at: Instant,
) -> Option<JoinOutcome> {
    let (step, number, mut outcome) = {
        let (mut open, bytes) = (steps.open_rounds.0.lock(), bytes_in_round(task));
        let fits = |it: &WaitingStep| {
            it.class == class
                && it.joined.len() < MAX_ROUND_COMMANDS
                && it.bytes + bytes <= MAX_ROUND_BYTES
                && (it.takes_new_keys || heads.is_subset(&it.heads))
        };
        let waiting_for = |head: &Bytes| {
            open.by_head
                .range((head.clone(), 0)..=(head.clone(), u64::MAX))
                .rev()
                .take(MAX_ROUNDS_TRIED)
        };
        let step = heads
            .iter()
            .flat_map(waiting_for)
            .map(|it| it.1)
            .find(|it| open.steps.get(it).is_some_and(fits))?;
        let (round, (done, outcome)) = (open.steps.get_mut(&step)?, oneshot::channel());
        let number = steps.next_step_or_attempt_id();
        round.bytes += bytes;
        round.joined.push(JoinedTask {
            number,
            task: task.clone(),
            home,
            heads: heads.clone(),
            done,
        });
        (step, number, outcome)
    };
    let outcome = match timeout_at(leave_at, &mut outcome).await {
        Ok(outcome) => outcome,
        Err(_) => {
            if let Some(round) = steps.open_rounds.0.lock().steps.get_mut(&step) {
                round.joined.retain(|it| it.number != number);
                return Some(JoinOutcome::Excluded);
            }
            outcome.await
        }
    };
    Some(outcome.unwrap_or_else(|_| {
        JoinOutcome::Finished(Box::new(CommandResult::unknown_outcome(
            "this node is stopping",
        )))
    }))
}

impl OpenRound<'_> {
    /// Returns the tasks that have joined, in order of arrival. They can no longer leave.
    pub(super) fn close(&self) -> Vec<JoinedTask> {
        let mut open = self.rounds.0.lock();
        let Some(WaitingStep { heads, joined, .. }) = open.steps.remove(&self.step) else {
            return Vec::new();
        };
        for head in heads {
            open.by_head.remove(&(head, self.step));
        }
        joined
    }
}

impl Drop for OpenRound<'_> {
    fn drop(&mut self) {
        self.close()
            .into_iter()
            .for_each(|it| it.end(JoinOutcome::Dismissed));
    }
}
