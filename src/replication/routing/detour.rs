//! Retries a command on another owner if it reads damaged data on its coordinator.
//!
//! Only a command that had no effect is forwarded. Its hop count exceeds [`MAX_HOPS`] on arrival, so the receiver runs it and
//! never sends it back.

use std::sync::Arc;

use super::Router;
use crate::base::id::Region;
use crate::commands::core::outcome::{CommandOutcome, Obstacle};
use crate::commands::core::spec::Handler;
use crate::replication::{Finished, MAX_HOPS, Started, Task};
use crate::resp::Reply;

/// The state needed to retry a command on another owner.
struct Detour {
    region: Region,
    task: Task,
    /// The number of reads that had failed on damaged data when the command started, for detecting new failures while it runs.
    failed_reads: u64,
}

impl Router {
    /// Starts a command locally, and retries it on another owner if it reads damaged data.
    pub(super) fn with_detour(
        self: &Arc<Self>,
        region: Region,
        task: Task,
        start: impl FnOnce(Task) -> Started,
    ) -> Started {
        let failed_reads = self.replica.damage().failed_reads();
        let detour = Detour {
            region,
            task: task.clone(),
            failed_reads,
        };
        let here = match start(task) {
            Started::Done(finished) if !self.has_met_damage(&detour, &finished) => {
                return Started::Done(self.resumable(detour, finished));
            }
            Started::Done(failed) => Box::pin(std::future::ready(failed)),
            Started::Later(later) => later,
            evaluated => return evaluated,
        };
        let this = self.clone();
        Started::Later(Box::pin(async move {
            let finished = here.await;
            if this.has_met_damage(&detour, &finished) {
                Box::pin(this.take(detour)).await.unwrap_or(finished)
            } else {
                this.resumable(detour, finished)
            }
        }))
    }

    fn has_met_damage(&self, detour: &Detour, finished: &Finished) -> bool {
        is_unserved(finished) && self.replica.damage().failed_reads() != detour.failed_reads
    }

    /// Lets a streamed reply resume from another owner. Its rows are read while it is sent, so damage may show only then.
    fn resumable(self: &Arc<Self>, mut detour: Detour, finished: Finished) -> Finished {
        if let (Reply::Long(long), Handler::Read(_)) = (&finished.reply, &detour.task.spec.run) {
            detour.task.until_ms = None;
            // The coordinator may store the reply that owns this future, so a strong reference would form a cycle.
            let this = Arc::downgrade(self);
            long.resume_from(Box::pin(async move {
                Some(Box::pin(this.upgrade()?.take(detour)).await?.reply)
            }));
        }
        finished
    }

    /// Tries the command on each other live owner until one serves it.
    async fn take(self: Arc<Self>, Detour { region, task, .. }: Detour) -> Option<Finished> {
        let peers = self.view.load().live_holders(region);
        for peer in peers {
            let task = Task {
                hops: MAX_HOPS,
                ..task.clone()
            };
            let finished = self.send(region, &task, Some(peer)).await;
            if !is_unserved(&finished) {
                return Some(finished);
            }
        }
        None
    }
}

fn is_unserved(finished: &Finished) -> bool {
    matches!(
        finished.outcome,
        CommandOutcome::NotDone(Obstacle::Unavailable | Obstacle::NoReplicas)
    )
}
