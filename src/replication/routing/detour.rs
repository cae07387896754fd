//! Retries a command on another owner if it reads damaged data on its coordinator.
//!
//! Only a command that had no effect is forwarded. Its hop count exceeds [`MAX_HOPS`] on arrival, so the receiver runs it and
//! never sends it back.

use std::sync::Arc;

use super::Router;
use crate::{CommandResult, MAX_HOPS, StartedCommand, Task};
use redynamo_base::id::Region;
use redynamo_commands::core::outcome::{CommandOutcome, Obstacle};
use redynamo_commands::core::spec::Handler;
use redynamo_resp::Reply;

/// The state needed to retry a command on another owner.
struct DamagedReadRetry {
    region: Region,
    task: Task,
    /// The number of reads that had failed on damaged data when the command started, for detecting new failures while it runs.
    failed_reads: u64,
}

impl Router {
    /// Starts a command locally, and retries it on another owner if it reads damaged data.
    pub(super) fn start_with_retry_on_corruption(
        self: &Arc<Self>,
        region: Region,
        task: Task,
        start: impl FnOnce(Task) -> StartedCommand,
    ) -> StartedCommand {
        let failed_reads = self.replica.known_damage().failed_reads();
        let detour = DamagedReadRetry {
            region,
            task: task.clone(),
            failed_reads,
        };
        let here = match start(task) {
            StartedCommand::Done(finished) if !self.has_read_damaged_data(&detour, &finished) => {
                return StartedCommand::Done(self.add_failover_to_streamed_reply(detour, finished));
            }
            StartedCommand::Done(failed) => Box::pin(std::future::ready(failed)),
            StartedCommand::Later(later) => later,
            evaluated => return evaluated,
        };
        let this = self.clone();
        StartedCommand::Later(Box::pin(async move {
            let finished = here.await;
            if this.has_read_damaged_data(&detour, &finished) {
                Box::pin(this.retry_on_other_owners(detour))
                    .await
                    .unwrap_or(finished)
            } else {
                this.add_failover_to_streamed_reply(detour, finished)
            }
        }))
    }

    fn has_read_damaged_data(&self, retry: &DamagedReadRetry, finished: &CommandResult) -> bool {
        failed_as_unavailable(finished)
            && self.replica.known_damage().failed_reads() != retry.failed_reads
    }

    /// Lets a streamed reply resume from another owner. Its rows are read while it is sent, so damage may show only then.
    fn add_failover_to_streamed_reply(
        self: &Arc<Self>,
        mut detour: DamagedReadRetry,
        finished: CommandResult,
    ) -> CommandResult {
        if let (Reply::Long(long), Handler::Read(_)) = (&finished.reply, &detour.task.spec.run) {
            detour.task.until_ms = None;
            // The coordinator may store the reply that owns this future, so a strong reference would form a cycle.
            let this = Arc::downgrade(self);
            long.resume_from(Box::pin(async move {
                let retry = Box::pin(this.upgrade()?.retry_on_other_owners(detour));
                Some(retry.await?.reply)
            }));
        }
        finished
    }

    /// Tries the command on each other live owner until one serves it.
    async fn retry_on_other_owners(
        self: Arc<Self>,
        DamagedReadRetry { region, task, .. }: DamagedReadRetry,
    ) -> Option<CommandResult> {
        let peers = self.view.load().live_joint_peers(region);
        for peer in peers {
            let task = Task {
                hops: MAX_HOPS,
                ..task.clone()
            };
            let finished = self.send_to_coordinator(region, &task, Some(peer)).await;
            if !failed_as_unavailable(&finished) {
                return Some(finished);
            }
        }
        None
    }
}

fn failed_as_unavailable(finished: &CommandResult) -> bool {
    matches!(
        finished.outcome,
        CommandOutcome::NotDone(Obstacle::Unavailable | Obstacle::NoReplicas)
    )
}
