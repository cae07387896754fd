//! Publishes messages: directly to local subscribers, and with one request to each other node that [may have
//! some](super::subscriber_counts), which [delivers](super::delivery) them to its own. They are also sent to members considered
//! down, which may still be connected. `PUBSUB` queries all nodes.

use std::cell::LazyCell;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use smallvec::SmallVec;

use super::Publisher;
use super::delivery::{Origin, OutgoingBatch};
use super::subscriber_counts::{Interest, SubscriberCounts};
use redynamo_base::id::{Db, NodeId};
use redynamo_base::metrics;
use redynamo_base::wire::Wire;
use redynamo_cluster::ClusterView;
use redynamo_commands::Call;
use redynamo_commands::core::call::int_reply;
use redynamo_commands::core::session::ClientMode;
use redynamo_commands::events::{Classes, Event};
use redynamo_commands::node::pubsub::{Listening, News};
use redynamo_peer::{BatchPosition, ClientRequest, Request, Response};
use redynamo_replication::shared::effects::{PendingEffects, PubSubBatch};
use redynamo_replication::shared::hooks::Subscribers;
use redynamo_resp::Reply;

/// The number of messages at which a series of events is sent on, which bounds the size of a request.
const EVENTS_PER_BATCH: usize = 64;
/// The size at which the messages of a step are sent on, so that other requests can pass between them.
const BATCH_BYTES: usize = 256 << 10;

/// The subscribers of this node.
pub trait LocalSubscribers: Send + Sync {
    /// Delivers a message, and returns the number of receivers.
    fn deliver(&self, message: &News) -> usize;

    /// Disconnects all subscribers, because they may have missed messages.
    fn disconnect_all(&self);

    /// Returns how many subscribers a message would reach.
    fn count_matching_subscribers(&self, message: &News) -> usize;

    /// Returns the reply to a `PUBSUB` query.
    fn answer_pubsub_query(&self, query: &Listening) -> Reply;

    /// Returns the numbers of subscribers and monitors of all nodes.
    fn cluster_subscriber_counts(&self) -> &SubscriberCounts;

    /// Returns the `MONITOR` line for a script's command, if any node has monitors.
    fn script_call_monitor_line(&self, db: Db, call: &Call) -> Option<Bytes>;

    /// Sends lines to this node's `MONITOR` clients.
    fn send_monitor_lines(&self, lines: &[Bytes]);
}

impl Publisher {
    /// Registers this node's subscribers. Later calls have no effect, since a node belongs to one server.
    pub fn set_local_subscribers(&self, subscribers: Arc<dyn LocalSubscribers>) {
        let _ = self.audience.set(subscribers);
    }

    /// Sends a client's message to the subscribers of all nodes without waiting. Returns the number of local receivers.
    pub fn publish(&self, message: News) -> usize {
        self.publish_from(Origin::Client, &batch_of(message))
    }

    fn publish_from(&self, origin: Origin, batch: &PubSubBatch) -> usize {
        if batch.news.is_empty() {
            return 0;
        }
        metrics::PUBLISHED.add(batch.news.len() as u64);
        let view = self.core.view().load();
        let here = self.deliver_batch(view.me, batch);
        if view.is_sole_member() {
            return here;
        }
        // A batch with an id stays whole, since a second one with that id would be dropped. It is small anyway.
        let mut bytes = 0;
        let ends_piece = |news: &News| {
            bytes += news.weight();
            let is_full = bytes >= BATCH_BYTES;
            if is_full {
                bytes = 0;
            }
            is_full && batch.step.is_none()
        };
        for piece in batch.news.split_inclusive(ends_piece) {
            self.send_to_peers(&view, origin, batch, piece);
        }
        here
    }

    /// Sends each peer those messages in a piece of `batch` that it may have subscribers for.
    fn send_to_peers(
        &self,
        view: &ClusterView,
        origin: Origin,
        batch: &PubSubBatch,
        piece: &[News],
    ) {
        let encode = |news| PubSubBatch { news, ..*batch }.to_bytes();
        let whole = LazyCell::new(|| encode(piece.to_vec()));
        for (&peer, standing) in view.nodes.iter().filter(|(id, _)| **id != view.me) {
            let (mut wanted, mut interest) = (SmallVec::<&News, 4>::new(), Interest::None);
            for news in piece {
                let of_news = self.interest_of(peer, news);
                wanted.extend((of_news != Interest::None).then_some(news));
                interest = interest.max(of_news);
            }
            let encoded = match wanted.len() {
                0 => continue,
                count if count == piece.len() => whole.clone(),
                _ => encode(wanted.into_iter().cloned().collect()),
            };
            let outgoing = OutgoingBatch {
                encoded,
                origin,
                precedes_commit: batch.step.is_some(),
            };
            self.outboxes.send(standing, outgoing, interest);
        }
    }

    pub(super) fn interest_of(&self, peer: NodeId, message: &News) -> Interest {
        self.audience.get().map_or(Interest::Some, |it| {
            let counts = it.cluster_subscriber_counts();
            counts.interest_of(peer, message, self.core.env().uptime_ms())
        })
    }

    /// Delivers a peer's batch of messages if it is due. Returns the number of the batch that is due afterwards.
    pub fn receive_peer_batch(&self, from: NodeId, position: BatchPosition, batch: Bytes) -> u64 {
        // Deliver under the lock, since requests on an old and a new connection may be handled at the same time.
        let mut all = self.received.lock();
        let received = all.entry(from).or_default();
        let arrival = received.record_arrival(position);
        if let Some(audience) = self.audience.get().filter(|_| arrival.follows_loss) {
            tracing::warn!(
                "Disconnecting all subscribers: node {from} could not keep its messages until this node received them"
            );
            audience.disconnect_all();
        }
        if arrival.is_due
            && let Ok(batch) = PubSubBatch::from_bytes(batch)
        {
            self.deliver_batch(from, &batch);
        }
        received.next
    }

    fn deliver_batch(&self, from: NodeId, batch: &PubSubBatch) -> usize {
        let from = (!batch.is_repeat).then_some(from);
        let is_new = |id| self.steps.lock().record_if_new(from, id);
        if !batch.step.is_none_or(is_new) {
            return 0;
        }
        batch.news.iter().map(|news| self.deliver(news)).sum()
    }

    /// Returns how many subscribers of other nodes a message would reach.
    pub fn count_remote_subscribers(&self, message: &News) -> usize {
        let view = self.core.view().load();
        let audience = self.audience.get().filter(|_| !view.is_sole_member());
        audience.map_or(0, |it| {
            it.cluster_subscriber_counts()
                .count_matching_on_live_peers(&view, message)
        })
    }

    /// Delivers a message to local subscribers, and returns their number.
    pub fn deliver(&self, message: &News) -> usize {
        self.audience.get().map_or(0, |it| it.deliver(message))
    }

    /// Returns the reply to a `PUBSUB` query for this node alone.
    pub fn query_local_subscriptions(&self, query: &Listening) -> Reply {
        let reply = self.audience.get().map(|it| it.answer_pubsub_query(query));
        reply.unwrap_or(Reply::Array(Vec::new()))
    }

    /// Answers `PUBSUB NUMSUB` without waiting, from the counts that the peers have sent.
    pub fn numsub_from_cached_counts(&self, query: &Listening, mode: ClientMode) -> Reply {
        let mut answers = vec![self.query_local_subscriptions(query)];
        if let (Listening::Numbers { shard, channels }, Some(audience), ClientMode::Standalone) =
            (query, self.audience.get(), mode)
        {
            let (counts, view) = (
                audience.cluster_subscriber_counts(),
                self.core.view().load(),
            );
            answers.push(Reply::array(channels.iter().map(|name| {
                int_reply(counts.count_peer_channel_subscribers(&view, *shard, name))
            })));
        }
        query.combine(answers)
    }

    /// Combines the replies of all live nodes to a `PUBSUB` query. Nodes that time out are omitted.
    pub(crate) async fn query_cluster_subscriptions(&self, query: &Listening) -> Reply {
        let here = self.query_local_subscriptions(query);
        let request = Request::Client(ClientRequest::Listening(query.clone()));
        let answers = self.core.call_live_peers(&request).await.into_iter();
        let answers = answers.filter_map(|answer| match answer {
            Response::Reply { reply, .. } => Some(reply),
            _ => None,
        });
        query.combine([here].into_iter().chain(answers).collect())
    }

    /// Returns the `MONITOR` line for a script's command, if any node has monitors.
    pub(crate) fn script_monitor_line(&self, db: Db, call: &Call) -> Option<Bytes> {
        self.audience.get()?.script_call_monitor_line(db, call)
    }
}

impl Subscribers for Publisher {
    fn enabled_event_classes(&self) -> Classes {
        Classes(self.classes.load(Ordering::Relaxed))
    }

    fn publish_effects(&self, effects: PendingEffects) {
        if effects.expired > 0 {
            metrics::EXPIRED_KEYS.add(effects.expired as u64);
        }
        if !effects.monitored.lines.is_empty() {
            self.send_to_monitors(&effects.monitored.lines);
        }
        if !effects.calls.commands.is_empty()
            && let Some(server) = self.access.get().and_then(Weak::upgrade)
        {
            server.count_script_calls(&effects.calls);
        }
        effects.log.commit();
        self.publish_keyspace_events(effects.events);
        for news in effects.news {
            self.publish_batch(&batch_of(news));
        }
    }

    fn publish_keyspace_events(&self, events: Vec<Event>) {
        let mut batch = PubSubBatch::default();
        for event in events {
            self.append_event_messages(event, &mut batch.news);
            if batch.news.len() >= EVENTS_PER_BATCH {
                self.publish_batch(&std::mem::take(&mut batch));
            }
        }
        if !batch.news.is_empty() {
            self.publish_batch(&batch);
        }
    }

    fn subscriber_count(&self, message: &News) -> usize {
        let here = self
            .audience
            .get()
            .map_or(0, |it| it.count_matching_subscribers(message));
        here.saturating_add(self.count_remote_subscribers(message))
    }

    fn publish_batch(&self, batch: &PubSubBatch) -> usize {
        self.publish_from(Origin::Write, batch)
    }
}

fn batch_of(message: News) -> PubSubBatch {
    PubSubBatch {
        news: vec![message],
        ..PubSubBatch::default()
    }
}
