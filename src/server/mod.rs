//! The client side of a node: connections, requests and replies.
//!
//! [`listener`] accepts clients, [`connection`] reads and writes, [`dispatch`] hands each request
//! to its handler, and [`rename`] translates command names. [`pubsub`] holds subscriptions, and
//! [`host`] is the node as commands see it. [`starting`] answers clients during startup,
//! [`handover`] moves them away before shutdown, and [`slots`] tells them of nodes that have gone.
//! [`observe`] has statistics, `MONITOR`, the slow log, latency spikes, hot keys, traces and
//! cluster surveys. [`admin`] serves /metrics and /health over [`http`].
//!
//! [`users`] keeps the ACL users, `logins` lets clients become one, and `access` holds them to their rights.
//! `shared_state` keeps users, settings and numbers of subscribers equal on all nodes.
//! [`follow`] and `migrate` send data to Redis servers.
//!
//! Deliberately absent: anything about data. What a command does to keys is the coordinator's business.

mod access;
pub mod admin;
mod backup;
pub mod clients;
mod cluster_settings;
mod command_by_command;
pub mod connection;
pub mod dispatch;
pub mod file_limit;
pub mod follow;
pub mod handover;
pub mod host;
pub mod http;
mod layouts;
pub mod listener;
mod logins;
mod memory_gauge;
pub mod memory_shares;
mod migrate;
pub mod observe;
mod operate;
pub mod pubsub;
pub mod readiness;
mod removal_loss;
pub mod rename;
mod scripts;
mod scrub;
mod sentinel;
mod shared_state;
pub mod slots;
pub mod starting;
#[cfg(test)]
mod testing;
pub mod tracking;
pub mod users;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Instant;

use arc_swap::ArcSwapOption;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use crate::commands::acl::{DenialLog, Users};
use crate::commands::core::host::Pause;
use crate::config::{ClusterValues, Settings};
use crate::node::{CurrentNode, Node};
use crate::replication::tracking::TrackingTable;
use crate::tls::Tls;

use self::clients::Clients;
use self::command_by_command::FallbackScripts;
use self::logins::Logins;
use self::observe::hot::HotKeys;
use self::observe::key_costs::KeyCosts;
use self::observe::sampler::Samples;
use self::observe::slow::SlowLog;
use self::observe::spans::Spans;
use self::observe::spikes::Spikes;
use self::observe::stats::Stats;
use self::pubsub::PubSub;
use self::rename::Renames;
use self::slots::Slots;

/// Room on the disk of the data directory, in bytes; 0 before the first look.
#[derive(Debug, Clone, Default)]
pub struct DiskSpace {
    /// Free for this process.
    pub free: u64,
    /// All there is.
    pub size: u64,
    /// With less than this free only deletions are taken in.
    pub least: u64,
}

/// What all connections of a node share.
pub struct Server {
    /// The current node, which can be replaced while the server runs.
    pub current: CurrentNode,
    /// Its settings.
    pub settings: Arc<Settings>,
    /// What was set for the whole cluster. It is locked during any change of settings, so that changes apply in order.
    cluster_values: Mutex<ClusterValues>,
    /// The names given by `rename-command`; `None` if no command is renamed.
    pub renames: Option<Renames>,
    /// Its certificates.
    pub tls: Arc<Tls>,
    /// The connected clients.
    pub clients: Clients,
    /// The users and their rights.
    users: Users,
    /// Wakes blocked clients when users change.
    users_changed: watch::Sender<()>,
    /// Held while a change of users is on its way to the other nodes.
    spreading: tokio::sync::Mutex<()>,
    /// What users were refused.
    denials: DenialLog,
    logins: Logins,
    /// Connections that `MIGRATE` keeps.
    migrate_links: migrate::LinkPool,
    /// The subscriptions.
    pub pubsub: Arc<PubSub>,
    /// The clients that cache, and their keys.
    tracking: Arc<TrackingTable>,
    /// What the scripts that run command by command share.
    fallback_scripts: FallbackScripts,
    /// Activity counters.
    pub stats: Stats,
    /// The slow log.
    pub slow: SlowLog,
    /// Which keys are used most.
    pub hot: HotKeys,
    /// What `HOTKEYS` measures.
    key_costs: KeyCosts,
    /// Traces for the OpenTelemetry collector.
    pub spans: Spans,
    /// The spikes that `LATENCY` shows.
    pub spikes: Spikes,
    /// Figures that are sampled once a second.
    pub samples: Mutex<Samples>,
    /// The disk as it was last looked at.
    disk: Mutex<DiskSpace>,
    /// The state of scrubs.
    pub scrubs: scrub::Scrubs,
    /// When it started.
    pub started: Instant,
    /// 40 hex digits, other ones after each start.
    pub run_id: String,
    /// Notified to stop the node.
    pub shutdown: Arc<Notify>,
    /// Recent assignments of slots to nodes.
    slots: Slots,
    /// The number of the shutdown notice. It is a timestamp, because client libraries heed each
    /// number only once.
    pub last_notice: AtomicU64,
    /// Whether its node is not there yet.
    starting: AtomicBool,
    /// Why it cannot join, or link to a member.
    pub link_failures: Arc<readiness::LinkFailures>,
    /// Whether it is to stop without waiting for anybody.
    pub hurried: AtomicBool,
    /// What CLIENT PAUSE asked for.
    pub pause: ArcSwapOption<Pause>,
}

impl Server {
    /// A server for the current node, which `shutdown` stops.
    pub fn new(
        current: CurrentNode,
        settings: Arc<Settings>,
        shutdown: Arc<Notify>,
        renames: Option<Renames>,
    ) -> Arc<Server> {
        let pubsub = Arc::new(PubSub::new(settings.clone()));
        host::configure(&current.load(), &settings.config());
        current.load().coordinator.set_audience(pubsub.clone());
        let tracking = current.load().coordinator.tracking.table();
        let spikes = Spikes::default();
        spikes.set_threshold(settings.config().latency_threshold_ms);
        let server = Arc::new(Server {
            users: Users::new(
                current.load().coordinator.env.random(),
                users::requirepass(&settings.config()),
            ),
            users_changed: watch::Sender::new(()),
            spreading: tokio::sync::Mutex::new(()),
            denials: DenialLog::default(),
            logins: Logins::new(),
            migrate_links: migrate::LinkPool::default(),
            spikes,
            pubsub,
            tracking,
            current,
            slow: SlowLog::new(&settings.config()),
            hot: HotKeys::default(),
            key_costs: KeyCosts::default(),
            spans: Spans::new(&settings.config()),
            settings,
            cluster_values: Mutex::default(),
            renames,
            tls: Arc::default(),
            clients: Clients::default(),
            fallback_scripts: FallbackScripts::default(),
            stats: Stats::new(),
            samples: Mutex::new(Samples::new()),
            disk: Mutex::default(),
            scrubs: scrub::Scrubs::default(),
            started: Instant::now(),
            run_id: run_id(),
            shutdown,
            slots: Slots::default(),
            last_notice: AtomicU64::new(0),
            starting: AtomicBool::new(false),
            link_failures: Arc::default(),
            hurried: AtomicBool::new(false),
            pause: ArcSwapOption::empty(),
        });
        server.speak_for(&server.node());
        server
    }

    /// Serves what `node` has from now on.
    pub fn go_over_to(self: &Arc<Self>, node: Arc<Node>) {
        host::configure(&node, &self.settings.config());
        node.coordinator.set_audience(self.pubsub.clone());
        self.speak_for(&node);
        let (former, tracking) = (self.node(), node.coordinator.tracking.clone());
        self.current.replace(node);
        former.coordinator.tracking.set_table(Arc::default());
        tracking.set_table(self.tracking.clone());
        self.apply_again();
        // A store that failed may have lost some.
        if let Err(error) = self.store_users(true) {
            tracing::warn!("the users could not be stored: {error}");
        }
        if !self.is_starting() {
            self.store_settings(&self.cluster_values.lock());
        }
    }

    /// Records the latest measurement of disk space.
    pub fn note_disk(&self, disk: DiskSpace) {
        *self.disk.lock() = disk;
    }

    /// The node as it is now. Call it once for steps that belong together.
    pub fn node(&self) -> Arc<Node> {
        self.current.get()
    }
}

fn run_id() -> String {
    let mut random = [0u8; 20];
    // Without chance an id of zeros: it names this run to people, no more.
    let _ = getrandom::fill(&mut random);
    random.iter().map(|byte| format!("{byte:02x}")).collect()
}
