//! How many subscribers and monitors each node has. Every node keeps a copy, so that `PUBLISH` counts the receivers of the
//! cluster without waiting, also in a script. `SUBSCRIBE` pays for that: its reply waits until the live peers know of it.
//!
//! Each peer receives a numbered series of updates. A peer that reports a gap gets a new series with all counts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use redynamo_base::glob;
use redynamo_base::id::NodeId;
use redynamo_cluster::ClusterView;
use redynamo_commands::core::session::Subscription;
use redynamo_commands::node::pubsub::News;
use redynamo_peer::env::Env;
use redynamo_peer::{CountUpdate, Request, Response, ServerRequest, Topic};

/// The size limit of a message with subscriber counts. Subscriptions to longer patterns are not counted on other nodes.
const UPDATE_BYTES: usize = 64 << 10;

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
        if topic_bytes(&topic) > UPDATE_BYTES {
            return;
        }
        let mut own = self.own.lock();
        for series in own.series.values_mut() {
            series.unsent.insert(topic.clone());
        }
        let count = own.counts.get(&topic).copied().unwrap_or(0);
        set_count(&mut own.counts, topic, count.saturating_add_signed(by));
    }

    /// Sends all pending count changes to a peer. Returns early if it is unreachable.
    pub async fn send_updates(&self, env: &dyn Env, peer: NodeId) {
        loop {
            let (series, is_last, call) = {
                // Send under the lock, so that updates are queued in sequence order.
                let mut own = self.own.lock();
                let (update, is_last) = own.next_update(env, peer);
                let series = update.series;
                let request = Request::Server(ServerRequest::Subscribers { update });
                (series, is_last, env.call(peer, &request))
            };
            match call.await {
                Ok(Response::Number(0)) => self.own.lock().series.retain(|_, it| it.id != series),
                Ok(Response::Number(_)) if !is_last => {}
                _ => return,
            }
        }
    }

    /// Applies a peer's update; false if an earlier one is missing.
    pub fn apply_update_if_in_sequence(&self, from: NodeId, update: CountUpdate) -> bool {
        let mut peers = self.peers.write();
        let known = peers.entry(from).or_default();
        if update.number == 0 {
            known.counts.clear();
        } else if known.next != (update.series, update.number) {
            return false;
        }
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

    /// Drops the state of peers that are down or have left. Call regularly.
    pub fn prune_lost_peers(&self, view: &ClusterView) {
        self.own.lock().series.retain(|peer, _| view.is_live(*peer));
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

    /// Returns how many subscriptions matched a message when a peer last reported them.
    pub(super) fn count_matching_on_peer(&self, peer: NodeId, message: &News) -> usize {
        let peers = self.peers.read();
        peers
            .get(&peer)
            .map_or(0, |it| it.count_matching_subscribers(message))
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
        let named = channel_topic(message.shard, &message.channel);
        let fits = |topic: &Topic| {
            !message.shard
                && matches!(topic, Topic::Pattern { glob } if glob::matches(glob, &message.channel))
        };
        let patterns = self.counts.range(Topic::Pattern { glob: Bytes::new() }..);
        patterns
            .filter(|(topic, _)| fits(topic))
            .chain(self.counts.get_key_value(&named))
            .fold(0, |sum, (_, count)| count.saturating_add(sum))
    }
}

impl LocalSubscriberCounts {
    /// Returns the next batch of subscriber counts to send to `peer`, and whether it is the last one pending.
    fn next_update(&mut self, env: &dyn Env, peer: NodeId) -> (CountUpdate, bool) {
        let series = self.series.entry(peer).or_insert_with(|| UpdateSeries {
            id: env.random(),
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
