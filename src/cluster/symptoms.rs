//! The measurements by which a sick node is recognized: slow responses, a stalled disk, a wrong clock. The caller supplies the time.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use redynamo_base::id::NodeId;
use redynamo_base::timeouts;

/// The number of pings from which a peer's usual delay is taken: six seconds with the default settings.
const PINGS_KEPT: usize = 24;
/// A peer is slow only if its delay is this many times that of another peer. Otherwise this node or all nodes are slow.
const SLOW_DELAY_FACTOR: u32 = 8;
/// A process that uses at least this share of one core, in percent, is busy.
const BUSY_PERCENT: u64 = 25;
/// The shortest period over which the use of the CPU is measured.
const CPU_PERIOD: Duration = Duration::from_millis(500);

/// How long each peer's recent pings took beyond its fastest one. Distance alone therefore makes no peer slow.
#[derive(Debug, Default)]
pub struct PingDelays(BTreeMap<NodeId, RoundTrips>);

#[derive(Debug)]
struct RoundTrips {
    fastest: Duration,
    recent: VecDeque<Duration>,
    last_at: Option<Duration>,
}

impl PingDelays {
    /// Records a ping to `peer` that was `sent` then, and `took` this long. The delay of a peer that `is_busy` does not count. A ping
    /// does not wait for the peer's disk, but commands do, so `disk_delay` is added.
    pub fn record_ping(
        &mut self,
        peer: NodeId,
        (took, is_busy): (Duration, bool),
        disk_delay: Duration,
        sent: Duration,
        failure_timeout: Duration,
    ) {
        let trips = self.0.entry(peer).or_insert(RoundTrips {
            fastest: took,
            recent: VecDeque::new(),
            last_at: None,
        });
        trips.fastest = trips.fastest.min(took);
        // Skip extra pings, such as those for read leases, so that the kept ones always span several seconds.
        let spacing = timeouts::node::ping_sample(failure_timeout);
        if trips.last_at.is_some_and(|at| sent < at + spacing) {
            return;
        }
        trips.last_at = Some(sent);
        let took = if is_busy { trips.fastest } else { took };
        trips.recent.push_back(took + disk_delay);
        if trips.recent.len() > PINGS_KEPT {
            trips.recent.pop_front();
        }
    }

    /// Records a ping that got no response within `failure_timeout`. All of that time counts as delay, whatever the distance.
    pub fn record_timeout(&mut self, peer: NodeId, sent: Duration, failure_timeout: Duration) {
        self.record_ping(
            peer,
            (failure_timeout, true),
            failure_timeout,
            sent,
            failure_timeout,
        );
    }

    /// Returns those of `peers` that usually respond late, and much later than the promptest of them.
    pub fn slow_among(&self, peers: &[NodeId], failure_timeout: Duration) -> Vec<NodeId> {
        let measured = |peer: &NodeId| Some((*peer, self.0.get(peer)?.median_delay()?));
        let delays: Vec<_> = peers.iter().filter_map(measured).collect();
        let least = delays.iter().map(|it| it.1).min().unwrap_or_default();
        let limit = timeouts::node::slow_ping(failure_timeout).max(least * SLOW_DELAY_FACTOR);
        let slow = delays.into_iter().filter(|(_, delay)| *delay > limit);
        slow.map(|(peer, _)| peer).collect()
    }

    /// Forgets the peers for which `keeps` is false. One that returns may do so from another place.
    pub fn retain(&mut self, keeps: impl Fn(NodeId) -> bool) {
        self.0.retain(|peer, _| keeps(*peer));
    }
}

impl RoundTrips {
    /// Returns `None` until more than half of the pings of a whole period have been measured. Those that are missing count as
    /// prompt.
    fn median_delay(&self) -> Option<Duration> {
        let mut slowest_first = Vec::from(self.recent.clone());
        slowest_first.sort_unstable_by(|a, b| b.cmp(a));
        let median = slowest_first.get(PINGS_KEPT / 2)?;
        Some(median.saturating_sub(self.fastest))
    }
}

/// Tells a process that is slow because it has much to do from one that gets too little CPU time.
#[derive(Debug, Default)]
pub struct CpuUse {
    /// The time and the used CPU time when the current period began.
    began: (Duration, Duration),
    is_busy: bool,
}

impl CpuUse {
    /// Records that the process has `used` this much CPU time until `now`, and returns whether it is busy.
    pub fn record_and_check_busy(&mut self, now: Duration, used: Duration) -> bool {
        let period = now.saturating_sub(self.began.0);
        if period >= CPU_PERIOD {
            let used_now = used.saturating_sub(self.began.1);
            self.is_busy =
                used_now.as_millis() * 100 >= period.as_millis() * u128::from(BUSY_PERCENT);
            self.began = (now, used);
        }
        self.is_busy
    }
}

/// Measures for how long a condition has held without a break or a change.
#[derive(Debug)]
pub struct ConditionTimer<T>(Option<(T, Duration)>);

impl<T> Default for ConditionTimer<T> {
    fn default() -> Self {
        ConditionTimer(None)
    }
}

impl<T: PartialEq> ConditionTimer<T> {
    /// Records the condition's `state` at `now`. Returns for how long it has been the same, or `None` if it does not hold.
    pub fn update_time_in_state(&mut self, state: Option<T>, now: Duration) -> Option<Duration> {
        self.0 = match (self.0.take(), state) {
            (Some((former, since)), Some(state)) if former == state => Some((state, since)),
            (_, state) => state.map(|state| (state, now)),
        };
        self.0.as_ref().map(|(_, since)| now.saturating_sub(*since))
    }
}

/// Returns whether a majority of the `members` have clocks that agree with each other but not with this node's. `ahead_ms` lists
/// how far the peers' clocks are ahead. If all clocks disagree, none counts as wrong.
pub fn is_clock_wrong(ahead_ms: &[i64], members: usize, limit_ms: u64) -> bool {
    let off = || ahead_ms.iter().filter(|it| it.unsigned_abs() > limit_ms);
    let agreeing_with = |first: &i64| {
        let agrees = |other: &&i64| *other >= first && other.abs_diff(*first) <= limit_ms;
        off().filter(agrees).count()
    };
    off().any(|first| agreeing_with(first) > members / 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(2);
    const PEERS: [NodeId; 2] = [NodeId(1), NodeId(2)];

    /// Returns the slow peers after 20 prompt pings and `late` delayed ones. Each peer is (distance, delay in ms, whether busy).
    fn slow_after(late: u64, peers: [(u64, u64, bool); 2]) -> Vec<NodeId> {
        let mut delays = PingDelays::default();
        for ping in 0..20 + late {
            for (peer, (distance, delay, is_busy)) in PEERS.into_iter().zip(peers) {
                let took = Duration::from_millis(distance + if ping < 20 { 0 } else { delay });
                let now = Duration::from_millis(250 * ping);
                delays.record_ping(peer, (took, is_busy), Duration::ZERO, now, TIMEOUT);
            }
        }
        delays.slow_among(&PEERS, TIMEOUT)
    }

    #[test]
    fn an_idle_peer_that_responds_late_for_seconds_is_slow() {
        let peers = [(1, 100, false), (1, 1, false)];
        assert_eq!(slow_after(13, peers), [PEERS[0]]);
        assert_eq!(slow_after(12, peers), []);
    }

    #[test]
    fn distance_load_or_a_delay_of_all_peers_makes_no_peer_slow() {
        assert_eq!(slow_after(30, [(150, 0, false), (1, 0, false)]), []);
        assert_eq!(slow_after(30, [(1, 100, true), (1, 0, false)]), []);
        assert_eq!(slow_after(30, [(1, 100, false), (1, 60, false)]), []);
    }

    #[test]
    fn a_process_is_busy_from_a_quarter_of_a_core() {
        let (mut cpu, ms) = (CpuUse::default(), Duration::from_millis);
        assert!(!cpu.record_and_check_busy(ms(1_000), ms(50)));
        assert!(cpu.record_and_check_busy(ms(2_000), ms(300)));
        assert!(
            cpu.record_and_check_busy(ms(2_100), ms(300)),
            "too short to measure"
        );
        assert!(!cpu.record_and_check_busy(ms(3_000), ms(540)));
    }

    #[test]
    fn a_clock_is_wrong_only_against_a_majority_that_agrees() {
        let hour = 3_600_000;
        assert!(is_clock_wrong(&[-hour, 400 - hour], 3, 500));
        assert!(!is_clock_wrong(&[-hour, 3], 3, 500), "a peer's is wrong");
        assert!(!is_clock_wrong(&[-hour, hour], 3, 500), "all disagree");
        assert!(!is_clock_wrong(&[hour], 2, 500), "either may be wrong");
        assert!(is_clock_wrong(&[hour, hour, 0, hour], 5, 500));
        assert!(!is_clock_wrong(&[hour, hour], 5, 500), "two are unknown");
    }
}
