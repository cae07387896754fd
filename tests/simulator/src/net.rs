//! The simulated network. It carries real frames over links that can delay, drop, duplicate or block them.
//!
//! Like TCP, a link preserves order unless reordering is injected, and a lost call eventually fails. Non-idempotent requests
//! (forwarded commands, flushes, the next part of a reply) are never duplicated: real connections never duplicate them, and nodes
//! rely on that.

mod late_calls;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::BytesMut;
use futures_util::future::{BoxFuture, FutureExt, ready};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, timeout_at};

use super::addresses::Addresses;
use super::clients::is_forwarding;
use super::config::Weather;
use super::env::SimEnv;
use super::loans::show_delta;
use super::oracle::Oracle;
use super::plant::Plant;
use super::planted_writes::is_acknowledgement;
use redynamo_base::id::NodeId;
use redynamo_base::rng::Rng;
use redynamo_cluster::FEATURES;
use redynamo_node::Node;
use redynamo_peer::env::{CallError, Env};
use redynamo_peer::frame::{put_frame, take_frame};
use redynamo_peer::{CommandRequest, FetchRequest, LargeRequest, NextResponse, Request, Response};

/// The initial buffer capacity for a frame. Growing each buffer from zero noticeably slows a run.
const USUAL_FRAME_BYTES: usize = 512;

/// How a cut link treats messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cut {
    /// The connection is refused, so nothing is sent.
    Refuse,
    /// Messages are dropped in transit.
    Swallow,
    /// Messages are delayed until the link heals.
    Stall,
    /// The sender cannot open a connection, but responds on those of the receiver.
    HalfOpen,
}

/// A node id and its incarnation.
pub type NodeIncarnation = (NodeId, u64);

type Answered = Result<Response, CallError>;

pub type PendingCall = BoxFuture<'static, Answered>;

/// A test hook that intercepts calls between nodes. Its arguments are (sender, receiver), the request, and a function with which
/// it can pass a request on to the network.
pub type Interceptor = Arc<
    dyn Fn((NodeId, NodeId), Request, &dyn Fn(&Request) -> PendingCall) -> PendingCall
        + Send
        + Sync,
>;

pub struct Net {
    /// Records every version that nodes send or store, for the consistency checks.
    pub oracle: Arc<Mutex<Oracle>>,
    pub(super) addresses: Mutex<Addresses>,
    /// Intercepts every call, if a test sets it.
    pub interceptor: Mutex<Option<Interceptor>>,
    plant: Option<Plant>,
    began: Instant,
    state: Mutex<State>,
    wakeup: Notify,
    /// Bytes of all frames that were delivered.
    delivered: AtomicU64,
}

struct State {
    rng: Rng,
    weather: Weather,
    hosts: BTreeMap<NodeId, Host>,
    links: BTreeMap<(NodeId, NodeId), Link>,
    calls: BTreeMap<u64, Call>,
    last_call: u64,
    /// The links that were made, from the dialling node to the dialled one.
    linked: BTreeSet<(NodeIncarnation, NodeIncarnation)>,
    /// Pending events, ordered by time and then by send order.
    events: BTreeMap<(Instant, u64), Event>,
    last_event: u64,
}

/// A node as the network knows it.
#[derive(Default)]
struct Host {
    /// The node's peer address.
    address: Option<String>,
    incarnation: u64,
    up: Option<(Arc<Node>, Arc<SimEnv>)>,
    /// The events held back while the node is paused.
    paused: Option<Vec<Event>>,
}

#[derive(Default)]
struct Link {
    /// The latest scheduled arrival. Later messages arrive no earlier, which preserves order.
    last: Option<Instant>,
    /// The faults that currently block this link, by id. The one with the highest id takes effect.
    cuts: BTreeMap<u64, Cut>,
    stalled: Vec<Event>,
}

struct Call {
    from: NodeIncarnation,
    to: NodeIncarnation,
    /// A copy of the request. It is kept only in runs with a planted bug, because such a bug may alter the response depending on
    /// the request.
    asked: Option<Request>,
    answer: oneshot::Sender<Answered>,
    loses_first_response: bool,
    /// Where the response after this one arrives, which is a call of its own.
    next: Option<oneshot::Receiver<Answered>>,
}

enum Event {
    Request {
        call: u64,
        from: NodeIncarnation,
        to: NodeIncarnation,
        wire: BytesMut,
    },
    Response {
        call: u64,
        from: NodeIncarnation,
        to: NodeIncarnation,
        wire: BytesMut,
    },
    Failure {
        call: u64,
        error: CallError,
    },
}

impl Net {
    pub fn new(
        oracle: Arc<Mutex<Oracle>>,
        rng: Rng,
        weather: Weather,
        plant: Option<Plant>,
    ) -> Arc<Net> {
        let state = State {
            rng,
            weather,
            hosts: BTreeMap::new(),
            links: BTreeMap::new(),
            calls: BTreeMap::new(),
            last_call: 0,
            linked: BTreeSet::new(),
            events: BTreeMap::new(),
            last_event: 0,
        };
        Arc::new(Net {
            oracle,
            addresses: Mutex::default(),
            interceptor: Mutex::default(),
            plant,
            began: Instant::now(),
            state: Mutex::new(state),
            wakeup: Notify::new(),
            delivered: AtomicU64::new(0),
        })
    }

    /// Returns the total bytes delivered since the run began.
    pub fn delivered(&self) -> u64 {
        self.delivered.load(Ordering::Relaxed)
    }

    /// Milliseconds since the run began.
    pub fn now_ms(&self) -> u64 {
        self.began.elapsed().as_millis() as u64
    }

    /// Delivers messages for ever.
    pub async fn run(self: Arc<Self>) {
        loop {
            let next = self
                .state
                .lock()
                .events
                .first_key_value()
                .map(|((at, _), _)| *at);
            match next {
                Some(at) if at <= Instant::now() => self.deliver_next(),
                Some(at) => drop(timeout_at(at, self.wakeup.notified()).await),
                None => self.wakeup.notified().await,
            }
        }
    }

    /// Attaches a new incarnation of a node to the network.
    pub(crate) fn up(&self, (id, incarnation): NodeIncarnation, node: Arc<Node>, env: Arc<SimEnv>) {
        let address = node.own_member().map(|member| member.peer_addr());
        let mut state = self.state.lock();
        let host = state.hosts.entry(id).or_default();
        host.address = address;
        (host.incarnation, host.up) = (incarnation, Some((node, env)));
    }

    /// The node that listens at `address`, if `from` can connect to it.
    pub(super) fn listener(&self, from: NodeId, address: &str) -> Option<(Arc<Node>, Arc<SimEnv>)> {
        let state = self.state.lock();
        let listens = |host: &Host| host.up.is_some() && host.address.as_deref() == Some(address);
        let (to, host) = state.hosts.iter().find(|(_, host)| listens(host))?;
        let is_open = |way| {
            state
                .links
                .get(&way)
                .is_none_or(|link| link.cuts.is_empty())
        };
        host.up
            .clone()
            .filter(|_| is_open((from, *to)) && is_open((*to, from)))
    }

    /// Detaches a stopped node. Pending calls to it fail, and its own calls are dropped.
    pub(crate) fn down(&self, id: NodeId) {
        self.addresses.lock().close_links_to(id);
        let mut state = self.state.lock();
        if let Some(host) = state.hosts.get_mut(&id) {
            (host.up, host.paused) = (None, None);
        }
        state.calls.retain(|_, call| call.from.0 != id);
        let asked: Vec<u64> = state
            .calls
            .iter()
            .filter(|(_, call)| call.to.0 == id)
            .map(|(id, _)| *id)
            .collect();
        asked.into_iter().for_each(|call| state.fail(call, 1, 20));
        drop(state);
        self.wakeup.notify_one();
    }

    /// Sets the message loss, duplication, reordering and delay.
    pub fn set_weather(&self, weather: Weather) {
        self.state.lock().weather = weather;
    }

    /// Cuts the directed link between two nodes. `number` identifies the cut.
    pub(crate) fn add_cut(&self, number: u64, from: NodeId, to: NodeId, cut: Cut) {
        self.state
            .lock()
            .links
            .entry((from, to))
            .or_default()
            .cuts
            .insert(number, cut);
    }

    /// Removes cut `number` from a link. Stalled messages are delivered once no cut remains.
    pub(crate) fn heal_cut(&self, number: u64, from: NodeId, to: NodeId) {
        let mut state = self.state.lock();
        let link = state.links.entry((from, to)).or_default();
        link.cuts.remove(&number);
        let stalled = if link.cuts.is_empty() {
            std::mem::take(&mut link.stalled)
        } else {
            Vec::new()
        };
        for event in stalled {
            let at = state.arrival(from, to);
            state.push(at, event);
        }
        drop(state);
        self.wakeup.notify_one();
    }

    /// Restores all cut links.
    pub fn heal_all(&self) {
        let cut = |state: &State| -> Vec<_> {
            let cuts = |(ends, link): (&(NodeId, NodeId), &Link)| {
                link.cuts
                    .keys()
                    .map(|number| (*number, *ends))
                    .collect::<Vec<_>>()
            };
            state.links.iter().flat_map(cuts).collect()
        };
        let cut = cut(&self.state.lock());
        cut.into_iter()
            .for_each(|(number, (from, to))| self.heal_cut(number, from, to));
    }

    /// Breaks the connections between two nodes. Calls in flight fail, though their requests may still be delivered.
    pub fn break_link(&self, a: NodeId, b: NodeId) {
        let mut state = self.state.lock();
        let ends = |call: &Call| [(a, b), (b, a)].contains(&(call.from.0, call.to.0));
        let broken: Vec<u64> = state
            .calls
            .iter()
            .filter(|(_, call)| ends(call))
            .map(|(id, _)| *id)
            .collect();
        broken.into_iter().for_each(|call| state.fail(call, 1, 5));
        drop(state);
        self.wakeup.notify_one();
    }

    /// Holds back or releases all messages to and from a node.
    pub fn set_paused(&self, id: NodeId, paused: bool) {
        let mut state = self.state.lock();
        let Some(host) = state.hosts.get_mut(&id) else {
            return;
        };
        let held = if paused {
            host.paused.get_or_insert_default();
            Vec::new()
        } else {
            host.paused.take().unwrap_or_default()
        };
        for event in held {
            state.push(Instant::now(), event);
        }
        drop(state);
        self.wakeup.notify_one();
    }

    /// Sends a request: see [`Env::call`].
    pub fn call(
        &self,
        from: NodeIncarnation,
        to: NodeId,
        request: &Request,
    ) -> BoxFuture<'static, Answered> {
        // Fail if there is no link to the target. As in production, a node has no link to itself.
        let Some(to) = self
            .addresses
            .lock()
            .route(from.0, to)
            .filter(|_| to != from.0)
        else {
            return ready(Err(CallError::NotSent)).boxed();
        };
        let mut state = self.state.lock();
        let Some(to_incarnation) = state.both_up(from, to) else {
            return ready(Err(CallError::NotSent)).boxed();
        };
        let sender = state.hosts.get(&from.0).and_then(|host| host.up.as_ref());
        if let Some((node, _)) = sender {
            show_delta(&self.oracle, self.now_ms(), node, request);
        }
        let (answer, answered) = oneshot::channel();
        let to = (to, to_incarnation);
        let asked = self.plant.map(|_| request.clone());
        let call = state.open(Call {
            from,
            to,
            asked,
            answer,
            loses_first_response: false,
            next: None,
        });
        let mut wire = BytesMut::with_capacity(USUAL_FRAME_BYTES);
        put_frame(&mut wire, call, |out| request.put(FEATURES, out));
        if self.repeats(&mut state, request) {
            // A repeated `HSET` changes nothing, so only the reply of the second run can show it.
            if self.plant == Some(Plant::ForwardedTwice)
                && is_forwarding(request)
                && let Some(open) = state.calls.get_mut(&call)
            {
                open.loses_first_response = call.is_multiple_of(2);
            }
            state.send(
                Event::Request {
                    call,
                    from,
                    to,
                    wire: wire.clone(),
                },
                true,
            );
        }
        state.send(
            Event::Request {
                call,
                from,
                to,
                wire,
            },
            false,
        );
        if self.plant.is_some_and(|plant| plant.is_impatient(request)) {
            state.fail(call, 40, 80);
        }
        drop(state);
        self.wakeup.notify_one();
        async move { answered.await.unwrap_or(Err(CallError::NoAnswer)) }.boxed()
    }

    fn deliver_next(self: &Arc<Self>) {
        let event = {
            let mut state = self.state.lock();
            let Some((_, event)) = state.events.pop_first() else {
                return;
            };
            match state.held(event) {
                Some(event) => event,
                None => return,
            }
        };
        match event {
            Event::Request {
                call,
                from,
                to,
                wire,
            } => self.deliver_request(call, from, to, wire),
            Event::Response {
                call,
                from,
                to,
                wire,
            } => self.deliver_response(call, from, to, wire),
            Event::Failure { call, error } => self.finish(call, Err(error)),
        }
    }

    fn deliver_request(
        self: &Arc<Self>,
        call: u64,
        from: NodeIncarnation,
        to: NodeIncarnation,
        mut wire: BytesMut,
    ) {
        self.trace("request", from, to, &wire);
        let Some((node, env)) = self.alive(to) else {
            return self.finish(call, Err(CallError::NoAnswer));
        };
        let decoded = take_frame(&mut wire)
            .ok()
            .flatten()
            .map(|frame| Request::read(frame.body));
        let Some(Ok(mut request)) = decoded else {
            return self
                .oracle
                .lock()
                .violate("a request did not survive its encoding".into());
        };
        if !self.link(from, to, &node) {
            return self.finish(call, Err(CallError::NotSent));
        }
        if let Some(plant) = self.plant {
            plant.on_request(&mut request);
        }
        let planted = self
            .plant
            .and_then(|plant| plant.answer(&node, &request, self.below(100)));
        let asker = self
            .plant
            .map_or(from.0, |plant| plant.asker(&node, from.0));
        let answer = planted.map_or_else(
            || node.answer_peer_request(asker, request),
            |response| ready(response).boxed(),
        );
        let net = self.clone();
        env.spawn(Box::pin(async move {
            let (mut call, mut answer) = (call, Ok(answer.await));
            while let Ok(response) = answer {
                let next = response.next_response().and_then(NextResponse::take);
                let next = next.map(|it| (net.continue_call(call), it));
                net.respond(call, to, from, response);
                let Some((continued, next)) = next else {
                    return;
                };
                (call, answer) = (continued, next.await);
            }
        }));
    }

    /// Opens the call that receives the response after that of `call`. Returns 0, which no call has, if `call` has ended.
    fn continue_call(&self, call: u64) -> u64 {
        let (mut state, (answer, answered)) = (self.state.lock(), oneshot::channel());
        let Some(first) = state.calls.get_mut(&call).filter(|it| it.next.is_none()) else {
            return 0;
        };
        first.next = Some(answered);
        let continued = Call {
            from: first.from,
            to: first.to,
            asked: first.asked.clone(),
            answer,
            loses_first_response: false,
            next: None,
        };
        state.open(continued)
    }

    /// Simulates the handshake before a link's first message, in which the sender learns the receiver's layouts. Returns false if
    /// the sender's layouts changed, since the message was then routed by a stale layout.
    fn link(&self, from: NodeIncarnation, to: NodeIncarnation, node: &Arc<Node>) -> bool {
        if !self.state.lock().linked.insert((from, to)) {
            return true;
        }
        let Some((asker, _)) = self.alive(from) else {
            return true;
        };
        let theirs = node.membership();
        let before = asker.membership().layouts;
        if theirs.layouts != before {
            asker.members.merge_membership(&theirs);
        }
        asker.membership().layouts == before
    }

    fn respond(&self, call: u64, from: NodeIncarnation, to: NodeIncarnation, response: Response) {
        let mut wire = BytesMut::with_capacity(USUAL_FRAME_BYTES);
        put_frame(&mut wire, call, |out| response.put(out));
        self.state.lock().send(
            Event::Response {
                call,
                from,
                to,
                wire,
            },
            false,
        );
        self.wakeup.notify_one();
    }

    fn deliver_response(
        &self,
        call: u64,
        from: NodeIncarnation,
        to: NodeIncarnation,
        mut wire: BytesMut,
    ) {
        self.trace("response", from, to, &wire);
        let Some((node, _)) = self.alive(to) else {
            return;
        };
        let Some(asked) = self
            .state
            .lock()
            .calls
            .get(&call)
            .map(|call| call.asked.clone())
        else {
            return;
        };
        let decoded = take_frame(&mut wire)
            .ok()
            .flatten()
            .map(|frame| Response::read(frame.body));
        let Some(Ok(mut response)) = decoded else {
            return self
                .oracle
                .lock()
                .violate("a response did not survive its encoding".into());
        };
        if let (Some(plant), Some(asked)) = (self.plant, asked) {
            let answerer = self.alive(from).map(|(node, _)| node);
            plant.on_response(&asked, &node, answerer.as_ref(), &mut response);
            self.answer_others(plant, to, &asked, &response);
        }
        let is_lost = self
            .state
            .lock()
            .calls
            .get_mut(&call)
            .is_some_and(|it| std::mem::take(&mut it.loses_first_response));
        if !is_lost {
            self.finish(call, Ok(response));
        }
    }

    /// Planted bug: uses one response to complete other pending calls of the same node.
    fn answer_others(
        &self,
        plant: Plant,
        asker: NodeIncarnation,
        asked: &Request,
        response: &Response,
    ) {
        let state = self.state.lock();
        let other = |call: &Call| {
            call.from == asker
                && call
                    .asked
                    .as_ref()
                    .is_some_and(|it| plant.confuses(asked, it))
        };
        let others: Vec<u64> = state
            .calls
            .iter()
            .filter(|(_, call)| other(call))
            .map(|(call, _)| *call)
            .collect();
        drop(state);
        if is_acknowledgement(response) {
            others
                .into_iter()
                .for_each(|call| self.finish(call, Ok(response.clone())));
        }
    }

    fn finish(&self, call: u64, answered: Answered) {
        let Some(Call {
            asked,
            answer,
            next,
            ..
        }) = self.state.lock().calls.remove(&call)
        else {
            return;
        };
        if let Some((later, next)) = answered
            .as_ref()
            .ok()
            .and_then(Response::next_response)
            .zip(next)
        {
            later.set(
                next.map(|it| it.unwrap_or(Err(CallError::NoAnswer)))
                    .boxed(),
            );
        }
        let answered = match (self.plant, answered, asked) {
            (Some(plant), Err(CallError::NoAnswer), Some(asked)) => plant.silence(&asked),
            (_, answered, _) => answered,
        };
        // The caller may have stopped waiting.
        let _ = answer.send(answered);
    }

    /// Whether a request is delivered twice.
    fn repeats(&self, state: &mut State, request: &Request) -> bool {
        let chance = match request {
            Request::Command(
                CommandRequest::Execute { .. }
                | CommandRequest::Batch { .. }
                | CommandRequest::Clear { .. },
            ) if self.plant == Some(Plant::ForwardedTwice) => 0.05,
            Request::Command(CommandRequest::Execute { .. } | CommandRequest::Batch { .. })
            | Request::Large(LargeRequest::Lent { keys: None, .. })
            | Request::Fetch(FetchRequest::Feed { .. } | FetchRequest::Part(_))
            | Request::Command(
                CommandRequest::Clear { .. } | CommandRequest::Await(_) | CommandRequest::Leave(_),
            ) => 0.0,
            Request::Step(step)
                if matches!(
                    **step,
                    redynamo_peer::StepRequest::Participate { .. }
                        | redynamo_peer::StepRequest::Relay { .. }
                ) =>
            {
                0.0
            }
            _ => state.weather.duplication,
        };
        state.rng.chance(chance)
    }

    fn alive(&self, (id, incarnation): NodeIncarnation) -> Option<(Arc<Node>, Arc<SimEnv>)> {
        let state = self.state.lock();
        state
            .hosts
            .get(&id)
            .filter(|host| host.incarnation == incarnation)
            .and_then(|host| host.up.clone())
    }

    /// Draws a random number for a planted bug. Runs without a planted bug never call this.
    fn below(&self, bound: u64) -> u64 {
        self.state.lock().rng.below(bound)
    }

    fn trace(&self, what: &str, from: NodeIncarnation, to: NodeIncarnation, wire: &[u8]) {
        self.delivered
            .fetch_add(wire.len() as u64, Ordering::Relaxed);
        let ends = [from.0.0.to_be_bytes(), to.0.0.to_be_bytes()];
        let event = [what.as_bytes(), ends.as_flattened(), wire].concat();
        self.oracle.lock().trace(self.now_ms(), &event);
    }
}

impl State {
    /// Returns the incarnation of `to`, if both nodes are up.
    fn both_up(&self, from: NodeIncarnation, to: NodeId) -> Option<u64> {
        let from_up = self
            .hosts
            .get(&from.0)
            .is_some_and(|host| host.up.is_some() && host.incarnation == from.1);
        self.hosts
            .get(&to)
            .filter(|host| from_up && host.up.is_some())
            .map(|host| host.incarnation)
    }

    fn open(&mut self, call: Call) -> u64 {
        self.last_call += 1;
        self.calls.insert(self.last_call, call);
        self.last_call
    }

    /// Schedules a message for delivery. Losing a duplicate (`copy`) does not fail the call.
    fn send(&mut self, event: Event, copy: bool) {
        let Some((call, from, to)) = event.ends() else {
            return;
        };
        if let Some(held) = self
            .hosts
            .get_mut(&from)
            .and_then(|host| host.paused.as_mut())
        {
            return held.push(event);
        }
        let link = self.links.entry((from, to)).or_default();
        let is_request = matches!(event, Event::Request { .. });
        let mut cuts = link.cuts.values().rev().copied();
        match cuts.find(|cut| is_request || *cut != Cut::HalfOpen) {
            Some(Cut::Stall) => link.stalled.push(event),
            Some(Cut::Refuse | Cut::HalfOpen) if is_request && !copy => {
                self.fail_with(call, CallError::NotSent, 1, 50);
            }
            Some(_) if !copy => self.fail(call, 20, 1_000),
            Some(_) => {}
            None if self.rng.chance(self.weather.loss) => {
                if !copy {
                    self.fail(call, 20, 600);
                }
            }
            None => {
                let at = self.arrival(from, to);
                self.push(at, event);
            }
        }
    }

    /// Picks the arrival time of a message that is being sent.
    fn arrival(&mut self, from: NodeId, to: NodeId) -> Instant {
        let Weather {
            reordering,
            delay_ms,
            ..
        } = self.weather;
        let at = Instant::now() + Duration::from_millis(1 + self.rng.below(delay_ms.max(1)));
        let link = self.links.entry((from, to)).or_default();
        if self.rng.chance(reordering) {
            return at + Duration::from_millis(self.rng.below(200));
        }
        let at = link.last.map_or(at, |last| at.max(last));
        link.last = Some(at);
        at
    }

    fn fail(&mut self, call: u64, least_ms: u64, most_ms: u64) {
        self.fail_with(call, CallError::NoAnswer, least_ms, most_ms);
    }

    fn fail_with(&mut self, call: u64, error: CallError, least_ms: u64, most_ms: u64) {
        let at =
            Instant::now() + Duration::from_millis(least_ms + self.rng.below(most_ms - least_ms));
        self.push(at, Event::Failure { call, error });
    }

    fn push(&mut self, at: Instant, event: Event) {
        self.last_event += 1;
        self.events.insert((at, self.last_event), event);
    }

    /// Returns the event, or queues it if its receiver is paused.
    fn held(&mut self, event: Event) -> Option<Event> {
        let to = event.ends().map(|(.., to)| to);
        match to
            .and_then(|to| self.hosts.get_mut(&to))
            .and_then(|host| host.paused.as_mut())
        {
            Some(held) => {
                held.push(event);
                None
            }
            None => Some(event),
        }
    }
}

impl Event {
    /// Returns the call id, the sender and the receiver.
    fn ends(&self) -> Option<(u64, NodeId, NodeId)> {
        match self {
            Event::Request { call, from, to, .. } | Event::Response { call, from, to, .. } => {
                Some((*call, from.0, to.0))
            }
            Event::Failure { .. } => None,
        }
    }
}
