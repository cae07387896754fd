//! Links to peers: one connection in each direction between any two nodes. The one that this node dialled carries its
//! requests and their answers; the one it accepted carries the peer's.
//!
//! Many requests are in flight on a link; what is ready to go leaves in one write.

use std::collections::HashMap;
use std::convert::Infallible;
use std::io::ErrorKind;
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

use super::meeting::{DISMISSED, Greeting, Introduction, STRANGER, abandon, dial};
use super::outbox::Outbox;
use super::protection::{self, LinkPolicy, Protection};
use crate::base::id::NodeId;
use crate::base::timeouts::server::{
    FIRST_ATTEMPTS_TIMEOUT, LINK_CONNECT_TIMEOUT, LINK_SILENCE_TIMEOUT,
};
use crate::cluster::{FEATURES, Member};
use crate::env::CallError;
use crate::metrics;
use crate::node::{CurrentNode, Node};
use crate::peer::frame::take_frame;
use crate::peer::{
    ClusterRequest, DeltaRequest, LargeRequest, Request, Response, StepRequest, SyncRequest,
};
use crate::tls::Stream;

/// Most bytes of requests that may wait for one peer: a peer that does not read is as good as away.
const MAX_WAITING_BYTES: usize = 64 << 20;
/// Most requests to one peer that may await an answer.
const MAX_WAITING: usize = 65_536;
/// The least number of requests in flight at which abandoned ones are swept out.
const LEAST_TO_SWEEP: usize = 1024;
/// How often a link that changes its connection checks for the last response on the old one.
const CHECK_INTERVAL: Duration = Duration::from_millis(5);
/// Pauses between attempts: at first, at most.
const RETRY: (Duration, Duration) = (Duration::from_millis(50), Duration::from_millis(500));
/// Bytes that a peer takes in a microsecond, at least, before it gets to the pings behind them.
const TAKEN_PER_MICRO: u64 = 4;

/// When a link moves to a better connection: how long requests wait so that they overtake none on the old one, and how long
/// answers may still come on that.
const SWITCH: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(3));

/// How long the outcome of a step waits for the next request, if steps follow each other as closely as this.
const COMPANY: Duration = Duration::from_millis(2);

/// A connection that both sides trust.
type Trusted = (Stream, Protection);

type Answer = Result<Response, CallError>;

/// All links that this node dialled.
pub struct Links {
    links: DashMap<NodeId, Arc<Link>>,
    /// Most bytes of requests that may wait for one peer.
    most_waiting: usize,
}

/// A link to one peer.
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
    /// The features that both nodes have.
    features: u64,
    out: Outbox,
    /// Whether a batch of changes or questions is among what waits.
    has_batch: bool,
    /// Whether all that waits may wait for [`COMPANY`].
    may_wait: bool,
    /// When the outcome of a step was last sent.
    concluded: Option<Instant>,
    last_id: u64,
    /// The last request that was taken out of the buffer to be written.
    last_taken: u64,
    waiting: HashMap<u64, oneshot::Sender<Answer>>,
    /// Since when an answer is waited for, and none came.
    silent_since: Option<Instant>,
    /// Until when the peer may be busy with what it was sent last.
    busy_until: Option<Instant>,
    /// How many may wait before those are thrown out whose callers have left.
    sweep_at: usize,
}

impl Links {
    /// No links yet. At most `most_waiting` bytes wait for a peer, if that is less than usual.
    pub fn new(most_waiting: usize) -> Links {
        Links {
            links: DashMap::new(),
            most_waiting: most_waiting.min(MAX_WAITING_BYTES),
        }
    }

    /// Sends a request; the answer comes when it comes.
    pub fn call(&self, to: NodeId, request: &Request) -> BoxFuture<'static, Answer> {
        let Some(link) = self.links.get(&to).map(|link| link.value().clone()) else {
            return ready(Err(CallError::NotSent)).boxed();
        };
        match link.send(request, self.most_waiting) {
            Some(answer) => answer
                .map(|answer| answer.unwrap_or(Err(CallError::NoAnswer)))
                .boxed(),
            None => ready(Err(CallError::NotSent)).boxed(),
        }
    }

    /// Keeps a link to each member that the node knows, for as long as the process runs.
    pub async fn keep(self: Arc<Self>, current: CurrentNode, introduction: Introduction) {
        loop {
            self.begin_missing(&current, &introduction);
            sleep(RETRY.0).await;
        }
    }

    /// A peer has dialled this node: no pause before it is dialled.
    pub fn is_there(&self, id: NodeId) {
        if let Some(link) = self.links.get(&id) {
            link.there.notify_waiters();
        }
    }

    /// Tells a replacement node which peers are connected.
    pub fn introduce(&self, node: &Node) {
        let up = self
            .links
            .iter()
            .filter(|link| link.state.lock().up)
            .map(|link| *link.key());
        up.collect::<Vec<_>>()
            .into_iter()
            .for_each(|id| node.gossip.met(id));
    }

    /// Waits until each member was reached or found unreachable. Before that, this node's view is
    /// too incomplete to serve clients.
    pub async fn first_attempts(&self, current: &CurrentNode, introduction: &Introduction) {
        self.begin_missing(current, introduction);
        let attempts: Vec<_> = self.links.iter().map(|it| it.tried.subscribe()).collect();
        let tried = async {
            for mut attempt in attempts {
                let _ = attempt.wait_for(|tried| *tried).await;
            }
        };
        // An attempt ends in its own time; this is only said again.
        let _ = timeout(FIRST_ATTEMPTS_TIMEOUT, tried).await;
    }

    fn begin_missing(&self, current: &CurrentNode, introduction: &Introduction) {
        let node = current.get();
        for id in node
            .coordinator
            .view
            .load()
            .nodes
            .keys()
            .filter(|id| **id != node.me)
        {
            if !self.links.contains_key(id) {
                let link = Arc::new(Link::default());
                self.links.insert(*id, link.clone());
                tokio::spawn(link.run(*id, current.clone(), introduction.clone()));
            }
        }
    }
}

impl LinkState {
    /// Whether another request may be put on its way: a peer that neither reads nor answers must not cost memory without
    /// end.
    fn has_room(&mut self, most_bytes: usize) -> bool {
        if self.waiting.len() >= self.sweep_at.max(LEAST_TO_SWEEP) {
            self.waiting.retain(|_, sender| !sender.is_closed());
            self.sweep_at = (self.waiting.len() * 2).min(MAX_WAITING);
        }
        let room = self.out.len() <= most_bytes && self.waiting.len() < MAX_WAITING;
        if self.up && !room {
            metrics::PEER_REQUESTS_REFUSED.increment();
        }
        self.up && room
    }

    fn rise(&mut self, peer: Option<&Member>) {
        self.up = true;
        self.features = peer.map_or(0, |peer| peer.features & FEATURES);
    }

    /// What is ready to be written.
    fn take(&mut self) -> BytesMut {
        let (out, last) = self.out.take();
        self.has_batch &= !self.out.is_empty();
        self.last_taken = self.last_taken.max(last);
        out
    }

    /// Whether the peer should have answered something by now.
    fn is_silent(&self) -> bool {
        let late = |since: Instant| since.elapsed() > LINK_SILENCE_TIMEOUT;
        self.silent_since.is_some_and(late)
            && self.busy_until.is_none_or(|until| until < Instant::now())
    }

    /// Notes that a request was answered, and returns its waiter if there still is one.
    fn take_waiter(&mut self, id: u64) -> Option<oneshot::Sender<Answer>> {
        let waiting = self.waiting.remove(&id);
        self.silent_since = (!self.waiting.is_empty()).then(Instant::now);
        waiting
    }

    /// Fails all pending requests. Those still in the buffer were never sent, so the peer has not
    /// run them.
    fn fall(&mut self) {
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
    fn send(&self, request: &Request, most_bytes: usize) -> Option<oneshot::Receiver<Answer>> {
        let (sender, receiver) = oneshot::channel();
        let mut state = self.state.lock();
        if !state.has_room(most_bytes) {
            return None;
        }
        let step = match request {
            Request::Step(step) => Some(&**step),
            _ => None,
        };
        let may_wait = matches!(step, Some(StepRequest::Conclude { .. }))
            && state
                .concluded
                .replace(Instant::now())
                .is_some_and(|last| last.elapsed() < COMPANY);
        let wakes = state.out.is_empty() || state.may_wait && !may_wait;
        state.may_wait = may_wait && (state.may_wait || state.out.is_empty());
        state.last_id += 1;
        let id = state.last_id;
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
            Request::Delta(DeltaRequest::Changes(_)) | Request::Sync(SyncRequest::Rows(_))
        ) || matches!(step, Some(StepRequest::Accept { .. }));
        state.waiting.insert(id, sender);
        state.silent_since.get_or_insert_with(Instant::now);
        drop(state);
        if wakes {
            self.bell.notify_one();
        }
        Some(receiver)
    }

    /// Dials again and again, and serves each connection that is made.
    async fn run(self: Arc<Self>, id: NodeId, current: CurrentNode, introduction: Introduction) {
        let mut pause = RETRY.0;
        let mut said = String::new();
        loop {
            let node = current.get();
            let peer = node
                .coordinator
                .view
                .load()
                .nodes
                .get(&id)
                .map(|standing| standing.member.clone());
            let Some(peer) = peer else { return };
            let addr = peer.peer_addr();
            let greeting = introduction.hello(&node).seeking(&peer);
            // Nobody holds a node for as long as a connection lives: its store may have to be closed.
            drop(node);
            let target = Target {
                id,
                addr: &addr,
                greeting,
                current: &current,
            };
            match target.connect().await {
                Ok(connection) => {
                    pause = RETRY.0;
                    said.clear();
                    self.begin(&current.get(), id);
                    let began = Instant::now();
                    let ended = self
                        .carry_on(connection, &target, &introduction.policy)
                        .await;
                    tracing::debug!(peer = %id, ?ended, "link ended");
                    self.state.lock().fall();
                    current.get().gossip.broke(id);
                    if began.elapsed() >= RETRY.1 {
                        // It may be there all the same: only another attempt says.
                        continue;
                    }
                }
                Err(error) if error.kind() == DISMISSED => {
                    return current.get().members.dismiss(&error.to_string());
                }
                // The peer will not change its mind by itself: worth a line, once.
                Err(error)
                    if [ErrorKind::PermissionDenied, STRANGER].contains(&error.kind())
                        && said != error.to_string() =>
                {
                    tracing::warn!("No link to node {id} at {addr}: {error}");
                    said = error.to_string();
                    self.give_up(&current.get(), id);
                }
                Err(error) => {
                    tracing::debug!(peer = %id, %error, "no link");
                    self.give_up(&current.get(), id);
                }
            }
            let _ = timeout(pause, self.there.notified()).await;
            pause = (pause * 2).min(RETRY.1);
        }
    }

    /// Carries requests until the link breaks, on better connections as the settings come to want them.
    async fn carry_on(
        self: &Arc<Self>,
        mut current: Trusted,
        target: &Target<'_>,
        policy: &LinkPolicy,
    ) -> std::io::Error {
        loop {
            let (stream, protection) = current;
            let successor = async {
                tokio::select! {
                    better = target.connect_better(policy, &protection) => Ok(better),
                    why = policy.revokes(&protection) => Err(why),
                }
            };
            match self.carry(stream, successor).await {
                Ok(better) => current = better,
                Err(error) => return error,
            }
        }
    }

    /// Carries requests on one connection, until it breaks or has a `successor`.
    async fn carry(
        self: &Arc<Self>,
        stream: Stream,
        successor: impl Future<Output = std::io::Result<Trusted>>,
    ) -> std::io::Result<Trusted> {
        let (mut reading, mut writing) = tokio::io::split(stream);
        let mut input = BytesMut::new();
        let write = async {
            // In a set of its own it is polled only when it has something to do, not for each batch.
            let mut successor = FuturesUnordered::from_iter([successor]);
            let better = loop {
                tokio::select! {
                    biased;
                    Some(better) = successor.next() => break better?,
                    () = self.has_requests() => {}
                }
                // Tasks that are ready add theirs first. A batch has waited for them already.
                if !self.state.lock().has_batch {
                    yield_now().await;
                }
                let out = self.state.lock().take();
                self.write(&mut writing, &out).await?;
            };
            let _ = timeout(SWITCH.0, self.last_is_answered()).await;
            Ok(better)
        };
        let watch = async {
            loop {
                sleep(LINK_SILENCE_TIMEOUT / 8).await;
                if self.state.lock().is_silent() {
                    return Err(ErrorKind::TimedOut.into());
                }
            }
        };
        let ended = tokio::select! {
            biased;
            // What has arrived while this process stood still is heard first.
            Err(error) = self.read(&mut reading, &mut input) => Err(error),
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
            Err(error) if error.kind() == ErrorKind::TimedOut => {
                stream.socket().into_iter().for_each(abandon)
            }
            Err(_) => {}
        }
        ended
    }

    async fn has_requests(&self) {
        while self.state.lock().out.is_empty() {
            self.bell.notified().await;
        }
        while self.state.lock().may_wait && timeout(COMPANY, self.bell.notified()).await.is_ok() {}
    }

    async fn last_is_answered(&self) {
        let last = self.state.lock().last_taken;
        while self.state.lock().waiting.contains_key(&last) {
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Takes the answers that still come on a former connection, which carried the requests up to `last`.
    async fn drain_responses(self: Arc<Self>, mut stream: Stream, mut input: BytesMut, last: u64) {
        let _ = timeout(SWITCH.1, self.read(&mut stream, &mut input)).await;
        self.state.lock().waiting.retain(|id, _| *id > last);
    }

    /// Hands answers to their callers until the connection fails.
    async fn read(
        &self,
        reading: &mut (impl AsyncRead + Unpin),
        input: &mut BytesMut,
    ) -> std::io::Result<Infallible> {
        loop {
            input.reserve(16 * 1024);
            let read = reading.read_buf(input).await?;
            if read == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
            metrics::PEER_INPUT_BYTES.add(read as u64);
            while let Some(frame) = take_frame(input).map_err(invalid)? {
                let response = Response::read(frame.body).map_err(invalid)?;
                if let Some(sender) = self.state.lock().take_waiter(frame.id) {
                    let _ = sender.send(Ok(response));
                }
            }
        }
    }

    /// Writes all of it. Whenever there is room for more, the peer has taken some: it is there, though it answers nothing meanwhile.
    async fn write(&self, writing: &mut WriteHalf<Stream>, out: &[u8]) -> std::io::Result<()> {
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
        self.state.lock().busy_until =
            Some(Instant::now() + Duration::from_micros(out.len() as u64 / TAKEN_PER_MICRO));
        Ok(())
    }

    /// A connection to the peer was made.
    fn begin(&self, node: &Node, id: NodeId) {
        let membership = node.membership();
        node.gossip.met(id);
        self.state.lock().rise(membership.members.get(&id));
        tokio::spawn(node.gossip.clone().ping(id));
        self.tried.send_replace(true);
    }

    /// No link could be made: the peer is away.
    fn give_up(&self, node: &Node, id: NodeId) {
        self.state.lock().fall();
        node.gossip.lost(id);
        self.tried.send_replace(true);
    }
}

/// A member, and the address at which it is dialled.
struct Target<'a> {
    id: NodeId,
    addr: &'a str,
    greeting: Greeting,
    current: &'a CurrentNode,
}

impl Target<'_> {
    /// Connects to the member. If another one answers, the two only learn where the other is.
    async fn connect(&self) -> std::io::Result<Trusted> {
        let dialled = timeout(LINK_CONNECT_TIMEOUT, dial(self.addr, &self.greeting)).await;
        let dialled = dialled.unwrap_or_else(|late| Err(late.into()));
        self.greeting.record(self.id, dialled.as_ref().err());
        let welcome = dialled?;
        self.current
            .get()
            .members
            .welcomed(&welcome.membership, welcome.former);
        welcome.link_to(self.id).await
    }

    /// Resolves with a connection that is nearer to what the settings want than the `present` one.
    async fn connect_better(&self, policy: &LinkPolicy, present: &Protection) -> Trusted {
        loop {
            sleep(protection::CHECK_INTERVAL).await;
            if !policy.prefers(present)
                && let Ok((stream, protection)) = self.connect().await
                && protection != *present
            {
                return (stream, protection);
            }
        }
    }
}

pub(super) fn invalid(error: crate::base::codec::DecodeError) -> std::io::Error {
    std::io::Error::new(ErrorKind::InvalidData, error)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A cluster client may notice a death before this node does. A forward still in the buffer must then be safe to
    /// retry, not UNKNOWN.
    #[tokio::test]
    async fn what_is_asked_of_a_peer_that_has_just_ended_and_did_not_leave_is_not_done() {
        let link = Link::default();
        link.state.lock().rise(None);
        let written = link
            .send(&Request::Cluster(ClusterRequest::Describe), 100)
            .unwrap();
        assert!(!link.state.lock().take().is_empty());
        let left_behind = link
            .send(&Request::Cluster(ClusterRequest::Describe), 100)
            .unwrap();
        link.state.lock().fall();
        assert_eq!(written.await.unwrap().unwrap_err(), CallError::NoAnswer);
        assert_eq!(left_behind.await.unwrap().unwrap_err(), CallError::NotSent);
        assert!(
            link.send(&Request::Cluster(ClusterRequest::Describe), 100)
                .is_none()
        );
    }
}
