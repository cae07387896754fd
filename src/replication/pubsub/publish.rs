//! Messages to subscribers: to those of this node at once, to every other node as one peer message each.
//!
//! A link carries requests in their order and a node takes them in as they arrive, so what one
//! publisher says arrives in its order, and once. Nothing is sent again and nothing is kept: a
//! subscriber that is not reached has missed it, as in Redis. It goes to every member, also one
//! that is taken for dead: a node that still has a link hears it.
//!
//! Nodes without subscribers get messages too, so delivery does not depend on the [counts](super::subscriber_counts).
//! PUBSUB asks all nodes.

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
pub trait Audience: Send + Sync {
    /// Delivers a message to the subscribers; answers how many they are.
    fn deliver(&self, news: &News) -> usize;

    /// How many subscribers a message would reach.
    fn count(&self, news: &News) -> usize;

    /// Answers what is asked about them.
    fn listening(&self, asked: &Listening) -> Reply;

    /// The numbers of subscribers and monitors of all nodes.
    fn subscribers(&self) -> &SubscriberCounts;

    /// The line for a script's command, if any node has monitors.
    fn line_of_script(&self, db: Db, call: &Call) -> Option<Bytes>;

    /// Shows this node's monitors what it has run.
    fn show(&self, lines: &[Bytes]);
}

impl Publisher {
    /// Sets this node's subscribers. Once: a node serves one server for as long as it is there.
    pub fn set_audience(&self, audience: Arc<dyn Audience>) {
        let _ = self.audience.set(audience);
    }

    /// Sends a message to all nodes' subscribers; answers how many of them this node has. Waits for nobody.
    pub fn publish(&self, news: News) -> usize {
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

    /// How many subscribers of other nodes a message would reach.
    pub fn receivers_elsewhere(&self, news: &News) -> usize {
        let view = self.core.view.load();
        let audience = self.audience.get().filter(|_| !view.is_alone());
        audience.map_or(0, |it| it.subscribers().receivers(&view, news))
    }

    /// Lets this node's subscribers have a message.
    pub fn deliver(&self, news: &News) -> usize {
        self.audience
            .get()
            .map_or(0, |audience| audience.deliver(news))
    }

    /// What this node answers about its subscribers.
    pub fn listening_here(&self, asked: &Listening) -> Reply {
        self.audience
            .get()
            .map_or(Reply::Array(Vec::new()), |audience| {
                audience.listening(asked)
            })
    }

    /// What all nodes that are live answer together. One that does not answer in time is left out:
    /// only subscribers that can be reached now count.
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

    /// How many subscribers of all nodes a message would reach.
    pub fn receivers(&self, news: &News) -> usize {
        let here = self.audience.get().map_or(0, |it| it.count(news));
        here.saturating_add(self.receivers_elsewhere(news))
    }

    /// The `MONITOR` line for a script's command, if any node has monitors.
    pub fn line_of_script(&self, db: Db, call: &Call) -> Option<Bytes> {
        self.audience.get()?.line_of_script(db, call)
    }
}
