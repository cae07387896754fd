//! Sends deltas to each peer as an ordered stream of batches.
//!
//! ```text
//! concurrent writes ─▶ the peer's open batch ─▶ one call ─▶ "stored up to n, except these" ─▶ receipts
//! ```
//!
//! Each write costs only its encoding and a [`DeliveryReceipt`]; a batch shares one call, task, timer and commit. A batch is sent when
//! all runnable tasks have run, when it is full, or before any other call to its peer, which preserves the ordering of
//! [`Env::call`].
//!
//! The stream carries small deltas to ready owners. Hints, repairs, large deltas and changes that the receiver has delayed use
//! separate calls.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use futures_util::future::{BoxFuture, join};
use parking_lot::Mutex;
use tokio::task::yield_now;
use tokio::time::{Instant, timeout};

use super::peer_latency::PeerLatencies;
use super::row_queries::RowQueryBatcher;
use redynamo_base::id::NodeId;
use redynamo_base::metrics;
use redynamo_peer::env::{CallError, Env};
use redynamo_peer::{
    AckException, Acknowledgement, BatchWriter, DeltaRequest, Request, Response, RowQuestion,
};
use redynamo_storage::Committer;

/// A batch is sent when it reaches this size, which takes the receiver a few milliseconds to apply.
const BATCH_BYTES: usize = 64 << 10;

pub(crate) type PeerCallFuture = BoxFuture<'static, Result<Response, CallError>>;

/// The streams of batched deltas to all peers. This type also wraps the coordinator's [`Env`], so that no other request to a peer
/// overtakes the deltas in an unsent batch.
pub struct ChangeStreams {
    env: Arc<dyn Env>,
    committer: Committer,
    latencies: Arc<PeerLatencies>,
    timeout: Duration,
    questions: Arc<RowQueryBatcher>,
    open: Mutex<BTreeMap<NodeId, (BatchWriter, Arc<BatchInFlight>)>>,
}

/// The state of a batch, from its first change until the peer's response.
#[derive(Default)]
struct BatchInFlight(Mutex<BatchState>);

#[derive(Default)]
struct BatchState {
    /// The pending peer call. Set when the batch is sent, and taken by the task that awaits the response.
    call: Option<PeerCallFuture>,
    is_late: bool,
    answer: Option<Result<Acknowledgement, CallError>>,
    /// The waker of the task that awaits each change, indexed by the change's position in the batch.
    waiting: Vec<Option<Waker>>,
    /// Callbacks that process the peer's response for those deltas of the batch that no task is waiting for.
    behind: Vec<Box<dyn FnOnce() + Send>>,
}

/// Drops a batch's callbacks when its task is cancelled at shutdown. They refer to the batch, so the cycle would leak.
struct BatchCallbackGuard(Arc<BatchInFlight>);

impl Drop for BatchCallbackGuard {
    fn drop(&mut self) {
        let behind = std::mem::take(&mut self.0.0.lock().behind);
        drop(behind);
    }
}

/// A handle for tracking the delivery of one change.
#[derive(Clone)]
pub(crate) struct DeliveryReceipt {
    batch: Arc<BatchInFlight>,
    number: u32,
}

/// The delivery state of a change.
pub(crate) enum DeliveryState {
    /// The response is pending, but not overdue.
    Timely,
    /// The response is overdue.
    Late,
    /// The call has ended. `Ok(None)` means that the peer stored the change normally.
    Answered(Result<Option<AckException>, CallError>),
}

impl ChangeStreams {
    pub fn new(
        env: Arc<dyn Env>,
        committer: Committer,
        latencies: Arc<PeerLatencies>,
        timeout: Duration,
    ) -> Arc<ChangeStreams> {
        Arc::new(ChangeStreams {
            questions: RowQueryBatcher::new(env.clone()),
            env,
            committer,
            latencies,
            timeout,
            open: Mutex::default(),
        })
    }

    /// Appends an [`Apply`](redynamo_peer::DeltaRequest::Apply) request to a peer's stream.
    pub(crate) fn send(self: &Arc<Self>, peer: NodeId, change: &Request) -> DeliveryReceipt {
        let mut open = self.open.lock();
        let (writer, batch) = open.entry(peer).or_default();
        let (number, batch) = (writer.push(change), batch.clone());
        let is_full = writer.bytes() >= BATCH_BYTES;
        drop(open);
        if number == 0 {
            self.questions.flush_batch(peer);
        }
        if is_full {
            self.flush_batch(peer, Some(&batch));
        }
        if number == 0 {
            let guard = BatchCallbackGuard(batch.clone());
            let carrying = self.clone().send_and_await_batch(peer, guard);
            self.env.spawn(Box::pin(carrying));
        }
        DeliveryReceipt { batch, number }
    }

    /// Queries a peer about a row. First sends any deltas still batched for that peer, which would otherwise report those changes
    /// as missing.
    pub(crate) fn query_row(&self, peer: NodeId, question: RowQuestion) -> PeerCallFuture {
        self.flush_batch(peer, None);
        self.questions.query_row(peer, question)
    }

    /// Sends the batch being collected for a peer. If `expected_batch` is given, does nothing unless that batch is the current
    /// one.
    fn flush_batch(&self, peer: NodeId, expected_batch: Option<&Arc<BatchInFlight>>) {
        // Hold the lock until the batch is sent, or the next batch could overtake it.
        let mut open = self.open.lock();
        let is_meant = |batch| expected_batch.is_none_or(|it| Arc::ptr_eq(it, batch));
        if open.get(&peer).is_some_and(|(_, batch)| is_meant(batch))
            && let Some((writer, batch)) = open.remove(&peer)
        {
            let request = DeltaRequest::Changes(writer.finish());
            let call = self.env.call(peer, &Request::Delta(request));
            batch.0.lock().call = Some(call);
        }
    }

    async fn send_and_await_batch(self: Arc<Self>, peer: NodeId, batch_guard: BatchCallbackGuard) {
        let batch = &batch_guard.0;
        yield_now().await;
        self.flush_batch(peer, Some(batch));
        let Some(call) = batch.0.lock().call.take() else {
            return;
        };
        // Commit locally while the batch is in flight. Each write checks the commit's result itself.
        let commit = self.committer.wait(self.committer.last_submitted());
        let _ = join(self.await_and_record_batch_ack(peer, batch, call), commit).await;
    }

    async fn await_and_record_batch_ack(
        &self,
        peer: NodeId,
        batch: &Arc<BatchInFlight>,
        call: PeerCallFuture,
    ) {
        let (began, mut call) = (Instant::now(), pin!(call));
        let mut answer = timeout(self.latencies.stand_in_fallback_delay(peer), &mut call).await;
        if answer.is_err() {
            batch.update(|flight| flight.is_late = true);
        }
        while answer.is_err() && Arc::strong_count(batch) > 1 {
            answer = timeout(self.timeout, &mut call).await;
        }
        let answer = match answer {
            Ok(Ok(Response::UpTo(acknowledgement))) => {
                self.latencies.record(peer, began.elapsed());
                metrics::STREAM_BATCHES.increment();
                metrics::STREAM_CHANGES.add(acknowledgement.count.into());
                Ok(acknowledgement)
            }
            Ok(Err(error)) => Err(error),
            _ => Err(CallError::NoAnswer),
        };
        batch.update(|flight| flight.answer = Some(answer));
    }
}

impl BatchInFlight {
    /// Changes the batch's state, then wakes its waiters and runs its callbacks.
    fn update(&self, change: impl FnOnce(&mut BatchState)) {
        let mut flight = self.0.lock();
        change(&mut flight);
        let waiting = std::mem::take(&mut flight.waiting);
        let behind = std::mem::take(&mut flight.behind);
        drop(flight);
        waiting.into_iter().flatten().for_each(Waker::wake);
        behind.into_iter().for_each(|callback| callback());
    }
}

impl DeliveryReceipt {
    /// Returns the delivery state. If the response is pending, registers `waker` for the next state change.
    pub(crate) fn poll_delivery(&self, waker: &Waker) -> DeliveryState {
        let mut flight = self.batch.0.lock();
        if let Some(answer) = &flight.answer {
            let exception = answer.as_ref().map(|it| it.exception_at(self.number));
            return DeliveryState::Answered(exception.map_err(|error| *error));
        }
        let place = self.number as usize;
        if flight.waiting.len() <= place {
            flight.waiting.resize(place + 1, None);
        }
        match &mut flight.waiting[place] {
            Some(known) => known.clone_from(waker),
            none => *none = Some(waker.clone()),
        }
        if flight.is_late {
            DeliveryState::Late
        } else {
            DeliveryState::Timely
        }
    }

    /// Calls `callback` once the response has arrived or is overdue.
    pub(crate) fn on_response_or_overdue(&self, callback: impl FnOnce() + Send + 'static) {
        let mut flight = self.batch.0.lock();
        if flight.answer.is_none() && !flight.is_late {
            return flight.behind.push(Box::new(callback));
        }
        drop(flight);
        callback();
    }
}

#[warn(
    clippy::missing_trait_methods,
    reason = "a default would bypass the wrapped `Env`"
)]
impl Env for ChangeStreams {
    fn now_ms(&self) -> u64 {
        self.env.now_ms()
    }

    fn uptime_ms(&self) -> u64 {
        self.env.uptime_ms()
    }

    fn cpu_time(&self) -> Duration {
        self.env.cpu_time()
    }

    fn thread_cpu_time(&self) -> Duration {
        self.env.thread_cpu_time()
    }

    fn random(&self) -> u64 {
        self.env.random()
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.env.spawn(task);
    }

    fn block(&self, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static, ()> {
        self.env.block(work)
    }

    fn step_aside(&self) {
        self.env.step_aside();
    }

    fn call(&self, to: NodeId, request: &Request) -> PeerCallFuture {
        self.questions.flush_batch(to);
        self.flush_batch(to, None);
        self.env.call(to, request)
    }

    fn send(&self, to: NodeId, request: &Request) {
        self.questions.flush_batch(to);
        self.flush_batch(to, None);
        self.env.send(to, request);
    }
}
