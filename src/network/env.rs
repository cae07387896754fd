//! The production `Env`: the system's clock, threads and sockets.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt};
use rustix::time::{ClockId, clock_gettime};
use tokio::runtime::{Handle, RuntimeFlavor};

use super::links::Links;
use redynamo_base::id::NodeId;
use redynamo_base::tally::Tallied;
use redynamo_peer::env::{CallError, Env};
use redynamo_peer::{Request, Response};
use redynamo_server::observe::system;

/// How long a Tokio worker thread that is about to block waits for another thread to take over its tasks.
const HANDOVER_TIMEOUT: Duration = Duration::from_millis(200);
/// How many times a runtime worker that is about to do long work tries to move its async tasks to another thread.
const HANDOVER_ATTEMPTS: u32 = 5;

/// Returns the environment whose calls go over `links`.
// The caller is compiled without optimization, and so would be its copies of the trait's default methods.
#[inline(never)]
pub fn system_env(links: Arc<Links>) -> Arc<dyn Env> {
    Arc::new(TokioEnv { links })
}

struct TokioEnv {
    links: Arc<Links>,
}

impl Env for TokioEnv {
    fn now_ms(&self) -> u64 {
        system::now_ms()
    }

    fn uptime_ms(&self) -> u64 {
        uptime_ms()
    }

    fn cpu_time(&self) -> Duration {
        Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap_or_default()
    }

    fn thread_cpu_time(&self) -> Duration {
        Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
    }

    fn random(&self) -> u64 {
        random()
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        Tallied::Tasks.add(1);
        tokio::spawn(task);
    }

    fn block(&self, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static, ()> {
        tokio::task::spawn_blocking(work).map(|_| ()).boxed()
    }

    fn step_aside(&self) {
        let serves = Handle::try_current()
            .is_ok_and(|handle| handle.runtime_flavor() == RuntimeFlavor::MultiThread);
        if !serves {
            return;
        }
        // `block_in_place` moves this thread's tasks to another thread, but they may move back if that thread blocks too. To
        // verify the move, block this thread briefly outside `block_in_place`, and retry if a test task does not run meanwhile.
        for _ in 0..HANDOVER_ATTEMPTS {
            redynamo_base::aside::block_in_place(|| is_runtime_responsive(HANDOVER_TIMEOUT));
            if is_runtime_responsive(HANDOVER_TIMEOUT / 10) {
                return;
            }
        }
    }

    fn call(
        &self,
        to: NodeId,
        request: &Request,
    ) -> BoxFuture<'static, Result<Response, CallError>> {
        self.links.call(to, request)
    }

    fn send(&self, to: NodeId, request: &Request) {
        self.links.send(to, request);
    }
}

/// Returns the milliseconds since boot, including suspended time where the system counts it.
fn uptime_ms() -> u64 {
    #[cfg(any(target_os = "linux", target_os = "android"))]
    const CLOCK: ClockId = ClockId::Boottime;
    #[cfg(not(any(target_os = "linux", target_os = "android")))]
    const CLOCK: ClockId = ClockId::Monotonic;
    let shown = clock_gettime(CLOCK);
    (shown.tv_sec.cast_unsigned() * 1_000).saturating_add(shown.tv_nsec.cast_unsigned() / 1_000_000)
}

/// Returns a cryptographically secure random number.
pub fn random() -> u64 {
    // Ids would not be unique without system randomness, so a failure is fatal.
    getrandom::u64().unwrap_or_else(|error| {
        tracing::error!("could not get random numbers from the system: {error}");
        std::process::abort()
    })
}

/// Blocks until the runtime has run a newly spawned task. Returns false on timeout.
fn is_runtime_responsive(time: Duration) -> bool {
    let (ran, has_run) = std::sync::mpsc::channel();
    tokio::spawn(async move { ran.send(()) });
    has_run.recv_timeout(time).is_ok()
}
