//! Retries a command on another owner if it reads damaged data on its coordinator.
//!
//! Only a command that had no effect is forwarded. Its hop count exceeds [`MAX_HOPS`] on arrival, so the receiver runs it and
//! never sends it back.

use std::sync::Arc;

use super::Router;
use crate::shared::inbox::{LocalTry, failed_as_unavailable, may_need_other_owner};
use crate::{CommandResult, MAX_HOPS, StartedCommand, Task};
use redynamo_base::id::Region;
use redynamo_cluster::ClusterView;
use redynamo_commands::core::spec::Handler;
use redynamo_resp::Reply;

/// Returns whether another owner may run a task in place of this node. A pipeline's batch is instead run again in parts.
#[inline]
fn may_detour(view: &ClusterView, region: Region, task: &Task) -> bool {
    !view.is_sole_replica(region) && !task.is_batch() && task.hops <= MAX_HOPS
}

impl Router {
    /// Starts a command locally, and retries it on another owner if it reads damaged data.
    #[inline]
    pub(super) fn start_with_retry_on_corruption(
        self: &Arc<Self>,
        view: &ClusterView,
        region: Region,
        task: Task,
        start: impl FnOnce(Task) -> StartedCommand,
    ) -> StartedCommand {
        if !may_detour(view, region, &task) {
            return start(task);
        }
        let tried = LocalTry {
            region,
            task: task.clone(),
            failed_reads: self.replica.known_damage().failed_reads(),
        };
        match start(task) {
            StartedCommand::Done(finished) => self.retry_on_corruption(tried, finished),
            StartedCommand::Later(later) => {
                let this = self.clone();
                StartedCommand::Later(Box::pin(async move {
                    let started = this.retry_on_corruption(tried, later.await);
                    this.await_finished(started).await
                }))
            }
            evaluated => evaluated,
        }
    }

    /// Retries a command that has `finished` here on another owner, if it has read damaged data.
    #[inline]
    pub(super) fn retry_on_corruption(
        self: &Arc<Self>,
        tried: LocalTry,
        finished: CommandResult,
    ) -> StartedCommand {
        if !may_need_other_owner(&finished)
            || !may_detour(&self.view.load(), tried.region, &tried.task)
        {
            return StartedCommand::Done(finished);
        }
        if !self.has_read_damaged_data(&tried, &finished) {
            return StartedCommand::Done(self.add_failover_to_streamed_reply(tried, finished));
        }
        let retry = self.clone().retry_on_other_owners(tried);
        StartedCommand::Later(Box::pin(async move { retry.await.unwrap_or(finished) }))
    }

    fn has_read_damaged_data(&self, retry: &LocalTry, finished: &CommandResult) -> bool {
        failed_as_unavailable(finished)
            && self.replica.known_damage().failed_reads() != retry.failed_reads
    }

    /// Lets a streamed reply resume from another owner. Its rows are read while it is sent, so damage may show only then.
    fn add_failover_to_streamed_reply(
        self: &Arc<Self>,
        mut detour: LocalTry,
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
        LocalTry { region, task, .. }: LocalTry,
    ) -> Option<CommandResult> {
        let peers = self.view.load().live_joint_peers(region);
        for peer in peers {
            let task = Task {
                hops: MAX_HOPS,
                ..task.clone()
            };
            let finished = self
                .send_to_coordinator(region, &task, Some(peer), None)
                .await;
            if !failed_as_unavailable(&finished) {
                return Some(finished);
            }
        }
        None
    }
}
