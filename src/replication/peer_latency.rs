//! Peer latency and hedging.
//!
//! How fast each peer answers, and what follows from that: how long to wait for one before another is asked the same
//! (a hedge), and how long one may take before its replica slot is given to a stand-in.
//!
//! What a peer did not answer is noted with the time that it was waited for: it took at least that long. Hedges are
//! bounded by how much is asked at all, so that a cluster which is slow as a whole is not asked twice for everything.
//!
//! No clock in here: the caller measures.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;

use crate::base::id::NodeId;
use crate::base::latency::DecayingWindow;
use crate::base::timeouts::replication::LEAST_HEDGE;

/// What is known of a peer rests on about so many answers.
const MEMORY: f32 = 512.0;
/// With fewer than this, a peer's percentile is anybody's guess.
const TOO_FEW: f32 = 16.0;
/// Answers between two looks at the percentile.
const UPDATE_EVERY: u32 = 16;
/// What a new answer weighs in the mean.
const WEIGHT: f64 = 1.0 / 16.0;

/// How many times its percentile a peer may take before a stand-in replaces it, and the least time
/// that it always gets.
const FORBEARANCE: u32 = 8;
const LEAST_FORBEARANCE: Duration = Duration::from_millis(100);
/// The fraction of the timeout that is left for a stand-in.
const LEFT: u32 = 3;

/// The fraction of a hedge that each request earns, and how many hedges can be saved up.
const EARNED: f64 = 0.05;
const SAVED: f64 = 10.0;

/// The latency of one peer.
#[derive(Debug, Clone, Default)]
pub struct PeerLatency {
    times: DecayingWindow,
    since_update: u32,
    p99: Option<Duration>,
    mean_s: f64,
}

impl PeerLatency {
    /// Records how long an answer took, or was waited for in vain.
    pub fn note(&mut self, took: Duration) {
        if self.times.weight() >= MEMORY {
            self.times.fade(0.5);
        }
        let seconds = took.as_secs_f64();
        self.mean_s = if self.times.weight() < 1.0 {
            seconds
        } else {
            self.mean_s + (seconds - self.mean_s) * WEIGHT
        };
        self.times.note(took);
        self.since_update += 1;
        let enough = self.times.weight() >= TOO_FEW;
        if enough
            && (self.since_update >= UPDATE_EVERY
                || self.p99.is_none()
                || self.p99.is_some_and(|p99| took > p99))
        {
            self.p99 = self.times.quantile(0.99);
            self.since_update = 0;
        }
    }

    /// How long an answer takes lately, in the mean; none before the first.
    pub fn mean(&self) -> Option<Duration> {
        (self.times.weight() >= 1.0).then(|| Duration::from_secs_f64(self.mean_s))
    }

    /// The 99th percentile of the peer's latency; `None` with too few samples.
    pub fn p99(&self) -> Option<Duration> {
        self.p99
    }
}

/// The latencies of all peers.
#[derive(Debug)]
pub struct PeerLatencies {
    /// What `peer-timeout` allows.
    most: Duration,
    peers: Mutex<BTreeMap<NodeId, PeerLatency>>,
    hedges: Mutex<f64>,
}

impl PeerLatencies {
    /// No samples yet; `most` is the longest wait for a peer.
    pub fn new(most: Duration) -> PeerLatencies {
        PeerLatencies {
            most,
            peers: Mutex::default(),
            hedges: Mutex::new(SAVED),
        }
    }

    /// Records how long an answer of `peer` took, or was waited for in vain.
    pub fn note(&self, peer: NodeId, took: Duration) {
        self.peers.lock().entry(peer).or_default().note(took);
    }

    /// What is known of `peer`.
    pub fn of(&self, peer: NodeId) -> PeerLatency {
        self.peers.lock().get(&peer).cloned().unwrap_or_default()
    }

    /// How long to wait for `peer` before another is asked the same: about its 99th percentile.
    pub fn hedge_after(&self, peer: NodeId) -> Duration {
        let unknown = self.most / 4;
        self.p99(peer)
            .unwrap_or(unknown)
            .max(LEAST_HEDGE)
            .min(self.most / 2)
    }

    /// How long `peer` may take before a stand-in is told in its place: far longer than it takes, as far as that is known.
    pub fn give_up_after(&self, peer: NodeId) -> Duration {
        let far = self.p99(peer).map_or(self.most, |p99| p99 * FORBEARANCE);
        far.max(LEAST_FORBEARANCE).min(self.most / LEFT)
    }

    /// Counts a request, which adds to the budget for hedges.
    pub fn asked(&self) {
        let mut hedges = self.hedges.lock();
        *hedges = (*hedges + EARNED).min(SAVED);
    }

    /// Whether one more hedge is within bounds; if so, it is counted.
    pub fn may_hedge(&self) -> bool {
        let mut hedges = self.hedges.lock();
        let may = *hedges >= 1.0;
        if may {
            *hedges -= 1.0;
        }
        may
    }

    fn p99(&self, peer: NodeId) -> Option<Duration> {
        self.peers.lock().get(&peer).and_then(PeerLatency::p99)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const PEER: NodeId = NodeId(1);
    const MOST: Duration = Duration::from_millis(1000);
    const MS: Duration = Duration::from_millis(1);

    fn after(times: impl IntoIterator<Item = Duration>) -> PeerLatencies {
        let peer_latencies = PeerLatencies::new(MOST);
        times
            .into_iter()
            .for_each(|took| peer_latencies.note(PEER, took));
        peer_latencies
    }

    #[test]
    fn a_peer_of_which_nothing_is_known_gets_a_quarter_of_its_time_before_a_hedge_and_a_third_for_its_replica_slot()
     {
        let peer_latencies = after([MS; 3]);
        assert_eq!(
            (
                peer_latencies.hedge_after(PEER),
                peer_latencies.give_up_after(PEER)
            ),
            (MOST / 4, MOST / LEFT)
        );
        assert_eq!(
            (PeerLatency::default().mean(), PeerLatency::default().p99()),
            (None, None)
        );
    }

    #[test]
    fn a_fast_peer_is_hedged_after_about_its_percentile_and_keeps_its_replica_slot_for_much_longer()
    {
        let mixed = (0..1000).map(|at| if at % 50 == 0 { 20 * MS } else { 2 * MS });
        let peer_latencies = after(mixed);
        let hedge = peer_latencies.hedge_after(PEER);
        assert!(hedge >= 20 * MS && hedge <= 23 * MS, "{hedge:?}");
        assert!(peer_latencies.give_up_after(PEER) >= 150 * MS);
        let mean = peer_latencies.of(PEER).mean().unwrap();
        assert!(mean > MS && mean < 6 * MS, "{mean:?}");
        assert_eq!(after([MS / 10; 100]).hedge_after(PEER), LEAST_HEDGE);
        assert_eq!(after([MS / 10; 100]).give_up_after(PEER), LEAST_FORBEARANCE);
    }

    #[test]
    fn a_peer_that_slows_down_is_waited_for_longer_and_forgiven_once_it_is_fast_again() {
        let peer_latencies = after([2 * MS; 2000]);
        assert!(peer_latencies.hedge_after(PEER) < 3 * MS);
        (0..50).for_each(|_| peer_latencies.note(PEER, 200 * MS));
        assert!(peer_latencies.hedge_after(PEER) >= 200 * MS);
        assert_eq!(
            peer_latencies.give_up_after(PEER),
            MOST / LEFT,
            "there is time left for another"
        );
        (0..4000).for_each(|_| peer_latencies.note(PEER, 2 * MS));
        assert!(peer_latencies.hedge_after(PEER) < 3 * MS);
    }

    #[test]
    fn hedges_are_a_small_part_of_what_is_asked() {
        let peer_latencies = PeerLatencies::new(MOST);
        let hedged = (0..1000).filter(|_| {
            peer_latencies.asked();
            peer_latencies.may_hedge()
        });
        let hedged = hedged.count();
        assert!((50..=61).contains(&hedged), "{hedged}");
    }

    proptest! {
            #[test]
            fn whatever_a_peer_does_its_times_keep_their_bounds(times in proptest::collection::vec(0u64..100_000_000, 0..300)) {
                let peer_latencies = after(times.into_iter().map(Duration::from_micros));
    let hedge = peer_latencies.hedge_after(PEER);
    let replica_slot = peer_latencies.give_up_after(PEER);
                prop_assert!((LEAST_HEDGE..=MOST / 2).contains(&hedge));
                prop_assert!((LEAST_FORBEARANCE..=MOST / LEFT).contains(&replica_slot));
            }
        }
}
