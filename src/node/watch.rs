//! Gossip and failure detection: pings, what their answers and silences say, and what others say of whoever is silent.
//!
//! Every node pings every other one. Membership is a small set that people decide on, and liveness must be whether *this*
//! node reaches a peer, so nothing is gained by asking a few at random and passing rumours on.
//!
//! Libraries such as foca and chitchat do that for clusters of thousands. The full mesh costs four small messages a
//! second per pair, tests the links that carry the data, and runs unchanged in the simulator.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use super::Node;
use crate::base::id::NodeId;
use crate::cluster::{Detector, Digest, Doubt, Opinion, Outlook};
use crate::env::{CallError, Env};
use crate::peer::{Request, Response};

/// How many others are asked about one that is silent.
const WITNESSES: usize = 3;

/// Opinions, and the clock that they count in.
pub(super) struct Watch {
    pub detector: Mutex<Detector>,
    started: Instant,
    /// Rung when there is new evidence.
    rung: Notify,
}

impl Watch {
    pub fn new(timeout: Duration) -> Arc<Watch> {
        Arc::new(Watch {
            detector: Mutex::new(Detector::new(timeout)),
            started: Instant::now(),
            rung: Notify::new(),
        })
    }

    /// Time since the node was made.
    pub fn now(&self) -> Duration {
        self.started.elapsed()
    }

    /// There is evidence against a peer: it is looked at now.
    pub fn doubt(&self, peer: NodeId, doubt: Doubt) {
        if self.detector.lock().doubted(peer, self.now(), doubt) {
            self.rung.notify_one();
        }
    }

    /// There is something that all others have to hear now.
    pub fn hurry(&self) {
        self.detector.lock().hurry();
        self.rung.notify_one();
    }

    fn is_live(&self, peer: NodeId) -> bool {
        self.detector.lock().is_live(peer, self.now())
    }
}

/// The world as a coordinator reaches it: what becomes of its calls is evidence.
pub(super) struct Watched {
    pub env: Arc<dyn Env>,
    pub watch: Arc<Watch>,
    /// How long a call may take before its silence says something.
    pub timeout: Duration,
}

/// A call that is waited for. One that is given up after a while says as much as one that failed.
struct Waiting {
    watch: Arc<Watch>,
    peer: NodeId,
    began: Instant,
    timeout: Duration,
    answered: bool,
}

impl Waiting {
    fn ended(mut self, answer: &Result<Response, CallError>) {
        self.answered = true;
        match answer {
            // Pings may wait behind what is being moved: what arrives meanwhile is a sign of life as well.
            Ok(_) if self.began.elapsed() >= self.timeout / 8 => {
                self.watch
                    .detector
                    .lock()
                    .heard(self.peer, self.watch.now());
            }
            Ok(_) => {}
            Err(_) => self.watch.doubt(self.peer, Doubt::Unanswered),
        }
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        if !self.answered && self.began.elapsed() >= self.timeout {
            self.watch.doubt(self.peer, Doubt::Unanswered);
        }
    }
}

impl Env for Watched {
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

    fn call(
        &self,
        to: NodeId,
        request: &Request,
    ) -> BoxFuture<'static, Result<Response, CallError>> {
        let call = self.env.call(to, request);
        let (watch, timeout) = (self.watch.clone(), self.timeout);
        Box::pin(async move {
            let waiting = Waiting {
                watch,
                peer: to,
                began: Instant::now(),
                timeout,
                answered: false,
            };
            let answer = call.await;
            waiting.ended(&answer);
            answer
        })
    }
}

impl Node {
    pub(super) async fn ping_loop(self: Arc<Self>) {
        while !self.is_stopping() {
            let others = self.others();
            let (due, wait) = self.watch.detector.lock().due(&others, self.watch.now());
            for peer in due {
                self.env.spawn(Box::pin(self.clone().ping(peer)));
            }
            self.refresh(false);
            let questionable = self
                .watch
                .detector
                .lock()
                .questionable(&others, self.watch.now());
            for peer in questionable {
                self.env.spawn(Box::pin(self.clone().probe_some(peer)));
            }
            // Evidence does not wait for the next ping.
            let _ = timeout(wait, self.watch.rung.notified()).await;
        }
    }

    /// Asks every member how it is, once, and waits for those that answer: with the question goes how this node is.
    pub async fn ping_all(self: &Arc<Self>) {
        self.refresh(false);
        join_all(self.others().into_iter().map(|id| self.clone().ping(id))).await;
    }

    /// Asks a member how it is.
    pub async fn ping(self: Arc<Self>, peer: NodeId) {
        let digest = self.digest();
        let outlook = Some(self.outlook());
        let request = Request::Ping {
            digest,
            health: self.health(),
            sees_you: self.watch.is_live(peer),
            outlook,
        };
        let asked_ms = self.env.now_ms();
        match timeout(self.options.failure_timeout, self.env.call(peer, &request)).await {
            Ok(Ok(Response::Pong {
                digest: theirs,
                health,
                now_ms,
                outlook,
            })) => {
                self.watch
                    .detector
                    .lock()
                    .answered(peer, self.watch.now(), health);
                self.note_outlook(peer, outlook, &theirs);
                self.compare_clocks(peer, now_ms, asked_ms);
                self.refresh(false);
                self.note_dispute(peer, digest.disputes(&theirs));
                if theirs.members != digest.members {
                    self.exchange_members(peer).await;
                }
            }
            Ok(Err(CallError::NotSent)) => self.watch.doubt(peer, Doubt::Unsent),
            Ok(Err(CallError::NoAnswer)) => self.watch.doubt(peer, Doubt::Unanswered),
            _ => {}
        }
    }

    /// What this node sees.
    pub(super) fn outlook(&self) -> Outlook {
        let view = self.coordinator.view.load();
        let misses = view
            .nodes
            .iter()
            .filter(|(_, standing)| !standing.live || !standing.health.ready);
        Outlook {
            uptime_ms: self.env.uptime_ms(),
            misses: misses.map(|(id, _)| *id).collect(),
        }
    }

    /// A peer says what it sees, and of which members it knows.
    pub(super) fn note_outlook(&self, peer: NodeId, outlook: Option<Outlook>, theirs: &Digest) {
        let Some(Outlook { uptime_ms, misses }) = outlook else {
            return;
        };
        self.coordinator
            .uptimes
            .note(peer, uptime_ms, self.env.uptime_ms());
        // Whom it has not heard of it does not miss.
        let misses = (theirs.members == self.digest().members).then_some(misses);
        self.watch
            .detector
            .lock()
            .looked(peer, self.watch.now(), misses);
    }

    /// A peer's clock showed `theirs_ms` at some moment since `asked_ms`: by how much it is ahead is known as far as that was
    /// long. One that is too far off is worth a line, once: its stamps are rejected, or it rejects ours.
    fn compare_clocks(&self, peer: NodeId, theirs_ms: u64, asked_ms: u64) {
        let ahead_of = |here_ms: u64| {
            theirs_ms
                .cast_signed()
                .saturating_sub(here_ms.cast_signed())
        };
        let possible = [ahead_of(self.env.now_ms()), ahead_of(asked_ms)];
        let mut detector = self.watch.detector.lock();
        let known = detector.ahead_ms(peer);
        // The nearest to what was known that is possible.
        let ahead_ms = known
            .unwrap_or(0)
            .max(possible[0].min(possible[1]))
            .min(possible[0].max(possible[1]));
        let before = detector.compared(peer, ahead_ms);
        drop(detector);
        let limit = self.options.max_skew.as_millis() as u64;
        if ahead_ms.unsigned_abs() > limit
            && before.is_none_or(|before| before.unsigned_abs() <= limit)
        {
            let name = self.name_of(peer);
            tracing::warn!(
                "The clock of node {name} ({peer}) is off by {:+.1} s from this one's",
                ahead_ms as f64 / 1e3
            );
        }
    }

    /// Tells a peer what this node knows of the members, and learns what it knows. Whether it has heard.
    pub(super) async fn exchange_members(&self, peer: NodeId) -> bool {
        let call = self.env.call(peer, &Request::Members(self.membership()));
        let Ok(Ok(Response::Members(theirs))) = timeout(self.options.peer_timeout, call).await
        else {
            return false;
        };
        self.learn(&theirs);
        true
    }

    /// Two nodes that know the same members and have other layouts would write to other owners: worth a line, once.
    fn note_dispute(&self, peer: NodeId, disputes: bool) {
        let mut disputed = self.disputed.lock();
        if disputes && disputed.insert(peer) {
            let name = self.name_of(peer);
            tracing::warn!(
                "Node {name} ({peer}) knows the same members and has made another layout of them"
            );
        }
        if !disputes {
            disputed.remove(&peer);
        }
    }

    /// Asks a few others when they last heard of a member that is silent. What they say is for people.
    async fn probe_some(self: Arc<Self>, about: NodeId) {
        self.probe(about, u64::MAX, self.some_live(about, WITNESSES))
            .await;
    }

    /// Whether any of those who are live here reaches a member, or it reaches this node: in a life no later than `life`.
    pub(super) async fn is_reached_by_anyone(&self, about: NodeId, life: u64) -> bool {
        let began = self.watch.now();
        if self.watch.is_live(about) || self.probe(about, life, self.others_live(about)).await {
            return true;
        }
        // It reached this node a moment ago, and may have ended since: one that lives asks again before that is forgotten.
        while self
            .watch
            .detector
            .lock()
            .has_asked(about, self.watch.now())
        {
            if self.watch.detector.lock().has_asked_since(about, began) {
                return true;
            }
            sleep(self.options.failure_timeout / 16).await;
        }
        false
    }

    /// Asks `witnesses` when they last heard of a member; says whether one of them reaches it.
    async fn probe(&self, about: NodeId, life: u64, witnesses: Vec<NodeId>) -> bool {
        let asked = witnesses.into_iter().map(|witness| async move {
            let call = self
                .env
                .call(witness, &Request::Probe { node: about, life });
            let Ok(Ok(Response::Heard(ago))) = timeout(self.options.peer_timeout, call).await
            else {
                return false;
            };
            let ago = ago.map(Duration::from_millis);
            self.watch
                .detector
                .lock()
                .testified(about, witness, self.watch.now(), ago);
            ago.is_some_and(|ago| ago <= self.options.failure_timeout)
        });
        join_all(asked).await.into_iter().any(|reached| reached)
    }

    /// How many milliseconds ago a member answered this node; none if it did not, is known to be away, or lives on in a
    /// later life than the one that is meant.
    pub(super) fn heard_ago(&self, about: NodeId, life: u64) -> Option<u64> {
        if self
            .membership
            .lock()
            .members
            .get(&about)
            .is_some_and(|member| member.incarnation > life)
        {
            return None;
        }
        if about == self.me {
            return Some(0);
        }
        self.watch
            .detector
            .lock()
            .silence(about, self.watch.now())
            .map(|silence| silence.as_millis() as u64)
    }

    /// What is believed of each other member, and why.
    pub fn opinions(&self) -> Vec<(NodeId, Opinion)> {
        let (detector, now) = (self.watch.detector.lock(), self.watch.now());
        self.others()
            .into_iter()
            .map(|id| (id, detector.opinion(id, now)))
            .collect()
    }

    /// Members that know the same members as this node and have another layout.
    pub fn disputed(&self) -> Vec<NodeId> {
        self.disputed.lock().iter().copied().collect()
    }

    /// Whether there are other members, some were live, and now none is.
    pub fn is_lonely(&self) -> bool {
        self.lonely.load(Ordering::Relaxed)
    }

    /// Whether all members that are live, as far as this node knows, take this node for live as well.
    pub fn is_known_to_all(&self) -> bool {
        let view = self.coordinator.view.load();
        let (detector, now) = (self.watch.detector.lock(), self.watch.now());
        self.others()
            .into_iter()
            .all(|id| !view.is_live(id) || detector.has_asked(id, now))
    }

    /// A link to `peer` was made: it is there. How it is, it says when it answers.
    pub fn met(&self, peer: NodeId) {
        self.coordinator.uptimes.doubt(peer);
        self.watch.detector.lock().heard(peer, self.watch.now());
        self.refresh(false);
    }

    /// A link to `peer` broke. It may be there all the same: it is asked at once.
    pub fn broke(&self, peer: NodeId) {
        self.watch.doubt(peer, Doubt::Unanswered);
    }

    /// No link to `peer` could be made.
    pub fn lost(&self, peer: NodeId) {
        self.watch.detector.lock().refused(peer, self.watch.now());
        self.refresh(false);
    }

    /// Digest of what this node knows of the members.
    pub fn digest(&self) -> Digest {
        *self.digest.lock()
    }

    /// All other members.
    pub(super) fn others(&self) -> Vec<NodeId> {
        self.coordinator
            .view
            .load()
            .nodes
            .keys()
            .copied()
            .filter(|id| *id != self.me)
            .collect()
    }

    pub(super) fn others_live(&self, but: NodeId) -> Vec<NodeId> {
        let view = self.coordinator.view.load();
        self.others()
            .into_iter()
            .filter(|id| *id != but && view.is_live(*id))
            .collect()
    }

    /// The same, but no more than so many, whichever chance has it.
    pub(super) fn some_live(&self, but: NodeId, most: usize) -> Vec<NodeId> {
        let mut others = self.others_live(but);
        while others.len() > most {
            others.swap_remove(self.env.random() as usize % others.len());
        }
        others
    }

    fn name_of(&self, id: NodeId) -> String {
        self.coordinator
            .view
            .load()
            .nodes
            .get(&id)
            .map(|standing| standing.member.name.clone())
            .unwrap_or_default()
    }
}
