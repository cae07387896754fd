//! Commands that are large, and those that come for a region while large work holds it.

use std::sync::Arc;

use bytes::Bytes;

use super::{Coordinator, Finished, Started, Task};
use crate::base::id::Region;
use crate::commands::CommandError;
use crate::commands::core::spec::{Flags, Group};
use crate::env::blocking;
use crate::replica::Prepared;

/// Merely walking over so many arguments, or items of a reply, takes a thread long enough for others to notice.
pub const MANY_ARGUMENTS: usize = 4_096;

impl Coordinator {
    /// Waits without a thread while long work holds a region. A slow script has its own answer for those who wait.
    pub async fn await_region(&self, region: Region) {
        let long_work = self.replica.long_work();
        while long_work.holds(region) && self.scripts.running.holding(region).is_none() {
            long_work.wait(region).await;
        }
    }

    /// Whether a command has large arguments that it will store, and that have no blobs yet.
    pub(super) fn needs_preparing(&self, task: &Task) -> bool {
        let pages = self.replica.pages();
        task.args.iter().any(|arg| pages.needs_preparing(arg))
            && task.spec.flags.has(Flags::WRITE)
            && matches!(
                task.spec.group,
                Group::String | Group::Hash | Group::List | Group::Dynamo
            )
    }

    /// Writes those blobs before the command takes its region's lock.
    pub(super) fn start_prepared(self: &Arc<Self>, region: Region, task: Task) -> Started {
        let this = self.clone();
        Started::Later(Box::pin(async move {
            let (pages, under_way) = (this.replica.pages().clone(), this.progress.begin(region));
            let large = task.args.iter().filter(|arg| pages.needs_preparing(arg));
            let large: Vec<Bytes> = large.cloned().collect();
            let prepare = move || large.into_iter().map(|arg| pages.prepare(arg)).collect();
            let prepared: Vec<Prepared> = match blocking(&*this.env, prepare).await {
                Some(Ok(prepared)) => prepared,
                Some(Err(fault)) => return CommandError::Fault(fault).into_reply().into(),
                None => return Finished::not_done("this node is stopping"),
            };
            drop(under_way);
            let finished = this.run_streamed(task).await;
            this.drop_aside(prepared);
            finished
        }))
    }

    /// Drops something large off the threads that serve sockets.
    pub(super) fn drop_aside(&self, large: impl Send + 'static) {
        drop(self.env.block(Box::new(move || drop(large))));
    }
}
