//! The state that all nodes share, so that clients see a single Redis: [`users`],
//! [settings](cluster_settings), [`subscriptions`], and pauses.
//!
//! A change is sent to every live peer before the client's reply. A peer that does not respond within `peer-timeout-ms` is
//! skipped. Except for a pause, it receives the change later, because nodes compare their state at startup and periodically.

pub(crate) mod cluster_settings;
pub(crate) mod logins;
pub(crate) mod spreading;
pub(crate) mod subscriptions;
mod user_rates;
pub(crate) mod users;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt, ready};
use tokio::time::sleep;

use self::cluster_settings::ClusterSettings;
use self::spreading::ask_peers;
use self::subscriptions::SubscriptionSharing;
use self::user_rates::RateSharing;
use self::users::Accounts;
use crate::clients::pause::PauseGate;
use crate::clients::pubsub::PubSub;
use crate::observe::system::now_ms;
use crate::observe::user_meters::UserMeters;
use redynamo_base::id::NodeId;
use redynamo_commands::core::host::{Pause, PauseScope};
use redynamo_executor::pubsub::publish::LocalSubscribers;
use redynamo_node::CurrentNode;
use redynamo_peer::{Response, ServerRequest};
use redynamo_replication::StartedCommand;
use redynamo_resp::Reply;
use redynamo_storage::{Store, StoreError};

/// How often nodes compare their settings.
const COMPARE_EVERY: Duration = Duration::from_millis(500);

/// The kind of cluster-wide state that a command has changed.
#[derive(Clone, Copy)]
pub(crate) enum SharedChange {
    Settings,
    Pause,
}

/// Replicates ACL users, cluster-wide settings, subscriber counts and `CLIENT PAUSE` between this node and its peers.
pub struct SharedState {
    current: CurrentNode,
    accounts: Arc<Accounts>,
    cluster_settings: Arc<ClusterSettings>,
    pubsub: Arc<PubSub>,
    subscriptions: Arc<SubscriptionSharing>,
    pause: Arc<PauseGate>,
    rates: RateSharing,
}

impl SharedState {
    pub(crate) fn new(
        current: &CurrentNode,
        accounts: &Arc<Accounts>,
        cluster_settings: &Arc<ClusterSettings>,
        pubsub: &Arc<PubSub>,
        pause: &Arc<PauseGate>,
        user_meters: &Arc<UserMeters>,
    ) -> Self {
        Self {
            current: current.clone(),
            accounts: accounts.clone(),
            cluster_settings: cluster_settings.clone(),
            pubsub: pubsub.clone(),
            subscriptions: SubscriptionSharing::new(current, pubsub),
            pause: pause.clone(),
            rates: RateSharing::new(current, user_meters),
        }
    }

    pub(crate) fn rates(&self) -> &RateSharing {
        &self.rates
    }

    pub(crate) fn subscriptions(&self) -> &Arc<SubscriptionSharing> {
        &self.subscriptions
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
            self.subscriptions.share_with_live_peers(),
            ask_peers(&self.current, ServerRequest::SendSubscribers),
        );
        users
    }

    /// Periodically reconciles the shared state with the peers.
    pub(crate) async fn keep_equal(self: Arc<Self>) {
        tokio::spawn(self.accounts.clone().keep_users_equal());
        tokio::spawn(self.subscriptions.clone().keep_peers_updated());
        loop {
            sleep(COMPARE_EVERY).await;
            self.pubsub
                .cluster_subscriber_counts()
                .prune_lost_peers(&self.current.get().executor.view().load());
            self.cluster_settings.exchange_settings(Vec::new()).await;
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
            ServerRequest::LeasedSubscribers { update, terms } => {
                let counts = self.pubsub.cluster_subscriber_counts();
                let uptime_ms = self.current.get().executor.env().uptime_ms();
                let follows_on = counts.apply_leased_update(from, update, terms, uptime_ms);
                return ready(Response::Number(follows_on.into())).boxed();
            }
            ServerRequest::SendSubscribers => {
                return Box::pin(async move {
                    self.subscriptions.share_on_request(from).await;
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
            ServerRequest::Demands { demands } => self.rates.receive_demands(from, demands),
            // The server answers these itself.
            ServerRequest::Inspect { .. } | ServerRequest::Clients { .. } => {}
        }
        ready(Response::Done).boxed()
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
