//! A command that waits in the lock queue, and how it leaves its round.

use tokio::time::Instant;

use crate::shared::inbox::{LocalTry, ReturnAddress, TaskOutcome, may_need_other_owner};
use crate::shared::load::LoadGuard;
use crate::shared::task::KeyIds;
use crate::shared::trace::Trace;
use crate::shared::wrote::WrittenPartitions;
use crate::{StartedCommand, Task};
use redynamo_base::id::{Db, Partition, Region, Term};
use redynamo_commands::core::session::Quorum;

/// A command that waits for its round.
pub(crate) struct QueuedTask {
    pub(crate) task: Task,
    pub(crate) home: Region,
    /// The command's declared keys, plus those discovered during evaluation.
    pub(crate) keys: KeyIds,
    pub(crate) written: WrittenPartitions,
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
    /// See [`LocalTry`].
    pub(crate) failed_reads: u64,
    pub(crate) caller: ReturnAddress,
    pub(crate) _entered: LoadGuard,
}

impl QueuedTask {
    pub(crate) fn notify_caller_task_ran(self, started: StartedCommand) {
        self.caller.deliver(match started {
            StartedCommand::Done(finished) if may_need_other_owner(&finished) => {
                let tried = LocalTry {
                    task: self.task,
                    region: self.home,
                    failed_reads: self.failed_reads,
                };
                TaskOutcome::RanHere(Box::new(tried), finished)
            }
            started => TaskOutcome::Ran(started),
        });
    }

    pub(crate) fn return_for_rerouting(self) {
        let displaced = TaskOutcome::Displaced(Box::new(self.task), self.began);
        self.caller.deliver(displaced);
    }

    pub(crate) fn may_run_under(&self, term: Term) -> bool {
        self.task
            .options
            .attempt
            .is_none_or(|attempt| attempt.term == term)
    }
}
