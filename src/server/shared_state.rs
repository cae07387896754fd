//! What the servers of all nodes share, so that their clients see one Redis: [users](super::users),
//! [settings](super::cluster_settings), the numbers of subscribers and monitors, and pauses.
//!
//! A change is sent to every live peer before its reply leaves, and a peer that is silent for `peer-timeout-ms` is left out.
//! Except for a pause, it gets the change later: a node asks its peers before it serves, and they compare regularly.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt, join_all, ready};
use tokio::time::{sleep, timeout};

use super::Server;
use crate::base::id::NodeId;
use crate::cluster::SHARED_STATE;
use crate::commands::core::host::{Host, Pause, PauseScope};
use crate::peer::{Request, Response, ServerRequest};
use crate::replication::Started;
use crate::replication::pubsub::publish::Audience;
use crate::resp::Reply;
use crate::storage::{Store, StoreError};

/// How often nodes compare their settings and subscribers.
const COMPARE_EVERY: Duration = Duration::from_millis(500);

/// What a command has changed.
#[derive(Clone, Copy)]
pub(super) enum SharedChange {
    Settings,
    Subscribers,
    Pause,
}

impl Server {
    /// Reads what this node has stored. Call it before [`Server::go_over_to`], which hands the settings to the node.
    pub fn read_shared_state(&self, store: &dyn Store) -> Result<(), StoreError> {
        self.read_settings(store)?;
        self.read_users(store)
    }

    /// Before the node serves: asks the others, then applies what was edited in its files.
    pub async fn take_up_shared_state(
        self: &Arc<Self>,
        store: &dyn Store,
    ) -> Result<(), StoreError> {
        let (users, ..) = tokio::join!(
            self.take_up_users(store),
            self.take_up_settings(),
            self.send_subscribers(),
            self.ask_peers(ServerRequest::SendSubscribers),
        );
        users
    }

    /// Compares with the other nodes for as long as this one runs.
    pub async fn keep_shared_state_equal(self: Arc<Self>) {
        tokio::spawn(self.clone().keep_users_equal());
        loop {
            sleep(COMPARE_EVERY).await;
            self.pubsub
                .subscribers()
                .prune(&self.node().coordinator.view.load());
            tokio::join!(self.exchange_settings(Vec::new()), self.send_subscribers());
        }
    }

    /// Holds back a reply until the live peers have what its command has changed.
    pub(super) fn after_sharing(self: &Arc<Self>, change: SharedChange, reply: Reply) -> Started {
        let (server, node) = (self.clone(), self.node());
        if node.coordinator.view.load().is_alone() && !matches!(change, SharedChange::Settings) {
            return Started::Done(reply.into());
        }
        Started::Later(node.coordinator.detached(async move {
            server.share(change).await;
            reply.into()
        }))
    }

    /// Sends a change to the live peers.
    pub(super) async fn share(&self, change: SharedChange) {
        match change {
            SharedChange::Settings => self.spread_settings().await,
            SharedChange::Subscribers => self.send_subscribers().await,
            SharedChange::Pause => self.send_pause().await,
        }
    }

    /// Does what a peer asks. Requests take effect before this returns, and so in their order.
    pub(super) fn answer_server(
        self: Arc<Self>,
        from: NodeId,
        request: ServerRequest,
    ) -> BoxFuture<'static, Response> {
        match request {
            ServerRequest::Settings { records, digest } => {
                return self.answer_settings(records, digest);
            }
            ServerRequest::Subscribers { update } => {
                let follows_on = self.pubsub.subscribers().receive(from, update);
                return ready(Response::Number(follows_on.into())).boxed();
            }
            ServerRequest::SendSubscribers => {
                return Box::pin(async move {
                    self.send_subscribers_to(from).await;
                    Response::Done
                });
            }
            ServerRequest::Monitored { lines } => self.pubsub.show_of_peer(&lines),
            ServerRequest::Pause { ms, only_writes } => self.pause(Some(Pause {
                until_ms: self.now_ms().saturating_add(ms),
                holds: if only_writes {
                    PauseScope::Writes
                } else {
                    PauseScope::Most
                },
            })),
            ServerRequest::Unpause => self.pause(None),
        }
        ready(Response::Done).boxed()
    }

    /// The answers of the live peers that answer in time.
    pub(super) async fn ask_peers(&self, request: ServerRequest) -> Vec<Response> {
        let request = Request::Server(request);
        let calls = self.sharing_peers().into_iter().map(|peer| {
            let node = self.node();
            timeout(
                node.options().peer_timeout,
                node.coordinator.env.call(peer, &request),
            )
        });
        let answers = join_all(calls).await;
        answers.into_iter().flatten().flatten().collect()
    }

    /// Brings the live peers up to date with this node's subscribers and monitors.
    pub(super) async fn send_subscribers(&self) {
        let peers = self.sharing_peers().into_iter();
        join_all(peers.map(|peer| self.send_subscribers_to(peer))).await;
    }

    async fn send_subscribers_to(&self, peer: NodeId) {
        let env = self.node().coordinator.env.clone();
        let time_limit = self.node().options().peer_timeout;
        let _ = timeout(time_limit, self.pubsub.subscribers().send(&*env, peer)).await;
    }

    async fn send_pause(&self) {
        let request = match self.pause.load_full() {
            Some(pause) => ServerRequest::Pause {
                ms: pause.until_ms.saturating_sub(self.now_ms()),
                only_writes: pause.holds == PauseScope::Writes,
            },
            None => ServerRequest::Unpause,
        };
        self.ask_peers(request).await;
    }

    fn sharing_peers(&self) -> Vec<NodeId> {
        let (view, mut peers) = (self.node().coordinator.view.load_full(), self.live_peers());
        peers.retain(|peer| view.can(*peer, SHARED_STATE));
        peers
    }
}
