//! [`Server`]: the components that all connections of a node share. Each receives only those that it uses, never the server.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::Admin;
use super::readiness::LinkFailures;
use crate::clients::Clients;
use crate::clients::batching::OpenBatches;
use crate::clients::hangs::HangWatch;
use crate::clients::pause::PauseGate;
use crate::clients::pubsub::PubSub;
use crate::clients::rename::Renames;
use crate::export::migrate::Migrator;
use crate::export::saves::Saves;
use crate::observe::hot::HotKeys;
use crate::observe::key_costs::KeyCosts;
use crate::observe::sampler::Sampler;
use crate::observe::slow::SlowLog;
use crate::observe::spans::Spans;
use crate::observe::spikes::Spikes;
use crate::observe::stats::Stats;
use crate::observe::system::run_id;
use crate::observe::user_meters::UserMeters;
use crate::shared::SharedState;
use crate::shared::cluster_settings::{self, ClusterSettings};
use crate::shared::logins::Logins;
use crate::shared::users::Accounts;
use crate::steering::handover::Handover;
use crate::steering::sentinel::Sentinel;
use crate::steering::slots::Slots;
use crate::upkeep::memory_watch::watch_memory;
use crate::upkeep::scrub::Scrubs;
use redynamo_commands::acl::Users;
use redynamo_config::Settings;
use redynamo_executor::tracking::TrackingTable;
use redynamo_node::{CurrentNode, Node};
use redynamo_tls::Tls;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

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
    pub(crate) current: CurrentNode,
    pub(crate) settings: Arc<Settings>,
    pub(crate) cluster_settings: Arc<ClusterSettings>,
    pub(crate) shared: Arc<SharedState>,
    /// The names given by `rename-command`; `None` if no command is renamed.
    pub(crate) renames: Option<Renames>,
    pub(crate) tls: Arc<Tls>,
    pub(crate) clients: Arc<Clients>,
    pub(crate) batches: Arc<OpenBatches>,
    pub(crate) accounts: Arc<Accounts>,
    pub(crate) logins: Arc<Logins>,
    pub(crate) admin: &'static dyn Admin,
    pub(crate) pause: Arc<PauseGate>,
    pub(crate) hangs: Arc<HangWatch>,
    pub(crate) migrator: Arc<Migrator>,
    pub(crate) pubsub: Arc<PubSub>,
    /// The clients that use client-side caching, and their tracked keys.
    pub(crate) tracking: Arc<TrackingTable>,
    pub(crate) stats: Stats,
    pub(crate) user_meters: Arc<UserMeters>,
    pub(crate) slow: Arc<SlowLog>,
    pub(crate) hot: HotKeys,
    pub(crate) key_costs: KeyCosts,
    pub(crate) spans: Arc<Spans>,
    pub(crate) spikes: Arc<Spikes>,
    pub(crate) sampler: Sampler,
    /// The latest measurement of disk space.
    pub(crate) disk: Mutex<DiskSpace>,
    pub(crate) saves: Arc<Saves>,
    pub(crate) scrubs: Arc<Scrubs>,
    pub(crate) sentinel: Arc<Sentinel>,
    pub(crate) slots: Arc<Slots>,
    pub(crate) handover: Handover,
    pub(crate) started: Instant,
    /// 40 hex digits, which change with each start.
    pub(crate) run_id: String,
    /// Notified to stop the node.
    pub(crate) shutdown: Arc<Notify>,
    /// Whether the node is still loading its data or joining its cluster.
    pub(crate) starting: AtomicBool,
    /// Notified when startup has finished.
    pub(crate) opened: Notify,
    pub(crate) link_failures: Arc<LinkFailures>,
}

impl Server {
    /// Creates a server for the current node. Notifying `shutdown` stops it.
    pub fn new(
        current: CurrentNode,
        settings: Arc<Settings>,
        shutdown: Arc<Notify>,
        renames: Option<Renames>,
        admin: &'static dyn Admin,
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
        let (clients, pause, tls) = (Arc::default(), Arc::default(), Arc::default());
        let accounts = Arc::new(Accounts::new(&current, &settings, &clients, &pubsub));
        let user_meters = Arc::new(UserMeters::default());
        user_meters.set_rates(&settings.config().user_rates);
        let cluster_settings =
            ClusterSettings::new(&current, &settings, &slow, &spans, &spikes, &user_meters).into();
        let shared = SharedState::new(
            &current,
            &accounts,
            &cluster_settings,
            &pubsub,
            &pause,
            &user_meters,
        );
        let server = Arc::new(Server {
            shared: Arc::new(shared),
            logins: Arc::new(Logins::new(&settings, &clients, &accounts)),
            admin,
            sampler: Sampler::new(&current),
            saves: Saves::new(),
            migrator: Arc::new(Migrator::new(&settings, &tls)),
            scrubs: Arc::new(Scrubs::new(&current, &settings)),
            sentinel: Arc::new(Sentinel::new(
                &current,
                &settings,
                &cluster_settings,
                &clients,
                &pubsub,
            )),
            slots: Arc::new(Slots::new(&current, &clients)),
            handover: Handover::new(&current, &settings, &clients),
            current,
            settings,
            cluster_settings,
            renames,
            tls,
            clients,
            batches: Arc::default(),
            accounts,
            pause,
            hangs: Arc::new(HangWatch::new()),
            pubsub,
            tracking,
            stats: Stats::default(),
            user_meters,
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
        tokio::spawn(self.clone().sample_loop());
        tokio::spawn(self.clone().meter_loop());
        tokio::spawn(
            self.hangs
                .clone()
                .run(self.settings.config().failure_timeout),
        );
        self.watch_memory();
        tokio::spawn(self.slots.clone().watch_slots());
        tokio::spawn(self.sentinel.clone().watch_topology());
        if let Some(collector) = self.settings.config().trace_collector.clone() {
            tokio::spawn(self.spans.clone().export(self.current.clone(), collector));
        }
    }

    /// Starts the task that keeps the process within its memory.
    pub fn watch_memory(&self) -> JoinHandle<()> {
        tokio::spawn(watch_memory(
            self.current.clone(),
            self.settings.clone(),
            self.clients.clone(),
        ))
    }

    /// Takes samples and checks client buffers once a second.
    async fn sample_loop(self: Arc<Self>) {
        loop {
            sleep(SAMPLE_INTERVAL).await;
            self.pubsub.check_limits();
            self.clients.wake_idle();
            self.sampler.sample(&self.stats).await;
        }
    }

    /// Samples the users once a second. It is apart from the other samples, which may wait for a peer.
    async fn meter_loop(self: Arc<Self>) {
        loop {
            sleep(SAMPLE_INTERVAL).await;
            self.user_meters
                .sample(|name| self.users().get(name).is_some());
            self.shared.rates().send_demands();
        }
    }

    /// Lets `node` use this server to describe itself to peers, and to look up users and settings.
    fn register_with(self: &Arc<Self>, node: &Node) {
        let this = Arc::downgrade(self);
        node.set_status_source(this.clone());
        node.executor.set_access_control(this.clone());
        node.backups.set_host(this);
    }

    pub fn stats(&self) -> &Stats {
        &self.stats
    }

    pub fn user_meters(&self) -> &UserMeters {
        &self.user_meters
    }

    pub fn slow_log(&self) -> &SlowLog {
        &self.slow
    }

    pub fn hot_keys(&self) -> &HotKeys {
        &self.hot
    }

    pub fn sampler(&self) -> &Sampler {
        &self.sampler
    }

    pub fn users(&self) -> &Users {
        self.accounts.users()
    }

    pub fn sentinel_service(&self) -> &Sentinel {
        &self.sentinel
    }

    pub fn started(&self) -> Instant {
        self.started
    }

    pub fn disk(&self) -> DiskSpace {
        self.disk.lock().clone()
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

    pub fn link_failures(&self) -> &Arc<LinkFailures> {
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
