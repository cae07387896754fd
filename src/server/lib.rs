//! The client side of a node: connections, requests and replies.
//!
//! [`listener`] accepts clients, [`connection`] reads and writes, [`dispatch`] passes each request to its handler, and [`rename`]
//! translates command names. [`pubsub`] holds subscriptions, and [`host`] gives commands access to the server. [`starting`]
//! answers clients during startup, [`handover`] moves them away before shutdown, and [`slots`] notifies them of nodes that have
//! left. [`observe`] has statistics, `MONITOR`, the slow log, latency spikes, hot keys, traces and cluster surveys. [`admin`]
//! serves /metrics, /health and the `console` over [`http`], and `inspect` gathers what the console shows.
//!
//! [`users`] stores the ACL users, `logins` authenticates clients, and `access` enforces their permissions. `shared_state`
//! replicates users, settings and subscriber counts to all nodes. [`follow`] and `migrate` send data to Redis servers, and `saves`
//! writes it to a file.
//!
//! [`Server`] consists of components with private state. Each receives only the components that it uses, never the server.
//!
//! This module does not operate on keys; it passes such commands to the coordinator.

mod access;
pub mod admin;
mod backup;
pub mod clients;
pub mod cluster_settings;
pub mod connection;
mod console;
pub(crate) mod dispatch;
mod exported_indexes;
pub mod file_limit;
pub(crate) mod follow;
pub(crate) mod handover;
pub mod host;
pub(crate) mod http;
mod inspect;
mod layouts;
pub mod listener;
mod logins;
mod memory_gauge;
pub mod memory_watch;
mod migrate;
pub mod observe;
mod operate;
mod pause;
pub mod pubsub;
mod questions;
mod rdb_file;
pub mod readiness;
mod removal_loss;
pub mod rename;
mod saves;
mod scripts;
mod scrub;
mod sentinel;
mod shared_state;
pub(crate) mod slots;
mod spreading;
pub(crate) mod starting;
#[cfg(test)]
mod testing;
pub mod tracking;
pub mod users;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Instant;

use parking_lot::Mutex;
use tokio::sync::Notify;

use redynamo_config::Settings;
use redynamo_executor::tracking::TrackingTable;
use redynamo_node::{CurrentNode, Node};
use redynamo_tls::Tls;

use self::clients::Clients;
use self::cluster_settings::ClusterSettings;
use self::handover::Handover;
use self::logins::Logins;
use self::observe::hot::HotKeys;
use self::observe::key_costs::KeyCosts;
use self::observe::sampler::Sampler;
use self::observe::slow::SlowLog;
use self::observe::spans::Spans;
use self::observe::spikes::Spikes;
use self::observe::stats::Stats;
use self::pause::PauseGate;
use self::pubsub::PubSub;
use self::rename::Renames;
use self::saves::Saves;
use self::scrub::Scrubs;
use self::sentinel::Sentinel;
use self::shared_state::SharedState;
use self::slots::Slots;
use self::users::Accounts;

/// The space on the disk of the data directory, in bytes; 0 before the first measurement.
#[derive(Debug, Clone, Default)]
pub struct DiskSpace {
    /// The free disk space that this process may use.
    pub free: u64,
    pub size: u64,
    /// With less free space than this, only deletions are accepted.
    pub least: u64,
}

/// The state shared by all connections of a node.
pub struct Server {
    /// The current node, which can be replaced while the server runs.
    current: CurrentNode,
    settings: Arc<Settings>,
    cluster_settings: Arc<ClusterSettings>,
    shared: Arc<SharedState>,
    /// The names given by `rename-command`; `None` if no command is renamed.
    renames: Option<Renames>,
    tls: Arc<Tls>,
    clients: Arc<Clients>,
    accounts: Arc<Accounts>,
    logins: Arc<Logins>,
    console_logins: console::ConsoleLogins,
    pause: Arc<PauseGate>,
    /// The connections to target servers that `MIGRATE` keeps open for reuse.
    migrate_links: migrate::LinkPool,
    pubsub: Arc<PubSub>,
    /// The clients that use client-side caching, and their tracked keys.
    tracking: Arc<TrackingTable>,
    stats: Stats,
    slow: Arc<SlowLog>,
    hot: HotKeys,
    key_costs: KeyCosts,
    spans: Arc<Spans>,
    spikes: Arc<Spikes>,
    sampler: Sampler,
    /// The latest measurement of disk space.
    disk: Mutex<DiskSpace>,
    saves: Arc<Saves>,
    scrubs: Arc<Scrubs>,
    sentinel: Arc<Sentinel>,
    slots: Arc<Slots>,
    handover: Handover,
    started: Instant,
    /// 40 hex digits, which change with each start.
    run_id: String,
    /// Notified to stop the node.
    shutdown: Arc<Notify>,
    /// Whether the node is still loading its data or joining its cluster.
    starting: AtomicBool,
    /// Notified when startup has finished.
    opened: Notify,
    link_failures: Arc<readiness::LinkFailures>,
}

impl Server {
    /// Creates a server for the current node. Notifying `shutdown` stops it.
    pub fn new(
        current: CurrentNode,
        settings: Arc<Settings>,
        shutdown: Arc<Notify>,
        renames: Option<Renames>,
    ) -> Arc<Server> {
        let pubsub = Arc::new(PubSub::new(settings.clone()));
        let node = current.get();
        cluster_settings::configure(&node, &settings.config());
        node.executor
            .publisher()
            .set_local_subscribers(pubsub.clone());
        let tracking = node.executor.tracking().table();
        let spikes = Arc::new(Spikes::default());
        spikes.set_threshold(settings.config().latency_threshold_ms);
        let slow = Arc::new(SlowLog::new(&settings.config()));
        let spans = Arc::new(Spans::new(&settings.config()));
        let (clients, pause) = (Arc::default(), Arc::default());
        let accounts = Arc::new(Accounts::new(&current, &settings, &clients, &pubsub));
        let cluster_settings =
            ClusterSettings::new(&current, &settings, &slow, &spans, &spikes).into();
        let shared = SharedState::new(&current, &accounts, &cluster_settings, &pubsub, &pause);
        let server = Arc::new(Server {
            shared: Arc::new(shared),
            logins: Arc::new(Logins::new(&settings, &clients, &accounts)),
            console_logins: console::ConsoleLogins::default(),
            sampler: Sampler::new(&current),
            saves: Saves::new(),
            scrubs: Arc::new(Scrubs::new(&current, &settings)),
            sentinel: Arc::new(Sentinel::new(&current, &settings, &clients, &pubsub)),
            slots: Arc::new(Slots::new(&current, &clients)),
            handover: Handover::new(&current, &settings, &clients),
            current,
            settings,
            cluster_settings,
            renames,
            tls: Arc::default(),
            clients,
            accounts,
            pause,
            migrate_links: migrate::LinkPool::default(),
            pubsub,
            tracking,
            stats: Stats::default(),
            slow,
            hot: HotKeys::default(),
            key_costs: KeyCosts::default(),
            spans,
            spikes,
            disk: Mutex::default(),
            started: Instant::now(),
            run_id: run_id(),
            shutdown,
            starting: AtomicBool::new(false),
            opened: Notify::new(),
            link_failures: Arc::default(),
        });
        server.register_with(&node);
        server
    }

    /// Replaces the node that this server serves.
    pub fn switch_to(self: &Arc<Self>, node: Arc<Node>) {
        cluster_settings::configure(&node, &self.settings.config());
        node.executor
            .publisher()
            .set_local_subscribers(self.pubsub.clone());
        self.register_with(&node);
        let (former, tracking) = (self.node(), node.executor.tracking().clone());
        self.current.replace(node);
        former.executor.tracking().set_table(Arc::default());
        tracking.set_table(self.tracking.clone());
        self.cluster_settings.apply_again();
        // A failed store may have lost user records, so store all of them again.
        if let Err(error) = self.accounts.store_users(true) {
            tracing::warn!("the users could not be stored: {error}");
        }
        if !self.is_starting() {
            self.cluster_settings.store_again();
        }
    }

    /// Starts the tasks that run from [`Server::open`] until the process ends.
    pub fn spawn_background_tasks(self: &Arc<Self>) {
        tokio::spawn(self.shared.clone().keep_equal());
        tokio::spawn(inspect::announce_writers(self.clone()));
        tokio::spawn(self.clone().sample_loop());
        tokio::spawn(self.clone().watch_memory());
        tokio::spawn(self.slots.clone().watch_slots());
        tokio::spawn(self.sentinel.clone().watch_topology());
        if let Some(collector) = self.settings.config().trace_collector.clone() {
            tokio::spawn(self.spans.clone().export(self.current.clone(), collector));
        }
    }

    pub fn current(&self) -> &CurrentNode {
        &self.current
    }

    pub fn settings(&self) -> &Arc<Settings> {
        &self.settings
    }

    pub fn shared(&self) -> &SharedState {
        &self.shared
    }

    pub fn tls(&self) -> &Arc<Tls> {
        &self.tls
    }

    pub fn logins(&self) -> &Arc<Logins> {
        &self.logins
    }

    pub fn scrubs(&self) -> &Arc<Scrubs> {
        &self.scrubs
    }

    pub fn handover(&self) -> &Handover {
        &self.handover
    }

    pub fn link_failures(&self) -> &Arc<readiness::LinkFailures> {
        &self.link_failures
    }

    pub fn client_register(&self) -> &Clients {
        &self.clients
    }

    /// Records the latest measurement of disk space.
    pub fn note_disk(&self, disk: DiskSpace) {
        *self.disk.lock() = disk;
    }

    /// Returns the current node. It can be replaced at any time, so related operations should share one result.
    pub fn node(&self) -> Arc<Node> {
        self.current.get()
    }
}

fn run_id() -> String {
    let mut random = [0u8; 20];
    // Without randomness the id is all zeros, which is acceptable because it is only informational.
    let _ = getrandom::fill(&mut random);
    random.iter().map(|byte| format!("{byte:02x}")).collect()
}
