//! Simulated subscribers: one on each node, which receives the messages of one channel.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use super::world::World;
use redynamo_base::id::Db;
use redynamo_commands::Call;
use redynamo_commands::core::session::Subscription;
use redynamo_commands::node::pubsub::{Listening, News};
use redynamo_executor::pubsub::publish::LocalSubscribers;
use redynamo_executor::pubsub::subscriber_counts::{SubscriberCounts, topic};
use redynamo_peer::CountUpdate;
use redynamo_resp::Reply;

const CHANNEL: Bytes = Bytes::from_static(b"channel");

/// A subscriber of one run of a node.
#[derive(Default)]
pub struct Subscriber {
    /// The messages so far. `None` stands for a disconnection, after which the client subscribes again.
    pub received: Mutex<Vec<Option<Bytes>>>,
    counts: SubscriberCounts,
}

/// Adds a subscriber to each node, all of which must be up.
pub fn subscribe_everywhere(world: &World) -> Vec<Arc<Subscriber>> {
    let subscribe = |at| {
        let subscriber = Arc::<Subscriber>::default();
        for peer in (0..world.len()).filter(|peer| *peer != at) {
            let update = CountUpdate {
                series: 0,
                number: 0,
                counts: vec![(topic(Subscription::Channel, &CHANNEL), 1)],
            };
            subscriber
                .counts
                .apply_update_if_in_sequence(world.id(peer), update);
        }
        let (node, _) = world.node(at)?;
        let publisher = node.executor.publisher();
        publisher.set_local_subscribers(subscriber.clone());
        Some(subscriber)
    };
    (0..world.len()).filter_map(subscribe).collect()
}

/// Returns a message for the subscribers.
pub fn message(text: impl Into<Bytes>) -> News {
    News {
        shard: false,
        channel: CHANNEL,
        message: text.into(),
    }
}

/// Publishes a message through a node, as `PUBLISH` does.
pub fn publish(world: &World, at: usize, text: impl Into<Bytes>) {
    if let Some((node, _)) = world.node(at) {
        node.executor.publisher().publish(message(text));
    }
}

impl LocalSubscribers for Subscriber {
    fn deliver(&self, news: &News) -> usize {
        self.received.lock().push(Some(news.message.clone()));
        1
    }

    fn disconnect_all(&self) {
        self.received.lock().push(None);
    }

    fn count_matching_subscribers(&self, _: &News) -> usize {
        1
    }

    fn answer_pubsub_query(&self, _: &Listening) -> Reply {
        Reply::Array(Vec::new())
    }

    fn cluster_subscriber_counts(&self) -> &SubscriberCounts {
        &self.counts
    }

    fn script_call_monitor_line(&self, _: Db, _: &Call) -> Option<Bytes> {
        None
    }

    fn send_monitor_lines(&self, _: &[Bytes]) {}
}
