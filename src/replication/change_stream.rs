//! The stream of changes to each peer.
//!
//! ```text
//! writes of one turn ─▶ the peer's open batch ─▶ one call ─▶ "all up to n, but for these" ─▶ receipts
//! ```
//!
//! A write costs its encoding and a [`Receipt`]. The call, the task, the timer and the commit are the batch's. A batch
//! leaves when all tasks that were ready have had their turn, when it is full, or before any other call to its peer, so the
//! order of [`Env::call`] holds for both.
//!
//! The stream is for small deltas to owners that are ready. Hints, repairs and large deltas
//! are served by calls of their own, and so is a change that its receiver has delayed.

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
use super::questions::Questions;
use crate::base::id::NodeId;
use crate::env::{CallError, Env};
use crate::metrics;
use crate::peer::{
    Acknowledgement, BatchWriter, DeltaRequest, Exception, Request, Response, RowQuestion,
};
use crate::storage::Committer;

/// A batch leaves at this size. Its receiver then needs some milliseconds for it.
const BATCH_BYTES: usize = 64 << 10;

type Call = BoxFuture<'static, Result<Response, CallError>>;

/// The streams to all peers. It is also the coordinator's [`Env`], so that no call overtakes an open batch.
pub(super) struct ChangeStreams {
    env: Arc<dyn Env>,
    committer: Committer,
    latencies: Arc<PeerLatencies>,
    timeout: Duration,
    questions: Arc<Questions>,
    open: Mutex<BTreeMap<NodeId, (BatchWriter, Arc<BatchInFlight>)>>,
}

/// A batch, from its first change until its answer.
#[derive(Default)]
struct BatchInFlight(Mutex<Flight>);

#[derive(Default)]
struct Flight {
    /// Set when it leaves, for its task to take.
    call: Option<Call>,
    is_late: bool,
    answer: Option<Result<Acknowledgement, CallError>>,
    /// By the number of their change.
    waiting: Vec<Option<Waker>>,
    /// What nobody waits for, and has to be looked at all the same.
    behind: Vec<Box<dyn FnOnce() + Send>>,
}

/// A batch in the hands of its task. What is behind it refers to it, and is let go if the task ends with its node.
struct Carried(Arc<BatchInFlight>);

impl Drop for Carried {
    fn drop(&mut self) {
        let behind = std::mem::take(&mut self.0.0.lock().behind);
        drop(behind);
    }
}

/// The place of a change in a stream.
#[derive(Clone)]
pub(super) struct Receipt {
    batch: Arc<BatchInFlight>,
    number: u32,
}

/// How far a change has come.
pub(super) enum Delivery {
    /// It is not answered yet, and the peer has not taken unusually long.
    Timely,
    /// It is not answered, and should be.
    Late,
    /// It is stored, unless there is an exception.
    Answered(Result<Option<Exception>, CallError>),
}

impl ChangeStreams {
    pub fn new(
        env: Arc<dyn Env>,
        committer: Committer,
        latencies: Arc<PeerLatencies>,
        timeout: Duration,
    ) -> Arc<ChangeStreams> {
        Arc::new(ChangeStreams {
            questions: Questions::new(env.clone()),
            env,
            committer,
            latencies,
            timeout,
            open: Mutex::default(),
        })
    }

    /// Appends a [`Request::Apply`] to a peer's stream.
    pub fn send(self: &Arc<Self>, peer: NodeId, change: &Request) -> Receipt {
        let mut open = self.open.lock();
        let (writer, batch) = open.entry(peer).or_default();
        let (number, batch) = (writer.push(change), batch.clone());
        let is_full = writer.bytes() >= BATCH_BYTES;
        drop(open);
        if number == 0 {
            self.questions.close(peer);
        }
        if is_full {
            self.close(peer, Some(&batch));
        }
        if number == 0 {
            let carrying = self.clone().carry(peer, Carried(batch.clone()));
            self.env.spawn(Box::pin(carrying));
        }
        Receipt { batch, number }
    }

    /// Asks a peer about a row, behind its changes so far: it would otherwise report them as missing.
    pub fn ask(&self, peer: NodeId, question: RowQuestion) -> Call {
        self.close(peer, None);
        self.questions.ask(peer, question)
    }

    /// Sends a peer's open batch, unless `only` names another one.
    fn close(&self, peer: NodeId, only: Option<&Arc<BatchInFlight>>) {
        // Held until the batch has left, or the next one could overtake it.
        let mut open = self.open.lock();
        let is_meant = |batch| only.is_none_or(|only| Arc::ptr_eq(only, batch));
        if open.get(&peer).is_some_and(|(_, batch)| is_meant(batch))
            && let Some((writer, batch)) = open.remove(&peer)
        {
            let call = self.env.call(
                peer,
                &Request::Delta(DeltaRequest::Changes(writer.finish())),
            );
            batch.0.lock().call = Some(call);
        }
    }

    async fn carry(self: Arc<Self>, peer: NodeId, carried: Carried) {
        let batch = &carried.0;
        yield_now().await;
        self.close(peer, Some(batch));
        let Some(call) = batch.0.lock().call.take() else {
            return;
        };
        // This node's own commit, while the batch travels. Each write looks at its outcome.
        let commit = self.committer.wait(self.committer.last());
        let _ = join(self.await_answer(peer, batch, call), commit).await;
    }

    async fn await_answer(&self, peer: NodeId, batch: &Arc<BatchInFlight>, call: Call) {
        let (began, mut call) = (Instant::now(), pin!(call));
        let mut answer = timeout(self.latencies.give_up_after(peer), &mut call).await;
        if answer.is_err() {
            batch.update(|flight| flight.is_late = true);
        }
        while answer.is_err() && Arc::strong_count(batch) > 1 {
            answer = timeout(self.timeout, &mut call).await;
        }
        let answer = match answer {
            Ok(Ok(Response::UpTo(acknowledgement))) => {
                self.latencies.note(peer, began.elapsed());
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
    /// Changes its state, and tells all that wait for it.
    fn update(&self, change: impl FnOnce(&mut Flight)) {
        let mut flight = self.0.lock();
        change(&mut flight);
        let waiting = std::mem::take(&mut flight.waiting);
        let behind = std::mem::take(&mut flight.behind);
        drop(flight);
        waiting.into_iter().flatten().for_each(Waker::wake);
        behind.into_iter().for_each(|callback| callback());
    }
}

impl Receipt {
    /// How far its change has come. Until that is answered, `waker` is woken when there is news.
    pub fn delivery(&self, waker: &Waker) -> Delivery {
        let mut flight = self.batch.0.lock();
        if let Some(answer) = &flight.answer {
            let exception = answer.as_ref().map(|it| it.exception(self.number));
            return Delivery::Answered(exception.map_err(|error| *error));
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
            Delivery::Late
        } else {
            Delivery::Timely
        }
    }

    /// Calls `callback` once its change is answered or late.
    pub fn then(&self, callback: impl FnOnce() + Send + 'static) {
        let mut flight = self.batch.0.lock();
        if flight.answer.is_none() && !flight.is_late {
            return flight.behind.push(Box::new(callback));
        }
        drop(flight);
        callback();
    }
}

impl Env for ChangeStreams {
    fn now_ms(&self) -> u64 {
        self.env.now_ms()
    }

    fn uptime_ms(&self) -> u64 {
        self.env.uptime_ms()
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

    fn call(&self, to: NodeId, request: &Request) -> Call {
        self.questions.close(to);
        self.close(to, None);
        self.env.call(to, request)
    }
}
