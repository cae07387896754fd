//! The failure detector. Each node judges its peers by the replies that it receives itself. The caller supplies the time.
//!
//! Phi-accrual (Hayashibara et al. 2004): the intervals between a peer's replies give the probability of its current silence, and
//! phi is -log10 of that probability. A suspect peer is pinged four times as often, so it has many chances to reply over a lossy
//! network. A peer that is silent for the configured timeout is down regardless of phi.
//!
//! Errors act faster than silence. A broken link or an unanswered call makes a peer suspect at once. A refused connection, or two
//! consecutive failures to send, mark it as down. Reports from other nodes ([`Detector::note_indirect_probe`]) are only shown to the
//! operator: a peer is live if *this* node reaches it.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::BufMut;

use redynamo_base::codec::{Decoded, Reader};
use redynamo_base::id::NodeId;
use redynamo_base::timeouts;

/// The phi threshold at which a peer is down: a live peer is silent this long with a probability of 10^-8.
const DOWN_PHI: f64 = 8.0;
/// The suspicion level (phi of the accrual failure detector) at which a peer is suspect.
const SUSPECT_PHI: f64 = 1.0;
/// The upper bound of the suspicion level (phi) that the failure detector reports.
const MAX_PHI: f64 = 99.0;
/// The number of reply intervals kept for each peer.
const INTERVALS_KEPT: usize = 64;
/// The number of pings sent within one failure timeout: (to a healthy peer, to a suspect peer).
const PINGS_PER_TIMEOUT: u32 = 8;
const SUSPECT_PINGS_PER_TIMEOUT: u32 = 32;

/// The health that a node reports about itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Health {
    /// The node has caught up on its partitions and may coordinate.
    pub ready: bool,
    /// The node counts in quorums: it has lost no acknowledged write, and its store has not failed (see rule 6 (amnesia)).
    pub votes: bool,
    /// Which writes the node's store accepts, given its free disk space.
    pub room: FreeSpaceLevel,
}

/// Which writes a node's store accepts, given its free disk space.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum FreeSpaceLevel {
    /// The store accepts all writes.
    #[default]
    Enough,
    /// The store accepts only deletions and writes that other nodes coordinate.
    Short,
    /// The store accepts no writes: the disk is full or has failed.
    Full,
}

impl Health {
    /// The health of a fully operational node.
    pub const HEALTHY: Health = Health {
        ready: true,
        votes: true,
        room: FreeSpaceLevel::Enough,
    };

    pub fn put(&self, out: &mut impl BufMut) {
        out.put_u8(u8::from(self.ready) | u8::from(self.votes) << 1 | (self.room as u8) << 2);
    }

    pub fn read(reader: &mut Reader) -> Decoded<Health> {
        let bits = reader.u8()?;
        Ok(Health {
            ready: bits & 1 != 0,
            votes: bits & 2 != 0,
            room: match (bits >> 2) & 3 {
                0 => FreeSpaceLevel::Enough,
                1 => FreeSpaceLevel::Short,
                _ => FreeSpaceLevel::Full,
            },
        })
    }
}

/// An error which suggests, but does not prove, that a peer is down.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SuspicionCause {
    /// A call was not answered, or the link broke.
    Unanswered,
    /// A call could not be sent.
    Unsent,
}

/// The status of a peer, as shown to operators.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PeerLiveness {
    /// The peer responds.
    Live,
    /// The peer is still considered live, but a call to it has failed or its reply is overdue.
    Suspect,
    /// This node cannot reach the peer, but others can: the network is partitioned.
    Cut,
    /// Neither this node nor any node that it asked can reach the peer.
    Dead,
    /// This node cannot reach the peer, and has no report about it from other nodes.
    Away,
}

impl PeerLiveness {
    /// Returns the display name.
    pub fn name(self) -> &'static str {
        match self {
            PeerLiveness::Live => "live",
            PeerLiveness::Suspect => "suspect",
            PeerLiveness::Cut => "cut",
            PeerLiveness::Dead => "dead",
            PeerLiveness::Away => "away",
        }
    }
}

/// The status of a peer, with the evidence for it.
#[derive(Debug, Clone, PartialEq)]
pub struct PeerDiagnosis {
    pub verdict: PeerLiveness,
    /// The suspicion level: -log10 of the probability of the peer's silence, at most 99.
    pub phi: f64,
    /// The time since the peer's last reply; `None` if it never replied or refuses connections.
    pub silence: Option<Duration>,
    /// The health that the peer last reported.
    pub(crate) health: Health,
    /// How far the peer's clock is ahead of this node's; `None` if the peer never replied.
    pub ahead_ms: Option<i64>,
    /// The nodes that reported that they can reach the peer.
    pub reached_by: Vec<NodeId>,
    /// The nodes that reported that they cannot reach the peer.
    pub missed_by: Vec<NodeId>,
}

/// The failure detector's state for one peer.
#[derive(Debug, Default)]
struct Peer {
    /// The local time of the peer's last reply; `None` if it never replied or has since been found down.
    at: Option<Duration>,
    /// The time of the first reply after the peer's last outage.
    up_since: Duration,
    /// At least one attempt to contact the peer has succeeded or failed.
    tried: bool,
    /// Milliseconds between the peer's recent replies.
    intervals: VecDeque<u64>,
    /// The mean and deviation of `intervals`, cached because they are read far more often than replies arrive.
    rhythm: Cell<Option<(f64, f64)>>,
    health: Health,
    /// How far the peer's clock was ahead at its last reply.
    ahead_ms: Option<i64>,
    /// When the peer last sent a ping stating that it considers this node live.
    asked: Option<Duration>,
    /// When the peer was last pinged.
    pinged: Option<Duration>,
    /// When other nodes were last asked whether they reach the peer.
    probed: Option<Duration>,
    /// A call has failed since the peer's last reply.
    doubted: bool,
    /// The time of the first send failure since the peer's last reply.
    unsent: Option<Duration>,
    /// When the peer refused a connection or sends to it kept failing. A reply clears this field.
    refused: Option<Duration>,
    /// The time of the peer's latest report of members that it cannot reach, and the members in that report.
    misses: Option<(Duration, Vec<NodeId>)>,
    /// For each node asked about the peer: when it was asked, and whether it reaches the peer.
    testimony: BTreeMap<NodeId, (Duration, bool)>,
}

/// Tracks the liveness of all peers.
#[derive(Debug)]
pub struct Detector {
    /// The longest silence before a peer is considered down.
    timeout: Duration,
    peers: BTreeMap<NodeId, Peer>,
}

impl Detector {
    /// Creates a detector that considers a peer down after at most `timeout` of silence.
    pub fn new(timeout: Duration) -> Detector {
        Detector {
            timeout,
            peers: BTreeMap::new(),
        }
    }

    /// Records a reply from `node` and the health that it reported.
    #[inline]
    pub fn note_health_reply(&mut self, node: NodeId, now: Duration, health: Health) {
        self.note_response(node, now);
        self.get_or_insert_peer(node).health = health;
    }

    /// Records the clock offset of `node`. Returns the previous offset.
    #[inline]
    pub fn replace_clock_offset_ms(&mut self, node: NodeId, ahead_ms: i64) -> Option<i64> {
        self.get_or_insert_peer(node).ahead_ms.replace(ahead_ms)
    }

    /// Returns the last measured clock offset of `node`.
    pub fn clock_offset_ms(&self, node: NodeId) -> Option<i64> {
        self.peers.get(&node).and_then(|peer| peer.ahead_ms)
    }

    /// Records that `node` replied to any request at `now`.
    pub fn note_response(&mut self, node: NodeId, now: Duration) {
        let timeout = self.timeout;
        let peer = self.get_or_insert_peer(node);
        let interval = peer
            .at
            .replace(now)
            .map(|before| now.saturating_sub(before));
        // Ignore the gap of an outage: it is not a normal reply interval.
        if let Some(interval) = interval.filter(|interval| *interval <= timeout) {
            peer.intervals.push_back(interval.as_millis() as u64);
            peer.rhythm.set(None);
            if peer.intervals.len() > INTERVALS_KEPT {
                peer.intervals.pop_front();
            }
        } else {
            peer.up_since = now;
        }
        (peer.doubted, peer.unsent, peer.probed, peer.tried) = (false, None, None, true);
        peer.refused = None;
        peer.testimony.clear();
    }

    /// Resets the health and the clock offset of `node` after it has restarted.
    pub fn note_restart(&mut self, node: NodeId) {
        let peer = self.get_or_insert_peer(node);
        (peer.health, peer.ahead_ms) = (Health::default(), None);
    }

    /// Records which members `node` reported as unreachable. `unreachable` is `None` if its member list differs from this node's.
    #[inline]
    pub fn note_unavailable_reported_by(
        &mut self,
        node: NodeId,
        now: Duration,
        unreachable: Option<Vec<NodeId>>,
    ) {
        self.get_or_insert_peer(node).misses = unreachable.map(|nodes| (now, nodes));
    }

    /// Returns whether `witness` recently reported `node` as unreachable or not ready.
    pub fn reports_unavailable(&self, witness: NodeId, node: NodeId, now: Duration) -> bool {
        let reported = self.peers.get(&witness).and_then(|it| it.misses.as_ref());
        reported.is_some_and(|(at, misses)| {
            now.saturating_sub(*at) <= self.timeout && misses.contains(&node)
        })
    }

    /// Returns a live node among `candidates` that can relay messages to `node`, because it recently reported reaching `node`.
    /// Relaying lets all nodes keep the same coordinator when only one link is broken. If `node` refused a connection it has
    /// probably stopped, so reports count only if they arrived over two ping intervals later.
    pub fn find_relay(
        &self,
        node: NodeId,
        now: Duration,
        mut candidates: impl Iterator<Item = NodeId>,
    ) -> Option<NodeId> {
        let refused = self.peers.get(&node).and_then(|peer| peer.refused);
        let knows =
            |at: Duration| refused.is_none_or(|refused| at > refused + 2 * self.ping_interval());
        let reaches = |other: &NodeId| {
            let reported = self.peers.get(other).and_then(|peer| peer.misses.as_ref());
            let fresh = |at: Duration| now.saturating_sub(at) <= self.timeout && knows(at);
            reported.is_some_and(|(at, misses)| fresh(*at) && !misses.contains(&node))
        };
        candidates.find(|other| *other != node && self.is_live(*other, now) && reaches(other))
    }

    /// Makes a ping to every peer due at once, to spread a state change.
    pub fn make_pings_due(&mut self) {
        self.peers.values_mut().for_each(|peer| peer.pinged = None);
    }

    /// Records a ping from `node`; `sees_me_live` is whether it considers this node live. This does not make `node` live, since
    /// it may be unreachable from here.
    #[inline]
    pub fn note_ping(&mut self, node: NodeId, now: Duration, health: Health, sees_me_live: bool) {
        let peer = self.get_or_insert_peer(node);
        if sees_me_live {
            peer.asked = Some(now);
        }
        if peer.at.is_some() {
            peer.health = health;
        }
    }

    /// Returns whether a ping from `node`, no older than the failure timeout, said that `node` considers this node live.
    pub fn sees_me_live(&self, node: NodeId, now: Duration) -> bool {
        self.sees_me_live_until(node)
            .is_some_and(|expiry| now <= expiry)
    }

    /// Returns whether `node` has responded for long enough to have found this node, if its link worked.
    pub fn has_had_time_to_connect(&self, node: NodeId, now: Duration) -> bool {
        self.peers
            .get(&node)
            .is_some_and(|peer| now >= peer.up_since + self.timeout)
    }

    /// Returns until when `node` is assumed to consider this node live: one failure timeout after it last said so.
    pub fn sees_me_live_until(&self, node: NodeId) -> Option<Duration> {
        Some(self.peers.get(&node)?.asked? + self.timeout)
    }

    /// Returns whether `node` reported after `since` that it considers this node live.
    pub fn saw_me_live_since(&self, node: NodeId, since: Duration) -> bool {
        self.peers
            .get(&node)
            .and_then(|peer| peer.asked)
            .is_some_and(|at| at > since)
    }

    /// Returns whether `node`, which this node does not reach, has given a sign of life since: it pings, or a third node reaches it
    /// (`is_relayed`). The last signs of a node that has just died do not count.
    pub fn is_alive_but_unreachable(&self, node: NodeId, is_relayed: bool, now: Duration) -> bool {
        let refused = self.peers.get(&node).and_then(|peer| peer.refused);
        let recently = now.saturating_sub(timeouts::node::recent_ping(self.timeout));
        // A ping that was sent before the refusal may be read after it.
        let since = refused.map_or(recently, |at| recently.max(at + self.ping_interval()));
        // Other nodes may need the whole timeout to notice a silent death.
        let silence = self.time_since_reply(node, now);
        self.saw_me_live_since(node, since)
            || is_relayed && silence.is_none_or(|it| it > self.timeout)
    }

    /// Records a failed call to `node`.
    ///
    /// Returns whether this is the first failure since the last reply from `node`.
    pub fn note_failure_and_check_first(
        &mut self,
        node: NodeId,
        now: Duration,
        cause: SuspicionCause,
    ) -> bool {
        let again = self.ping_interval();
        let peer = self.get_or_insert_peer(node);
        // A call that could not be sent leaves the peer's liveness unknown: the link may still be connecting.
        peer.tried |= cause == SuspicionCause::Unanswered;
        if cause == SuspicionCause::Unsent {
            // Treat the peer as refusing connections only after sends have failed for a whole ping period. A link that merely
            // broke reconnects sooner.
            let first = *peer.unsent.get_or_insert(now);
            if now.saturating_sub(first) >= again {
                peer.at = None;
                peer.refused.get_or_insert(now);
            }
        }
        !std::mem::replace(&mut peer.doubted, true)
    }

    /// Marks `node` as down at once, because it refused a connection or is unreachable.
    pub fn mark_down(&mut self, node: NodeId, now: Duration) {
        let peer = self.get_or_insert_peer(node);
        (peer.at, peer.tried) = (None, true);
        peer.refused.get_or_insert(now);
    }

    /// Returns whether the liveness of `node` is still undetermined after startup. `now` is the age of this detector.
    pub fn is_liveness_unknown(&self, node: NodeId, now: Duration) -> bool {
        now < self.timeout && !self.peers.get(&node).is_some_and(|peer| peer.tried)
    }

    /// Records the report of `witness` on how long ago `node` last replied to it, if ever.
    pub fn note_indirect_probe(
        &mut self,
        node: NodeId,
        witness: NodeId,
        now: Duration,
        since_last_reply: Option<Duration>,
    ) {
        let reached = since_last_reply.is_some_and(|ago| ago <= self.timeout);
        self.get_or_insert_peer(node)
            .testimony
            .insert(witness, (now, reached));
    }

    /// Returns the nodes to ping at `now`, and the time until the next ping is due.
    pub fn take_due_pings_and_next_wait(
        &mut self,
        nodes: &[NodeId],
        now: Duration,
    ) -> (Vec<NodeId>, Duration) {
        let mut due = Vec::new();
        let mut wait = self.ping_interval();
        for node in nodes {
            let pace = if self.is_suspect(*node, now) {
                self.timeout / SUSPECT_PINGS_PER_TIMEOUT
            } else {
                self.ping_interval()
            };
            let peer = self.get_or_insert_peer(*node);
            let left = peer.pinged.map_or(Duration::ZERO, |at| {
                pace.saturating_sub(now.saturating_sub(at))
            });
            if left.is_zero() {
                peer.pinged = Some(now);
                due.push(*node);
            }
            wait = wait.min(if left.is_zero() { pace } else { left });
        }
        (due, wait)
    }

    /// Returns the down or suspect nodes that are due for an indirect probe through other peers.
    pub fn take_due_indirect_probes(&mut self, nodes: &[NodeId], now: Duration) -> Vec<NodeId> {
        let again = timeouts::node::probe_retry(self.timeout);
        let is_due = |detector: &Detector, node: &NodeId| {
            let probed = detector.peers.get(node).and_then(|peer| peer.probed);
            probed.is_none_or(|at| now.saturating_sub(at) >= again)
                && (!detector.is_live(*node, now) || detector.is_suspect(*node, now))
        };
        let due: Vec<NodeId> = nodes
            .iter()
            .copied()
            .filter(|node| is_due(self, node))
            .collect();
        due.iter()
            .for_each(|node| self.get_or_insert_peer(*node).probed = Some(now));
        due
    }

    pub fn is_live(&self, node: NodeId, now: Duration) -> bool {
        self.time_since_reply(node, now)
            .is_some_and(|silence| silence <= self.timeout)
            && self.phi(node, now) < DOWN_PHI
    }

    /// Returns whether `node` is still considered live but has a failed call or an overdue reply.
    pub(crate) fn is_suspect(&self, node: NodeId, now: Duration) -> bool {
        let doubted = self.peers.get(&node).is_some_and(|peer| peer.doubted);
        self.is_live(node, now) && (doubted || self.phi(node, now) >= SUSPECT_PHI)
    }

    /// Returns the time since `node` last replied; `None` if it never did or is known to be down.
    pub fn time_since_reply(&self, node: NodeId, now: Duration) -> Option<Duration> {
        Some(now.saturating_sub(self.peers.get(&node)?.at?))
    }

    /// Returns -log10 of the probability that a live `node` stays silent this long.
    pub(crate) fn phi(&self, node: NodeId, now: Duration) -> f64 {
        let (Some(peer), Some(silence)) = (self.peers.get(&node), self.time_since_reply(node, now))
        else {
            return MAX_PHI;
        };
        let (mean, deviation) = peer.reply_interval_mean_stddev_ms(self.ping_interval());
        phi_of_deviations((millis(silence) - mean) / deviation)
    }

    /// Returns the health that `node` last reported.
    pub fn health(&self, node: NodeId) -> Health {
        self.peers
            .get(&node)
            .map(|peer| peer.health)
            .unwrap_or_default()
    }

    /// Returns the status of `node`, with the evidence for it.
    pub fn diagnosis(&self, node: NodeId, now: Duration) -> PeerDiagnosis {
        let fresh =
            |at: Duration| now.saturating_sub(at) <= timeouts::node::probe_result(self.timeout);
        let (mut reached_by, mut missed_by) = (Vec::new(), Vec::new());
        let peer = self.peers.get(&node);
        for (witness, (at, reached)) in peer.into_iter().flat_map(|peer| &peer.testimony) {
            match (fresh(*at), reached) {
                (true, true) => reached_by.push(*witness),
                (true, false) => missed_by.push(*witness),
                (false, _) => {}
            }
        }
        let verdict = if self.is_suspect(node, now) {
            PeerLiveness::Suspect
        } else if self.is_live(node, now) {
            PeerLiveness::Live
        } else if !reached_by.is_empty() {
            PeerLiveness::Cut
        } else if !missed_by.is_empty() {
            PeerLiveness::Dead
        } else {
            PeerLiveness::Away
        };
        PeerDiagnosis {
            verdict,
            phi: self.phi(node, now),
            silence: self.time_since_reply(node, now),
            health: self.health(node),
            ahead_ms: self.peers.get(&node).and_then(|peer| peer.ahead_ms),
            reached_by,
            missed_by,
        }
    }

    /// Drops the state of a node that has left the cluster.
    pub fn forget(&mut self, node: NodeId) {
        self.peers.remove(&node);
    }

    /// Returns the ping interval for a healthy peer.
    fn ping_interval(&self) -> Duration {
        self.timeout / PINGS_PER_TIMEOUT
    }

    fn get_or_insert_peer(&mut self, node: NodeId) -> &mut Peer {
        self.peers.entry(node).or_default()
    }
}

impl Peer {
    /// Returns the mean and deviation of the reply intervals, in milliseconds. Both are at least `period`, so that the faster
    /// pings to a suspect peer do not skew them.
    fn reply_interval_mean_stddev_ms(&self, period: Duration) -> (f64, f64) {
        if let Some(known) = self.rhythm.get() {
            return known;
        }
        let rhythm = self.compute_interval_mean_stddev_ms(period);
        self.rhythm.set(Some(rhythm));
        rhythm
    }

    fn compute_interval_mean_stddev_ms(&self, period: Duration) -> (f64, f64) {
        let period = millis(period).max(1.0);
        let intervals = || {
            self.intervals
                .iter()
                .map(|interval| (*interval as f64).max(period))
        };
        let count = (self.intervals.len() as f64).max(1.0);
        let mean = (intervals().sum::<f64>() / count).max(period);
        let variance = intervals()
            .map(|interval| (interval - mean) * (interval - mean))
            .sum::<f64>()
            / count;
        (mean, variance.sqrt().max(period))
    }
}

/// Returns -log10 of the probability that a normal variable exceeds its mean by `deviations` standard deviations. Uses the
/// logistic approximation, whose error is below 0.00014.
fn phi_of_deviations(deviations: f64) -> f64 {
    // Below -4 deviations phi is practically 0, and the exponential could overflow.
    let deviations = deviations.max(-4.0);
    let e = (-deviations * (1.5976 + 0.070566 * deviations * deviations)).exp();
    (-(e / (1.0 + e)).log10()).min(MAX_PHI)
}

fn millis(time: Duration) -> f64 {
    time.as_secs_f64() * 1000.0
}

#[cfg(test)]
#[path = "detector_tests.rs"]
mod tests;
