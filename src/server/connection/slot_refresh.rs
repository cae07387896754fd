//! The slot refresh: after slots have changed hands, each connection in cluster mode gets one `MOVED` on one plain command,
//! and its client asks for the slots anew. Many clients never ask by themselves: they dial a node that has died, or pay a
//! forwarded hop, for as long as they live.
//!
//! It names another node that takes the key as well, so nothing is lost by following it. Not in a pipeline, nor in a
//! transaction, nor while keys are watched: there an error costs more than it brings.
//!
//! While a node is gone, one is not always enough: a client may ask just that node for the slots,
//! and leave it at that (redis-rs). A client that has not asked here is told again, ever more
//! rarely.
//!
//! A client that asked for notices gets one of those first, and a `MOVED` only if it does not ask for the slots then: go-redis
//! asks for notices, and heeds none of them unless it was configured to.

use std::time::{Duration, Instant};

use super::Connection;
use crate::base::timeouts::server::STABLE_SLOTS_TIMEOUT;
use crate::commands::Spec;
use crate::commands::core::host::Host;
use crate::commands::core::session::Notices;
use crate::commands::core::spec::{Group, Handler};
use crate::metrics;
use crate::node::Node;
use crate::resp::{Reply, encode};
use crate::ring::Slot;

/// How long after a slot refresh the next one follows that tells of the same slots; then twice as long each time.
const AGAIN: Duration = Duration::from_millis(100);
/// How often a connection is told of the same slots: for almost a minute.
const ENOUGH: u32 = 10;
/// How long the slot map must be stable before a client that was just redirected is redirected
/// again.
const CALM: Duration = Duration::from_millis(100);
/// How long a client has to heed a notice, in milliseconds: by then what waited for a dead node has gone elsewhere.
const HEEDED_MS: u64 = 500;

/// What a connection was last told of.
#[derive(Debug, Default)]
pub(super) struct SlotRefresh {
    /// Which slots, how often, and when last.
    sent: Option<(u64, u32, Instant)>,
    /// The slots that its last request met, and since when.
    met: Option<(u64, Instant)>,
}

impl SlotRefresh {
    /// Whether it is time to tell of these slots.
    fn is_due(&mut self, hash: u64, now: Instant) -> bool {
        let since = self
            .met
            .filter(|(met, _)| *met == hash)
            .map_or(now, |(_, since)| since);
        self.met = Some((hash, since));
        let Some((sent, times, last)) = self.sent else {
            return true;
        };
        let waited = now.saturating_duration_since(last);
        if sent == hash {
            waited >= AGAIN * 2_u32.saturating_pow(times - 1)
        } else {
            waited >= STABLE_SLOTS_TIMEOUT || now.saturating_duration_since(since) >= CALM
        }
    }

    /// Records a redirect for this slot map, and returns whether the limit of redirects is reached.
    fn note(&mut self, hash: u64, now: Instant) -> bool {
        let before = self
            .sent
            .filter(|(sent, ..)| *sent == hash)
            .map_or(0, |(_, times, _)| times);
        self.sent = Some((hash, before + 1, now));
        before + 1 >= ENOUGH
    }
}

impl Connection {
    /// The `MOVED` that this request is answered with, if its client is to ask for the slots.
    pub(super) fn refresh_slots(
        &mut self,
        node: &Node,
        spec: Option<&'static Spec>,
        args: &[bytes::Bytes],
        now: Instant,
    ) -> Option<Reply> {
        let view = node.coordinator.view.load();
        let knows = self.session.slots_seen == Some(view.slots.hash) && !self.ignores_notices();
        if knows || !self.stands_alone() || self.server.is_starting() {
            return None;
        }
        let plain = |spec: &&Spec| {
            matches!(spec.run, Handler::Read(_) | Handler::Write(_)) && spec.group != Group::Dynamo
        };
        let spec = spec
            .filter(plain)
            .filter(|spec| spec.allows(args.len()) && self.session.authenticated)?;
        let slot = Slot::of(args.get(*spec.keys.positions(args).first()?)?);
        if let Some(notice) = self.server.slots.notice_for(&mut self.session) {
            encode(&notice, self.session.protocol, self.replies.buffer());
            return None;
        }
        if !self.slot_refresh.is_due(view.slots.hash, now) {
            return None;
        }
        let is_enough =
            self.slot_refresh.note(view.slots.hash, now) || self.session.notices != Notices::Off;
        let all_live = view.nodes.values().all(|standing| standing.live);
        self.session.slots_seen = (is_enough || all_live).then_some(view.slots.hash);
        self.session.slots_noticed_ms = None;
        let partition = view.ring.partitions().of_slot(slot);
        let mut others = view
            .slots
            .node_of(slot.number())
            .into_iter()
            .chain(view.ring.preference(partition).iter().copied());
        let fits = |id: &crate::base::id::NodeId| {
            let standing = view
                .nodes
                .get(id)
                .filter(|standing| standing.live && standing.member.cluster_port > 0);
            *id != view.me && standing.is_some_and(|standing| !standing.member.host.is_empty())
        };
        let target = others.find(fits)?;
        metrics::SLOT_REFRESHES.increment();
        let addr = view.nodes.get(&target)?.member.cluster_addr();
        Some(Reply::error(format!("MOVED {} {addr}", slot.number())))
    }

    /// Whether it was sent a notice a while ago, and has not asked for the slots.
    fn ignores_notices(&self) -> bool {
        self.session
            .slots_noticed_ms
            .is_some_and(|at| self.server.now_ms() >= at.saturating_add(HEEDED_MS))
    }

    /// Whether nothing came with this request and nothing waits before it.
    fn stands_alone(&self) -> bool {
        let none_waits =
            self.waiting.is_empty() && !self.replies.awaits_commit() && self.exchange.unsent() == 0;
        let empty = self.requests.is_empty() && self.replies.encoded_bytes() == 0 && none_waits;
        empty && self.session.watched.is_none() && !self.session.subscribed.any()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// When a connection is told that has a command each millisecond, until it is told enough.
    fn sent(hash: impl Fn(u64) -> u64) -> Vec<u64> {
        let began = Instant::now();
        let mut slot_refresh = SlotRefresh::default();
        let mut sent = Vec::new();
        for n in 0..100_000 {
            let now = began + Duration::from_millis(n);
            if slot_refresh.is_due(hash(n), now) {
                sent.push(n);
                if slot_refresh.note(hash(n), now) {
                    break;
                }
            }
        }
        sent
    }

    #[test]
    fn it_is_told_of_the_same_slots_ten_times_within_a_minute() {
        assert_eq!(
            sent(|_| 7),
            [
                0, 100, 300, 700, 1_500, 3_100, 6_300, 12_700, 25_500, 51_100
            ]
        );
    }

    #[test]
    fn slots_that_change_hands_all_the_time_are_told_of_now_and_then_and_when_they_stay() {
        let changing = |n: u64| (n / 50).min(50);
        assert_eq!(sent(changing)[..5], [0, 1_000, 2_000, 2_600, 2_700]);
    }
}
