//! Commands that are large, and those that come for keys that long work holds.

use std::sync::Arc;

use bytes::Bytes;

use super::scripts::{script, transaction};
use super::{Coordinator, Finished, Started, Task};
use crate::base::id::Region;
use crate::commands::CommandError;
use crate::commands::core::spec::{Flags, Group};
use crate::env::blocking;
use crate::model::KeySet;
use crate::replica::{Length, Prepared, ROW_BYTES};
use crate::ring::Token;

/// Merely walking over so many arguments, or items of a reply, takes a thread long enough for others to notice.
pub const MANY_ARGUMENTS: usize = 4_096;

impl Coordinator {
    /// Waits without a thread while long work holds some of these keys. A slow script has its own answer for those who wait.
    pub async fn await_keys(&self, region: Region, keys: impl FnOnce() -> KeySet) {
        let long_work = self.replica.long_work();
        if !long_work.holds(region, KeySet::all) {
            return;
        }
        let keys = keys();
        while long_work.wait(region, &keys).await && self.scripts.running.holding(region).is_none()
        {
        }
    }

    /// The keys that a command names; all if it names none.
    pub(super) fn key_set(&self, task: &Task) -> KeySet {
        let keys: KeySet = self.keys_of(task).map(|key| Token::of(key)).collect();
        if keys == KeySet::default() {
            KeySet::all()
        } else {
            keys
        }
    }

    /// What is known of a command's length beforehand. A script holds its region, since others are told BUSY by that.
    #[inline]
    pub(super) fn length_of(&self, task: &Task) -> Length {
        let bytes: usize = task.args.iter().map(Bytes::len).sum();
        if script::is(task.spec) || transaction::has_scripts(task) {
            Length::Any
        } else if self
            .replica
            .long_work()
            .is_long(task.args.len() + bytes / ROW_BYTES)
        {
            Length::Long
        } else {
            Length::Unknown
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
                Some(Err(fault)) => return CommandError::Fault(fault).into(),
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
