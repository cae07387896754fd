//! Keeps scripts from starving a coordinator: it must still answer its peers, or they would replace it. See rule 25 (leadership).
//!
//! A script that is [known to be quick](crate::shared::script_speeds) shares rounds with other commands. Any other runs in a round
//! of its own, and takes a thread if it proves slow, so only a few of those run at once.

use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;

use crate::shared::running_scripts::RunningScripts;
use crate::shared::script_call;
use crate::{Replicator, Task};
use redynamo_base::id::Region;
use redynamo_base::timeouts::replication::LIVENESS_CHECK;

/// The most scripts that run at once without being known as quick.
const MAX_CONCURRENT_SLOW_SCRIPTS: usize = 4;

pub(crate) struct SlowScriptLimiter {
    turns: Semaphore,
    running: RunningScripts,
}

impl SlowScriptLimiter {
    pub(crate) fn new(running: RunningScripts) -> SlowScriptLimiter {
        SlowScriptLimiter {
            turns: Semaphore::new(MAX_CONCURRENT_SLOW_SCRIPTS),
            running,
        }
    }

    /// Returns whether a task may share a round: it has no script, or only quick ones. If a script that never ends shared a round,
    /// the other commands would hang instead of getting a `BUSY` error. A script stops being quick while its first slow run lasts.
    /// By the end of that run, any number of others could have begun without a permit.
    pub(crate) fn is_fast_enough_to_batch(&self, task: &Task) -> bool {
        !task.has_script()
            || script_names(task).all(|name| {
                self.running.speeds().is_quick(name) && !self.running.has_slow_run(name)
            })
    }

    /// Like [`Self::is_fast_enough_to_batch`], for a round across coordinators, where running alone costs many round trips.
    pub(crate) fn fits_in_round_slice(&self, task: &Task) -> bool {
        script_names(task).all(|name| self.running.speeds().fits_in_round_slice(name))
    }

    /// Waits until another slow script may run. Reports progress in `home` meanwhile, so that the node that forwarded the script
    /// keeps waiting, and does not ask for a new term.
    pub(super) async fn acquire_permit(
        &self,
        core: &Replicator,
        home: Region,
    ) -> Option<SemaphorePermit<'_>> {
        let mut turn = std::pin::pin!(self.turns.acquire());
        loop {
            match timeout(LIVENESS_CHECK.of(core.timeout), &mut turn).await {
                Ok(turn) => return turn.ok(),
                Err(_) => core.progress.record_local_progress(home),
            }
        }
    }
}

/// Returns the name of each script that a task calls outside a transaction.
fn script_names(task: &Task) -> impl Iterator<Item = &[u8]> {
    let calls =
        (task.is_script() || task.is_batch() && task.has_script()).then(|| task.script_calls());
    calls
        .into_iter()
        .flatten()
        .map(|call| script_call::name_in(call.args))
}
