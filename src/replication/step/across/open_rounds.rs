//! Rounds across coordinators. Until a step has its rows, later writes on this node that name one of its keys join it. They run after
//! it on its draft and commit with it, so contention makes batches and not queues. See rule 27 (joined tasks).
//!
//! Writes on other keys join too if they arrive together, so that each participant gets one message for all of them, and syncs once.
//! A round asks for its locks when the rounds before it on the same keys have committed. Its requests then follow their commits.
//!
//! ```text
//! join ─▶ the step admits the task ─▶ committed, or outcome unknown ─▶ reply
//!   ▲                              └▶ dismissed without effect ─┬▶ run as a step of its own
//!   └───────────────────────────────────────────────────────────┘
//! ```

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::task::yield_now;
use tokio::time::{Instant, timeout, timeout_at};

use super::CrossNodeRunner;
use crate::shared::trace::Trace;
use crate::step::entry::{self, bytes_in_round, needs_stored_rows};
use crate::step::locks::{KeyLockMode, MAX_ROUND_BYTES, MAX_ROUND_COMMANDS};
use crate::step::rounds::Rounds;
use crate::step::two_phase::TwoPhase;
use crate::step::two_phase::runner::may_reply_at_commit;
use crate::{CommandResult, Task};
use redynamo_base::id::{Db, Region};
use redynamo_base::ongoing::Ongoing;
use redynamo_base::timeouts::replication::GATHER;
use redynamo_commands::core::session::Quorum;

/// How many of the latest rounds on a key a task tries to join.
const MAX_ROUNDS_TRIED: usize = 8;

/// The most keys of a round whose tasks share none. Larger rounds would often wait for each other.
const MAX_UNRELATED_KEYS: usize = 128;

/// Tasks share a round only if they agree in all of this.
#[derive(Clone, Copy, PartialEq)]
pub(super) struct RoundClass {
    db: Db,
    quorum: Quorum,
    one_database: bool,
    /// Set for a blocking command whose reply waits until the step is applied. The reply of another write may wait for that one.
    is_blocking: bool,
}

impl RoundClass {
    /// Returns `None` for a task that runs alone.
    pub(super) fn of(rounds: &Rounds, home: Region, task: &Task) -> Option<RoundClass> {
        let may_share = entry::lock_mode_of(task) == KeyLockMode::Exclusive
            && !needs_stored_rows(task)
            && !task.operates_on_whole_database()
            && !task.step.as_ref().is_some_and(|it| it.runs_here)
            && bytes_in_round(task) <= MAX_ROUND_BYTES
            && rounds.script_turns.fits_in_round_slice(task)
            && Trace::current().is_none();
        may_share.then_some(RoundClass {
            db: task.db,
            quorum: task.quorum,
            one_database: task.options.one_database,
            is_blocking: task.spec.waits.is_some()
                && !may_reply_at_commit(&rounds.core, home, task.quorum),
        })
    }
}

pub(super) enum JoinOutcome {
    Finished(Box<CommandResult>),
    /// The task is refused, or its outcome is unknown.
    Failed(Box<CommandResult>),
    /// The task came too late for the round, or the round has not begun because its first task was refused.
    Missed,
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

struct RoundEntry {
    /// `None` once the round admits no more tasks.
    class: Option<RoundClass>,
    heads: BTreeSet<Bytes>,
    takes_new_keys: bool,
    /// Whether a task has joined that shares no key with the round. Among pipelines, none counts as such.
    has_unrelated_task: bool,
    /// Whether the round has asked for its locks.
    has_begun: bool,
    runs_alone: bool,
    /// The tasks that have joined, but are not admitted yet.
    waiting: Vec<JoinedTask>,
    tasks: usize,
    bytes: usize,
    /// Dropped when this many tasks have joined.
    enough: Option<(usize, oneshot::Sender<()>)>,
    running: Ongoing,
}

/// The rounds of this runner, by number. A round is found through any of its keys.
#[derive(Default)]
pub(super) struct OpenRounds(Mutex<Registry>);

#[derive(Default)]
struct Registry {
    rounds: BTreeMap<u64, RoundEntry>,
    by_head: BTreeSet<(Bytes, u64)>,
    /// The round that tasks on other keys may join, and whether a pipeline has opened it.
    gathering: Option<(u64, bool)>,
    /// The latest round that they could join.
    gathered: Option<u64>,
}

impl Registry {
    /// Returns a round for which round `step` should wait. A step that runs alone waits for its locks instead.
    fn round_before(&self, step: u64) -> Option<&RoundEntry> {
        let own = self.rounds.get(&step).filter(|it| !it.runs_alone)?;
        let mut others = own.heads.iter().flat_map(|head| self.rounds_on(head));
        others
            .find(|(number, it)| *number < step || it.has_begun && !it.runs_alone)
            .map(|it| it.1)
    }

    /// Returns the rounds on a key, latest first.
    fn rounds_on(&self, head: &Bytes) -> impl Iterator<Item = (u64, &RoundEntry)> + use<'_> {
        let all = self
            .by_head
            .range((head.clone(), 0)..=(head.clone(), u64::MAX));
        all.rev()
            .filter_map(|(_, step)| Some((*step, self.rounds.get(step)?)))
    }
}

/// Keeps a round registered. When it is dropped, the next round on its keys begins.
pub(super) struct OpenRound<'a> {
    rounds: &'a OpenRounds,
    step: u64,
}

impl OpenRounds {
    /// Lets tasks join a step on `heads`. Without `takes_new_keys`, they may name no other key.
    pub(super) fn open(
        &self,
        step: u64,
        class: Option<RoundClass>,
        heads: BTreeSet<Bytes>,
        takes_new_keys: bool,
    ) -> OpenRound<'_> {
        let mut open = self.0.lock();
        open.by_head
            .extend(heads.iter().map(|head| (head.clone(), step)));
        let entry = RoundEntry {
            class,
            heads,
            takes_new_keys,
            has_unrelated_task: false,
            has_begun: false,
            runs_alone: class.is_none(),
            waiting: Vec::new(),
            tasks: 0,
            bytes: 0,
            enough: None,
            running: Ongoing::new(),
        };
        open.rounds.insert(step, entry);
        OpenRound { rounds: self, step }
    }

    /// Returns the number of tasks in the latest round on one of these keys.
    pub(super) fn count_tasks_on(&self, heads: &BTreeSet<Bytes>) -> usize {
        let open = self.0.lock();
        heads
            .iter()
            .find_map(|head| open.rounds_on(head).next())
            .map_or(0, |(_, round)| 1 + round.tasks)
    }

    /// Waits until the latest round on one of these keys has ended. Returns false if there is none, or at the deadline.
    pub(super) async fn try_await_round_on(
        &self,
        heads: &BTreeSet<Bytes>,
        deadline: Instant,
    ) -> bool {
        let running = heads
            .iter()
            .find_map(|head| Some(self.0.lock().rounds_on(head).next()?.1.running.end()));
        match running {
            Some(running) => timeout_at(deadline, running.wait()).await.is_ok(),
            None => false,
        }
    }
}

/// Runs a task in an open round. Returns `None` if there is none for it. A round may be waiting for a sick node that the task does
/// not need, so the task leaves it if it is not admitted by `leave_at`.
pub(super) async fn join_open_round(
    across: &CrossNodeRunner,
    (class, gathers): (RoundClass, bool),
    (task, home, heads): (&Task, Region, &BTreeSet<Bytes>),
    leave_at: Instant,
) -> Option<JoinOutcome> {
    let (step, number, mut outcome) = {
        let (mut open, bytes) = (across.open_rounds.0.lock(), bytes_in_round(task));
        let fits = |(_, it): &(u64, &RoundEntry)| {
            it.class == Some(class)
                && it.tasks < MAX_ROUND_COMMANDS
                && it.bytes + bytes <= MAX_ROUND_BYTES
                // A round that holds locks must not wait for another.
                && heads.difference(&it.heads).all(|head| it.takes_new_keys && !(it.has_begun && open.rounds_on(head).next().is_some()))
        };
        let mut related = heads
            .iter()
            .flat_map(|head| open.rounds_on(head).take(MAX_ROUNDS_TRIED))
            .peekable();
        let is_related = related.peek().is_some();
        let (step, _) = if is_related {
            related.find(fits)?
        } else {
            let (step, _) = open.gathering.filter(|_| gathers)?;
            Some((step, open.rounds.get(&step)?))
                .filter(|it| fits(it) && it.1.heads.len() + heads.len() <= MAX_UNRELATED_KEYS)?
        };
        drop(related);
        let are_pipelines = task.is_batch() && open.gathering.is_some_and(|it| it.1);
        let Registry {
            rounds, by_head, ..
        } = &mut *open;
        let (round, (done, outcome)) = (rounds.get_mut(&step)?, oneshot::channel());
        let further = heads
            .iter()
            .filter(|head| round.heads.insert((*head).clone()));
        by_head.extend(further.map(|head| (head.clone(), step)));
        let number = across.consensus.next_step_or_attempt_id();
        (round.tasks, round.bytes) = (round.tasks + 1, round.bytes + bytes);
        round.has_unrelated_task |= !is_related && !are_pipelines;
        round.enough.take_if(|(count, _)| round.tasks >= *count);
        round.waiting.push(JoinedTask {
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
            if let Some(round) = across.open_rounds.0.lock().rounds.get_mut(&step)
                && let Some(at) = round.waiting.iter().position(|it| it.number == number)
            {
                round.waiting.remove(at);
                return Some(JoinOutcome::Excluded);
            }
            outcome.await
        }
    };
    Some(outcome.unwrap_or_else(|_| {
        JoinOutcome::Failed(Box::new(CommandResult::unknown_outcome(
            "this node is stopping",
        )))
    }))
}

impl OpenRound<'_> {
    /// Lets tasks on other keys join that of `task`: those that are ready now, and those that arrive while the last such round runs.
    /// Its participants are syncing their disks, for which this round would have to wait anyway.
    pub(super) async fn gather_unrelated_tasks(&self, two_phase: &TwoPhase, task: &Task) {
        let earlier = {
            let mut open = self.rounds.0.lock();
            if open.round_before(self.step).is_some() {
                return;
            }
            open.gathering = Some((self.step, task.is_batch()));
            let earlier = open.gathered.replace(self.step);
            earlier.and_then(|it| Some(open.rounds.get(&it)?.running.end()))
        };
        if let Some(earlier) = earlier {
            let round_trips = |count| two_phase.participants.round_trips(&two_phase.core, count);
            let most = if task.is_batch() {
                round_trips(1)
            } else {
                round_trips(2).min(GATHER)
            };
            let _ = timeout(most, earlier.wait()).await;
        }
        yield_now().await;
        self.rounds
            .0
            .lock()
            .gathering
            .take_if(|it| it.0 == self.step);
    }

    /// Returns whether a slow key or node would hold up a task that does not need it.
    pub(super) fn has_unrelated_tasks(&self) -> bool {
        let open = self.rounds.0.lock();
        open.rounds
            .get(&self.step)
            .is_some_and(|it| it.has_unrelated_task)
    }

    /// Waits for the rounds on the same keys that are older, or have begun.
    pub(super) async fn await_turn(&self, deadline: Instant) {
        loop {
            let running = {
                let mut open = self.rounds.0.lock();
                match open
                    .round_before(self.step)
                    .filter(|_| Instant::now() < deadline)
                {
                    Some(round) => round.running.end(),
                    None => {
                        open.rounds
                            .entry(self.step)
                            .and_modify(|it| it.has_begun = true);
                        return;
                    }
                }
            };
            let _ = timeout_at(deadline, running.wait()).await;
        }
    }

    /// Waits until `count` tasks have joined. Returns false at the deadline.
    pub(super) async fn try_await_tasks(&self, count: usize, deadline: Instant) -> bool {
        let ((enough, has_enough), count) = (oneshot::channel(), count.min(MAX_ROUND_COMMANDS));
        match self.rounds.0.lock().rounds.get_mut(&self.step) {
            Some(round) if round.tasks < count && Instant::now() < deadline => {
                round.enough = Some((count, enough))
            }
            round => return round.is_some_and(|it| it.tasks >= count),
        }
        timeout_at(deadline, has_enough).await.is_ok()
    }

    /// Calls `look` with the tasks that wait to be admitted.
    pub(super) fn with_waiting<T>(&self, look: impl FnOnce(&[JoinedTask]) -> T) -> T {
        let open = self.rounds.0.lock();
        look(open.rounds.get(&self.step).map_or(&[], |it| &it.waiting))
    }

    /// Returns the waiting tasks in order of arrival, if there are at least `fewest`. They can no longer leave.
    pub(super) fn admit(&self, fewest: usize) -> Vec<JoinedTask> {
        let mut open = self.rounds.0.lock();
        let round = open
            .rounds
            .get_mut(&self.step)
            .filter(|it| it.waiting.len() >= fewest);
        round.map_or_else(Vec::new, |it| std::mem::take(&mut it.waiting))
    }

    /// Sends the waiting tasks, and later ones, to the next round.
    pub(super) fn close(&self) {
        if let Some(round) = self.rounds.0.lock().rounds.get_mut(&self.step) {
            round.class = None;
            round
                .waiting
                .drain(..)
                .for_each(|it| it.end(JoinOutcome::Missed));
        }
    }
}

impl Drop for OpenRound<'_> {
    fn drop(&mut self) {
        let mut open = self.rounds.0.lock();
        if let Some(RoundEntry { heads, waiting, .. }) = open.rounds.remove(&self.step) {
            for head in heads {
                open.by_head.remove(&(head, self.step));
            }
            waiting
                .into_iter()
                .for_each(|it| it.end(JoinOutcome::Dismissed));
        }
    }
}
