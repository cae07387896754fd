//! Support for large commands, and for commands whose keys a long-running command holds.

use std::sync::Arc;

use bytes::Bytes;

use crate::base::id::Region;
use crate::commands::CommandError;
use crate::commands::core::spec::{Flags, Group};
use crate::env::blocking;
use crate::model::KeySet;
use crate::replica::{Length, Prepared, ROW_BYTES, Replica};
use crate::replication::scripts::{script, transaction};
use crate::replication::{Coordinator, Finished, Started, Task};
use crate::ring::Token;

/// The number of arguments or reply elements at which merely iterating over them delays other clients of the thread.
pub(crate) const MANY_ARGUMENTS: usize = 4_096;

impl Task {
    /// Returns the keys that the command names, or all keys if it names none.
    pub(in crate::replication) fn key_set(&self) -> KeySet {
        let keys: KeySet = self.call().keys().map(|key| Token::of(key)).collect();
        if keys == KeySet::default() {
            KeySet::all()
        } else {
            keys
        }
    }

    /// Predicts whether the command will take so long that it should reserve its keys and release its region's lock. Scripts
    /// always keep the lock, because other clients get `BUSY` only while a script holds it.
    #[inline]
    pub(in crate::replication) fn length(&self, replica: &Replica) -> Length {
        let bytes: usize = self.args.iter().map(Bytes::len).sum();
        if script::is(self.spec) || transaction::has_scripts(self) {
            Length::Any
        } else if replica
            .long_work()
            .is_long(self.args.len() + bytes / ROW_BYTES)
        {
            Length::Long
        } else {
            Length::Unknown
        }
    }

    /// Returns whether the command stores large arguments that must first be written to blob files.
    pub(in crate::replication) fn needs_preparing(&self, replica: &Replica) -> bool {
        let pages = replica.pages();
        self.args.iter().any(|arg| pages.needs_preparing(arg))
            && self.spec.flags.has(Flags::WRITE)
            && matches!(
                self.spec.group,
                Group::String | Group::Hash | Group::List | Group::Dynamo
            )
    }
}

/// Writes a command's large arguments to blob files before the command takes its region's lock, and then runs it.
pub(crate) fn start_prepared(
    coordinator: &Arc<Coordinator>,
    region: Region,
    task: Task,
) -> Started {
    let coordinator = coordinator.clone();
    Started::Later(Box::pin(async move {
        let (pages, in_progress) = (
            coordinator.replica.pages().clone(),
            coordinator.progress.begin(region),
        );
        let large = task.args.iter().filter(|arg| pages.needs_preparing(arg));
        let large: Vec<Bytes> = large.cloned().collect();
        let prepare = move || large.into_iter().map(|arg| pages.prepare(arg)).collect();
        let prepared: Vec<Prepared> = match blocking(&*coordinator.env, prepare).await {
            Some(Ok(prepared)) => prepared,
            Some(Err(fault)) => return CommandError::Fault(fault).into(),
            None => return Finished::not_done("this node is stopping"),
        };
        drop(in_progress);
        let finished = coordinator.run_streamed(task).await;
        coordinator.env.drop_aside(prepared);
        finished
    }))
}
