//! Tracks running scripts: their duration, whether they have written, and requests to kill them.
//!
//! Most scripts take microseconds, so a script runs on a thread that serves clients, and holds its region's lock. A slow script
//! hands the thread's other tasks to other threads. Commands for its region wait asynchronously, and get `BUSY` after
//! `busy-reply-threshold`. Peer requests for the region's rows are refused, so that peers use other replicas. The script is
//! killed after `script-timeout-ms`.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use smallvec::SmallVec;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use super::progress::{LongOperationTracker, ProgressGuard};
use redynamo_base::id::{Db, Partition, Region};
use redynamo_base::timeouts::replication::SLOW_SCRIPT;
use redynamo_commands::core::outcome::{CommandOutcome, Obstacle};
use redynamo_commands::{Answer, CommandError};
use redynamo_lua::Overseer;
use redynamo_model::Fault;
use redynamo_peer::env::Env;
use redynamo_replica::BusyScriptCheck;
use redynamo_resp::Reply;

const KILLED_ERRORS: [&str; 2] = [
    "Script killed by user with SCRIPT KILL...",
    "Script killed by user with FUNCTION KILL...",
];
const TIMEOUT_ERROR: &str = "Script ended: it ran for longer than script-timeout-ms.";
const UNKILLABLE_ERROR: &str = "UNKILLABLE Sorry the script already executed write commands against the dataset. You can either \
                          wait the script termination or kill the server in a hard way using the SHUTDOWN NOSAVE command.";

pub struct RunningScript {
    began: Instant,
    /// The script's SHA-1, or the function's name.
    pub name: Bytes,
    /// The call's key count, keys and other arguments.
    pub given: Vec<Bytes>,
    is_function: bool,
    /// The regions that the script has locked; none if its commands run separately.
    regions: Mutex<SmallVec<[Region; 8]>>,
    wrote: AtomicBool,
    killed: AtomicBool,
    slow: AtomicBool,
    /// The script's running time, in milliseconds, at which it next hands the other async tasks on its thread to another thread.
    /// The time doubles after each handover.
    aside: AtomicU64,
    /// Reports progress, so that other nodes extend their timeouts for the script and the commands queued behind it.
    in_progress: Mutex<Option<ProgressGuard>>,
    all: Arc<RunningScriptsState>,
    env: Arc<dyn Env>,
}

/// The state shared by a node's running scripts.
#[derive(Default)]
struct RunningScriptsState {
    running: Mutex<Vec<Arc<RunningScript>>>,
    /// The number of running scripts that have been marked as slow.
    slow: AtomicUsize,
    /// The value of `busy-reply-threshold`.
    threshold_ms: AtomicU64,
    /// The value of `script-timeout-ms`.
    timeout_ms: AtomicU64,
    progress: OnceLock<Arc<LongOperationTracker>>,
    /// Notified when a slow script ends, and when the threshold changes.
    changed: Notify,
}

/// The scripts that run on a node.
#[derive(Clone, Default)]
pub struct RunningScripts(Arc<RunningScriptsState>);

/// Keeps a script listed as running until it is dropped.
pub struct RunGuard(pub Arc<RunningScript>);

impl Drop for RunGuard {
    fn drop(&mut self) {
        let all = &self.0.all;
        all.running.lock().retain(|it| !Arc::ptr_eq(it, &self.0));
        if self.0.slow.load(Ordering::Relaxed) {
            all.slow.fetch_sub(1, Ordering::Relaxed);
            self.0.in_progress.lock().take();
            all.changed.notify_waiters();
        }
    }
}

impl RunningScript {
    /// Records that the script has written, after which `SCRIPT KILL` cannot stop it.
    #[inline]
    pub fn note_write(&self) {
        self.wrote.store(true, Ordering::Relaxed);
    }

    /// Updates the list of regions that the script has locked, which tells whether a slow script blocks a request.
    /// `locked_regions` must be the previous list followed by any newly locked regions.
    pub fn record_locked_regions(&self, locked_regions: &[Region]) {
        let mut regions = self.regions.lock();
        let further = locked_regions.get(regions.len()..).unwrap_or_default();
        regions.extend_from_slice(further);
    }

    pub fn duration(&self) -> Duration {
        self.began.elapsed()
    }

    /// Marks the script as slow, and asks the runtime to move this thread's other async tasks to another thread, since the script
    /// blocks them. The move does not always happen, so it is requested again whenever the script's running time has doubled.
    fn mark_slow(&self, ran_ms: u64) {
        if !self.slow.swap(true, Ordering::Relaxed) {
            self.all.slow.fetch_add(1, Ordering::Relaxed);
        }
        if ran_ms >= self.aside.load(Ordering::Relaxed) {
            self.aside.store(ran_ms * 2, Ordering::Relaxed);
            self.env.step_aside();
            if let Some(progress) = self.all.progress.get()
                && progress.needs_progress_report(self.duration())
            {
                // Report the script as in progress, so that steps that wait for it extend their timeouts. A report must name a
                // region, but any will do, so use an arbitrary one if the script has locked none on this node.
                let any = Region {
                    db: Db(0),
                    partition: Partition(0),
                };
                let home = self.regions.lock().first().copied().unwrap_or(any);
                *self.in_progress.lock() = Some(progress.begin(home));
            }
        }
    }

    fn is_past_busy_threshold(&self) -> bool {
        self.time_until_busy().is_zero()
    }

    fn time_until_busy(&self) -> Duration {
        match self.all.threshold_ms.load(Ordering::Relaxed) {
            0 => Duration::MAX,
            ms => Duration::from_millis(ms).saturating_sub(self.duration()),
        }
    }

    fn busy_message(&self) -> String {
        let kind = if self.is_function {
            "FUNCTION"
        } else {
            "SCRIPT"
        };
        CommandOutcome::NotDone(Obstacle::Busy).text(kind)
    }
}

impl Overseer for RunningScript {
    fn must_end(&self) -> Option<&'static str> {
        let ran = self.duration();
        if ran >= SLOW_SCRIPT {
            self.mark_slow(ran.as_millis() as u64);
        }
        let timeout = self.all.timeout_ms.load(Ordering::Relaxed);
        if self.killed.load(Ordering::Relaxed) {
            Some(KILLED_ERRORS[usize::from(self.is_function)])
        } else {
            (timeout > 0 && ran >= Duration::from_millis(timeout)).then_some(TIMEOUT_ERROR)
        }
    }
}

impl RunningScripts {
    /// Sets how long a script may run before other clients get `BUSY`; 0 disables this.
    pub fn set_busy_threshold(&self, ms: u64) {
        self.0.threshold_ms.store(ms, Ordering::Relaxed);
        self.0.changed.notify_waiters();
    }

    /// Sets how long a script may run before it is killed; 0 disables this.
    pub fn set_timeout(&self, ms: u64) {
        self.0.timeout_ms.store(ms, Ordering::Relaxed);
    }

    /// Makes long-running scripts report to `progress`, so that requests that wait for them get extended timeouts.
    pub(crate) fn set_progress_tracker(&self, progress: Arc<LongOperationTracker>) {
        self.0.progress.get_or_init(|| progress);
    }

    pub fn register_script_run(
        &self,
        env: &Arc<dyn Env>,
        name: Bytes,
        args: &[Bytes],
        is_function: bool,
    ) -> RunGuard {
        let running = Arc::new(RunningScript {
            began: Instant::now(),
            name,
            // Copy the arguments only for a function call, since only `FUNCTION STATS` needs them.
            given: if is_function {
                args.to_vec()
            } else {
                Vec::new()
            },
            is_function,
            regions: Mutex::default(),
            wrote: AtomicBool::new(false),
            killed: AtomicBool::new(false),
            slow: AtomicBool::new(false),
            aside: AtomicU64::new(0),
            in_progress: Mutex::default(),
            all: self.0.clone(),
            env: env.clone(),
        });
        self.0.running.lock().push(running.clone());
        RunGuard(running)
    }

    /// Returns the long-running script that has locked `region`, if there is one.
    pub fn slow_script_holding(&self, region: Region) -> Option<Arc<RunningScript>> {
        self.slow_script_holding_any(|held| held == region)
    }

    /// Returns a slow script that has locked a region for which `region_filter` is true, if there
    /// is one.
    pub fn slow_script_holding_any(
        &self,
        region_filter: impl Fn(Region) -> bool,
    ) -> Option<Arc<RunningScript>> {
        if self.0.slow.load(Ordering::Relaxed) == 0 {
            return None;
        }
        let running = self.0.running.lock();
        let mut slow = running.iter().filter(|it| it.slow.load(Ordering::Relaxed));
        slow.find(|it| it.regions.lock().iter().copied().any(&region_filter))
            .cloned()
    }

    /// Returns a callback that yields the `BUSY` error if a script has held a region for too long. It is for commands already
    /// blocked on the region's lock, which passed [`RunningScripts::await_slow_script_or_busy_error`] before the script became slow.
    pub(crate) fn busy_error_callback(&self) -> BusyScriptCheck {
        let all = RunningScripts(self.0.clone());
        Box::new(move |region| {
            let script = all.slow_script_holding(region)?;
            script
                .is_past_busy_threshold()
                .then(|| script.busy_message())
        })
    }

    /// Returns a `BUSY` error if a region selected by `region_filter` is held by a script that has exceeded
    /// `busy-reply-threshold`.
    pub(crate) fn busy_error_in(
        &self,
        region_filter: impl Fn(Region) -> bool,
    ) -> Option<CommandError> {
        let holding = self
            .slow_script_holding_any(region_filter)
            .filter(|it| it.is_past_busy_threshold())?;
        Some(Fault::Busy(holding.busy_message()).into())
    }

    /// Waits until no slow script holds `region`. Fails with `BUSY` once such a script has run longer than
    /// `busy-reply-threshold`.
    pub(crate) async fn await_slow_script_or_busy_error(
        &self,
        region: Region,
    ) -> Result<(), CommandError> {
        loop {
            let changed = self.0.changed.notified();
            let left = match self.slow_script_holding(region) {
                None => return Ok(()),
                Some(it) if it.is_past_busy_threshold() => {
                    return Err(Fault::Busy(it.busy_message()).into());
                }
                Some(it) => it.time_until_busy(),
            };
            let _ = timeout(left, changed).await;
        }
    }

    /// Waits without a limit until no slow script holds a region.
    pub(crate) async fn await_no_slow_script_in(&self, region: Region) {
        loop {
            let changed = self.0.changed.notified();
            if self.slow_script_holding(region).is_none() {
                return;
            }
            changed.await;
        }
    }

    /// Returns the longest-running Redis function (`FCALL`) in progress, if any.
    pub fn longest_running_function(&self) -> Option<Arc<RunningScript>> {
        let running = self.0.running.lock();
        running.iter().find(|one| one.is_function).cloned()
    }

    /// Kills the script or function that has exceeded the busy threshold, unless it has written.
    pub fn kill(&self, is_function_kill: bool) -> Answer {
        let running = self.0.running.lock();
        let busy = Vec::from_iter(
            running
                .iter()
                .filter(|one| one.is_past_busy_threshold())
                .cloned(),
        );
        drop(running);
        let of_same_kind = busy.iter().find(|one| one.is_function == is_function_kill);
        let Some(one) = of_same_kind.or(busy.first()) else {
            return Err(Obstacle::NotBusy.into());
        };
        if one.wrote.load(Ordering::Relaxed) {
            return Err(UNKILLABLE_ERROR.into());
        }
        if one.is_function != is_function_kill {
            return Err(Fault::Busy(one.busy_message()).into());
        }
        one.killed.store(true, Ordering::Relaxed);
        Ok(Reply::ok())
    }
}
