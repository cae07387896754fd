//! A command that waits in the lock queue, and how it leaves its round.

use smallvec::SmallVec;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::shared::load::LoadGuard;
use crate::shared::trace::Trace;
use crate::{StartedCommand, Task};
use redynamo_base::id::{Db, Partition, Region, Term};
use redynamo_commands::core::session::Quorum;
use redynamo_model::intent::KeyId;

pub type KeyIds = SmallVec<[KeyId; 2]>;

/// A command that waits for its round.
pub(crate) struct QueuedTask {
    pub(crate) task: Task,
    pub(crate) home: Region,
    /// The command's declared keys, plus those discovered during evaluation.
    pub(crate) keys: KeyIds,
    /// Commands may share a round only if these values are equal. `None` if the command must run alone.
    pub(crate) class: Option<(Db, Partition, Quorum, bool)>,
    pub(crate) has_script: bool,
    pub(crate) needs_stored_rows: bool,
    pub(crate) bytes: usize,
    pub(crate) began: Instant,
    /// Whether the deadline was checked when the keys were locked. A later read waits for those locks, so the command may then
    /// wait for its turn as long as it takes.
    pub(crate) is_in_time: bool,
    pub(crate) trace: Option<Trace>,
    pub(crate) done: oneshot::Sender<QueuedTaskOutcome>,
    pub(crate) _entered: LoadGuard,
}

/// How a command has left its round.
pub(crate) enum QueuedTaskOutcome {
    Ran(StartedCommand),
    /// The task, which was submitted at this time, had no effect and must be routed again.
    Displaced(Box<Task>, Instant),
}

impl QueuedTask {
    pub(crate) fn notify_caller_task_ran(self, started: StartedCommand) {
        drop(self.done.send(QueuedTaskOutcome::Ran(started)));
    }

    pub(crate) fn return_for_rerouting(self) {
        drop(self.done.send(QueuedTaskOutcome::Displaced(
            Box::new(self.task),
            self.began,
        )));
    }

    pub(crate) fn may_run_under(&self, term: Term) -> bool {
        self.task
            .step_options()
            .attempt
            .is_none_or(|attempt| attempt.term == term)
    }
}
