//! The state of one try at a step across coordinators, which all its stages share.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use tokio::time::Instant;

use super::CrossNodeRunner;
use super::dot_supply::DotSupply;
use super::lock_plan::LockPlan;
use super::open_rounds::{JoinOutcome, JoinedTask, OpenRound};
use super::without_locks::UnlockedSnapshot;
use crate::shared::effects::PendingEffects;
use crate::shared::progress::ProgressGuard;
use crate::step::entry;
use crate::step::locks::{KeyLockMode, MAX_ROUND_BYTES};
use crate::step::predictions::footprints::ExpectedTasks;
use crate::step::predictions::kept_rows::KeptKey;
use crate::step::two_phase::runner::{CrossNodeStepError, TwoPhaseCommit};
use crate::{CommandResult, Task};
use redynamo_base::id::Region;
use redynamo_model::RegionChanges;
use redynamo_model::RowKey;
use redynamo_replica::ROW_BYTES;

/// The state of one attempt to lock, evaluate and commit a step. A retry starts with a new `CrossNodeStep`.
pub(super) struct CrossNodeStep<'a> {
    pub(super) across: &'a Arc<CrossNodeRunner>,
    pub(super) task: &'a Task,
    pub(super) home: Region,
    pub(super) plan: &'a mut LockPlan,
    pub(super) runner: TwoPhaseCommit<'a>,
    pub(super) round: Option<OpenRound<'a>>,
    /// The tasks that run after `task`.
    pub(super) joined: Vec<JoinedTask>,
    /// The effects of each task.
    pub(super) noted: Vec<PendingEffects>,
    pub(super) dots: DotSupply,
    /// The head rows of the keys that round after round uses.
    pub(super) hot: Vec<Bytes>,
    /// Set if the round closely follows another on those keys.
    pub(super) expected: Option<ExpectedTasks>,
    /// Set for a read that takes no locks.
    pub(super) snapshot: Option<UnlockedSnapshot>,
    /// What `TIME` returns in the step's scripts.
    pub(super) script_time_ms: u64,
}

pub(super) fn outcome_after_failure(error: &CrossNodeStepError) -> JoinOutcome {
    match error {
        CrossNodeStepError::With(it) if it.outcome.may_be_done() => JoinOutcome::Failed(it.clone()),
        _ => JoinOutcome::Dismissed,
    }
}

impl<'a> CrossNodeStep<'a> {
    pub(super) fn new(
        across: &'a Arc<CrossNodeRunner>,
        home: Region,
        task: &'a Task,
        plan: &'a mut LockPlan,
    ) -> Self {
        let runner = TwoPhaseCommit::new(&across.two_phase, task.quorum);
        let locks_single_keys = plan.databases.is_empty();
        let reserves_early = locks_single_keys
            && plan.mode == KeyLockMode::Exclusive
            && entry::bytes_in_round(task) <= MAX_ROUND_BYTES;
        CrossNodeStep {
            dots: if reserves_early {
                DotSupply::Guessed
            } else {
                DotSupply::Unconfirmed
            },
            hot: Vec::new(),
            snapshot: UnlockedSnapshot::begin(&across.consensus, task, plan)
                .filter(|_| locks_single_keys),
            script_time_ms: 0,
            round: None,
            expected: None,
            across,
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

    /// Lets participants find out whether a script keeps them waiting.
    pub(super) fn set_evaluating(&self, is_evaluating: bool) {
        if self.tasks().any(Task::has_script) {
            let since = is_evaluating.then(Instant::now);
            let running = &self.across.two_phase.running;
            running.set_evaluating(self.runner.number, since);
        }
    }

    pub(super) fn dismiss_joined_from(&mut self, first: usize) {
        self.joined
            .drain(first..)
            .for_each(|it| it.end(JoinOutcome::Dismissed));
    }

    pub(super) fn discard_effects(&mut self) {
        self.noted
            .drain(..)
            .for_each(|mut it| self.across.rounds.evaluator.discard_effects(&mut it));
    }

    pub(super) fn extend_timeouts_if_large(&self) -> Option<ProgressGuard> {
        let rows = self.task.args.len() + self.runner.rows.bytes / ROW_BYTES.min(128);
        self.across
            .replica
            .long_work_registry()
            .reaches_long_work_threshold(rows)
            .then(|| self.across.core.begin_large_operation(self.home))
    }

    /// Returns whether the step locks single keys, and not whole databases.
    pub(super) fn locks_single_keys(&self) -> bool {
        self.plan.databases.is_empty()
    }

    /// `changes` must have committed: the dots of a step that was never proposed are issued again, for other values.
    pub(super) fn keep_hot_rows(&mut self, changes: &BTreeMap<Region, RegionChanges>) {
        let replica = &self.across.replica;
        for head in &self.hot {
            let changed =
                RowKey::region_of(head, replica.partitions()).and_then(|it| changes.get(&it));
            if let Some(rows) = self.runner.rows.take_key(head)
                && let Some(kept) =
                    KeptKey::after_step(replica, head, rows, changed.map_or(&[], |it| &it.0))
            {
                self.across.predictions.kept_keys.put(head, kept);
            }
        }
    }
}

impl Drop for CrossNodeStep<'_> {
    fn drop(&mut self) {
        self.keep_hot_rows(&Default::default());
        self.discard_effects();
    }
}
