//! Peer latency and hedging.
//!
//! Each peer's measured latency determines when a request is also sent to another peer (a hedge), and when a stand-in replaces
//! the peer.
//!
//! An unanswered request is recorded with the time waited, as a lower bound. Hedges are limited to a fraction of all requests, so
//! that they do not double the load of a slow cluster.
//!
//! The caller measures all durations; this module reads no clock.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;

use redynamo_base::id::NodeId;
use redynamo_base::latency::DecayingWindow;
use redynamo_base::timeouts::replication::LEAST_HEDGE;

/// The approximate number of samples that a peer's estimate is based on.
const WINDOW_SAMPLES: f32 = 512.0;
/// The minimum number of samples for a percentile.
const MIN_SAMPLES: f32 = 16.0;
/// The number of samples between updates of the percentile.
const SAMPLES_PER_UPDATE: u32 = 16;
/// The weight of a new sample in the moving average.
const NEW_SAMPLE_WEIGHT: f64 = 1.0 / 16.0;

/// A stand-in replaces a peer after this multiple of its p99 latency, but not before `MIN_GIVE_UP_DELAY`.
const GIVE_UP_P99_FACTOR: u32 = 8;
const MIN_GIVE_UP_DELAY: Duration = Duration::from_millis(100);
/// A slow peer is awaited for at most the peer timeout divided by this, which leaves time to try a stand-in.
const GIVE_UP_TIMEOUT_DIVISOR: u32 = 3;

/// The token bucket that limits hedged requests (extra requests sent when a peer is slow). Each ordinary request adds `EARNED`
/// tokens, and the bucket holds at most `SAVED`.
const HEDGE_TOKENS_PER_REQUEST: f64 = 0.05;
const MAX_HEDGE_TOKENS: f64 = 10.0;

#[derive(Debug, Clone, Default)]
pub struct PeerLatency {
    times: DecayingWindow,
    since_update: u32,
    p99: Option<Duration>,
    mean_s: f64,
}

impl PeerLatency {
    /// Records a response time, or the time waited for a response that never came.
    pub(crate) fn record(&mut self, took: Duration) {
        if self.times.weight() >= WINDOW_SAMPLES {
            self.times.fade(0.5);
        }
        let seconds = took.as_secs_f64();
        self.mean_s = if self.times.weight() < 1.0 {
            seconds
        } else {
            self.mean_s + (seconds - self.mean_s) * NEW_SAMPLE_WEIGHT
        };
        self.times.note(took);
        self.since_update += 1;
        let enough = self.times.weight() >= MIN_SAMPLES;
        if enough
            && (self.since_update >= SAMPLES_PER_UPDATE || self.p99.is_none_or(|p99| took > p99))
        {
            self.p99 = self.times.quantile(0.99);
            self.since_update = 0;
        }
    }

    /// Returns the moving average of the latency; `None` without samples.
    pub fn mean(&self) -> Option<Duration> {
        (self.times.weight() >= 1.0).then(|| Duration::from_secs_f64(self.mean_s))
    }

    /// Returns the 99th percentile of the peer's latency; `None` with too few samples.
    pub fn p99(&self) -> Option<Duration> {
        self.p99
    }
}

#[derive(Debug)]
pub struct PeerLatencies {
    /// The peer timeout. The delay before a hedged request is at most half of it.
    most: Duration,
    peers: Mutex<BTreeMap<NodeId, PeerLatency>>,
    hedges: Mutex<f64>,
}

impl PeerLatencies {
    /// Creates an empty table.
    pub fn new(peer_timeout: Duration) -> PeerLatencies {
        PeerLatencies {
            most: peer_timeout,
            peers: Mutex::default(),
            hedges: Mutex::new(MAX_HEDGE_TOKENS),
        }
    }

    /// Records a response time of `peer`, or the time waited for a response that never came.
    pub(crate) fn record(&self, peer: NodeId, took: Duration) {
        self.peers.lock().entry(peer).or_default().record(took);
    }

    pub fn for_peer(&self, peer: NodeId) -> PeerLatency {
        self.peers.lock().get(&peer).cloned().unwrap_or_default()
    }

    /// Returns how long to wait for `peer` before sending the request to another peer too: about its p99 latency.
    pub(crate) fn hedge_delay(&self, peer: NodeId) -> Duration {
        let p99 = self.p99(peer).unwrap_or(self.most / 4);
        p99.max(LEAST_HEDGE).min(self.most / 2)
    }

    /// Returns how long to wait for `peer` before sending the write to a stand-in: a multiple of its p99 latency.
    pub(crate) fn stand_in_fallback_delay(&self, peer: NodeId) -> Duration {
        let far = self
            .p99(peer)
            .map_or(self.most, |p99| p99 * GIVE_UP_P99_FACTOR);
        far.max(MIN_GIVE_UP_DELAY)
            .min(self.most / GIVE_UP_TIMEOUT_DIVISOR)
    }

    /// Counts a request. Each one adds to the budget for hedges: duplicate requests to a second peer when the first is slow.
    pub(crate) fn credit_hedge_budget(&self) {
        let mut hedges = self.hedges.lock();
        *hedges = (*hedges + HEDGE_TOKENS_PER_REQUEST).min(MAX_HEDGE_TOKENS);
    }

    /// Returns whether the budget allows a hedged read (an extra request to another replica when one is slow), and if so deducts
    /// one.
    pub(crate) fn try_spend_hedge_budget(&self) -> bool {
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
            .for_each(|took| peer_latencies.record(PEER, took));
        peer_latencies
    }

    #[test]
    fn hedge_and_give_up_delays_use_defaults_until_enough_latency_samples_exist() {
        let peer_latencies = after([MS; 3]);
        assert_eq!(
            (
                peer_latencies.hedge_delay(PEER),
                peer_latencies.stand_in_fallback_delay(PEER)
            ),
            (MOST / 4, MOST / GIVE_UP_TIMEOUT_DIVISOR)
        );
        assert_eq!(
            (PeerLatency::default().mean(), PeerLatency::default().p99()),
            (None, None)
        );
    }

    #[test]
    fn the_hedge_delay_is_the_peers_p99_latency_and_the_give_up_delay_is_much_longer() {
        let mixed = (0..1000).map(|at| if at % 50 == 0 { 20 * MS } else { 2 * MS });
        let peer_latencies = after(mixed);
        let hedge = peer_latencies.hedge_delay(PEER);
        assert!(hedge >= 20 * MS && hedge <= 23 * MS, "{hedge:?}");
        assert!(peer_latencies.stand_in_fallback_delay(PEER) >= 150 * MS);
        let mean = peer_latencies.for_peer(PEER).mean().unwrap();
        assert!(mean > MS && mean < 6 * MS, "{mean:?}");
        assert_eq!(after([MS / 10; 100]).hedge_delay(PEER), LEAST_HEDGE);
        assert_eq!(
            after([MS / 10; 100]).stand_in_fallback_delay(PEER),
            MIN_GIVE_UP_DELAY
        );
    }

    #[test]
    fn the_hedge_delay_rises_and_falls_with_peer_latency() {
        let peer_latencies = after([2 * MS; 2000]);
        assert!(peer_latencies.hedge_delay(PEER) < 3 * MS);
        (0..50).for_each(|_| peer_latencies.record(PEER, 200 * MS));
        assert!(peer_latencies.hedge_delay(PEER) >= 200 * MS);
        assert_eq!(
            peer_latencies.stand_in_fallback_delay(PEER),
            MOST / GIVE_UP_TIMEOUT_DIVISOR,
            "there is time left for another"
        );
        (0..4000).for_each(|_| peer_latencies.record(PEER, 2 * MS));
        assert!(peer_latencies.hedge_delay(PEER) < 3 * MS);
    }

    #[test]
    fn hedges_are_limited_to_about_five_percent_of_requests() {
        let peer_latencies = PeerLatencies::new(MOST);
        let hedged = (0..1000).filter(|_| {
            peer_latencies.credit_hedge_budget();
            peer_latencies.try_spend_hedge_budget()
        });
        let hedged = hedged.count();
        assert!((50..=61).contains(&hedged), "{hedged}");
    }

    proptest! {
            #[test]
            fn hedge_and_give_up_delays_stay_within_bounds_for_any_latencies(times in proptest::collection::vec(0u64..100_000_000, 0..300)) {
                let peer_latencies = after(times.into_iter().map(Duration::from_micros));
    let hedge = peer_latencies.hedge_delay(PEER);
    let replica_slot = peer_latencies.stand_in_fallback_delay(PEER);
                prop_assert!((LEAST_HEDGE..=MOST / 2).contains(&hedge));
                prop_assert!((MIN_GIVE_UP_DELAY..=MOST / GIVE_UP_TIMEOUT_DIVISOR).contains(&replica_slot));
            }
        }
}
