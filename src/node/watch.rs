//! Failure detection: the evidence that calls give about a peer, and what other nodes say about
//! a silent one.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout, timeout_at};

use super::shared::NodeCore;
use crate::base::id::NodeId;
use crate::base::timeouts;
use crate::cluster::{Detector, Doubt, Health, Opinion};
use crate::env::{CallError, Env};
use crate::peer::{ClusterRequest, Request, Response};

/// How many others are asked about one that is silent.
const WITNESSES: usize = 3;

/// Opinions, and the clock that they count in.
pub(super) struct Watch {
    detector: Mutex<Detector>,
    started: Instant,
    /// Notified when there is new evidence.
    wakeup: Notify,
    /// Notified when a ping arrives.
    pinged: Notify,
}

impl Watch {
    pub fn new(timeout: Duration) -> Arc<Watch> {
        Arc::new(Watch {
            detector: Mutex::new(Detector::new(timeout)),
            started: Instant::now(),
            wakeup: Notify::new(),
            pinged: Notify::new(),
        })
    }

    /// Time since the node was made.
    fn now(&self) -> Duration {
        self.started.elapsed()
    }

    /// There is evidence against a peer: it is looked at now.
    fn doubt(&self, peer: NodeId, doubt: Doubt) {
        if self.detector.lock().doubted(peer, self.now(), doubt) {
            self.wakeup.notify_one();
        }
    }
}

/// The coordinator's environment, wrapped to report the outcome of each call to the failure
/// detector.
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
            Ok(_) if self.began.elapsed() >= timeouts::node::slow_response(self.timeout) => {
                self.watch
                    .detector
                    .lock()
                    .note_response(self.peer, self.watch.now());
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
        let watch = self.watch.clone();
        let timeout = self.timeout;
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

/// This node's opinion of which peers are live, and its probes of silent ones.
pub struct Liveness {
    core: Arc<NodeCore>,
    watch: Arc<Watch>,
}

impl Liveness {
    pub(super) fn new(core: &Arc<NodeCore>, watch: &Arc<Watch>) -> Arc<Liveness> {
        Arc::new(Liveness {
            core: core.clone(),
            watch: watch.clone(),
        })
    }

    /// Asks a few peers when they last heard from a silent member. Their answers only inform
    /// operators.
    pub(super) async fn probe_some(self: Arc<Self>, about: NodeId) {
        self.probe(about, u64::MAX, self.core.some_live(about, WITNESSES))
            .await;
    }

    /// Whether a member answers a new call, in a life no later than `life`.
    pub(super) async fn answers(&self, node: NodeId, incarnation: u64) -> bool {
        let call = self.core.env.call(
            node,
            &Request::Cluster(ClusterRequest::Probe { node, incarnation }),
        );
        let answer = timeout(self.core.options.peer_timeout, call).await;
        matches!(answer, Ok(Ok(Response::LastContact(Some(_)))))
    }

    /// Whether any live peer reaches a member, or the member reaches this node: in a life no later
    /// than `life`.
    pub(super) async fn is_reached_by_anyone(&self, about: NodeId, incarnation: u64) -> bool {
        let began = self.watch.now();
        if self.is_live(about)
            || self
                .probe(about, incarnation, self.core.others_live(about))
                .await
        {
            return true;
        }
        // The member reached this node recently, but may have died since. A live one pings again
        // before that evidence expires.
        loop {
            let pinged = self.watch.pinged.notified();
            let expiry = self.detector().ping_expiry(about);
            let Some(expiry) = expiry.filter(|expiry| self.now() < *expiry) else {
                return false;
            };
            if self.detector().has_asked_since(about, began) {
                return true;
            }
            let _ = timeout_at(self.watch.started + expiry, pinged).await;
        }
    }

    /// Records a ping from `peer`.
    pub(super) fn note_ping(&self, peer: NodeId, health: Health, sees_me: bool) {
        self.detector().asked(peer, self.now(), health, sees_me);
        self.watch.pinged.notify_waiters();
    }

    /// Asks `witnesses` when they last heard of a member; says whether one of them reaches it.
    async fn probe(&self, about: NodeId, incarnation: u64, witnesses: Vec<NodeId>) -> bool {
        let asked = witnesses.into_iter().map(|witness| async move {
            let call = self.core.env.call(
                witness,
                &Request::Cluster(ClusterRequest::Probe {
                    node: about,
                    incarnation,
                }),
            );
            let Ok(Ok(Response::LastContact(ago))) =
                timeout(self.core.options.peer_timeout, call).await
            else {
                return false;
            };
            let ago = ago.map(Duration::from_millis);
            self.watch
                .detector
                .lock()
                .testified(about, witness, self.watch.now(), ago);
            ago.is_some_and(|ago| ago <= self.core.options.failure_timeout)
        });
        join_all(asked).await.into_iter().any(|reached| reached)
    }

    /// What is believed of each other member, and why.
    pub fn opinions(&self) -> Vec<(NodeId, Opinion)> {
        let detector = self.watch.detector.lock();
        let now = self.watch.now();
        self.core
            .others()
            .into_iter()
            .map(|id| (id, detector.opinion(id, now)))
            .collect()
    }

    /// Whether all members that are live, as far as this node knows, take this node for live as well.
    pub fn is_known_to_all(&self) -> bool {
        let view = self.core.coordinator.view.load();
        let detector = self.watch.detector.lock();
        let now = self.watch.now();
        self.core
            .others()
            .into_iter()
            .all(|id| !view.is_live(id) || detector.has_asked(id, now))
    }

    /// A node that has just started and has not seen the others yet would take itself for the
    /// coordinator of everything, and depose them all.
    pub(super) fn is_discovering_peers(&self) -> bool {
        let detector = self.watch.detector.lock();
        let now = self.watch.now();
        self.core
            .others()
            .into_iter()
            .any(|id| detector.is_unknown(id, now))
    }

    /// Triggers the next round of pings at once.
    pub(super) fn hurry(&self) {
        self.watch.detector.lock().hurry();
        self.watch.wakeup.notify_one();
    }

    /// Locks the failure detector, whose times are those of [`Liveness::now`].
    pub(super) fn detector(&self) -> MutexGuard<'_, Detector> {
        self.watch.detector.lock()
    }

    /// Time since the node was made.
    pub(super) fn now(&self) -> Duration {
        self.watch.now()
    }

    /// Records evidence against a peer.
    pub(super) fn doubt(&self, peer: NodeId, doubt: Doubt) {
        self.watch.doubt(peer, doubt);
    }

    pub(super) fn is_live(&self, peer: NodeId) -> bool {
        self.detector().is_live(peer, self.now())
    }

    /// Waits for new evidence, at most for `wait`.
    pub(super) async fn await_evidence(&self, wait: Duration) {
        let _ = timeout(wait, self.watch.wakeup.notified()).await;
    }
}
