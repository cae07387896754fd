//! How long each script took when it last ran on this node.
//!
//! A script is judged by its thread's CPU time. On a busy host any script is preempted now and then, and if that made it slow, all
//! its waiting calls would get a round each, just when rounds are needed most.

use std::cell::Cell;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

use redynamo_base::timeouts::replication::{ROUND_SLICE, SCRIPT_CPU_READING, SHARED_SCRIPT};
use redynamo_peer::env::Env;

/// The number of scripts that are remembered.
const MAX_SCRIPTS: usize = 1_024;

/// The hashes of the scripts whose last run fitted a round's slice. The lowest bit is flipped unless it was also quick.
pub(crate) struct ScriptSpeeds(Vec<AtomicU64>);

impl Default for ScriptSpeeds {
    fn default() -> Self {
        ScriptSpeeds((0..MAX_SCRIPTS).map(|_| AtomicU64::new(0)).collect())
    }
}

impl ScriptSpeeds {
    fn slot_and_hash(&self, name: &[u8]) -> (&AtomicU64, u64) {
        let hash = xxh3_64(name);
        (&self.0[hash as usize % MAX_SCRIPTS], hash)
    }

    pub(crate) fn is_quick(&self, name: &[u8]) -> bool {
        let (slot, hash) = self.slot_and_hash(name);
        slot.load(Ordering::Relaxed) == hash
    }

    pub(crate) fn fits_in_round_slice(&self, name: &[u8]) -> bool {
        let (slot, hash) = self.slot_and_hash(name);
        slot.load(Ordering::Relaxed) | 1 == hash | 1
    }

    pub(super) fn record(&self, name: &[u8], took: Duration) {
        let (slot, hash) = self.slot_and_hash(name);
        let entry = match took {
            _ if took > ROUND_SLICE => 0,
            _ => hash ^ u64::from(took > SHARED_SCRIPT),
        };
        // A store would take the slot from the caches of all other cores.
        if slot.load(Ordering::Relaxed) != entry {
            slot.store(entry, Ordering::Relaxed);
        }
    }
}

/// Measures the CPU time of a run, too low by at most [`SCRIPT_CPU_READING`].
pub(super) struct CpuStopwatch(Duration);

impl CpuStopwatch {
    /// Scripts that start in quick succession share one reading of the clock. The thread is taken to have run since.
    pub(super) fn start(env: &dyn Env, now: Instant) -> CpuStopwatch {
        thread_local! {
            static READING: Cell<Option<(Instant, Duration)>> = const { Cell::new(None) };
        }
        let recent = READING.get().and_then(|(at, used)| {
            let age = now.checked_duration_since(at)?;
            (age < SCRIPT_CPU_READING).then_some(used + age)
        });
        CpuStopwatch(recent.unwrap_or_else(|| {
            let used = env.thread_cpu_time();
            READING.set(Some((now, used)));
            used
        }))
    }

    pub(super) fn elapsed(&self, env: &dyn Env) -> Duration {
        env.thread_cpu_time().saturating_sub(self.0)
    }
}
