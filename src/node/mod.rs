//! A node, assembled: what it holds, what it believes of the others, how it answers them, and what it does by itself.
//!
//! The same code runs in production and in the simulator; they differ in the [`Env`] and the store they bring.

mod answer;
mod backup;
mod catch_up;
mod current;
mod describe;
mod gossip;
mod handoff;
mod layout;
mod loops;
mod membership;
mod missed_updates;
mod resign;
mod shared;
mod verify;
mod watch;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

pub use self::backup::{BackupStage, BackupStatus, LastBackup, Listing};
pub use self::current::CurrentNode;
pub use self::describe::Describes;
pub use self::layout::{Transfer, Wish};
pub use self::membership::{MEMBERSHIP_KEY, Reception};

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use self::missed_updates::MissedUpdates;
use self::resign::Resignation;
use self::verify::Verified;
pub use self::verify::{SyncStatus, Unverified};
use self::watch::{Watch, Watched};
use crate::base::id::NodeId;
use crate::cluster::view::OwnershipEpoch;
use crate::cluster::{ClusterView, Digest, Health, Membership};
use crate::config::StrictDatabases;
use crate::env::Env;
use crate::replica::Replica;
use crate::replication::{Coordinator, Quorums};

/// What a node is started with, besides its world and its rows.
#[derive(Debug, Clone)]
pub struct NodeOptions {
    /// How many databases there are for clients, 1 to 255.
    pub databases: u16,
    /// R of every database.
    pub read_quorum: u8,
    /// W of every database.
    pub write_quorum: u8,
    /// Databases with quorums of their own: database, R, W.
    pub database_quorums: Vec<(u8, u8, u8)>,
    /// Databases in which only owners count, and no stand-ins.
    pub strict: StrictDatabases,
    /// How long a peer may take to answer.
    pub peer_timeout: Duration,
    /// Silence after which a peer is taken for dead.
    pub failure_timeout: Duration,
    /// How far clocks may differ: so long after its deadline an expired key is still stored.
    pub max_skew: Duration,
    /// Within which time every partition is compared with every other owner's.
    pub sync_interval: Duration,
    /// When this node joins a cluster that holds data, it gets its place only when somebody commits that.
    pub joins_staged: bool,
    /// Where backups lie.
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
            peer_timeout: Duration::from_millis(1000),
            failure_timeout: Duration::from_millis(2000),
            max_skew: Duration::from_millis(500),
            sync_interval: Duration::from_secs(10),
            joins_staged: false,
            backups: PathBuf::new(),
        }
    }
}

/// A node.
pub struct Node {
    /// This node's id.
    pub me: NodeId,
    /// What it coordinates with.
    pub coordinator: Arc<Coordinator>,
    env: Arc<dyn Env>,
    options: NodeOptions,
    membership: Mutex<Membership>,
    /// Digest of the membership, for pings.
    digest: Mutex<Digest>,
    watch: Arc<Watch>,
    /// Members with the same members and another layout.
    disputed: Mutex<BTreeSet<NodeId>>,
    /// There are others, some were live, and now none is.
    lonely: AtomicBool,
    /// The incarnation of the last life that its disk knows of.
    last_life: AtomicU64,
    /// Others know of a later life than its disk does.
    outlived: AtomicBool,
    verified: Verified,
    /// What is being done with backups.
    backup: Mutex<BackupStatus>,
    /// Read from the store when it is first needed.
    last_backup: OnceLock<Mutex<LastBackup>>,
    listing: Mutex<Listing>,
    missed_updates: MissedUpdates,
    /// Why this node is no member any more.
    dismissed: OnceLock<String>,
    /// Rung when it is none.
    dismissal: Notify,
    /// It holds what its partitions' owners should, and may coordinate.
    ready: AtomicBool,
    /// Rung when there may be something to catch up on.
    catch_up_due: Notify,
    /// Former ownership epochs of which something may still be under way.
    past: Mutex<Vec<Weak<OwnershipEpoch>>>,
    /// Rung when a change of layout may go on.
    layout_rung: Notify,
    /// Rung when there may be something to pull for it.
    transfer_rung: Notify,
    transfer: Mutex<Transfer>,
    /// Of which layout new owners pull their partitions, and since when.
    pulling: Mutex<Option<(u64, Instant)>>,
    resignation: Resignation,
    described_by: OnceLock<Weak<dyn Describes>>,
    /// Cleared by `DEBUG SET-ACTIVE-EXPIRE 0`.
    reaping: AtomicBool,
    stopping: AtomicBool,
}

impl Node {
    /// A node that knows its members. Nothing runs until [`Node::start`].
    pub fn new(
        env: Arc<dyn Env>,
        replica: Arc<Replica>,
        membership: Membership,
        me: NodeId,
        options: NodeOptions,
    ) -> Arc<Node> {
        let epoch = Arc::new(OwnershipEpoch::new(membership.in_force(), None));
        let digest = membership.digest(epoch.ring.layout());
        let alone = membership.present().count() == 1;
        if alone {
            trust_alone(&replica);
        }
        let own = Health {
            ready: alone,
            votes: !replica.is_amnesiac(),
        };
        let view = ClusterView::new(
            me,
            epoch,
            membership::standings(&membership, me, own, |_| membership::PeerStatus::default()),
        );
        let quorums = Quorums::new(options.databases, options.read_quorum, options.write_quorum);
        quorums.set(
            options.read_quorum,
            options.write_quorum,
            &options.database_quorums,
        );
        quorums.set_strict(|db| options.strict.contains(db.0));
        let watch = Watch::new(options.failure_timeout);
        let watched = Watched {
            env: env.clone(),
            watch: watch.clone(),
            timeout: options.peer_timeout,
        };
        let coordinator = Coordinator::new(
            Arc::new(watched),
            replica,
            view,
            quorums,
            options.databases,
            options.peer_timeout,
        );
        if alone {
            coordinator.replica.prove();
            let partitions = coordinator.replica.partitions();
            partitions.iter().for_each(|at| {
                coordinator
                    .terms
                    .set_authoritative(at, coordinator.replica.term(at))
            });
        }
        Arc::new(Node {
            me,
            coordinator: Arc::new(coordinator),
            env,
            options,
            digest: Mutex::new(digest),
            membership: Mutex::new(membership),
            watch,
            disputed: Mutex::default(),
            lonely: AtomicBool::new(false),
            last_life: AtomicU64::new(u64::MAX),
            outlived: AtomicBool::new(false),
            verified: Verified::new(),
            backup: Mutex::default(),
            last_backup: OnceLock::new(),
            listing: Mutex::default(),
            missed_updates: MissedUpdates::new(),
            dismissed: OnceLock::new(),
            dismissal: Notify::new(),
            ready: AtomicBool::new(alone),
            catch_up_due: Notify::new(),
            past: Mutex::default(),
            layout_rung: Notify::new(),
            transfer_rung: Notify::new(),
            transfer: Mutex::default(),
            pulling: Mutex::default(),
            resignation: Resignation::default(),
            described_by: OnceLock::new(),
            reaping: AtomicBool::new(true),
            stopping: AtomicBool::new(false),
        })
    }

    /// Begins what the node does by itself: pings, syncs, reaping, housekeeping.
    pub fn start(self: &Arc<Self>) {
        self.env.spawn(Box::pin(self.clone().throttle_loop()));
        self.env.spawn(Box::pin(self.clone().ping_loop()));
        self.env.spawn(Box::pin(self.clone().catch_up_loop()));
        self.env.spawn(Box::pin(self.clone().sync_loop()));
        self.env.spawn(Box::pin(self.clone().layout_loop()));
        self.env.spawn(Box::pin(self.clone().transfer_loop()));
        self.env.spawn(Box::pin(self.clone().hint_loop()));
        self.env.spawn(Box::pin(self.clone().give_back_loop()));
        self.env.spawn(Box::pin(self.clone().reap_loop()));
        self.env.spawn(Box::pin(self.clone().housekeeping_loop()));
        self.env.spawn(Box::pin(self.clone().queues_loop()));
        self.env.spawn(Box::pin(self.clone().siblings_loop()));
    }
}

/// A node without others: nobody knows more than it does, and nobody has what it may have forgotten.
fn trust_alone(replica: &Replica) {
    replica.prove();
    if replica.is_amnesiac() {
        tracing::warn!(
            "This node may have lost what it acknowledged last, and there is nobody else who has it"
        );
        if let Err(error) = replica.recovered() {
            tracing::warn!("that it goes on could not be written down: {error}");
        }
    }
}
