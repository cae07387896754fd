//! Publishes messages: directly to local subscribers, and with one request to each other node.
//!
//! Peer connections preserve order, so a publisher's messages arrive in order and at most once. As in Redis, messages are neither
//! stored nor resent. They are also sent to members considered down, which may still be connected.
//!
//! Messages also go to nodes without subscribers, so delivery does not depend on the replicated [subscriber
//! counts](super::subscriber_counts). `PUBSUB` queries all nodes.

use std::sync::Arc;

use bytes::Bytes;

use super::Publisher;
use super::subscriber_counts::SubscriberCounts;
use crate::base::id::Db;
use crate::commands::Call;
use crate::commands::node::pubsub::{Listening, News};
use crate::metrics;
use crate::peer::{ClientRequest, Request, Response};
use crate::resp::Reply;

/// The subscribers of this node.
pub(crate) trait Audience: Send + Sync {
    /// Delivers a message, and returns the number of receivers.
    fn deliver(&self, news: &News) -> usize;

    /// Returns how many subscribers a message would reach.
    fn count(&self, news: &News) -> usize;

    /// Returns the reply to a `PUBSUB` query.
    fn listening(&self, asked: &Listening) -> Reply;

    /// Returns the numbers of subscribers and monitors of all nodes.
    fn subscribers(&self) -> &SubscriberCounts;

    /// Returns the `MONITOR` line for a script's command, if any node has monitors.
    fn line_of_script(&self, db: Db, call: &Call) -> Option<Bytes>;

    /// Sends lines to this node's `MONITOR` clients.
    fn show(&self, lines: &[Bytes]);
}

impl Publisher {
    /// Registers this node's subscribers. Later calls have no effect, since a node belongs to one server.
    pub(crate) fn set_audience(&self, audience: Arc<dyn Audience>) {
        let _ = self.audience.set(audience);
    }

    /// Sends a message to the subscribers of all nodes without waiting. Returns the number of local receivers.
    pub(crate) fn publish(&self, news: News) -> usize {
        metrics::PUBLISHED.increment();
        let here = self.deliver(&news);
        let view = self.core.view.load();
        if !view.is_alone() {
            let request = Request::Client(ClientRequest::Publish(news));
            let others = view.nodes.keys().filter(|node| **node != view.me);
            others.for_each(|node| drop(self.core.env.call(*node, &request)));
        }
        here
    }

    /// Returns how many subscribers of other nodes a message would reach.
    pub(crate) fn receivers_elsewhere(&self, news: &News) -> usize {
        let view = self.core.view.load();
        let audience = self.audience.get().filter(|_| !view.is_alone());
        audience.map_or(0, |it| it.subscribers().receivers(&view, news))
    }

    /// Delivers a message to local subscribers, and returns their number.
    pub(crate) fn deliver(&self, news: &News) -> usize {
        self.audience
            .get()
            .map_or(0, |audience| audience.deliver(news))
    }

    /// Returns the reply to a `PUBSUB` query for this node alone.
    pub(crate) fn listening_here(&self, asked: &Listening) -> Reply {
        self.audience
            .get()
            .map_or(Reply::Array(Vec::new()), |audience| {
                audience.listening(asked)
            })
    }

    /// Combines the replies of all live nodes to a `PUBSUB` query. Nodes that time out are omitted.
    pub(in crate::replication) async fn listening(&self, asked: &Listening) -> Reply {
        let here = self.listening_here(asked);
        let request = Request::Client(ClientRequest::Listening(asked.clone()));
        let answers = self.core.ask_all(&request).await.into_iter();
        let answers = answers.filter_map(|answer| match answer {
            Response::Reply { reply, .. } => Some(reply),
            _ => None,
        });
        asked.combine([here].into_iter().chain(answers).collect())
    }

    /// Returns how many subscribers of all nodes a message would reach.
    pub(crate) fn receivers(&self, news: &News) -> usize {
        let here = self.audience.get().map_or(0, |it| it.count(news));
        here.saturating_add(self.receivers_elsewhere(news))
    }

    /// Returns the `MONITOR` line for a script's command, if any node has monitors.
    pub(crate) fn line_of_script(&self, db: Db, call: &Call) -> Option<Bytes> {
        self.audience.get()?.line_of_script(db, call)
    }
}
