//! A complete node: its replica, its view of the cluster, its handlers for peer requests, and its background loops.
//!
//! Production and the simulator run this code alike; they differ in the [`Env`] and the store they
//! bring.

// The simulator runs this crate: see `clippy.toml`.
#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

mod backup;
mod catch_up;
mod current;
mod describe;
mod eviction;
mod former_addresses;
mod gossip;
mod handoff;
mod layout;
mod leadership;
mod loops;
mod membership;
mod missed_updates;
mod replacement;
mod resign;
mod role_watch;
mod senders;
mod services;
mod shared;
mod sites;
mod verify;
mod watch;

use std::ops::Deref;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

pub(crate) use self::backup::Backups;
pub use self::backup::{ArchiveStatus, BackupHost, BackupTrigger, moment_text};
pub use self::backup::{BackupCoverage, BackupError, BackupStage, BackupStatus};
pub(crate) use self::catch_up::CatchUp;
pub use self::current::CurrentNode;
pub use self::describe::StatusSource;
pub(crate) use self::eviction::Evictors;
pub use self::eviction::{DatabaseUsage, DiskMeasurement};
pub(crate) use self::gossip::Gossip;
pub(crate) use self::handoff::Handoff;
pub(crate) use self::layout::LayoutChanges;
pub use self::layout::LayoutError;
pub use self::layout::LayoutRequest;
pub(crate) use self::leadership::Leadership;
pub use self::leadership::{Failover, FailoverError};
pub(crate) use self::loops::PeriodicJobs;
pub(crate) use self::membership::Members;
pub use self::membership::{AdmitOutcome, MEMBERSHIP_KEY};
pub use self::replacement::{ReplacementRefusal, check_not_sole_owner};
pub(crate) use self::shared::NodeCore;
pub use self::sites::{LinkState, LinkStatus, SiteConnection, SiteDialer, SiteError, Sites};
pub(crate) use self::watch::Liveness;

use self::membership::{PeerStatus, member_statuses};
use self::missed_updates::MissedUpdates;
pub use self::role_watch::CoordinatorChange;
use self::services::batches::DelayedAnswers;
use self::services::intents;
use self::services::lanes::ApplyLanes;
pub use self::verify::SyncAge;
pub(crate) use self::verify::SyncSchedule;
use self::watch::{MonitoredEnv, SharedFailureDetector};
use redynamo_base::id::NodeId;
use redynamo_cluster::view::OwnershipEpoch;
use redynamo_cluster::{ClusterView, Demotions, Health, Member, Membership};
use redynamo_config::StrictDatabases;
use redynamo_executor::Executor;
use redynamo_peer::env::Env;
use redynamo_replica::Replica;
use redynamo_replication::Quorums;

/// The settings that a node starts with.
#[derive(Debug, Clone)]
pub struct NodeOptions {
    /// How many databases there are for clients, 1 to 255.
    pub databases: u16,
    /// The default read quorum R.
    pub read_quorum: u8,
    /// The default write quorum W.
    pub write_quorum: u8,
    /// Databases with quorums of their own: database, R, W.
    pub database_quorums: Vec<(u8, u8, u8)>,
    /// The databases whose quorums count only owners, not stand-ins.
    pub strict: StrictDatabases,
    /// The databases in which stand-ins serve every command.
    pub sloppy: StrictDatabases,
    /// How long a peer may take to answer.
    pub peer_timeout: Duration,
    /// How long a peer may be silent before it is considered down.
    pub failure_timeout: Duration,
    /// The maximum clock difference between nodes. An expired key stays stored for this long.
    pub max_skew: Duration,
    /// The period within which anti-entropy compares every partition with every other owner.
    pub sync_interval: Duration,
    /// If set, a node that joins a cluster with data gets no partitions until an operator commits the layout change.
    pub joins_staged: bool,
    /// How many lanes apply the steps of other coordinators side by side.
    pub lanes: usize,
    /// The local backup directory.
    pub backups: PathBuf,
}

impl Default for NodeOptions {
    fn default() -> Self {
        NodeOptions {
            databases: 16,
            read_quorum: 2,
            write_quorum: 2,
            database_quorums: Vec::new(),
            strict: StrictDatabases::These(Vec::new()),
            sloppy: StrictDatabases::These(Vec::new()),
            peer_timeout: Duration::from_millis(1000),
            failure_timeout: Duration::from_millis(2000),
            max_skew: Duration::from_millis(500),
            sync_interval: Duration::from_secs(10),
            joins_staged: false,
            lanes: 1,
            backups: PathBuf::new(),
        }
    }
}

/// A node, which owns its components and handles peer requests. It dereferences to the shared [`NodeCore`].
pub struct Node {
    core: Arc<NodeCore>,
    pub liveness: Arc<Liveness>,
    pub members: Arc<Members>,
    pub leadership: Arc<Leadership>,
    pub gossip: Arc<Gossip>,
    pub layout: Arc<LayoutChanges>,
    pub sync_schedule: Arc<SyncSchedule>,
    pub catch_up: Arc<CatchUp>,
    pub handoff: Arc<Handoff>,
    pub backups: Arc<Backups>,
    pub sites: Arc<Sites>,
    pub chores: Arc<PeriodicJobs>,
    pub evictors: Evictors,
    missed_updates: MissedUpdates,
    delayed: DelayedAnswers,
    concluding: intents::ResolvingIntents,
    lanes: ApplyLanes,
    described_by: OnceLock<Weak<dyn StatusSource>>,
}

impl Deref for Node {
    type Target = NodeCore;

    #[inline]
    fn deref(&self) -> &NodeCore {
        &self.core
    }
}

impl Node {
    /// Creates a node with the given membership. Nothing runs until [`Node::start`].
    pub fn new(
        env: Arc<dyn Env>,
        replica: Arc<Replica>,
        membership: Membership,
        me: NodeId,
        options: NodeOptions,
    ) -> Arc<Node> {
        let epoch = Arc::new(OwnershipEpoch::new(membership.current_owners(), None));
        let digest = membership.digest(epoch.ring.layout());
        let alone = membership.current_members().count() == 1;
        if alone {
            mark_recovered_without_peers(&replica);
        }
        let own = Health {
            ready: alone,
            votes: !replica.identity().is_amnesiac(),
            ..Health::HEALTHY
        };
        let unknown = |_| PeerStatus::default();
        let nodes = member_statuses(&membership, (me, own), &Demotions::default(), unknown);
        let view = ClusterView::new(me, epoch, nodes);
        let (read, write) = (options.read_quorum, options.write_quorum);
        let quorums = Quorums::new(options.databases, read, write);
        quorums.set_r_and_w(read, write, &options.database_quorums);
        quorums.set_strict(|db| options.strict.contains(db.0));
        quorums.set_sloppy(|db| options.sloppy.contains(db.0));
        let watch = SharedFailureDetector::new(options.failure_timeout);
        let watched = MonitoredEnv {
            env: env.clone(),
            watch: watch.clone(),
            timeout: options.peer_timeout,
        };
        let executor = Executor::new(
            Arc::new(watched),
            replica,
            view,
            quorums,
            options.databases,
            options.peer_timeout,
        );
        executor.set_link(membership.link.as_deref());
        if alone {
            executor.replica().identity().confirm_actor();
            for partition in executor.replica().partitions().iter() {
                executor.terms().set_authoritative_as_sole_node(partition);
            }
        }
        let core = NodeCore::new(me, executor, env, options, alone);
        let liveness = Liveness::new(&core, &watch);
        let leadership = Leadership::new(&core, &liveness);
        let members = Members::new(&core, &liveness, &leadership, membership, digest);
        Node::from_components(core, liveness, leadership, members)
    }

    /// Creates the remaining components, passing each only the components that it depends on.
    fn from_components(
        core: Arc<NodeCore>,
        liveness: Arc<Liveness>,
        leadership: Arc<Leadership>,
        members: Arc<Members>,
    ) -> Arc<Node> {
        let gossip = Gossip::new(&core, &liveness, &members, &leadership);
        let sync_schedule = SyncSchedule::new(&core);
        let handoff = Handoff::new(&core);
        let env = core.env.clone();
        let lanes = ApplyLanes::new(core.options.lanes, Arc::new(move |task| env.spawn(task)));
        Arc::new(Node {
            layout: LayoutChanges::new(&core, &liveness, &members),
            catch_up: CatchUp::new(&core, &liveness, &members, &gossip, &sync_schedule),
            backups: Backups::new(&core, &members, &handoff),
            sites: Sites::new(&core, &members, &gossip),
            chores: PeriodicJobs::new(&core),
            evictors: Evictors::new(&core),
            missed_updates: MissedUpdates::new(),
            delayed: DelayedAnswers::default(),
            concluding: Default::default(),
            lanes,
            described_by: OnceLock::new(),
            core,
            liveness,
            members,
            leadership,
            gossip,
            sync_schedule,
            handoff,
        })
    }

    /// Starts the background loops, such as pings, anti-entropy, expiry and housekeeping.
    pub fn start(self: &Arc<Self>) {
        self.spawn(self.chores.clone().background_throttle_loop());
        self.spawn(self.gossip.clone().ping_loop());
        self.spawn(self.gossip.clone().read_lease_renewal_loop());
        self.spawn(self.leadership.clone().disk_wait_sampling_loop());
        self.spawn(self.catch_up.clone().catch_up_loop());
        self.spawn(self.sync_schedule.clone().sync_loop());
        self.spawn(self.layout.clone().layout_change_loop());
        self.spawn(self.layout.clone().partition_transfer_loop());
        self.spawn(self.handoff.clone().hint_delivery_loop());
        let backups = self.backups.clone();
        let is_restoring = move || backups.is_restoring();
        self.spawn(self.handoff.clone().region_handoff_loop(is_restoring));
        self.spawn(self.chores.clone().expiry_loop());
        self.spawn(self.chores.clone().purge_deleted_rows_loop());
        self.spawn(self.chores.clone().tombstone_collection_loop());
        self.spawn(self.chores.clone().housekeeping_loop());
        self.spawn(self.chores.clone().disk_space_reclaim_loop());
        self.spawn(self.chores.clone().cache_warm_up_loop());
        self.spawn(self.chores.clone().report_long_work_progress_loop());
        self.spawn(self.chores.clone().repair_blocked_client_queues_loop());
        self.spawn(intents::resolve_intents_loop(self.clone()));
        let core = self.core.clone();
        self.spawn(async move {
            core.executor
                .searcher()
                .upkeep_loop(&|| core.is_stopping())
                .await
        });
    }

    /// Returns this node's own member record.
    pub fn own_member(&self) -> Option<Member> {
        self.members.own_member()
    }

    pub fn membership(&self) -> Membership {
        self.members.membership()
    }
}

/// Skips recovery on a node without peers: no other node can confirm its actor id or supply lost data.
fn mark_recovered_without_peers(replica: &Replica) {
    replica.identity().confirm_actor();
    if replica.identity().is_amnesiac() {
        tracing::warn!(
            "This node may have lost its latest acknowledged writes, and no other node has a copy"
        );
        if let Err(error) = replica.identity().mark_recovered() {
            tracing::warn!("could not record on disk that this node resumes service: {error}");
        }
    }
}
