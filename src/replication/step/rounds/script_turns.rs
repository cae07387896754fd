//! Keeps scripts from starving a coordinator: it must still answer its peers, or they would replace it. See rule 25 (leadership).
//!
//! A script that is known to be quick shares rounds with other commands. Any other runs in a round of its own, and takes a thread
//! if it proves slow, so only a few of those run at once.

use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Duration, timeout};
use xxhash_rust::xxh3::xxh3_64;

use crate::shared::script_call;
use crate::{Replicator, Task};
use redynamo_base::id::Region;
use redynamo_base::timeouts::replication::{LIVENESS_CHECK, ROUND_SLICE, SHARED_SCRIPT};
use redynamo_commands::Answer;
use redynamo_resp::Reply;

/// The most scripts that run at once without being known as quick.
const MAX_CONCURRENT_SLOW_SCRIPTS: usize = 4;
/// The number of scripts that are remembered as quick.
const MAX_QUICK_SCRIPTS: usize = 1_024;

pub(crate) struct SlowScriptLimiter {
    /// Hashes of the scripts whose last run on this node was quick. If a script that never ends shared a round, the other
    /// commands would hang instead of getting a `BUSY` error. The lowest bit is flipped if the run only fitted a round's slice.
    quick: Vec<AtomicU64>,
    turns: Semaphore,
}

impl Default for SlowScriptLimiter {
    fn default() -> SlowScriptLimiter {
        SlowScriptLimiter {
            quick: (0..MAX_QUICK_SCRIPTS).map(|_| AtomicU64::new(0)).collect(),
            turns: Semaphore::new(MAX_CONCURRENT_SLOW_SCRIPTS),
        }
    }
}

impl SlowScriptLimiter {
    /// Returns the cache slot and the hash of each script that a task calls outside a transaction.
    fn slots_and_hashes(&self, task: &Task) -> impl Iterator<Item = (&AtomicU64, u64)> {
        let calls =
            (task.is_script() || task.is_batch() && task.has_script()).then(|| task.script_calls());
        calls.into_iter().flatten().map(|call| {
            let hash = xxh3_64(&script_call::function_name_or_sha(&call));
            (&self.quick[hash as usize % MAX_QUICK_SCRIPTS], hash)
        })
    }

    /// Returns whether a task may share a round: it has no script, or only quick ones.
    pub(crate) fn is_fast_enough_to_batch(&self, task: &Task) -> bool {
        !task.has_script()
            || self
                .slots_and_hashes(task)
                .all(|(place, hash)| place.load(Ordering::Relaxed) == hash)
    }

    /// Like [`Self::is_fast_enough_to_batch`], for a round across coordinators, where running alone costs many round trips.
    pub(crate) fn fits_in_round_slice(&self, task: &Task) -> bool {
        self.slots_and_hashes(task)
            .all(|(place, hash)| place.load(Ordering::Relaxed) | 1 == hash | 1)
    }

    /// Records that a task ran to its end, and how long that `took`. The scripts of a batch share its time.
    pub(crate) fn record_duration(&self, task: &Task, answer: &Answer, took: Duration) {
        let scripts = match answer {
            Ok(Reply::Array(replies)) if task.is_batch() => task
                .calls()
                .take(replies.len())
                .filter(|it| script_call::is_eval(it.1.spec))
                .count(),
            _ => 1,
        };
        for (place, hash) in self.slots_and_hashes(task).take(scripts) {
            let entry = hash ^ u64::from(took / scripts as u32 > SHARED_SCRIPT);
            place.store(
                if took <= ROUND_SLICE { entry } else { 0 },
                Ordering::Relaxed,
            );
        }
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
