//! Gossip: pings, and what their answers say about members, layouts and clocks.
//!
//! Every node pings every other node. The membership is small and managed by operators, and liveness means that *this* node
//! reaches a peer, so random probing and rumour spreading would gain nothing.
//!
//! Gossip libraries such as foca and chitchat target clusters of thousands. A full mesh of pings costs four small messages a
//! second per pair, tests the links that carry the data, and runs unchanged in the simulator.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use super::leadership::{Failover, FailoverError, Leadership};
use super::membership::Members;
use super::shared::NodeCore;
use super::watch::Liveness;
use redynamo_base::id::NodeId;
use redynamo_cluster::{MembershipDigest, PingReport, SuspicionCause};
use redynamo_peer::env::CallError;
use redynamo_peer::{ClusterRequest, Request, Response};

/// Pings the other members, and acts on their answers.
pub struct Gossip {
    core: Arc<NodeCore>,
    liveness: Arc<Liveness>,
    members: Arc<Members>,
    leadership: Arc<Leadership>,
    /// Peers that agree on the membership but have a different layout.
    disputed: Mutex<BTreeSet<NodeId>>,
    /// The hash of each peer's membership in its last ping or answer.
    memberships: Mutex<BTreeMap<NodeId, u64>>,
}

impl Gossip {
    pub(super) fn new(
        core: &Arc<NodeCore>,
        liveness: &Arc<Liveness>,
        members: &Arc<Members>,
        leadership: &Arc<Leadership>,
    ) -> Arc<Gossip> {
        Arc::new(Gossip {
            core: core.clone(),
            liveness: liveness.clone(),
            members: members.clone(),
            leadership: leadership.clone(),
            disputed: Mutex::default(),
            memberships: Mutex::default(),
        })
    }

    pub(super) async fn ping_loop(self: Arc<Self>) {
        let liveness = &self.liveness;
        while !self.core.is_stopping() {
            let others = self.core.peer_ids();
            let (due, wait) = liveness
                .detector()
                .take_due_pings_and_next_wait(&others, liveness.now());
            for peer in due {
                self.core.spawn(self.clone().ping(peer));
            }
            self.members.refresh_view(false);
            let questionable = liveness
                .detector()
                .take_due_indirect_probes(&others, liveness.now());
            for peer in questionable {
                self.core
                    .spawn(liveness.clone().probe_via_random_peers(peer));
            }
            // Sleep until the next ping is due, or a failed call makes a peer suspect.
            liveness.sleep_until_ping_due(wait).await;
        }
    }

    /// Sends extra pings when read leases need renewal.
    pub(super) async fn read_lease_renewal_loop(self: Arc<Self>) {
        let leases = self.core.executor.leases();
        while !self.core.is_stopping() {
            let limit = self.core.options.failure_timeout;
            if timeout(limit, leases.await_renewal_request()).await.is_ok() {
                self.renew_read_leases();
            }
        }
    }

    fn renew_read_leases(self: &Arc<Self>) {
        let leases = self.core.executor.leases();
        for peer in self.core.live_peers_except(self.core.me) {
            if !leases.build_request(peer).terms.is_empty() {
                self.core.spawn(self.clone().ping(peer));
            }
        }
    }

    /// Pings every member once to exchange health states, and waits for the responses or their timeouts.
    pub async fn ping_all(self: &Arc<Self>) {
        self.members.refresh_view(false);
        let peers = self.core.peer_ids().into_iter();
        join_all(peers.map(|id| self.clone().ping(id))).await;
    }

    /// Moves coordination as an operator asks, and tells the peers at once.
    pub fn fail_over(&self, failover: Failover) -> Result<(), FailoverError> {
        self.leadership.apply_failover(failover)?;
        self.members.refresh_view(false);
        Ok(())
    }

    /// Pings a member to exchange health states and request read leases.
    pub async fn ping(self: Arc<Self>, peer: NodeId) {
        let leases = self.core.executor.leases().build_request(peer);
        let digest = self.members.digest();
        let outlook = Some(self.build_ping_report());
        let assessment = self.leadership.assessment_to_send(peer);
        let request = Request::Cluster(ClusterRequest::Ping {
            digest,
            health: self.core.health(),
            sees_you: self.liveness.is_live(peer),
            outlook,
            leases: Some(leases.terms.clone()).filter(|it| !it.is_empty() || assessment.is_some()),
            assessment,
        });
        let (asked, asked_ms) = (Instant::now(), self.core.env.now_ms());
        let call = self.core.env.call(peer, &request);
        match timeout(self.core.options.failure_timeout, call).await {
            Ok(Ok(Response::Pong {
                digest: theirs,
                health,
                now_ms,
                outlook,
                leased,
                assessment,
            })) => {
                if let Some(assessment) = assessment {
                    let round_trip = Some(asked.elapsed());
                    self.leadership
                        .note_assessment(peer, assessment, round_trip);
                }
                leased.inspect(|it| self.core.executor.leases().record_grants(&leases, it));
                self.liveness
                    .detector()
                    .note_health_reply(peer, self.liveness.now(), health);
                self.note_ping_report(peer, outlook, &theirs);
                self.estimate_peer_clock_offset(peer, now_ms, asked_ms);
                self.members.refresh_view(false);
                self.note_layout_mismatch(peer, digest.has_layout_mismatch(&theirs));
                if theirs.members != digest.members {
                    self.members.try_exchange_members(peer).await;
                }
            }
            Ok(Err(CallError::NotSent)) => self.liveness.mark_suspect(peer, SuspicionCause::Unsent),
            Ok(Err(CallError::NoAnswer)) => {
                self.liveness.mark_suspect(peer, SuspicionCause::Unanswered)
            }
            Err(_) => self.leadership.note_ping_timeout(peer),
            Ok(Ok(_)) => {}
        }
    }

    /// Returns this node's uptime, and the members that it considers down or not ready.
    pub(super) fn build_ping_report(&self) -> PingReport {
        let view = self.core.view();
        let members = view.nodes.iter();
        let misses = members.filter(|(_, it)| !it.live || !it.health.ready);
        PingReport {
            uptime_ms: self.core.env.uptime_ms(),
            misses: misses.map(|(id, _)| *id).collect(),
        }
    }

    /// Records a peer's uptime, and the members that it considers unavailable.
    pub(super) fn note_ping_report(
        &self,
        peer: NodeId,
        report: PingReport,
        peer_digest: &MembershipDigest,
    ) {
        let PingReport { uptime_ms, misses } = report;
        let uptimes = self.core.executor.peer_uptimes();
        uptimes.record_uptime(peer, uptime_ms, self.core.env.uptime_ms());
        self.memberships.lock().insert(peer, peer_digest.members);
        // Trust the peer's list of unavailable members only if both nodes have the same membership.
        let misses = (peer_digest.members == self.members.digest().members).then_some(misses);
        self.liveness
            .detector()
            .note_unavailable_reported_by(peer, self.liveness.now(), misses);
    }

    /// Returns whether the peer's last ping or answer had the membership that this node has now.
    pub(super) fn has_same_membership(&self, peer: NodeId) -> bool {
        let own = self.members.digest().members;
        self.memberships.lock().get(&peer) == Some(&own)
    }

    /// Pings the live peers that are not known to have this node's membership, and returns one that still is not.
    pub(super) async fn find_uninformed_peer(self: &Arc<Self>) -> Option<NodeId> {
        let uninformed = || {
            let mut peers = self.core.live_peers_except(self.core.me);
            peers.retain(|peer| !self.has_same_membership(*peer));
            peers
        };
        join_all(uninformed().into_iter().map(|it| self.clone().ping(it))).await;
        uninformed().pop()
    }

    /// Estimates a peer's clock offset. Its clock showed `peer_now_ms` at some time since `ping_sent_ms`,
    /// so the round trip bounds the error. An excessive offset is logged once, since one node then
    /// rejects the other's stamps.
    fn estimate_peer_clock_offset(&self, peer: NodeId, peer_now_ms: u64, ping_sent_ms: u64) {
        let peer_now_ms = peer_now_ms.cast_signed();
        let ahead_of = |here_ms: u64| peer_now_ms.saturating_sub(here_ms.cast_signed());
        let [a, b] = [self.core.env.now_ms(), ping_sent_ms].map(ahead_of);
        let mut detector = self.liveness.detector();
        let known = detector.clock_offset_ms(peer);
        // The peer read its clock at an unknown moment of the round trip, so only a range of clock offsets is known. Choose the
        // offset in that range that is closest to the previous estimate.
        let ahead_ms = known.unwrap_or(0).clamp(a.min(b), a.max(b));
        let before = detector.replace_clock_offset_ms(peer, ahead_ms);
        drop(detector);
        let limit = self.core.options.max_skew.as_millis() as u64;
        if ahead_ms.unsigned_abs() > limit
            && before.is_none_or(|before| before.unsigned_abs() <= limit)
        {
            let name = self.core.name_of(peer);
            tracing::warn!(
                "The clock of node {name} ({peer}) is off by {:+.1} s from this one's",
                ahead_ms as f64 / 1e3
            );
        }
    }

    /// Logs once if a peer has the same members but another layout: the two nodes would write to
    /// different owners.
    fn note_layout_mismatch(&self, peer: NodeId, layouts_differ: bool) {
        let mut disputed = self.disputed.lock();
        if layouts_differ && disputed.insert(peer) {
            let name = self.core.name_of(peer);
            tracing::warn!(
                "Node {name} ({peer}) has the same member list as this node but a different layout"
            );
        }
        if !layouts_differ {
            disputed.remove(&peer);
        }
    }

    /// Returns the milliseconds since a member last responded. Returns `None` if it never did, is known to be down, or has an
    /// incarnation later than `incarnation`.
    pub(super) fn ms_since_last_reply(&self, member: NodeId, incarnation: u64) -> Option<u64> {
        if self.members.incarnation_of(member) > Some(incarnation) {
            return None;
        }
        if member == self.core.me {
            return Some(0);
        }
        self.liveness
            .detector()
            .time_since_reply(member, self.liveness.now())
            .map(|silence| silence.as_millis() as u64)
    }

    /// Returns the peers that agree on the membership but have a different layout.
    pub fn peers_with_other_layout(&self) -> Vec<NodeId> {
        self.disputed.lock().iter().copied().collect()
    }

    /// Records a new link to `peer` as evidence that it is live. Its health arrives with the next ping.
    pub fn note_link_up(&self, peer: NodeId) {
        self.core.executor.peer_uptimes().mark_stale(peer);
        self.liveness
            .detector()
            .note_response(peer, self.liveness.now());
        self.members.refresh_view(false);
    }

    /// Records that a link to `peer` broke. The peer may still be live, so it is pinged at once.
    pub fn note_link_broken(&self, peer: NodeId) {
        self.liveness.mark_suspect(peer, SuspicionCause::Unanswered);
    }

    /// Records that connecting to `peer` failed.
    pub fn note_connect_failed(&self, peer: NodeId) {
        self.liveness
            .detector()
            .mark_down(peer, self.liveness.now());
        self.members.refresh_view(false);
    }
}
