//! How many subscribers and monitors each node has. Every node keeps a copy, so that `PUBLISH` counts the receivers of the
//! cluster without waiting, also in a script, and sends a message only to the nodes that have some.
//!
//! Each peer receives a numbered series of updates, one at a time. A peer that reports a gap gets a new series with all counts.
//!
//! A node withholds messages from a peer only while it has a **lease** on that peer's counts. The peer in turn confirms a
//! subscription only once the node knows of it, or the lease has ended. An update may be delayed for any time, so the lease that
//! it grants counts from the arrival of the update before it, whose answer the sender has seen:
//!
//! ```text
//! subscriber's node ── update 1 ──╮      ╭─▶ answered ── update 2 ──╮           promise ends: answered + 1 s
//! publisher's node                ╰─▶ arrived                       ╰─▶ lease ends: arrived + 0.9 s
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use redynamo_base::glob;
use redynamo_base::id::NodeId;
use redynamo_base::timeouts::replication::SUBSCRIBER_LEASE;
use redynamo_cluster::ClusterView;
use redynamo_commands::core::session::Subscription;
use redynamo_commands::node::pubsub::News;
use redynamo_peer::{CountUpdate, LeaseTerms, Topic};

/// The size limit of a message with subscriber counts.
const UPDATE_BYTES: usize = 64 << 10;
/// Stands for the patterns that are too long for an update. Their node receives all messages, and other nodes do not count them.
const LONG_PATTERNS: Topic = Topic::Channel { hash: 0 };

type Counts = BTreeMap<Topic, usize>;

/// The subscriber and monitor counts of this node and of its peers.
#[derive(Default)]
pub struct SubscriberCounts {
    own: Mutex<LocalSubscriberCounts>,
    peers: RwLock<BTreeMap<NodeId, PeerSubscriberCounts>>,
    /// Whether any peer may have monitors. Cached because every command checks it.
    is_monitored: AtomicBool,
}

#[derive(Default)]
struct LocalSubscriberCounts {
    counts: Counts,
    series: BTreeMap<NodeId, UpdateSeries>,
}

/// The numbered sequence of subscriber count updates that is sent to one peer.
struct UpdateSeries {
    id: u64,
    sent: u64,
    unsent: BTreeSet<Topic>,
}

#[derive(Default)]
struct PeerSubscriberCounts {
    /// The series id and sequence number that the peer's next update must have.
    next: (u64, u64),
    counts: Counts,
    /// Whether the peer has not yet sent all counts of its series.
    is_partial: bool,
    /// The uptime at which the last update arrived.
    updated_ms: u64,
    /// The uptime at which the lease ends.
    leased_until_ms: u64,
}

/// Whether a peer has subscribers for a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Interest {
    /// It has none, as a lease guarantees.
    None,
    /// It had none when it last reported its counts.
    Unknown,
    Some,
}

pub fn topic(kind: Subscription, name: &Bytes) -> Topic {
    match kind {
        Subscription::Pattern => Topic::Pattern { glob: name.clone() },
        kind => channel_topic(kind == Subscription::Shard, name),
    }
}

fn channel_topic(is_shard: bool, name: &[u8]) -> Topic {
    Topic::Channel {
        hash: xxh3_64_with_seed(name, is_shard.into()),
    }
}

fn topic_bytes(topic: &Topic) -> usize {
    match topic {
        Topic::Pattern { glob } => 16 + glob.len(),
        _ => 16,
    }
}

fn set_count(counts: &mut Counts, topic: Topic, count: usize) {
    if count == 0 {
        counts.remove(&topic);
    } else {
        counts.insert(topic, count);
    }
}

impl SubscriberCounts {
    /// Notes that a topic has gained or lost subscribers on this node.
    pub fn adjust_count(&self, topic: Topic, by: isize) {
        let is_long = topic_bytes(&topic) > UPDATE_BYTES;
        let topic = if is_long { LONG_PATTERNS } else { topic };
        let mut own = self.own.lock();
        for series in own.series.values_mut() {
            series.unsent.insert(topic.clone());
        }
        let count = own.counts.get(&topic).copied().unwrap_or(0);
        set_count(&mut own.counts, topic, count.saturating_add_signed(by));
    }

    /// Returns the next update for `peer`, and whether it leaves no change unsent. `new_id` names a new series.
    pub fn next_update(&self, peer: NodeId, new_id: impl FnOnce() -> u64) -> (CountUpdate, bool) {
        self.own.lock().next_update(peer, new_id)
    }

    /// Stops noting changes for `peer`. Its next update begins a new series.
    pub fn end_series(&self, peer: NodeId) {
        self.own.lock().series.remove(&peer);
    }

    /// Applies a peer's update; false if an earlier one is missing. It grants no lease.
    pub fn apply_update_if_in_sequence(&self, from: NodeId, update: CountUpdate) -> bool {
        let terms = LeaseTerms {
            is_complete: true,
            renews: false,
        };
        self.apply_leased_update(from, update, terms, 0)
    }

    /// Applies a peer's update that arrives at this uptime; false if an earlier one is missing.
    pub fn apply_leased_update(
        &self,
        from: NodeId,
        update: CountUpdate,
        terms: LeaseTerms,
        uptime_ms: u64,
    ) -> bool {
        let mut peers = self.peers.write();
        let known = peers.entry(from).or_default();
        if update.number == 0 {
            *known = PeerSubscriberCounts {
                is_partial: true,
                ..PeerSubscriberCounts::default()
            };
        } else if known.next != (update.series, update.number) {
            return false;
        } else if terms.renews {
            known.leased_until_ms = known.updated_ms + SUBSCRIBER_LEASE.as_millis() as u64;
        }
        known.updated_ms = uptime_ms;
        known.is_partial &= !terms.is_complete;
        known.next = (update.series, update.number + 1);
        for (mut topic, count) in update.counts {
            if let Topic::Pattern { glob } = &mut topic {
                // Copy the pattern, so that it does not keep the connection's read buffer alive.
                *glob = Bytes::copy_from_slice(glob);
            }
            set_count(&mut known.counts, topic, count);
        }
        if known.counts.contains_key(&Topic::Commands) {
            self.is_monitored.store(true, Ordering::Relaxed);
        }
        true
    }

    /// Drops the counts of peers that have left, and disregards the monitors of those that are down. Call regularly.
    pub fn prune_lost_peers(&self, view: &ClusterView) {
        let mut peers = self.peers.write();
        peers.retain(|peer, _| view.nodes.contains_key(peer));
        let is_monitored = peers
            .iter()
            .any(|(peer, it)| view.is_live(*peer) && it.counts.contains_key(&Topic::Commands));
        self.is_monitored.store(is_monitored, Ordering::Relaxed);
    }

    /// Returns how many subscriptions on live peers match a message.
    pub(crate) fn count_matching_on_live_peers(&self, view: &ClusterView, message: &News) -> usize {
        let peers = self.peers.read();
        let live = peers.iter().filter(|(peer, _)| view.is_live(**peer));
        live.fold(0, |sum, (_, it)| {
            it.count_matching_subscribers(message).saturating_add(sum)
        })
    }

    /// Returns how many clients of live peers have subscribed to a channel by its name.
    pub(super) fn count_peer_channel_subscribers(
        &self,
        view: &ClusterView,
        is_shard: bool,
        name: &[u8],
    ) -> usize {
        let (peers, topic) = (self.peers.read(), channel_topic(is_shard, name));
        let live = peers.iter().filter(|(peer, _)| view.is_live(**peer));
        live.filter_map(|(_, it)| it.counts.get(&topic))
            .fold(0, |sum, count| count.saturating_add(sum))
    }

    /// Returns whether `peer` has subscribers for a message at this uptime.
    pub fn interest_of(&self, peer: NodeId, message: &News, uptime_ms: u64) -> Interest {
        let peers = self.peers.read();
        let Some(known) = peers.get(&peer) else {
            return Interest::Unknown;
        };
        if known.is_partial
            || known.counts.contains_key(&LONG_PATTERNS)
            || known.matching_counts(message).next().is_some()
        {
            Interest::Some
        } else if uptime_ms < known.leased_until_ms {
            Interest::None
        } else {
            Interest::Unknown
        }
    }

    #[inline]
    pub fn has_monitor_clients(&self) -> bool {
        self.is_monitored.load(Ordering::Relaxed)
    }

    pub(crate) fn peer_has_monitor_clients(&self, peer: NodeId) -> bool {
        let has_monitors = |it: &PeerSubscriberCounts| it.counts.contains_key(&Topic::Commands);
        self.has_monitor_clients() && self.peers.read().get(&peer).is_some_and(has_monitors)
    }
}

impl PeerSubscriberCounts {
    fn count_matching_subscribers(&self, message: &News) -> usize {
        self.matching_counts(message).fold(0, usize::saturating_add)
    }

    /// Returns the counts of the topics that match a message, its channel's first.
    fn matching_counts(&self, message: &News) -> impl Iterator<Item = usize> {
        let named = channel_topic(message.shard, &message.channel);
        let fits = |topic: &Topic| matches!(topic, Topic::Pattern { glob } if glob::matches(glob, &message.channel));
        let patterns = self.counts.range(Topic::Pattern { glob: Bytes::new() }..);
        let patterns = patterns.take_while(|_| !message.shard);
        let named = self.counts.get_key_value(&named).into_iter();
        named
            .chain(patterns.filter(move |(topic, _)| fits(topic)))
            .map(|(_, count)| *count)
    }
}

impl LocalSubscriberCounts {
    fn next_update(&mut self, peer: NodeId, new_id: impl FnOnce() -> u64) -> (CountUpdate, bool) {
        let series = self.series.entry(peer).or_insert_with(|| UpdateSeries {
            id: new_id(),
            sent: 0,
            unsent: self.counts.keys().cloned().collect(),
        });
        let (mut counts, mut bytes) = (Vec::new(), 0);
        while bytes < UPDATE_BYTES
            && let Some(topic) = series.unsent.pop_first()
        {
            bytes += topic_bytes(&topic);
            let count = self.counts.get(&topic).copied().unwrap_or(0);
            counts.push((topic, count));
        }
        let update = CountUpdate {
            series: series.id,
            number: series.sent,
            counts,
        };
        series.sent += 1;
        (update, series.unsent.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: NodeId = NodeId(1);

    #[test]
    fn a_lease_counts_from_the_update_before_and_ends_with_its_series() {
        let (sender, receiver) = <(SubscriberCounts, SubscriberCounts)>::default();
        let update_at = |uptime_ms| {
            let (update, is_complete) = sender.next_update(PEER, || uptime_ms);
            let terms = LeaseTerms {
                is_complete,
                renews: is_complete,
            };
            assert!(receiver.apply_leased_update(PEER, update, terms, uptime_ms));
        };
        let message = News {
            shard: false,
            channel: "news".into(),
            message: Bytes::new(),
        };
        let interest_at = |uptime_ms| receiver.interest_of(PEER, &message, uptime_ms);
        update_at(1_000);
        assert_eq!(interest_at(1_000), Interest::Unknown);
        update_at(1_800);
        assert_eq!(interest_at(1_899), Interest::None);
        assert_eq!(interest_at(1_900), Interest::Unknown);
        update_at(1_900);
        sender.end_series(PEER);
        update_at(1_901);
        assert_eq!(interest_at(1_901), Interest::Unknown);

        (1..5_000).for_each(|hash| sender.adjust_count(Topic::Channel { hash }, 1));
        sender.end_series(PEER);
        update_at(2_000);
        assert_eq!(interest_at(2_000), Interest::Some, "counts are missing");
        update_at(2_001);
        assert_eq!(interest_at(2_001), Interest::None);
    }
}
