//! The node's only interface to time, randomness, tasks and peers.
//!
//! `runtime` implements it with sockets and threads, and `sim` deterministically from a seed. Sleeping uses Tokio's timers, which
//! a simulation pauses and advances.
//!
//! `Env` and `Store` are trait objects. Dynamic dispatch is negligible next to network or disk access, and avoids a generic
//! parameter on all other types.

use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;

use crate::{Request, Response};
use redynamo_base::id::NodeId;

/// Why a request to a peer has no answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// The request was never sent, so the peer has not executed it.
    #[error("not sent")]
    NotSent,
    /// The outcome is unknown: the peer may have executed the request, or may still do so.
    #[error("no answer")]
    NoAnswer,
}

/// A node's access to time, randomness, tasks and the network.
pub trait Env: Send + Sync + 'static {
    /// Wall time in milliseconds since the Unix epoch. It may jump.
    fn now_ms(&self) -> u64;

    /// Returns milliseconds on a monotonic clock that keeps running while the machine is suspended.
    fn uptime_ms(&self) -> u64;

    /// Returns the CPU time that the process has used, or zero where computation takes no time.
    fn cpu_time(&self) -> Duration {
        Duration::ZERO
    }

    /// Like [`Env::cpu_time`], for the calling thread. Reading it is a system call.
    fn thread_cpu_time(&self) -> Duration {
        Duration::ZERO
    }

    fn random(&self) -> u64;

    /// Spawns a background task, which ends when the node does.
    fn spawn(&self, task: BoxFuture<'static, ()>);

    /// Runs disk I/O or long computation on a background thread. The future resolves when the work is done.
    fn block(&self, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static, ()>;

    /// Moves the current thread's other tasks to another thread. Long-running work calls this to avoid starving them.
    fn step_aside(&self);

    /// Sends a request to a peer. Requests are queued in call order before this returns, and dropping the future does not cancel
    /// them. A lost link yields an error; other timeouts are up to the caller.
    fn call(
        &self,
        to: NodeId,
        request: &Request,
    ) -> BoxFuture<'static, Result<Response, CallError>>;

    /// Like [`Env::call`], for a request whose response nobody awaits. The peer then need not send one.
    fn send(&self, to: NodeId, request: &Request) {
        drop(self.call(to, request));
    }
}

impl dyn Env {
    /// Frees a large value on a background thread, so that it does not delay the I/O threads.
    pub fn drop_aside(&self, large: impl Send + 'static) {
        drop(self.block(Box::new(move || drop(large))));
    }
}

/// Runs blocking work through `env` and returns its result, or `None` if the node stopped first.
pub async fn blocking<T: Send + 'static>(
    env: &dyn Env,
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    let made = Arc::new(Mutex::new(None));
    let slot = made.clone();
    env.block(Box::new(move || *slot.lock() = Some(work())))
        .await;
    made.lock().take()
}

/// Moves this task behind those that are ready. Unlike `yield_now`, it costs no poll of the sockets.
pub fn let_ready_tasks_run() -> impl Future<Output = ()> {
    let mut has_yielded = false;
    std::future::poll_fn(move |context| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
}
