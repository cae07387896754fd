//! The simulated environment of one node incarnation: wall clock, random numbers, tasks and network access.
//!
//! A pause acts like SIGSTOP. Every task of a paused node blocks at a [`WriteGate`], even if a timer woke it. The tasks resume in
//! arrival order when the gate opens.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::net::Net;
use redynamo_base::id::NodeId;
use redynamo_base::rng::Rng;
use redynamo_peer::env::{CallError, Env};
use redynamo_peer::{Request, Response};

/// The wall time at the start of a run, large enough for any negative clock offset.
const EPOCH_MS: u64 = 1_700_000_000_000;

/// A wall clock with an offset and a drift, which jumps on request. It outlives its node.
#[derive(Debug)]
pub struct WallClock {
    began: Instant,
    offset_ms: AtomicI64,
    /// How much too fast the clock runs, in parts per million.
    drift: i64,
}

impl WallClock {
    /// Creates a clock that starts `offset_ms` ahead of true time.
    pub fn new(offset_ms: i64, drift: i64) -> WallClock {
        WallClock {
            began: Instant::now(),
            offset_ms: AtomicI64::new(offset_ms),
            drift,
        }
    }

    /// Sets the clock's offset from true time.
    pub fn set(&self, offset_ms: i64) {
        self.offset_ms.store(offset_ms, Ordering::Relaxed);
    }

    pub(crate) fn now_ms(&self) -> u64 {
        let elapsed = self.began.elapsed().as_millis() as i64;
        let wrong = self.offset_ms.load(Ordering::Relaxed) + elapsed * self.drift / 1_000_000;
        EPOCH_MS.saturating_add_signed(elapsed + wrong)
    }
}

/// The drift and pause behaviour of a node's simulated monotonic clock.
#[derive(Debug, Clone, Copy)]
pub struct Pace {
    /// How much too fast the clock runs, in parts per million.
    pub drift: i64,
    /// Planted bug: the clock stops while the node is paused.
    pub(crate) stands_still: bool,
}

/// The simulated environment of a node, from one start to the next crash or stop.
pub struct SimEnv {
    me: NodeId,
    incarnation: u64,
    net: Arc<Net>,
    clock: Arc<WallClock>,
    pace: Pace,
    /// The total milliseconds of past pauses, and the start of the current pause.
    paused: Mutex<(u64, Option<u64>)>,
    rng: Mutex<Rng>,
    tasks: Mutex<JoinSet<()>>,
    gate: Arc<Gate>,
    slow_disk: AtomicBool,
    is_busy: AtomicBool,
    /// Closed while the disk hangs.
    disk_gate: Arc<Gate>,
    has_ended: AtomicBool,
}

/// Blocks the tasks of a paused node, or of a hung disk.
#[derive(Default)]
struct Gate {
    closed: AtomicBool,
    /// The blocked tasks, in arrival order.
    waiting: Mutex<Vec<Waker>>,
}

/// A task that is not polled while its gate is closed.
struct Gated {
    gate: Arc<Gate>,
    task: BoxFuture<'static, ()>,
}

impl Future for Gated {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        if self.gate.closed.load(Ordering::Relaxed) {
            self.gate.hold(context.waker());
            return Poll::Pending;
        }
        self.task.as_mut().poll(context)
    }
}

impl Gate {
    fn hold(&self, waker: &Waker) {
        let mut waiting = self.waiting.lock();
        if !waiting.iter().any(|known| known.will_wake(waker)) {
            waiting.push(waker.clone());
        }
    }

    fn set_closed(&self, closed: bool) {
        self.closed.store(closed, Ordering::Relaxed);
        if !closed {
            std::mem::take(&mut *self.waiting.lock())
                .into_iter()
                .for_each(Waker::wake);
        }
    }
}

impl SimEnv {
    /// Creates the environment for one incarnation of node `me`.
    pub fn new(
        me: NodeId,
        incarnation: u64,
        net: Arc<Net>,
        (clock, pace): (Arc<WallClock>, Pace),
        rng: Rng,
    ) -> Arc<SimEnv> {
        Arc::new(SimEnv {
            me,
            incarnation,
            net,
            clock,
            pace,
            paused: Mutex::default(),
            rng: Mutex::new(rng),
            tasks: Mutex::default(),
            gate: Arc::default(),
            slow_disk: AtomicBool::new(false),
            is_busy: AtomicBool::new(false),
            disk_gate: Arc::default(),
            has_ended: AtomicBool::new(false),
        })
    }

    /// Aborts all tasks of this incarnation. Later ones never start.
    pub fn end(&self) {
        self.has_ended.store(true, Ordering::Relaxed);
        self.tasks.lock().abort_all();
    }

    /// Pauses or resumes all tasks of the node.
    pub fn set_paused(&self, paused: bool) {
        let (now, (former, since)) = (self.net.now_ms(), &mut *self.paused.lock());
        *former += since.map_or(0, |since| now - since);
        *since = paused.then_some(now);
        self.gate.set_closed(paused);
    }

    pub fn set_slow_disk(&self, slow: bool) {
        self.slow_disk.store(slow, Ordering::Relaxed);
    }

    /// Makes the node report that it uses a whole core.
    pub fn set_busy(&self) {
        self.is_busy.store(true, Ordering::Relaxed);
    }

    pub(super) fn set_hung_disk(&self, hung: bool) {
        self.disk_gate.set_closed(hung);
    }

    /// Spawns a task that stands still while the disk hangs.
    pub(super) fn spawn_on_disk(&self, task: BoxFuture<'static, ()>) {
        let gate = self.disk_gate.clone();
        self.spawn(Box::pin(Gated { gate, task }));
    }

    /// How long the next batch takes to reach the disk.
    pub(crate) fn commit_delay(&self) -> Duration {
        let mut rng = self.rng.lock();
        let longest = if self.slow_disk.load(Ordering::Relaxed) {
            400
        } else if rng.chance(0.02) {
            100
        } else {
            5
        };
        Duration::from_millis(rng.below(longest))
    }

    fn note_panics(&self) {
        while let Some(ended) = self.tasks.lock().try_join_next() {
            if let Err(error) = ended
                && error.is_panic()
            {
                self.net
                    .oracle
                    .lock()
                    .violate(format!("a task of node {} panicked: {error}", self.me));
            }
        }
    }
}

impl Env for SimEnv {
    fn now_ms(&self) -> u64 {
        self.clock.now_ms()
    }

    fn cpu_time(&self) -> Duration {
        if self.is_busy.load(Ordering::Relaxed) {
            Duration::from_millis(self.net.now_ms())
        } else {
            Duration::ZERO
        }
    }

    fn uptime_ms(&self) -> u64 {
        let mut now = self.net.now_ms();
        if self.pace.stands_still {
            let (former, since) = *self.paused.lock();
            now = since.unwrap_or(now) - former;
        }
        // Give each machine a different boot time.
        now.saturating_add_signed(now as i64 * self.pace.drift / 1_000_000)
            + self.me.0 % 977 * 1_000
    }

    fn random(&self) -> u64 {
        self.rng.lock().next_u64()
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.note_panics();
        let gate = self.gate.clone();
        let spawned = self.tasks.lock().spawn(Gated { gate, task });
        // Dropping the task here instead could run its destructors under the caller's locks.
        if self.has_ended.load(Ordering::Relaxed) {
            spawned.abort();
        }
    }

    fn block(&self, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static, ()> {
        let delay = Duration::from_millis(self.rng.lock().below(4));
        let (done, when_done) = oneshot::channel();
        self.spawn(Box::pin(async move {
            sleep(delay).await;
            work();
            // The caller may have dropped the receiver.
            let _ = done.send(());
        }));
        Box::pin(async move { drop(when_done.await) })
    }

    /// Does nothing: the simulator has one thread, and computation takes no simulated time.
    fn step_aside(&self) {}

    fn call(
        &self,
        to: NodeId,
        request: &Request,
    ) -> BoxFuture<'static, Result<Response, CallError>> {
        let send = |request: &Request| self.net.call((self.me, self.incarnation), to, request);
        let interceptor = self.net.interceptor.lock().clone();
        match interceptor {
            Some(interceptor) => interceptor((self.me, to), request.clone(), &send),
            None => send(request),
        }
    }
}
