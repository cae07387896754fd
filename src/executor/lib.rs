//! The features of Redis that are built on [replication](redynamo_replication): scripts, blocking commands, pub/sub, client-side
//! caching, eviction, search and export. Replication reaches them only through its [`Hooks`].

// The simulator runs this crate: see `clippy.toml`.
#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod access;
pub mod blocking;
mod cluster_calls;
mod evict;
pub mod export;
pub mod migrate;
pub mod pubsub;
mod restore_keys;
pub mod scripts;
pub mod search;
pub mod tracking;
pub mod write_credit;

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use self::blocking::waking::Waiters;
use self::pubsub::Publisher;
use self::scripts::functions::Libraries;
use self::scripts::runner::LuaRunner;
use self::scripts::script::Scripts;
use self::tracking::ClientCacheTracker;
use redynamo_cluster::ClusterView;
use redynamo_commands::core::spec::Spec;
use redynamo_peer::env::Env;
use redynamo_replica::Replica;
use redynamo_replication::Replicator;
use redynamo_replication::routing::Router;
use redynamo_replication::routing::key_by_key::element_export;
use redynamo_replication::shared::change_stream::ChangeStreams;
use redynamo_replication::shared::hooks::Hooks;
use redynamo_replication::shared::peer_latency::PeerLatencies;
use redynamo_replication::shared::quorum::Quorums;
use redynamo_replication::shared::{script_call, transaction};

/// Runs the commands of a node. Dereferences to the [`Router`], which starts those that name their keys.
pub struct Executor {
    router: Arc<Router>,
    scripts: Arc<Scripts>,
    libraries: Libraries,
    search: search::SearchState,
    /// The clients that wait for keys that this node coordinates.
    waiters: Arc<Waiters>,
    publisher: Arc<Publisher>,
    tracking: Arc<ClientCacheTracker>,
    /// This node's share of each running export: the snapshot and later changes of the regions that it coordinates.
    feeds: export::ExportFeeds,
    /// The bytes that clients may write before they must wait for eviction.
    credits: Arc<write_credit::WriteCredits>,
    access: Arc<access::AccessSlot>,
}

impl Deref for Executor {
    type Target = Arc<Router>;

    fn deref(&self) -> &Arc<Router> {
        &self.router
    }
}

impl Executor {
    pub fn new(
        env: Arc<dyn Env>,
        replica: Arc<Replica>,
        view: ClusterView,
        quorums: Quorums,
        databases: u16,
        timeout: Duration,
    ) -> Self {
        let peer_latencies = Arc::new(PeerLatencies::new(timeout));
        let committer = replica.committer().clone();
        let streams = ChangeStreams::new(env, committer, peer_latencies.clone(), timeout);
        let tracking = ClientCacheTracker::new(streams.clone(), replica.clone(), &view, timeout);
        let core = Replicator::new(streams.clone(), replica, view, quorums, databases, timeout);
        let (credits, access) = Default::default();
        let (publisher, waiters) = (Publisher::new(&core, &access), Waiters::new(&core));
        let hooks = Hooks {
            scripts: LuaRunner::new(&core, &publisher, &credits, &access),
            publisher: publisher.clone(),
            waiters: waiters.clone(),
            caches: tracking.clone(),
        };
        Executor {
            scripts: Arc::new(Scripts::new(core.running_scripts())),
            search: search::SearchState::new(core.replica()),
            router: Arc::new(Router::new(core, streams, peer_latencies, hooks)),
            libraries: Libraries::default(),
            feeds: export::ExportFeeds::default(),
            waiters,
            publisher,
            tracking,
            credits,
            access,
        }
    }

    pub fn set_view(&self, view: ClusterView) {
        self.replace_view(view, |view| self.tracking.set_view(view));
    }

    /// Sets the byte limits for commands in progress, for deltas still replicating after their reply, and for the script cache.
    pub fn set_byte_limits(
        &self,
        in_flight_bytes: usize,
        replicating_bytes: usize,
        script_cache_bytes: usize,
    ) {
        self.scripts.set_max_bytes(script_cache_bytes);
        self.set_in_flight_limits(in_flight_bytes, replicating_bytes);
    }

    pub fn tracking(&self) -> &Arc<ClientCacheTracker> {
        &self.tracking
    }

    #[inline]
    pub fn write_credits(&self) -> &write_credit::WriteCredits {
        &self.credits
    }

    pub fn scripts(&self) -> &Arc<Scripts> {
        &self.scripts
    }

    pub fn libraries(&self) -> &Libraries {
        &self.libraries
    }

    pub fn waiters(&self) -> &Arc<Waiters> {
        &self.waiters
    }

    pub fn publisher(&self) -> &Arc<Publisher> {
        &self.publisher
    }
}

impl Executor {
    /// Has all nodes read the functions and the definitions of indexes again.
    pub async fn announce_definitions(self: &Arc<Self>) {
        self.script_catalog().invalidate_caches(false).await;
        self.searcher().announce_catalog().await;
    }
}

/// Looks up a command that only peers may send.
pub fn internal_command(name: &[u8]) -> Option<&'static Spec> {
    let own = [
        &transaction::EXEC,
        &transaction::BATCH,
        &transaction::READS,
        &transaction::SHARE,
        &transaction::FINGERPRINT,
        &script_call::EVAL,
        &evict::EVICT,
        &migrate::DUMP,
        &migrate::DELETE_IF,
    ];
    let found = own.into_iter().find(|spec| spec.name.as_bytes() == name);
    found.or_else(|| element_export::find_internal_command(name))
}
