//! Links to peers: one connection in each direction between any two nodes. The one that this node dialled carries its
//! requests and their answers; the one it accepted carries the peer's.
//!
//! Requests are pipelined on a link, and queued ones are sent in a single write.

use std::collections::HashMap;
use std::convert::Infallible;
use std::io::{self, ErrorKind};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use dashmap::DashMap;
use futures_util::future::{BoxFuture, FutureExt, ready};
use futures_util::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, WriteHalf};
use tokio::sync::{Notify, oneshot, watch};
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, timeout};

use super::meeting::{
    DISMISSED_ERROR, DialOptions, HandshakeContext, dial, discard_unsent_on_close, is_refusal,
};
use super::outbox::Outbox;
use super::protection::{self, LinkPolicy, Protection};
use redynamo_base::id::NodeId;
use redynamo_base::metrics;
use redynamo_base::timeouts::server::{
    FIRST_ATTEMPTS_TIMEOUT, LINK_CONNECT_TIMEOUT, LINK_SILENCE_TIMEOUT,
};
use redynamo_cluster::{FEATURES, Member};
use redynamo_node::{CurrentNode, Node};
use redynamo_peer::env::{CallError, let_ready_tasks_run};
use redynamo_peer::frame::{UNANSWERED, take_frame};
use redynamo_peer::lazy_timer::LazyTimer;
use redynamo_peer::{
    ClusterRequest, CommandRequest, DeltaRequest, LargeRequest, Request, Response, StepRequest,
    SyncRequest,
};
use redynamo_tls::Stream;

/// The maximum bytes of queued requests per peer. Further requests fail as if the peer were down.
const MAX_WAITING_BYTES: usize = 64 << 20;
/// The maximum number of outstanding requests per peer.
const MAX_WAITING_REQUESTS: usize = 65_536;
/// The minimum number of outstanding requests at which cancelled ones are purged.
const MIN_REQUESTS_TO_SWEEP: usize = 1024;
/// The initial and maximum reconnect backoff.
const INITIAL_RECONNECT_BACKOFF: Duration = Duration::from_millis(50);
const MAX_RECONNECT_BACKOFF: Duration = Duration::from_millis(500);
/// The assumed minimum rate, in bytes per microsecond, at which a peer reads the data queued ahead of a ping.
const MIN_READ_BYTES_PER_MICRO: u64 = 4;

/// When a link switches connections: how long new requests wait so as not to overtake old ones, and how long responses are still
/// read from the old connection.
const SWITCH_SEND_DELAY: Duration = Duration::from_millis(100);
const SWITCH_DRAIN_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a message that reports a step's outcome may be delayed to share a socket write with the next request. It is delayed
/// only if the previous outcome was sent less than this long ago.
const COALESCE_DELAY: Duration = Duration::from_millis(2);

/// A mutually authenticated connection.
type AuthenticatedStream = (Stream, Protection);

type Answer = Result<Response, CallError>;

/// This node's outgoing links to its peers.
pub struct Links {
    links: DashMap<NodeId, Arc<Link>>,
    /// The maximum bytes of queued requests per peer.
    most_waiting: usize,
}

#[derive(Default)]
struct Link {
    state: Mutex<LinkState>,
    /// Notified when there is something to write.
    bell: Notify,
    /// Notified when the peer has dialled this node, which shows that it is up.
    there: Notify,
    /// Set when the first attempt to connect has succeeded or failed.
    tried: watch::Sender<bool>,
}

#[derive(Default)]
struct LinkState {
    up: bool,
    /// The bit set of protocol features that both nodes support.
    features: u64,
    out: Outbox,
    /// Whether the output buffer contains a batched request, such as a batch of deltas. If so, the buffer is written without
    /// first yielding to let other tasks add requests.
    has_batch: bool,
    /// Whether all buffered requests may be delayed briefly ([`COALESCE_DELAY`]) to share a socket write with the next request.
    may_wait: bool,
    /// When a step's outcome was last sent on this link. If the next outcome follows within [`COALESCE_DELAY`], the link is busy, so
    /// that outcome may be delayed to share a socket write with a later request.
    concluded: Option<Instant>,
    last_id: u64,
    /// The id of the last request handed to the socket.
    last_taken: u64,
    waiting: HashMap<u64, oneshot::Sender<Answer>>,
    /// When the peer last made progress, if responses are outstanding.
    silent_since: Option<Instant>,
    /// The estimated time by which the peer will have read all data sent so far.
    busy_until: Option<Instant>,
    /// The number of outstanding requests at which cancelled ones are next purged.
    sweep_at: usize,
    /// While the link switches connections: the last request on the old one, and a sender that is dropped when it is answered.
    awaited: Option<(u64, oneshot::Sender<()>)>,
}

impl Links {
    /// Creates an empty set of links. Each queues up to `most_waiting` bytes, capped at `MAX_WAITING_BYTES`.
    pub fn new(most_waiting: usize) -> Links {
        Links {
            links: DashMap::new(),
            most_waiting: most_waiting.min(MAX_WAITING_BYTES),
        }
    }

    /// Sends a request and returns a future for the response, without a timeout.
    pub(crate) fn call(&self, to: NodeId, request: &Request) -> BoxFuture<'static, Answer> {
        let link = self.links.get(&to);
        match link.and_then(|link| link.call(request, self.most_waiting)) {
            Some(answer) => await_answer(answer),
            None => ready(Err(CallError::NotSent)).boxed(),
        }
    }

    /// Sends a request that is not to be answered.
    pub(crate) fn send(&self, to: NodeId, request: &Request) {
        if let Some(link) = self.links.get(&to) {
            link.enqueue(request, self.most_waiting, |_| UNANSWERED);
        }
    }

    /// Starts the task that keeps a link to each member that the node knows.
    pub fn maintain_links(self: Arc<Self>, current: CurrentNode, introduction: HandshakeContext) {
        tokio::spawn(async move {
            let begin_missing = |_: &Node| self.start_missing_links(&current, &introduction);
            current.watch_view_forever(begin_missing).await;
        });
    }

    /// Skips the reconnect backoff for a peer that has just connected to this node.
    pub(crate) fn skip_reconnect_backoff(&self, id: NodeId) {
        if let Some(link) = self.links.get(&id) {
            link.there.notify_waiters();
        }
    }

    /// Reports the connected peers to a node that was recreated after a store failure.
    pub fn report_connected_peers(&self, node: &Node) {
        let up = self.links.iter().filter(|link| link.state.lock().up);
        for id in Vec::from_iter(up.map(|link| *link.key())) {
            node.gossip.note_link_up(id);
        }
    }

    /// Waits until each member was reached or found unreachable. Before that, this node's view is
    /// too incomplete to serve clients.
    pub async fn wait_for_first_attempts(
        &self,
        current: &CurrentNode,
        introduction: &HandshakeContext,
    ) {
        self.start_missing_links(current, introduction);
        let attempts: Vec<_> = self.links.iter().map(|it| it.tried.subscribe()).collect();
        let tried = async {
            for mut attempt in attempts {
                let _ = attempt.wait_for(|tried| *tried).await;
            }
        };
        // Each connection attempt has its own timeout, so this overall timeout is only a safeguard.
        let _ = timeout(FIRST_ATTEMPTS_TIMEOUT, tried).await;
    }

    fn start_missing_links(&self, current: &CurrentNode, introduction: &HandshakeContext) {
        let node = current.get();
        for id in node.executor.view().load().nodes.keys() {
            if *id != node.me && !self.links.contains_key(id) {
                let link = Arc::new(Link::default());
                self.links.insert(*id, link.clone());
                let serving =
                    link.connect_and_serve_loop(*id, current.clone(), introduction.clone());
                tokio::spawn(serving);
            }
        }
    }
}

fn await_answer(answer: oneshot::Receiver<Answer>) -> BoxFuture<'static, Answer> {
    answer
        .map(|answer| answer.unwrap_or(Err(CallError::NoAnswer)))
        .boxed()
}

impl LinkState {
    /// Returns where the next response to request `id` arrives.
    fn add_waiter(&mut self, id: u64) -> oneshot::Receiver<Answer> {
        let (sender, receiver) = oneshot::channel();
        self.waiting.insert(id, sender);
        self.silent_since.get_or_insert_with(Instant::now);
        receiver
    }

    /// Returns whether another request may be queued. This bounds the memory used for an unresponsive peer.
    fn has_capacity(&mut self, most_bytes: usize) -> bool {
        if self.waiting.len() >= self.sweep_at.max(MIN_REQUESTS_TO_SWEEP) {
            self.waiting.retain(|_, sender| !sender.is_closed());
            self.sweep_at = (self.waiting.len() * 2).min(MAX_WAITING_REQUESTS);
        }
        let fits = self.out.len() <= most_bytes && self.waiting.len() < MAX_WAITING_REQUESTS;
        if self.up && !fits {
            metrics::PEER_REQUESTS_REFUSED.increment();
        }
        self.up && fits
    }

    fn mark_up(&mut self, peer: Option<&Member>) {
        self.up = true;
        self.features = peer.map_or(0, |peer| peer.features & FEATURES);
    }

    /// Removes and returns the next bytes to write.
    fn take_output(&mut self) -> BytesMut {
        let (out, last) = self.out.take();
        self.has_batch &= !self.out.is_empty();
        self.last_taken = self.last_taken.max(last);
        out
    }

    /// Returns whether a response from the peer is overdue.
    fn is_response_overdue(&self) -> bool {
        let late = |since: Instant| since.elapsed() > LINK_SILENCE_TIMEOUT;
        self.silent_since.is_some_and(late)
            && self.busy_until.is_none_or(|until| until < Instant::now())
    }

    /// Records that request `id` was answered, and returns the channel of its caller, if it is still pending.
    fn take_waiter(&mut self, id: u64) -> Option<oneshot::Sender<Answer>> {
        let waiting = self.waiting.remove(&id);
        self.awaited.take_if(|(awaited, _)| *awaited == id);
        self.silent_since = (!self.waiting.is_empty()).then(Instant::now);
        waiting
    }

    /// Fails all pending requests. Those still in the buffer were never sent, so the peer has not
    /// run them.
    fn mark_down(&mut self) {
        self.up = false;
        self.out = Outbox::default();
        self.silent_since = None;
        for (id, sender) in self.waiting.drain() {
            let error = if id > self.last_taken {
                CallError::NotSent
            } else {
                CallError::NoAnswer
            };
            let _ = sender.send(Err(error));
        }
    }
}

impl Link {
    fn call(&self, request: &Request, most_bytes: usize) -> Option<oneshot::Receiver<Answer>> {
        let mut answer = None;
        self.enqueue(request, most_bytes, |state| {
            state.last_id += 1;
            answer = Some(state.add_waiter(state.last_id));
            state.last_id
        });
        answer
    }

    /// Queues a request under the id that `register` returns, unless the link is down or full.
    fn enqueue(
        &self,
        request: &Request,
        most_bytes: usize,
        register: impl FnOnce(&mut LinkState) -> u64,
    ) {
        let mut state = self.state.lock();
        if !state.has_capacity(most_bytes) {
            return;
        }
        let step = match request {
            Request::Step(step) => Some(&**step),
            _ => None,
        };
        let may_wait = matches!(step, Some(StepRequest::Conclude { .. }))
            && state
                .concluded
                .replace(Instant::now())
                .is_some_and(|last| last.elapsed() < COALESCE_DELAY);
        let wakes = state.out.is_empty() || state.may_wait && !may_wait;
        state.may_wait = may_wait && (state.may_wait || state.out.is_empty());
        let id = register(&mut state);
        let features = state.features;
        let is_urgent = matches!(
            request,
            Request::Cluster(ClusterRequest::Ping { .. })
                | Request::Large(LargeRequest::Progress(_))
        );
        state
            .out
            .push(id, is_urgent, |out| request.put(features, out));
        state.has_batch |= matches!(
            request,
            Request::Delta(DeltaRequest::Changes(_))
                | Request::Sync(SyncRequest::Rows(_))
                | Request::Command(CommandRequest::Batch { .. })
        ) || matches!(
            step,
            Some(StepRequest::Accept { .. } | StepRequest::AcceptNumbered { .. })
        );
        drop(state);
        if wakes {
            self.bell.notify_one();
        }
    }

    /// Connects to the peer and serves the link, reconnecting after each failure.
    async fn connect_and_serve_loop(
        self: Arc<Self>,
        id: NodeId,
        current: CurrentNode,
        introduction: HandshakeContext,
    ) {
        let mut pause = INITIAL_RECONNECT_BACKOFF;
        let mut logged = String::new();
        loop {
            let node = current.get();
            let peer = match node.executor.view().load().nodes.get(&id) {
                Some(standing) => standing.member.clone(),
                None => return,
            };
            let addr = peer.peer_addr();
            let greeting = introduction.dial_options(&node).with_expected_peer(&peer);
            // Do not hold the node for the lifetime of the connection, since its store may have to be closed.
            drop(node);
            let target = Target {
                id,
                addr: &addr,
                greeting,
                current: &current,
            };
            match target.connect().await {
                Ok(connection) => {
                    pause = INITIAL_RECONNECT_BACKOFF;
                    logged.clear();
                    self.mark_up_and_ping(&current.get(), id);
                    let began = Instant::now();
                    let ended = self
                        .serve_until_failure(connection, &target, &introduction.policy)
                        .await;
                    tracing::debug!(peer = %id, ?ended, "peer connection closed");
                    self.state.lock().mark_down();
                    current.get().gossip.note_link_broken(id);
                    if began.elapsed() >= MAX_RECONNECT_BACKOFF {
                        // The peer may still be up, so reconnect immediately.
                        continue;
                    }
                }
                Err(error) if error.kind() == DISMISSED_ERROR => {
                    return current.get().members.end_own_membership(&error.to_string());
                }
                // A rejection persists until an operator acts, so log it once.
                Err(error) if is_refusal(&error) && logged != error.to_string() => {
                    tracing::warn!("No link to node {id} at {addr}: {error}");
                    logged = error.to_string();
                    self.mark_unreachable(&current.get(), id);
                }
                Err(error) => {
                    tracing::debug!(peer = %id, %error, "could not connect to a peer");
                    self.mark_unreachable(&current.get(), id);
                }
            }
            let _ = timeout(pause, self.there.notified()).await;
            pause = (pause * 2).min(MAX_RECONNECT_BACKOFF);
        }
    }

    /// Runs the peer link until it fails, switching connections when the TLS or secret settings change.
    async fn serve_until_failure(
        self: &Arc<Self>,
        mut current: AuthenticatedStream,
        target: &Target<'_>,
        policy: &LinkPolicy,
    ) -> io::Error {
        loop {
            let (stream, protection) = current;
            let successor = async {
                tokio::select! {
                    better = target.connect_with_preferred_protection(policy, &protection) => Ok(better),
                    why = policy.wait_until_disallowed(&protection) => Err(why),
                }
            };
            match self.serve_connection(stream, successor).await {
                Ok(better) => current = better,
                Err(error) => return error,
            }
        }
    }

    /// Serves one connection until it breaks or `successor` yields a replacement.
    async fn serve_connection(
        self: &Arc<Self>,
        stream: Stream,
        successor: impl Future<Output = io::Result<AuthenticatedStream>>,
    ) -> io::Result<AuthenticatedStream> {
        let (mut reading, mut writing) = tokio::io::split(stream);
        let mut input = BytesMut::new();
        let write = async {
            // Wrap `successor` in `FuturesUnordered`, so that the loop below polls it only when it is woken, not on every
            // iteration.
            let mut successor = FuturesUnordered::from_iter([successor]);
            let mut timer = LazyTimer::default();
            let better = loop {
                tokio::select! {
                    biased;
                    Some(better) = successor.next() => break better?,
                    () = self.wait_for_requests(&mut timer) => {}
                }
                // Yield so that other ready tasks can add requests to this socket write, unless they were batched already.
                if !self.state.lock().has_batch {
                    yield_now().await;
                    // The batches and rounds of the same poll have yielded too.
                    let_ready_tasks_run().await;
                }
                let out = self.state.lock().take_output();
                self.write(&mut writing, &out).await?;
            };
            let _ = timeout(SWITCH_SEND_DELAY, self.watch_last_response()).await;
            Ok(better)
        };
        let watch = async {
            loop {
                sleep(LINK_SILENCE_TIMEOUT / 8).await;
                if self.state.lock().is_response_overdue() {
                    return Err(ErrorKind::TimedOut.into());
                }
            }
        };
        let ended = tokio::select! {
            biased;
            // Read first, so that responses received while this process was paused prevent a false timeout.
            Err(error) = self.read_responses(&mut reading, &mut input) => Err(error),
            ended = write => ended,
            ended = watch => ended,
        };
        let stream = reading.unsplit(writing);
        match &ended {
            Ok(_) => drop(tokio::spawn(self.clone().drain_responses(
                stream,
                input,
                self.state.lock().last_taken,
            ))),
            Err(error) if error.kind() == ErrorKind::TimedOut => stream
                .socket()
                .into_iter()
                .for_each(discard_unsent_on_close),
            Err(_) => {}
        }
        ended
    }

    async fn wait_for_requests(&self, timer: &mut LazyTimer) {
        while self.state.lock().out.is_empty() {
            self.bell.notified().await;
        }
        let deadline = Instant::now() + COALESCE_DELAY;
        while self.state.lock().may_wait
            && timer
                .timeout_at(deadline, pin!(self.bell.notified()))
                .await
                .is_some()
        {}
    }

    /// Returns a future that resolves when the last request written to the socket has been answered.
    fn watch_last_response(&self) -> oneshot::Receiver<()> {
        let (sender, answered) = oneshot::channel();
        let mut state = self.state.lock();
        let last = state.last_taken;
        state.awaited = state.waiting.contains_key(&last).then_some((last, sender));
        answered
    }

    /// Reads the remaining responses from a replaced connection, which carried the requests up to id `last`.
    async fn drain_responses(self: Arc<Self>, mut stream: Stream, mut input: BytesMut, last: u64) {
        let reading = self.read_responses(&mut stream, &mut input);
        let _ = timeout(SWITCH_DRAIN_TIMEOUT, reading).await;
        self.state.lock().waiting.retain(|id, _| *id > last);
    }

    /// Hands answers to their callers until the connection fails.
    async fn read_responses(
        &self,
        reading: &mut (impl AsyncRead + Unpin),
        input: &mut BytesMut,
    ) -> io::Result<Infallible> {
        loop {
            input.reserve(16 * 1024);
            let read = reading.read_buf(input).await?;
            if read == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
            metrics::PEER_INPUT_BYTES.add(read as u64);
            while let Some(frame) = take_frame(input).map_err(invalid_data_error)? {
                let response = Response::read(frame.body).map_err(invalid_data_error)?;
                let mut state = self.state.lock();
                if let Some(sender) = state.take_waiter(frame.id) {
                    if let Some(next) = response.next_response() {
                        next.set(await_answer(state.add_waiter(frame.id)));
                    }
                    let _ = sender.send(Ok(response));
                }
            }
        }
    }

    /// Writes all of `out`. Progress shows that the peer is alive, so it resets the response timeout.
    async fn write(&self, writing: &mut WriteHalf<Stream>, out: &[u8]) -> io::Result<()> {
        let mut left = out;
        while !left.is_empty() {
            let written = writing.write(left).await?;
            left = left.get(written..).unwrap_or_default();
            if !left.is_empty() {
                self.state.lock().silent_since = Some(Instant::now());
            }
        }
        writing.flush().await?;
        metrics::PEER_OUTPUT_BYTES.add(out.len() as u64);
        let reading = Duration::from_micros(out.len() as u64 / MIN_READ_BYTES_PER_MICRO);
        self.state.lock().busy_until = Some(Instant::now() + reading);
        Ok(())
    }

    /// Marks the link as up, and pings the peer.
    fn mark_up_and_ping(&self, node: &Node, id: NodeId) {
        let membership = node.membership();
        node.gossip.note_link_up(id);
        self.state.lock().mark_up(membership.members.get(&id));
        tokio::spawn(node.gossip.clone().ping(id));
        self.tried.send_replace(true);
    }

    /// Marks the peer as unreachable after a failed connection attempt.
    fn mark_unreachable(&self, node: &Node, id: NodeId) {
        self.state.lock().mark_down();
        node.gossip.note_connect_failed(id);
        self.tried.send_replace(true);
    }
}

/// A member, and the address at which it is dialled.
struct Target<'a> {
    id: NodeId,
    addr: &'a str,
    greeting: DialOptions,
    current: &'a CurrentNode,
}

impl Target<'_> {
    /// Connects to the member. If a different member responds, the nodes exchange addresses and the call fails.
    async fn connect(&self) -> io::Result<AuthenticatedStream> {
        let dialled = timeout(LINK_CONNECT_TIMEOUT, dial(self.addr, &self.greeting)).await;
        let dialled = dialled.unwrap_or_else(|late| Err(late.into()));
        self.greeting
            .record_outcome(self.id, dialled.as_ref().err());
        let welcome = dialled?;
        self.current
            .get()
            .members
            .merge_from_handshake(&welcome.membership, welcome.former);
        welcome.into_verified_link(self.id)
    }

    /// Waits for a new connection that matches the TLS and secret settings better than `present`.
    async fn connect_with_preferred_protection(
        &self,
        policy: &LinkPolicy,
        present: &Protection,
    ) -> AuthenticatedStream {
        loop {
            sleep(protection::CHECK_INTERVAL).await;
            if !policy.is_preferred(present)
                && let Ok((stream, protection)) = self.connect().await
                && protection != *present
            {
                return (stream, protection);
            }
        }
    }
}

pub(super) fn invalid_data_error(error: redynamo_base::codec::DecodeError) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, error)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A client may send this node a command for a failed peer before this node notices the failure. If the forwarded request
    /// never left the send buffer, it must fail with `NotSent`, so that it can safely be retried.
    #[tokio::test]
    async fn link_failure_reports_buffered_requests_as_not_sent() {
        let link = Link::default();
        link.state.lock().mark_up(None);
        let written = link
            .call(&Request::Cluster(ClusterRequest::Describe), 100)
            .unwrap();
        assert!(!link.state.lock().take_output().is_empty());
        let left_behind = link
            .call(&Request::Cluster(ClusterRequest::Describe), 100)
            .unwrap();
        link.state.lock().mark_down();
        assert_eq!(written.await.unwrap().unwrap_err(), CallError::NoAnswer);
        assert_eq!(left_behind.await.unwrap().unwrap_err(), CallError::NotSent);
        assert!(
            link.call(&Request::Cluster(ClusterRequest::Describe), 100)
                .is_none()
        );
    }
}
