//! Tracks running scripts: their duration, whether they have written, and requests to kill them.
//!
//! Most scripts take microseconds, so a script runs on a thread that serves clients, and holds its region's lock. A slow script
//! hands the thread's other tasks to other threads. Commands for its region wait asynchronously, and get `BUSY` after
//! `busy-reply-threshold`. Peer requests for the region's rows are refused, so that peers use other replicas. The script is
//! killed after `script-timeout-ms`.
//!
//! A script that runs across coordinators holds key locks instead, on any nodes. Each of those learns from the runner that the script
//! is busy, and lists a [`BusyHold`].

use std::cell::{Cell, RefCell};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use smallvec::SmallVec;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};
use xxhash_rust::xxh3::xxh3_64;

use super::progress::{LongOperationTracker, ProgressGuard};
use super::script_speeds::{CpuStopwatch, ScriptSpeeds};
use redynamo_base::id::{Db, Partition, Region};
use redynamo_base::timeouts::replication::{ROUND_SLICE, SHARED_SCRIPT, SLOW_SCRIPT};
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

/// Never reaches a client: the evaluation is repeated.
const GUESSED_ERROR: &str = "Script ended: it has read a row that is not fetched yet.";

/// A wrong guess may keep a script in a loop. So one that has read a guess is stopped after this many commands that find no further
/// missing row, where a poll of the interpreter counts as a command. A count keeps simulations repeatable.
const MAX_FRUITLESS_COMMANDS: usize = 300;

/// The number of lists of running scripts.
const LISTS: usize = 32;

/// What other threads see of a run.
pub struct RunningScript {
    began: Instant,
    /// The script's SHA-1, or the function's name.
    pub name: Bytes,
    /// The call's key count, keys and other arguments.
    pub given: Vec<Bytes>,
    is_function: bool,
    /// The regions that the script has locked; none if its commands run separately.
    regions: Mutex<SmallVec<Region, 8>>,
    wrote: AtomicBool,
    killed: AtomicBool,
    /// The rows that the evaluation has lacked.
    missing_rows: AtomicUsize,
}

/// A list on cache lines of its own.
#[derive(Default)]
#[repr(align(128))]
struct ScriptList(Mutex<Vec<Arc<RunningScript>>>);

impl ScriptList {
    fn remove(&self, script: &Arc<RunningScript>) {
        self.0.lock().retain(|it| !Arc::ptr_eq(it, script));
    }
}

/// The state shared by a node's running scripts.
#[derive(Default)]
struct RunningScriptsState {
    /// Spread by routing key, so that scripts on different keys seldom share a lock. By thread, simulations would not repeat.
    running: [ScriptList; LISTS],
    /// Those of them that have proved slow.
    slow_runs: ScriptList,
    holds: Mutex<Vec<Arc<HeldRegions>>>,
    /// The number of `slow_runs` and `holds`.
    slow: AtomicUsize,
    speeds: ScriptSpeeds,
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

/// Oversees a run on its thread, and keeps it listed until it is dropped.
pub struct RunGuard<'a> {
    script: Arc<RunningScript>,
    list: &'a ScriptList,
    all: &'a RunningScriptsState,
    env: &'a dyn Env,
    cpu: CpuStopwatch,
    /// The length of the script's `regions`.
    region_count: Cell<usize>,
    /// The commands and polls since the script's `missing_rows` last grew.
    fruitless: Cell<usize>,
    /// Once the script is slow, the running time at which it next hands the other async tasks on its thread to another thread.
    next_handover: Cell<Option<Duration>>,
    was_stopped: Cell<bool>,
    /// Reports progress, so that other nodes extend their timeouts for the script and the commands queued behind it.
    in_progress: RefCell<Option<ProgressGuard>>,
}

impl Drop for RunGuard<'_> {
    fn drop(&mut self) {
        self.list.remove(&self.script);
        if self.is_slow() {
            self.all.slow_runs.remove(&self.script);
            self.all.slow.fetch_sub(1, Ordering::Relaxed);
            self.in_progress.take();
            self.all.changed.notify_waiters();
        }
    }
}

/// The regions in which a busy script holds key locks, and the error for commands that wait there.
struct HeldRegions {
    /// `None` if it has locked all keys.
    regions: Option<Vec<Region>>,
    error: String,
}

/// Makes commands that wait for a script's key locks fail with `BUSY`, until it is dropped.
pub(crate) struct BusyHold(Arc<RunningScriptsState>, Arc<HeldRegions>);

impl Drop for BusyHold {
    fn drop(&mut self) {
        self.0.holds.lock().retain(|it| !Arc::ptr_eq(it, &self.1));
        self.0.slow.fetch_sub(1, Ordering::Relaxed);
    }
}

impl RunGuard<'_> {
    /// Counts a command or poll, by which the evaluation has lacked so many rows. Returns false if it has long found no further one.
    pub fn is_worth_going_on(&self, missing_rows: usize) -> bool {
        let before = &self.script.missing_rows;
        if before.swap(missing_rows, Ordering::Relaxed) < missing_rows {
            self.fruitless.set(0);
        }
        missing_rows == 0
            || self.fruitless.replace(self.fruitless.get() + 1) < MAX_FRUITLESS_COMMANDS
    }

    /// Returns whether the script was killed, or has run out of time.
    pub fn was_stopped(&self) -> bool {
        self.was_stopped.get()
    }

    /// Records that the script has written, after which `SCRIPT KILL` cannot stop it.
    #[inline]
    pub fn note_write(&self) {
        self.script.wrote.store(true, Ordering::Relaxed);
    }

    /// Updates the list of regions that the script has locked, which tells whether a slow script blocks a request.
    /// `locked_regions` must be the previous list followed by any newly locked regions.
    #[inline]
    pub fn record_locked_regions(&self, locked_regions: &[Region]) {
        if let Some(further @ [_, ..]) = locked_regions.get(self.region_count.get()..) {
            self.script.regions.lock().extend(further);
            self.region_count.set(locked_regions.len());
        }
    }

    /// Records how long the run took. One that was cut short, or has read a guess, can only prove the script slow.
    pub fn finish(self, is_complete: bool) {
        let ran = self.script.duration();
        // Others wait for its regions, whatever the script itself has waited for.
        let has_held_up = ran > ROUND_SLICE && self.region_count.get() > 0;
        let took = if ran <= SHARED_SCRIPT || has_held_up {
            ran
        } else {
            self.cpu.elapsed(self.env)
        };
        let speeds = &self.all.speeds;
        let is_news = || took > SHARED_SCRIPT && speeds.fits_in_round_slice(&self.script.name);
        if is_complete && !self.script.has_guessed() || is_news() {
            speeds.record(&self.script.name, took);
        }
    }

    fn reason_to_stop(&self, ran: Duration) -> Option<&'static str> {
        let timeout = self.all.timeout_ms.load(Ordering::Relaxed);
        if self.script.killed.load(Ordering::Relaxed) {
            Some(KILLED_ERRORS[usize::from(self.script.is_function)])
        } else {
            (timeout > 0 && ran >= Duration::from_millis(timeout)).then_some(TIMEOUT_ERROR)
        }
    }

    fn is_slow(&self) -> bool {
        self.next_handover.get().is_some()
    }

    fn proves_slow(&self, ran: Duration) -> bool {
        ran > ROUND_SLICE || ran >= SLOW_SCRIPT && self.cpu.elapsed(self.env) >= SLOW_SCRIPT
    }

    /// Marks the script as slow, and asks the runtime to move this thread's other async tasks to another thread, since the script
    /// blocks them. The move does not always happen, so it is requested again whenever the script's running time has doubled.
    fn step_aside(&self, ran: Duration) {
        if self.next_handover.replace(Some(ran * 2)).is_none() {
            self.all.slow_runs.0.lock().push(self.script.clone());
            self.all.slow.fetch_add(1, Ordering::Relaxed);
        }
        self.env.step_aside();
        if let Some(progress) = self.all.progress.get()
            && progress.needs_progress_report(self.script.duration())
        {
            // Report the script as in progress, so that steps that wait for it extend their timeouts. A report must name a
            // region, but any will do, so use an arbitrary one if the script has locked none on this node.
            let any = Region {
                db: Db(0),
                partition: Partition(0),
            };
            let home = self.script.regions.lock().first().copied().unwrap_or(any);
            self.in_progress.replace(Some(progress.begin(home)));
        }
    }
}

impl RunningScript {
    pub fn duration(&self) -> Duration {
        self.began.elapsed()
    }

    fn has_guessed(&self) -> bool {
        self.missing_rows.load(Ordering::Relaxed) > 0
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

impl Overseer for RunGuard<'_> {
    fn must_end(&self) -> Option<&'static str> {
        let (ran, next) = (self.script.duration(), self.next_handover.get());
        if next.map_or_else(|| self.proves_slow(ran), |next| ran >= next) {
            self.step_aside(ran);
        }
        let missing_rows = self.script.missing_rows.load(Ordering::Relaxed);
        let is_in_vain = missing_rows > 0 && !self.is_worth_going_on(missing_rows);
        let reason = self.reason_to_stop(ran);
        self.was_stopped.set(reason.is_some());
        reason.or(is_in_vain.then_some(GUESSED_ERROR))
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

    /// Lists a script that begins to run on this thread. `args` are its key count, keys and other arguments.
    pub fn register_script_run<'a>(
        &'a self,
        env: &'a dyn Env,
        (name, is_function): (Bytes, bool),
        routing_key: &[u8],
        args: &[Bytes],
    ) -> RunGuard<'a> {
        let script = Arc::new(RunningScript {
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
            missing_rows: AtomicUsize::new(0),
        });
        let list = &self.0.running[xxh3_64(routing_key) as usize % LISTS];
        list.0.lock().push(script.clone());
        RunGuard {
            cpu: CpuStopwatch::start(env, script.began),
            script,
            list,
            all: &self.0,
            env,
            region_count: Cell::new(0),
            fruitless: Cell::new(0),
            next_handover: Cell::new(None),
            was_stopped: Cell::new(false),
            in_progress: RefCell::new(None),
        }
    }

    pub(crate) fn speeds(&self) -> &ScriptSpeeds {
        &self.0.speeds
    }

    /// Returns the script that has run longest of those that `is_wanted` selects.
    fn oldest(&self, is_wanted: impl Fn(&RunningScript) -> bool) -> Option<Arc<RunningScript>> {
        let firsts = self.0.running.iter().filter_map(|list| {
            let list = list.0.lock();
            list.iter().find(|it| is_wanted(it)).cloned()
        });
        firsts.min_by_key(|it| it.began)
    }

    /// A run that has read a guess is never busy: it ends soon, and killing it would not keep the next one from running.
    fn is_busy(&self, script: &RunningScript) -> bool {
        self.time_until_busy(script).is_zero() && !script.has_guessed()
    }

    fn time_until_busy(&self, script: &RunningScript) -> Duration {
        match self.0.threshold_ms.load(Ordering::Relaxed) {
            0 => Duration::MAX,
            ms => Duration::from_millis(ms).saturating_sub(script.duration()),
        }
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
        let holds =
            |it: &&Arc<RunningScript>| it.regions.lock().iter().copied().any(&region_filter);
        self.0.slow_runs.0.lock().iter().find(holds).cloned()
    }

    /// Returns a callback that yields the `BUSY` error if a script has held a region for too long. It is for commands already
    /// blocked on the region's lock, which passed [`RunningScripts::await_slow_script_or_busy_error`] before the script became slow.
    pub(crate) fn busy_error_callback(&self) -> BusyScriptCheck {
        let all = RunningScripts(self.0.clone());
        Box::new(move |region| match all.slow_script_holding(region) {
            Some(script) if all.is_busy(&script) => Err(script.busy_message()),
            script => Ok(script.is_some()),
        })
    }

    /// Returns whether a run of this script or function has become slow and not yet ended.
    pub(crate) fn has_slow_run(&self, name: &[u8]) -> bool {
        self.0.slow.load(Ordering::Relaxed) > 0
            && self.0.slow_runs.0.lock().iter().any(|it| it.name == name)
    }

    /// Returns a `BUSY` error if a region selected by `region_filter` is held by a script that has exceeded
    /// `busy-reply-threshold`.
    pub(crate) fn busy_error_in(
        &self,
        region_filter: impl Fn(Region) -> bool,
    ) -> Option<CommandError> {
        if self.0.slow.load(Ordering::Relaxed) == 0 {
            return None;
        }
        let local = self.slow_script_holding_any(&region_filter);
        let local = local.filter(|it| self.is_busy(it));
        let error = local.map(|it| it.busy_message()).or_else(|| {
            let is_held = |all: &Vec<Region>| all.iter().copied().any(&region_filter);
            let holds = self.0.holds.lock();
            let hold = holds
                .iter()
                .find(|it| it.regions.as_ref().is_none_or(is_held));
            hold.map(|it| it.error.clone())
        })?;
        Some(Fault::Busy(error).into())
    }

    /// Returns the `BUSY` error if a script that has started no earlier than `since` has exceeded `busy-reply-threshold`.
    pub(crate) fn busy_error_since(&self, since: Instant) -> Option<String> {
        let busy = self.oldest(|it| it.began >= since && self.is_busy(it));
        busy.map(|it| it.busy_message())
    }

    /// Records that a busy script holds key locks in `regions`, or all keys of this node.
    pub(crate) fn hold_as_busy(&self, regions: Option<Vec<Region>>, error: String) -> BusyHold {
        let held = Arc::new(HeldRegions { regions, error });
        self.0.holds.lock().push(held.clone());
        self.0.slow.fetch_add(1, Ordering::Relaxed);
        BusyHold(self.0.clone(), held)
    }

    /// Waits until no slow script holds `region`. Fails with `BUSY` once such a script has run longer than
    /// `busy-reply-threshold`.
    pub(crate) async fn await_slow_script_or_busy_error(
        &self,
        region: Region,
    ) -> Result<(), CommandError> {
        loop {
            let changed = self.0.changed.notified();
            if let Some(busy) = self.busy_error_in(|held| held == region) {
                return Err(busy);
            }
            let Some(script) = self.slow_script_holding(region) else {
                return Ok(());
            };
            let _ = timeout(self.time_until_busy(&script), changed).await;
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
        self.oldest(|it| it.is_function)
    }

    /// Kills the script or function that has exceeded the busy threshold, unless it has written.
    pub fn kill(&self, is_function_kill: bool) -> Answer {
        let of_same_kind = self.oldest(|it| it.is_function == is_function_kill && self.is_busy(it));
        let Some(one) = of_same_kind.or_else(|| self.oldest(|it| self.is_busy(it))) else {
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

#[cfg(test)]
mod tests {
    use futures_util::future::BoxFuture;
    use tokio::time::advance;

    use super::*;
    use redynamo_base::id::NodeId;
    use redynamo_peer::env::CallError;
    use redynamo_peer::{Request, Response};

    const HOME: Region = Region {
        db: Db(0),
        partition: Partition(0),
    };

    /// A thread whose CPU clock the test advances.
    #[derive(Default)]
    struct ClockedThread {
        cpu_ms: AtomicU64,
        readings: AtomicUsize,
        handovers: AtomicUsize,
    }

    impl Env for ClockedThread {
        fn now_ms(&self) -> u64 {
            unreachable!()
        }

        fn uptime_ms(&self) -> u64 {
            unreachable!()
        }

        fn thread_cpu_time(&self) -> Duration {
            self.readings.fetch_add(1, Ordering::Relaxed);
            Duration::from_millis(self.cpu_ms.load(Ordering::Relaxed))
        }

        fn random(&self) -> u64 {
            unreachable!()
        }

        fn spawn(&self, _: BoxFuture<'static, ()>) {
            unreachable!()
        }

        fn block(&self, _: Box<dyn FnOnce() + Send>) -> BoxFuture<'static, ()> {
            unreachable!()
        }

        fn step_aside(&self) {
            self.handovers.fetch_add(1, Ordering::Relaxed);
        }

        fn call(&self, _: NodeId, _: &Request) -> BoxFuture<'static, Result<Response, CallError>> {
            unreachable!()
        }
    }

    impl ClockedThread {
        fn begin<'a>(&'a self, all: &'a RunningScripts, name: &'static str) -> RunGuard<'a> {
            let script = (name.into(), name.starts_with("function"));
            let run = all.register_script_run(self, script, name.as_bytes(), &[]);
            run.record_locked_regions(&[HOME]);
            run
        }

        async fn spend(&self, wall_ms: u64, cpu_ms: u64) {
            self.cpu_ms.fetch_add(cpu_ms, Ordering::Relaxed);
            advance(Duration::from_millis(wall_ms)).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_script_is_judged_by_its_cpu_time_unless_it_holds_regions_for_a_whole_slice() {
        let (all, thread) = (RunningScripts::default(), ClockedThread::default());
        // Wall time, CPU time; whether the run is slow, the script quick, and fit for a slice.
        for (wall_ms, cpu_ms, expected) in [
            (30, 1, (false, true, true)),
            (3, 3, (false, false, true)),
            (1, 1, (false, true, true)),
            (30, 6, (true, false, true)),
            (60, 1, (true, false, false)),
            (10, 0, (false, true, true)),
        ] {
            let run = thread.begin(&all, "s");
            thread.spend(wall_ms, cpu_ms).await;
            assert_eq!(run.must_end(), None);
            let is_slow = all.has_slow_run(b"s");
            assert_eq!(all.slow_script_holding(HOME).is_some(), is_slow);
            assert_eq!(thread.handovers.swap(0, Ordering::Relaxed) > 0, is_slow);
            run.finish(true);
            let speeds = all.speeds();
            let (is_quick, fits) = (speeds.is_quick(b"s"), speeds.fits_in_round_slice(b"s"));
            assert_eq!((is_slow, is_quick, fits), expected, "{wall_ms} {cpu_ms}");
            assert!(!all.has_slow_run(b"s"));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn quick_scripts_share_a_reading_of_the_cpu_clock() {
        let (all, thread) = (RunningScripts::default(), ClockedThread::default());
        for _ in 0..100 {
            let run = thread.begin(&all, "s");
            advance(Duration::from_micros(20)).await;
            run.must_end();
            run.finish(true);
        }
        assert_eq!(thread.readings.load(Ordering::Relaxed), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn a_run_that_is_cut_short_or_has_guessed_only_proves_a_script_slow() {
        let (all, thread) = (RunningScripts::default(), ClockedThread::default());
        thread.begin(&all, "s").finish(false);
        let guessing = thread.begin(&all, "s");
        guessing.is_worth_going_on(1);
        guessing.finish(true);
        assert!(!all.speeds().fits_in_round_slice(b"s"));
        thread.begin(&all, "s").finish(true);
        assert!(all.speeds().is_quick(b"s"));
        let killed = thread.begin(&all, "s");
        thread.spend(100, 100).await;
        killed.finish(false);
        assert!(!all.speeds().fits_in_round_slice(b"s"));
    }

    #[tokio::test(start_paused = true)]
    async fn the_oldest_busy_script_is_found_in_any_list_before_it_has_polled() {
        let (all, thread) = (RunningScripts::default(), ClockedThread::default());
        all.set_busy_threshold(100);
        let mut runs = Vec::new();
        for name in ["function 1", "function 2", "function 3", "function 4"] {
            runs.push(thread.begin(&all, name));
            thread.spend(1, 1).await;
        }
        assert!(all.kill(true).is_err());
        thread.spend(100, 100).await;
        for run in runs {
            let oldest = all.longest_running_function().unwrap();
            assert_eq!(oldest.name, run.script.name);
            assert!(all.kill(false).is_err() && all.kill(true).is_ok());
            assert_eq!(run.must_end(), Some(KILLED_ERRORS[1]));
            assert!(run.was_stopped());
        }
        assert!(all.longest_running_function().is_none());
    }
}
