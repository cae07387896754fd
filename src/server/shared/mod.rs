//! The state that all nodes share, so that clients see a single Redis: [`users`],
//! [settings](cluster_settings), subscriber and monitor counts, and pauses.
//!
//! A change is sent to every live peer before the client's reply. A peer that does not respond within `peer-timeout-ms` is
//! skipped. Except for a pause, it receives the change later, because nodes compare their state at startup and periodically.

pub(crate) mod cluster_settings;
pub(crate) mod logins;
pub(crate) mod spreading;
pub(crate) mod users;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt, join_all, ready};
use tokio::time::{sleep, timeout};

use self::cluster_settings::ClusterSettings;
use self::spreading::{ask_peers, live_peers};
use self::users::Accounts;
use crate::clients::pause::PauseGate;
use crate::clients::pubsub::PubSub;
use crate::observe::system::now_ms;
use redynamo_base::id::NodeId;
use redynamo_commands::core::host::{Pause, PauseScope};
use redynamo_executor::pubsub::publish::LocalSubscribers;
use redynamo_node::CurrentNode;
use redynamo_peer::{Response, ServerRequest};
use redynamo_replication::StartedCommand;
use redynamo_resp::Reply;
use redynamo_storage::{Store, StoreError};

/// How often nodes compare their settings and subscribers.
const COMPARE_EVERY: Duration = Duration::from_millis(500);

/// The kind of cluster-wide state that a command has changed.
#[derive(Clone, Copy)]
pub(crate) enum SharedChange {
    Settings,
    Subscribers,
    Pause,
}

/// Replicates ACL users, cluster-wide settings, subscriber counts and `CLIENT PAUSE` between this node and its peers.
pub struct SharedState {
    current: CurrentNode,
    accounts: Arc<Accounts>,
    cluster_settings: Arc<ClusterSettings>,
    pubsub: Arc<PubSub>,
    pause: Arc<PauseGate>,
}

impl SharedState {
    pub(crate) fn new(
        current: &CurrentNode,
        accounts: &Arc<Accounts>,
        cluster_settings: &Arc<ClusterSettings>,
        pubsub: &Arc<PubSub>,
        pause: &Arc<PauseGate>,
    ) -> Self {
        Self {
            current: current.clone(),
            accounts: accounts.clone(),
            cluster_settings: cluster_settings.clone(),
            pubsub: pubsub.clone(),
            pause: pause.clone(),
        }
    }

    /// Loads the stored users and settings. Call it before [`crate::Server::switch_to`], which applies the settings to the node.
    pub fn read(&self, store: &dyn Store) -> Result<(), StoreError> {
        self.cluster_settings.read_settings(store)?;
        self.accounts.read_users(store)
    }

    /// At startup, exchanges users, settings and subscriber counts with the peers, and then applies any edits made to this node's
    /// configuration files.
    pub async fn take_up(&self, store: &dyn Store) -> Result<(), StoreError> {
        let (users, ..) = tokio::join!(
            self.accounts.take_up_users(store),
            self.cluster_settings.take_up_settings(),
            self.send_subscribers(),
            ask_peers(&self.current, ServerRequest::SendSubscribers),
        );
        users
    }

    /// Periodically reconciles the shared state with the peers.
    pub(crate) async fn keep_equal(self: Arc<Self>) {
        tokio::spawn(self.accounts.clone().keep_users_equal());
        loop {
            sleep(COMPARE_EVERY).await;
            self.pubsub
                .cluster_subscriber_counts()
                .prune_lost_peers(&self.current.get().executor.view().load());
            tokio::join!(
                self.cluster_settings.exchange_settings(Vec::new()),
                self.send_subscribers()
            );
        }
    }

    /// Delays a reply until the live peers have received the command's change.
    pub(crate) fn after_sharing(
        self: &Arc<Self>,
        change: SharedChange,
        reply: Reply,
    ) -> StartedCommand {
        let (this, node) = (self.clone(), self.current.get());
        if node.executor.view().load().is_sole_member() && !matches!(change, SharedChange::Settings)
        {
            return StartedCommand::Done(reply.into());
        }
        StartedCommand::Later(node.executor.spawn_detached(async move {
            this.share(change).await;
            reply.into()
        }))
    }

    /// Sends a change to the live peers.
    pub(crate) async fn share(&self, change: SharedChange) {
        match change {
            SharedChange::Settings => self.cluster_settings.spread_settings().await,
            SharedChange::Subscribers => self.send_subscribers().await,
            SharedChange::Pause => self.send_pause().await,
        }
    }

    /// Handles a peer's request. It takes effect before this function returns, so requests apply in order.
    pub(crate) fn answer(
        self: Arc<Self>,
        from: NodeId,
        request: ServerRequest,
    ) -> BoxFuture<'static, Response> {
        match request {
            ServerRequest::Settings { records, digest } => {
                let settings = self.cluster_settings.clone();
                return settings.answer_settings(records, digest);
            }
            ServerRequest::Subscribers { update } => {
                let follows_on = self
                    .pubsub
                    .cluster_subscriber_counts()
                    .apply_update_if_in_sequence(from, update);
                return ready(Response::Number(follows_on.into())).boxed();
            }
            ServerRequest::SendSubscribers => {
                return Box::pin(async move {
                    self.send_subscribers_to(from).await;
                    Response::Done
                });
            }
            ServerRequest::Monitored { lines } => self.pubsub.show_of_peer(&lines),
            ServerRequest::Pause { ms, only_writes } => self.pause.set(Some(Pause {
                until_ms: now_ms().saturating_add(ms),
                holds: if only_writes {
                    PauseScope::Writes
                } else {
                    PauseScope::Most
                },
            })),
            ServerRequest::Unpause => self.pause.set(None),
            // The server answers this one itself.
            ServerRequest::Inspect { .. } => {}
        }
        ready(Response::Done).boxed()
    }

    /// Sends this node's current Pub/Sub subscriber counts and `MONITOR` client count to the live peers.
    pub(crate) async fn send_subscribers(&self) {
        let peers = live_peers(&self.current).into_iter();
        join_all(peers.map(|peer| self.send_subscribers_to(peer))).await;
    }

    async fn send_subscribers_to(&self, peer: NodeId) {
        let env = self.current.get().executor.env().clone();
        let time_limit = self.current.get().options().peer_timeout;
        let sending = self
            .pubsub
            .cluster_subscriber_counts()
            .send_updates(&*env, peer);
        let _ = timeout(time_limit, sending).await;
    }

    async fn send_pause(&self) {
        let request = match self.pause.latest() {
            Some(pause) => ServerRequest::Pause {
                ms: pause.until_ms.saturating_sub(now_ms()),
                only_writes: pause.holds == PauseScope::Writes,
            },
            None => ServerRequest::Unpause,
        };
        ask_peers(&self.current, request).await;
    }
}
