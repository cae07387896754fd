//! The coordinator: what becomes of a command that concerns keys. It finds the coordinating node,
//! evaluates there, tells the other owners, answers when enough have it; it reads at a quorum and
//! repairs each replica that was behind.
//!
//! ```text
//! start ─▶ coordinator of the first key here? ─▶ a majority of owners: a step, see `step`
//!             │                               └▶ unfenced read: ask R−1 owners, merge, evaluate, repair
//!             │                                  unfenced write: evaluate, tell N−1 owners, answer at W
//!             └─ elsewhere: forward as it came
//! ```
//!
//! Async over [`Env`](crate::env::Env). Deliberately absent: sockets, RESP bytes, clocks of its
//! own, and failure detection (a [`ClusterView`] says so).

pub mod access;
pub mod availability;
pub mod blocking;
mod change_stream;
mod clears;
mod detour;
mod evict;
pub mod export;
pub mod fetch;
mod finished;
pub mod former_scripts;
pub mod key_by_key;
pub mod large;
pub mod lease;
pub mod load;
mod lost_copies;
pub mod migrate;
pub mod multi_key;
pub mod peer_latency;
pub mod pubsub;
mod questions;
pub mod quorum;
mod read;
mod reap;
pub mod repair;
mod report;
mod route;
pub mod scripts;
mod shared;
pub mod step;
pub mod trace;
pub mod tracking;
mod vetted;
pub mod wait;
pub mod write;
pub mod write_credit;
mod wrote;

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::sync::Notify;

use self::blocking::waiting::Waiters;
use self::large::long_replies::LongReplies;
use self::lease::{GivenLeases, HeldLeases};
use self::peer_latency::PeerLatencies;
use self::pubsub::Publisher;
use self::read::QuorumReader;
use self::repair::sync::Syncs;
use self::scripts::functions::Libraries;
use self::scripts::script::Scripts;
use self::write::UnfencedWriter;
use self::write::change::Evaluator;
use self::write::fan_out::Replicator;
use crate::base::id::{Db, NodeId};
use crate::base::limits::{
    MAX_BYTES_BEHIND, MAX_BYTES_UNDER_WAY, MAX_COMMANDS_UNDER_WAY, MAX_FAN_OUTS_BEHIND,
};
use crate::cluster::{ClusterView, Uptimes};
use crate::commands::core::session::Quorum;
use crate::commands::{Answer, Call, Spec};
use crate::env::Env;
use crate::memory::Budget;
use crate::model::Draft;
use crate::peer::IdempotencyId;
use crate::replica::Replica;
use crate::resp::Arguments;
use crate::storage::Ticket;

use self::change_stream::ChangeStreams;
pub use self::finished::Finished;
pub use self::large::MANY_ARGUMENTS;
use self::large::Transfers;
pub use self::quorum::{Need, Quorums};
pub use self::route::MAX_HOPS;
pub use self::shared::CoordinatorCore;
pub use self::write::term::GrantedTerm;
use self::write::term::HeldTerms;
pub use self::wrote::{ConnectionWrites, Wrote};

/// A command on its way.
#[derive(Clone)]
pub struct Task {
    /// Its declaration.
    pub spec: &'static Spec,
    /// Name and arguments.
    pub args: Arguments,
    /// The client's database.
    pub db: Db,
    /// The client's quorums.
    pub quorum: Quorum,
    /// How often it was forwarded to come here: 0 if a client sent it.
    pub hops: u8,
    /// The id that a node of 0.2.0 gave the write. It is only passed on: see [`former_scripts`].
    pub idempotency_id: Option<IdempotencyId>,
    /// The latest time to start the command, by this node's [`Env::uptime_ms`]; `None` for no
    /// limit.
    pub until_ms: Option<u64>,
    /// Its client's next command on the key is not to wait for its reply: see [`Started::Replicating`].
    pub is_followed: bool,
    /// How it runs as a step of a cluster.
    pub step: Option<Box<step::StepState>>,
}

impl Task {
    /// A command that begins here.
    pub fn new(spec: &'static Spec, args: Arguments, db: Db, quorum: Quorum) -> Task {
        Task {
            spec,
            args,
            db,
            quorum,
            hops: 0,
            idempotency_id: None,
            until_ms: None,
            is_followed: false,
            step: None,
        }
    }

    /// The command as its handler sees it.
    pub fn call(&self) -> Call<'_> {
        Call {
            spec: self.spec,
            args: &self.args,
        }
    }
}

/// A command that may change rows.
type WriteCommand = fn(&Call, &mut Draft) -> Answer;

/// How far a command came at once.
pub enum Started {
    /// It is answered.
    Done(Finished),
    /// It is answered once the store has it.
    Committed(Finished, Ticket),
    /// The command waits for other nodes.
    Later(BoxFuture<'static, Finished>),
    /// A command that [is followed](Task::is_followed) has its place before all later commands on its key. It waits for
    /// its replicas.
    Replicating(BoxFuture<'static, Finished>),
}

/// Routes, reads and writes commands. It dereferences to the core that it shares with its parts.
pub struct Coordinator {
    core: Arc<CoordinatorCore>,
    /// Notified when slots move to other nodes.
    slots_moved: Arc<Notify>,
    /// How fast peers answer.
    peer_latencies: Arc<PeerLatencies>,
    /// The peers' monotonic clocks.
    uptimes: Uptimes,
    lost_copies: Arc<lost_copies::LostCopies>,
    /// What is being coordinated or forwarded.
    load: Arc<Budget>,
    /// What clients may write before eviction has to catch up.
    credit: Arc<write_credit::WriteCredit>,
    /// Fan-outs that continue after their reply.
    behind: Arc<Budget>,
    /// The scripts that this node has met.
    scripts: Arc<Scripts>,
    /// The functions that it has read.
    libraries: Libraries,
    /// Watched keys that were written without being changed.
    watched: Arc<scripts::watched::Watched>,
    /// The clients that wait for keys that this node coordinates.
    waiters: Arc<Waiters>,
    /// Long replies that clients of other nodes are reading.
    long_replies: LongReplies,
    /// What exports read from this node.
    feeds: export::Feeds,
    /// The terms under which this node coordinates.
    terms: Arc<HeldTerms>,
    /// The read leases that it holds.
    leases: Arc<HeldLeases>,
    /// The read leases that it has given.
    given_leases: Arc<GivenLeases>,
    /// Lends and fetches what is large.
    transfers: Arc<Transfers>,
    /// Locks, fences and ballots.
    steps: step::StepTables,
    /// Pulls from other replicas.
    syncs: Arc<Syncs>,
    reader: Arc<QuorumReader>,
    evaluator: Arc<Evaluator>,
    replicator: Arc<Replicator>,
    writer: Arc<UnfencedWriter>,
    publisher: Arc<Publisher>,
    access: Arc<access::AccessSlot>,
}

impl Deref for Coordinator {
    type Target = CoordinatorCore;

    fn deref(&self) -> &CoordinatorCore {
        &self.core
    }
}

impl Coordinator {
    /// A coordinator over what it is given.
    pub fn new(
        env: Arc<dyn Env>,
        replica: Arc<Replica>,
        view: ClusterView,
        quorums: Quorums,
        databases: u16,
        timeout: Duration,
    ) -> Self {
        let scripts = Arc::new(Scripts::default());
        replica.set_busy(scripts.running().busy());
        let peer_latencies = Arc::new(PeerLatencies::new(timeout));
        let committer = replica.committer().clone();
        let streams = ChangeStreams::new(env, committer, peer_latencies.clone(), timeout);
        let env = streams.clone();
        let core = CoordinatorCore::new(env, replica, view, quorums, databases, timeout);
        scripts.running().report_to(core.progress.clone());
        let given_leases = GivenLeases::new(&core);
        let terms = HeldTerms::new(&core, &given_leases);
        let leases = HeldLeases::new(&core, &terms);
        let transfers = Transfers::new(&core, scripts.running());
        let syncs = Arc::new(Syncs::new(&core, &terms, &leases, &transfers));
        let written = Arc::new(write::strict::Written::new(&core.replica));
        let load = Budget::for_queue(MAX_COMMANDS_UNDER_WAY, MAX_BYTES_UNDER_WAY);
        let behind = Budget::for_queue(MAX_FAN_OUTS_BEHIND, MAX_BYTES_BEHIND);
        let (watched, lost_copies, credit, access) = Default::default();
        let publisher = Publisher::new(&core);
        let reader = QuorumReader::new(
            &core,
            &load,
            &leases,
            &syncs,
            &streams,
            &transfers,
            &peer_latencies,
            &watched,
            &lost_copies,
        );
        let evaluator = Evaluator::new(&core, &scripts, &watched, &publisher, &credit, &access);
        let replicator = Replicator::new(
            &core,
            &terms,
            &streams,
            &transfers,
            &peer_latencies,
            &written,
            &behind,
        );
        let writer = UnfencedWriter::new(
            &core,
            &load,
            &behind,
            &terms,
            &leases,
            &given_leases,
            &syncs,
            &written,
            &reader,
            &evaluator,
            &replicator,
            &publisher,
        );
        Coordinator {
            steps: step::StepTables::new(&core),
            slots_moved: Arc::default(),
            uptimes: Uptimes::default(),
            libraries: Libraries::default(),
            waiters: Waiters::new(&core),
            long_replies: LongReplies::new(&core, &transfers),
            feeds: export::Feeds::default(),
            peer_latencies,
            lost_copies,
            load,
            credit,
            behind,
            access,
            scripts,
            watched,
            syncs,
            leases,
            given_leases,
            transfers,
            terms,
            reader,
            evaluator,
            replicator,
            writer,
            publisher,
            core,
        }
    }

    /// Lowers the bytes of the commands under way, of the deltas that are replicated behind their replies, and of the
    /// scripts that are kept.
    pub fn limit_queues(&self, under_way: usize, behind: usize, scripts: usize) {
        self.scripts.keep_at_most(scripts);
        self.load.set_limit(under_way.min(MAX_BYTES_UNDER_WAY));
        self.behind.set_limit(behind.min(MAX_BYTES_BEHIND));
    }

    /// The deadline, on the clock of `node`, for starting a request that this node awaits for
    /// `timeout` and at most until `until_ms`. `None` if that clock is unknown: the peer has not
    /// answered yet.
    pub(super) fn until(
        &self,
        node: NodeId,
        timeout: Duration,
        until_ms: Option<u64>,
    ) -> Option<u64> {
        let latest = self.env.uptime_ms() + timeout.as_millis() as u64;
        self.uptimes.of(
            node,
            until_ms.map_or(latest, |until_ms| until_ms.min(latest)),
        )
    }

    /// Lets a command of several parts go on to its end, even if the client that asked for it leaves in between.
    pub fn detached(
        &self,
        work: impl Future<Output = Finished> + Send + 'static,
    ) -> BoxFuture<'static, Finished> {
        let (done, wait) = tokio::sync::oneshot::channel();
        self.env.spawn(Box::pin(async move {
            let _ = done.send(work.await);
        }));
        Box::pin(async move {
            wait.await
                .unwrap_or_else(|_| Finished::unknown("this node is stopping"))
        })
    }

    pub fn slots_moved(&self) -> &Arc<Notify> {
        &self.slots_moved
    }

    pub fn peer_latencies(&self) -> &Arc<PeerLatencies> {
        &self.peer_latencies
    }

    pub fn uptimes(&self) -> &Uptimes {
        &self.uptimes
    }

    pub fn load(&self) -> &Arc<Budget> {
        &self.load
    }

    pub fn credit(&self) -> &Arc<write_credit::WriteCredit> {
        &self.credit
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

    pub fn long_replies(&self) -> &LongReplies {
        &self.long_replies
    }

    pub fn terms(&self) -> &Arc<HeldTerms> {
        &self.terms
    }

    pub fn leases(&self) -> &Arc<HeldLeases> {
        &self.leases
    }

    pub fn given_leases(&self) -> &Arc<GivenLeases> {
        &self.given_leases
    }

    pub fn transfers(&self) -> &Arc<Transfers> {
        &self.transfers
    }

    pub fn steps(&self) -> &step::StepTables {
        &self.steps
    }

    pub fn syncs(&self) -> &Arc<Syncs> {
        &self.syncs
    }

    pub fn writer(&self) -> &Arc<UnfencedWriter> {
        &self.writer
    }

    pub fn publisher(&self) -> &Arc<Publisher> {
        &self.publisher
    }
}

/// Name and arguments as bytes.
fn arguments(args: impl IntoIterator<Item = Bytes>) -> Arguments {
    args.into_iter().collect()
}
