//! After slots move, each cluster-mode connection gets one `MOVED` reply to a simple command, which makes its client reload the
//! slot map. Many clients never reload it otherwise: they keep dialling a dead node, or paying for a forwarding hop.
//!
//! The `MOVED` names another node that also accepts the key, so following it is harmless. It is not sent in a pipeline, in a
//! transaction or while keys are watched, where an error would be too costly.
//!
//! While a node is down, one `MOVED` may not suffice: redis-rs may request the slot map from that very node and give up. So the
//! `MOVED` is repeated with exponential backoff until the client requests the map here.
//!
//! A client with maintenance notifications gets a notification first, and a `MOVED` only if it then does not reload the slot map:
//! go-redis enables notifications, but ignores them unless configured otherwise.

use std::time::{Duration, Instant};

use super::Connection;
use redynamo_base::metrics;
use redynamo_base::timeouts::server::STABLE_SLOTS_TIMEOUT;
use redynamo_commands::Spec;
use redynamo_commands::core::host::Host;
use redynamo_commands::core::session::Notices;
use redynamo_commands::core::spec::{Group, Handler};
use redynamo_node::Node;
use redynamo_resp::Reply;
use redynamo_ring::Slot;

/// The delay before a `MOVED` for the same slot map is repeated. It doubles each time.
const FIRST_REPEAT_DELAY: Duration = Duration::from_millis(100);
/// The maximum number of `MOVED` replies sent to make one connection load a given slot map. With the doubling delay, sending them
/// all takes almost a minute.
const MAX_MOVED_REPLIES: u32 = 10;
/// After the slot map changes, a client that was recently sent a `MOVED` gets another only once the new map has been stable for
/// this long.
const MIN_SLOT_MAP_AGE: Duration = Duration::from_millis(100);
/// A client that has not reloaded the slot map this long after a maintenance notification is assumed to ignore notifications. By
/// then, its commands for a dead node have been rerouted.
const HEEDED_MS: u64 = 500;

/// Paces the `MOVED` replies that make a client reload the slot map.
#[derive(Debug, Default)]
pub(super) struct SlotRefresh {
    /// The hash of the slot map that the client was last told to load, how many `MOVED` replies were sent for that purpose, and
    /// when the latest was sent.
    sent: Option<(u64, u32, Instant)>,
    /// The hash of the slot map in effect at this connection's last request, and the time of its first request under that map.
    met: Option<(u64, Instant)>,
}

impl SlotRefresh {
    /// Returns whether it is time to send a `MOVED` reply that makes the client reload the slot map. `hash` identifies the
    /// current map.
    fn is_due(&mut self, hash: u64, now: Instant) -> bool {
        let met = self.met.filter(|(met, _)| *met == hash);
        let since = met.map_or(now, |(_, since)| since);
        self.met = Some((hash, since));
        let Some((sent, times, last)) = self.sent else {
            return true;
        };
        let waited = now.saturating_duration_since(last);
        if sent == hash {
            waited >= FIRST_REPEAT_DELAY * 2_u32.saturating_pow(times - 1)
        } else {
            waited >= STABLE_SLOTS_TIMEOUT
                || now.saturating_duration_since(since) >= MIN_SLOT_MAP_AGE
        }
    }

    /// Counts a `MOVED` reply sent to make the client load the slot map with this hash. Returns true once `MAX_MOVED_REPLIES` such replies
    /// were sent for that map.
    fn note(&mut self, hash: u64, now: Instant) -> bool {
        let sent = self.sent.filter(|(sent, ..)| *sent == hash);
        let before = sent.map_or(0, |(_, times, _)| times);
        self.sent = Some((hash, before + 1, now));
        before + 1 >= MAX_MOVED_REPLIES
    }
}

impl Connection {
    /// Returns a `MOVED` reply for this request if the client should reload the slot map.
    pub(super) fn refresh_slots(
        &mut self,
        node: &Node,
        spec: Option<&'static Spec>,
        args: &[bytes::Bytes],
        now: Instant,
    ) -> Option<Reply> {
        let view = node.executor.view().load();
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
            self.encode(&notice);
            return None;
        }
        let all_live = view.nodes.values().all(|standing| standing.live);
        // The client may reload the map from any node. If that node's map still lacked the new node, the client would keep it
        // for good: redis-py replaces its connections when it reloads, and new connections get no `MOVED`.
        if all_live && self.server.slots.has_just_grown(node)
            || !self.slot_refresh.is_due(view.slots.hash, now)
        {
            return None;
        }
        let is_enough =
            self.slot_refresh.note(view.slots.hash, now) || self.session.notices != Notices::Off;

        self.session.slots_seen = (is_enough || all_live).then_some(view.slots.hash);
        self.session.slots_noticed_ms = None;
        let partition = view.ring.partitions().of_slot(slot);
        let preferred = view.ring.preference_list(partition).iter().copied();
        let assigned = view.slots.node_of(slot.number());
        let others = assigned
            .into_iter()
            .chain(preferred)
            .filter(|id| *id != view.me);
        let target = others
            .filter_map(|id| view.nodes.get(&id))
            .find(|it| it.live && it.member.cluster_port > 0 && !it.member.host.is_empty())?;
        metrics::SLOT_REFRESHES.increment();
        let addr = target.member.redis_cluster_addr();
        Some(Reply::error(format!("MOVED {} {addr}", slot.number())))
    }

    /// Returns whether the client has failed to reload the slot map in time after a notification.
    fn ignores_notices(&self) -> bool {
        self.session
            .slots_noticed_ms
            .is_some_and(|at| self.server.now_ms() >= at.saturating_add(HEEDED_MS))
    }

    /// Returns whether the request is outside any pipeline, `WATCH` or subscription.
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

    /// Returns the times, in milliseconds, at which a client that sends one command per millisecond is redirected.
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
    fn moved_prompts_a_slot_map_refresh_at_most_ten_times_with_exponential_backoff() {
        assert_eq!(
            sent(|_| 7),
            [
                0, 100, 300, 700, 1_500, 3_100, 6_300, 12_700, 25_500, 51_100
            ]
        );
    }

    #[test]
    fn moved_prompts_a_slot_map_refresh_only_once_a_second_while_the_map_keeps_changing() {
        let changing = |n: u64| (n / 50).min(50);
        assert_eq!(sent(changing)[..5], [0, 1_000, 2_000, 2_600, 2_700]);
    }
}
