//! The data that nodes exchange with every ping: the members that they cannot reach, and their monotonic clocks.
//!
//! If only one node's link to a coordinator is broken, that node reaches the coordinator through a third node instead of choosing
//! another. Otherwise the two coordinators would keep deposing each other.

use std::collections::BTreeMap;

use bytes::BufMut;
use parking_lot::Mutex;

use redynamo_base::codec::{Decoded, Reader, put_varint};
use redynamo_base::id::NodeId;

/// The length of one period of samples of a peer's clock offset. Only the current and the previous period are used, because
/// clocks drift.
const SAMPLE_PERIOD_MS: u64 = 60_000;
/// The maximum number of unreachable members decoded from one ping.
const MAX_UNREACHABLE_MEMBERS: usize = 1 << 16;

/// A node's clock reading and unreachable members, sent with each ping.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PingReport {
    /// The node's monotonic clock: milliseconds since boot, including suspension.
    pub uptime_ms: u64,
    /// The members that the node cannot reach, or that report not being ready.
    pub misses: Vec<NodeId>,
}

impl PingReport {
    pub fn put(&self, out: &mut impl BufMut) {
        out.put_u64(self.uptime_ms);
        put_varint(out, self.misses.len() as u64);
        self.misses.iter().for_each(|id| out.put_u64(id.0));
    }

    pub fn read(reader: &mut Reader) -> Decoded<PingReport> {
        let uptime_ms = reader.u64()?;
        let count = reader.varint()? as usize;
        let misses = (0..count.min(MAX_UNREACHABLE_MEMBERS))
            .map(|_| reader.u64().map(NodeId))
            .collect::<Decoded<_>>()?;
        Ok(PingReport { uptime_ms, misses })
    }
}

/// Estimates of the peers' monotonic clocks, used to express a forwarded command's deadline in its coordinator's time.
///
/// Two nodes' monotonic clocks differ by a constant offset. A peer reads its clock before its reply arrives here, so each reply
/// gives a lower bound on that offset, and the largest bound is the most accurate. The estimate is never ahead of the peer's
/// clock.
#[derive(Debug, Default)]
pub struct PeerUptimes(Mutex<BTreeMap<NodeId, OffsetBounds>>);

/// Lower bounds on a peer's clock offset, from the replies of the current and the previous minute.
#[derive(Debug, Clone, Copy)]
struct OffsetBounds {
    began_ms: u64,
    ahead: i64,
    before: Option<i64>,
    /// The clock offset was measured on an earlier connection, so the peer's next reply replaces it.
    stale: bool,
}

impl PeerUptimes {
    /// Records a peer's clock reading `peer_uptime_ms`, received at local time `local_uptime_ms`.
    pub fn record_uptime(&self, node: NodeId, peer_uptime_ms: u64, local_uptime_ms: u64) {
        let ahead = peer_uptime_ms
            .cast_signed()
            .wrapping_sub(local_uptime_ms.cast_signed());
        let mut sights = self.0.lock();
        let fresh = OffsetBounds {
            began_ms: local_uptime_ms,
            ahead,
            before: None,
            stale: false,
        };
        let sight = sights.entry(node).or_insert(fresh);
        if sight.stale {
            *sight = fresh;
        } else if local_uptime_ms.saturating_sub(sight.began_ms) >= SAMPLE_PERIOD_MS {
            *sight = OffsetBounds {
                before: Some(sight.ahead),
                ..fresh
            };
        }
        sight.ahead = sight.ahead.max(ahead);
    }

    /// Marks the estimate of a peer's uptime clock as stale, since the peer may have rebooted. The estimate stays in use until
    /// the peer's next reply, because without one, commands forwarded on a new link could not be given a deadline.
    pub fn mark_stale(&self, node: NodeId) {
        if let Some(sight) = self.0.lock().get_mut(&node) {
            sight.stale = true;
        }
    }

    /// Returns a lower bound on a peer's clock at local time `local_uptime_ms`; `None` without a sample.
    #[inline]
    pub fn peer_uptime_lower_bound_ms(&self, node: NodeId, local_uptime_ms: u64) -> Option<u64> {
        let sights = self.0.lock();
        let OffsetBounds { ahead, before, .. } = sights.get(&node)?;
        Some(
            local_uptime_ms
                .saturating_add_signed(before.map_or(*ahead, |before| before.max(*ahead))),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_clock_estimate_uses_the_fastest_reply_and_is_never_ahead() {
        let uptimes = PeerUptimes::default();
        let peer = NodeId(1);
        assert_eq!(uptimes.peer_uptime_lower_bound_ms(peer, 1_000), None);
        // The peer's clock is 5,000 ms ahead, and replies take 40, 1 and 900 ms.
        for (sent, took) in [(1_000, 40), (2_000, 1), (3_000, 900)] {
            uptimes.record_uptime(peer, sent + 5_000, sent + took);
        }
        assert_eq!(
            uptimes.peer_uptime_lower_bound_ms(peer, 10_000),
            Some(14_999)
        );
        // Neither a reply delayed by a minute nor the start of a new sampling window changes the estimate.
        uptimes.record_uptime(peer, 15_000, 70_000);
        assert_eq!(
            uptimes.peer_uptime_lower_bound_ms(peer, 70_000),
            Some(74_999)
        );
        uptimes.record_uptime(peer, 75_000, 70_002);
        uptimes.record_uptime(peer, 145_000, 140_002);
        assert_eq!(
            uptimes.peer_uptime_lower_bound_ms(peer, 150_000),
            Some(154_998)
        );
        uptimes.mark_stale(peer);
        assert_eq!(
            uptimes.peer_uptime_lower_bound_ms(peer, 150_000),
            Some(154_998),
            "over a new link"
        );
        uptimes.record_uptime(peer, 20, 150_000);
        assert_eq!(
            uptimes.peer_uptime_lower_bound_ms(peer, 150_000),
            Some(20),
            "its machine has started again"
        );
    }

    #[test]
    fn ping_payload_of_uptime_and_unreachable_members_round_trips() {
        let sent = PingReport {
            uptime_ms: 7,
            misses: vec![NodeId(3), NodeId(u64::MAX)],
        };
        let mut wire = bytes::BytesMut::new();
        sent.put(&mut wire);
        let mut reader = Reader::new(wire.freeze());
        assert_eq!(
            (PingReport::read(&mut reader), reader.remaining()),
            (Ok(sent), 0)
        );
    }
}
