//! Failure detection from the results of calls, and from indirect probes of silent peers.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use super::shared::NodeCore;
use redynamo_base::id::NodeId;
use redynamo_base::timeouts;
use redynamo_cluster::{Detector, Health, PeerDiagnosis, SuspicionCause};
use redynamo_peer::env::{CallError, Env};
use redynamo_peer::{ClusterRequest, Request, Response};

/// The number of peers that are asked whether they can reach a member that does not respond to this node.
const INDIRECT_PROBE_PEERS: usize = 3;

/// The failure detector and its clock.
pub(super) struct SharedFailureDetector {
    detector: Mutex<Detector>,
    /// When the clock was last read, and what it showed.
    clock: Mutex<(Instant, Duration)>,
    /// The most that the clock advances between two readings.
    longest_step: Duration,
    /// Notified when the ping loop should run early, for example after a failed call.
    wakeup: Notify,
    /// Notified when a ping arrives.
    pinged: Notify,
}

impl SharedFailureDetector {
    pub(crate) fn new(timeout: Duration) -> Arc<SharedFailureDetector> {
        Arc::new(SharedFailureDetector {
            detector: Mutex::new(Detector::new(timeout)),
            clock: Mutex::new((Instant::now(), Duration::ZERO)),
            longest_step: timeouts::node::own_pause(timeout),
            wakeup: Notify::new(),
            pinged: Notify::new(),
        })
    }

    /// Returns for how long this node has been running. A pause of the process does not count, or it would wake to find all its
    /// peers dead, and use the first one that responds as a stand-in for the others.
    fn now(&self) -> Duration {
        let (read, shown) = &mut *self.clock.lock();
        let now = Instant::now();
        *shown += (now - std::mem::replace(read, now)).min(self.longest_step);
        *shown
    }

    /// Marks a peer as suspect, and wakes the ping loop to check it.
    fn mark_suspect(&self, peer: NodeId, cause: SuspicionCause) {
        if self
            .detector
            .lock()
            .note_failure_and_check_first(peer, self.now(), cause)
        {
            self.wakeup.notify_one();
        }
    }
}

/// The coordinator's environment, wrapped to report the outcome of each call to the failure
/// detector.
pub(super) struct MonitoredEnv {
    pub env: Arc<dyn Env>,
    pub(crate) watch: Arc<SharedFailureDetector>,
    /// How long a call may go unanswered before the peer becomes suspect.
    pub timeout: Duration,
}

/// A pending call to a peer. Dropping it after the timeout counts as a failed call.
struct MonitoredCall {
    watch: Arc<SharedFailureDetector>,
    peer: NodeId,
    began: Instant,
    timeout: Duration,
    answered: bool,
}

impl MonitoredCall {
    fn record_outcome(mut self, answer: &Result<Response, CallError>) {
        self.answered = true;
        let watch = &self.watch;
        match answer {
            // Report a slow response to the failure detector as evidence that the peer is live, because pings may be stuck behind
            // bulk data on the same link.
            Ok(_) if self.began.elapsed() >= timeouts::node::slow_response(self.timeout) => {
                watch.detector.lock().note_response(self.peer, watch.now());
            }
            Ok(_) => {}
            Err(_) => watch.mark_suspect(self.peer, SuspicionCause::Unanswered),
        }
    }
}

impl Drop for MonitoredCall {
    fn drop(&mut self) {
        if !self.answered && self.began.elapsed() >= self.timeout {
            self.watch
                .mark_suspect(self.peer, SuspicionCause::Unanswered);
        }
    }
}

#[warn(
    clippy::missing_trait_methods,
    reason = "a default would bypass the wrapped `Env`"
)]
impl Env for MonitoredEnv {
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

    fn call(
        &self,
        to: NodeId,
        request: &Request,
    ) -> BoxFuture<'static, Result<Response, CallError>> {
        let call = self.env.call(to, request);
        let watch = self.watch.clone();
        let timeout = self.timeout;
        Box::pin(async move {
            let waiting = MonitoredCall {
                watch,
                peer: to,
                began: Instant::now(),
                timeout,
                answered: false,
            };
            let answer = call.await;
            waiting.record_outcome(&answer);
            answer
        })
    }

    fn send(&self, to: NodeId, request: &Request) {
        self.env.send(to, request);
    }
}

/// Tracks which peers this node considers live, and asks other nodes about peers that stop responding.
pub struct Liveness {
    core: Arc<NodeCore>,
    watch: Arc<SharedFailureDetector>,
}

impl Liveness {
    pub(super) fn new(core: &Arc<NodeCore>, watch: &Arc<SharedFailureDetector>) -> Arc<Liveness> {
        Arc::new(Liveness {
            core: core.clone(),
            watch: watch.clone(),
        })
    }

    /// Asks a few peers for their last contact with a silent member. The results only inform operators.
    pub(super) async fn probe_via_random_peers(self: Arc<Self>, member: NodeId) {
        let witnesses = self.core.random_live_peers(member, INDIRECT_PROBE_PEERS);
        self.probe_reachable_via_witnesses(member, u64::MAX, witnesses)
            .await;
    }

    /// Calls `node`, and returns whether it responds and has not restarted since `incarnation`.
    pub(super) async fn is_responding(&self, node: NodeId, incarnation: u64) -> bool {
        let answer = self.ask_last_contact(node, node, incarnation).await;
        matches!(answer, Some(Response::LastContact(Some(_))))
    }

    /// Asks the peer `witness` for its last contact with `node`.
    async fn ask_last_contact(
        &self,
        witness: NodeId,
        node: NodeId,
        incarnation: u64,
    ) -> Option<Response> {
        let probe = ClusterRequest::Probe { node, incarnation };
        self.core.call_peer(witness, Request::Cluster(probe)).await
    }

    /// Returns whether `member` still appears to be running: this node or a live peer reaches it, or it still pings
    /// this node. Peers ignore runs of the member that are later than `incarnation`.
    pub(super) async fn is_reached_by_anyone(&self, member: NodeId, incarnation: u64) -> bool {
        let began = self.watch.now();
        let witnesses = || self.core.live_peers_except(member);
        if self.is_live(member)
            || self
                .probe_reachable_via_witnesses(member, incarnation, witnesses())
                .await
        {
            return true;
        }
        // No node reaches the member, but it may still be able to send. Count it as alive if it pings this node again within one
        // failure timeout of its last ping.
        loop {
            let pinged = self.watch.pinged.notified();
            let expiry = self.detector().sees_me_live_until(member);
            let Some(expiry) = expiry.filter(|expiry| self.now() < *expiry) else {
                return false;
            };
            if self.detector().saw_me_live_since(member, began) {
                return true;
            }
            let _ = timeout(expiry.saturating_sub(self.now()), pinged).await;
        }
    }

    /// Records a ping from `peer`.
    pub(super) fn note_ping(&self, peer: NodeId, health: Health, sees_me_live: bool) {
        self.detector()
            .note_ping(peer, self.now(), health, sees_me_live);
        self.watch.pinged.notify_waiters();
    }

    /// Asks `witnesses` for their last contact with a member. Returns whether any of them reaches it.
    async fn probe_reachable_via_witnesses(
        &self,
        member: NodeId,
        incarnation: u64,
        witnesses: Vec<NodeId>,
    ) -> bool {
        let asked = witnesses.into_iter().map(|witness| async move {
            let answer = self.ask_last_contact(witness, member, incarnation).await;
            let Some(Response::LastContact(ago)) = answer else {
                return false;
            };
            let ago = ago.map(Duration::from_millis);
            self.detector()
                .note_indirect_probe(member, witness, self.now(), ago);
            ago.is_some_and(|ago| ago <= self.core.options.failure_timeout)
        });
        join_all(asked).await.into_iter().any(|reached| reached)
    }

    /// Returns the failure detector's assessment of each peer.
    pub fn peer_diagnoses(&self) -> Vec<(NodeId, PeerDiagnosis)> {
        let detector = self.watch.detector.lock();
        let now = self.watch.now();
        let peers = self.core.peer_ids().into_iter();
        peers.map(|id| (id, detector.diagnosis(id, now))).collect()
    }

    /// Whether every live peer also considers this node live.
    pub fn is_seen_live_by_all(&self) -> bool {
        let view = self.core.view();
        let detector = self.watch.detector.lock();
        let now = self.watch.now();
        let mut peers = self.core.peer_ids().into_iter();
        peers.all(|id| !view.is_live(id) || detector.sees_me_live(id, now))
    }

    /// Like [`Self::is_seen_live_by_all`], but up to half of the live peers may have failed to connect.
    pub(super) fn is_seen_live_over_working_links(&self) -> bool {
        let live = self.core.live_peers_except(self.core.me);
        let (detector, now) = (self.detector(), self.now());
        let mut blind = live.iter().filter(|id| !detector.sees_me_live(**id, now));
        blind.clone().count() <= live.len() / 2
            && blind.all(|id| detector.has_had_time_to_connect(*id, now))
    }

    /// Waits for a condition that depends only on the view and on the pings received.
    pub async fn wait_until(&self, is_met: impl Fn() -> bool) {
        self.core.wait_until(&self.watch.pinged, is_met).await;
    }

    /// Whether the liveness of some peer is still unknown after startup. Acting before then, this node would claim every
    /// partition and depose the real coordinators.
    pub(super) fn is_discovering_peers(&self) -> bool {
        let detector = self.watch.detector.lock();
        let now = self.watch.now();
        let mut peers = self.core.peer_ids().into_iter();
        peers.any(|id| detector.is_liveness_unknown(id, now))
    }

    /// Triggers the next round of pings at once.
    pub(super) fn ping_now(&self) {
        self.watch.detector.lock().make_pings_due();
        self.watch.wakeup.notify_one();
    }

    /// Locks the failure detector. Times passed to it must come from [`Liveness::now`].
    pub(super) fn detector(&self) -> MutexGuard<'_, Detector> {
        self.watch.detector.lock()
    }

    /// Returns for how long this node has been running, without pauses of the process.
    pub(super) fn now(&self) -> Duration {
        self.watch.now()
    }

    /// Marks a peer as suspect.
    pub(super) fn mark_suspect(&self, peer: NodeId, cause: SuspicionCause) {
        self.watch.mark_suspect(peer, cause);
    }

    pub(super) fn is_live(&self, peer: NodeId) -> bool {
        self.detector().is_live(peer, self.now())
    }

    /// Sleeps for `wait`, or until the failure detector needs an early ping.
    pub(super) async fn sleep_until_ping_due(&self, wait: Duration) {
        let _ = timeout(wait, self.watch.wakeup.notified()).await;
    }
}
