//! Coordinates commands that access keys. A command is routed to the coordinating node and evaluated there. A write is sent to
//! the other owners, and replies once a quorum has stored it. A read queries a quorum, and repairs stale replicas.
//!
//! ```text
//! start ─▶ coordinator of the first key here? ─▶ a majority of owners: a step, see `step`
//!             │                               └▶ unfenced read: query R−1 owners, merge, evaluate, repair
//!             │                                  unfenced write: evaluate, send to N−1 owners, reply at W
//!             └─ elsewhere: forward unchanged
//! ```
//!
//! Time and network access go through [`Env`]. This module has no sockets, RESP encoding or failure detection;
//! it reads liveness from a [`ClusterView`].

pub(crate) mod access;
pub(crate) mod availability;
pub(crate) mod blocking;
mod change_stream;
mod clears;
mod detour;
mod evict;
pub mod export;
pub(crate) mod fetch;
mod finished;
pub(crate) mod key_by_key;
pub(crate) mod large;
pub(crate) mod lease;
pub(crate) mod load;
mod lost_copies;
pub(crate) mod migrate;
pub(crate) mod multi_key;
pub(crate) mod peer_latency;
pub mod pipeline;
mod probe;
pub mod pubsub;
mod questions;
pub(crate) mod quorum;
mod read;
mod reap;
pub mod repair;
mod route;
pub mod scripts;
mod shared;
pub(crate) mod step;
mod step_router;
pub mod trace;
pub mod tracking;
mod vetted;
pub mod wait;
pub(crate) mod write;
pub(crate) mod write_credit;
mod wrote;

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;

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
use crate::commands::core::requester::Requester;
use crate::commands::core::session::Quorum;
use crate::commands::{Answer, Call, Spec};
use crate::env::Env;
use crate::memory::Budget;
use crate::model::Draft;
use crate::replica::Replica;
use crate::resp::Arguments;
use crate::storage::Ticket;

use self::change_stream::ChangeStreams;
pub use self::finished::Finished;
pub(crate) use self::large::MANY_ARGUMENTS;
use self::large::Transfers;
pub(crate) use self::quorum::{Need, Quorums};
pub(crate) use self::shared::{CoordinatorCore, MAX_HOPS};
use self::step_router::StepRouter;
pub(crate) use self::write::term::GrantedTerm;
use self::write::term::HeldTerms;
pub use self::wrote::ConnectionWrites;
pub(crate) use self::wrote::Wrote;

/// A command with the context needed to route and run it.
#[derive(Clone)]
pub struct Task {
    pub(crate) spec: &'static Spec,
    /// The command's name, followed by its arguments.
    pub args: Arguments,
    pub db: Db,
    /// The quorum options that the client has chosen for this command.
    pub quorum: Quorum,
    /// How many times the command has been forwarded; 0 if it came from a client.
    pub(crate) hops: u8,
    /// The latest time to start the command, by this node's [`Env::uptime_ms`]; `None` for no
    /// limit.
    pub(crate) until_ms: Option<u64>,
    /// The client that waits for the command on this node, if the command must not be retried after that client has left.
    pub requester: Option<Requester>,
    /// Options and state for running the command as a step in a cluster.
    pub step: Option<Box<step::StepState>>,
}

impl Task {
    /// Creates a task that originates on this node.
    pub fn new(spec: &'static Spec, args: Arguments, db: Db, quorum: Quorum) -> Task {
        Task {
            spec,
            args,
            db,
            quorum,
            hops: 0,
            until_ms: None,
            requester: None,
            step: None,
        }
    }

    pub fn call(&self) -> Call<'_> {
        Call {
            spec: self.spec,
            args: &self.args,
        }
    }

    /// Returns whether the command may be tried again: see [`Requester::allows_retry`].
    fn allows_retry(&self, after_failure: bool) -> bool {
        let requester = self.requester.as_ref();
        requester.is_none_or(|it| it.allows_retry(after_failure))
    }

    fn is_abandoned(&self) -> bool {
        self.requester.as_ref().is_some_and(Requester::is_abandoned)
    }
}

/// A command that may change rows.
type WriteCommand = fn(&Call, &mut Draft) -> Answer;

/// The state of a command after its synchronous part has run.
pub enum Started {
    /// The reply is ready.
    Done(Finished),
    /// The reply may be sent once the ticket's commit is stored.
    Committed(Finished, Ticket),
    /// The command waits for other nodes.
    Later(BoxFuture<'static, Finished>),
}

/// Routes and runs commands. Dereferences to [`CoordinatorCore`], the state that all its components share.
pub struct Coordinator {
    core: Arc<CoordinatorCore>,
    peer_latencies: Arc<PeerLatencies>,
    /// Estimates of the peers' monotonic clocks, derived from their replies.
    uptimes: Uptimes,
    probes: probe::Probes,
    lost_copies: Arc<lost_copies::LostCopies>,
    /// Limits the commands being coordinated or forwarded.
    load: Arc<Budget>,
    /// The bytes that clients may write before they must wait for eviction.
    credit: Arc<write_credit::WriteCredit>,
    /// Limits the number and total size of the deltas that are still being replicated after their clients have had a reply.
    behind: Arc<Budget>,
    scripts: Arc<Scripts>,
    libraries: Libraries,
    /// The clients that wait for keys that this node coordinates.
    waiters: Arc<Waiters>,
    /// Long replies that clients of other nodes are reading.
    long_replies: LongReplies,
    /// This node's share of each running export: the snapshot and later changes of the regions that it coordinates.
    feeds: export::Feeds,
    /// The terms under which this node coordinates.
    terms: Arc<HeldTerms>,
    leases: Arc<HeldLeases>,
    given_leases: Arc<GivenLeases>,
    transfers: Arc<Transfers>,
    steps: step::StepEngine,
    /// Anti-entropy with other replicas.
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
        let load = Budget::for_queue(MAX_COMMANDS_UNDER_WAY, MAX_BYTES_UNDER_WAY);
        let behind = Budget::for_queue(MAX_FAN_OUTS_BEHIND, MAX_BYTES_BEHIND);
        let (lost_copies, credit, access) = Default::default();
        let watched = scripts::watched::Watched::new(&core);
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
            &publisher,
            &lost_copies,
        );
        let evaluator = Evaluator::new(&core, &scripts, &watched, &publisher, &credit, &access);
        let replicator = Replicator::new(
            &core,
            &terms,
            &streams,
            &transfers,
            &peer_latencies,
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
            &reader,
            &evaluator,
            &replicator,
            &publisher,
        );
        let waiters = Waiters::new(&core);
        let steps = step::StepEngine::new(
            &core,
            &load,
            &behind,
            &terms,
            &leases,
            &given_leases,
            &syncs,
            &transfers,
            &lost_copies,
            &scripts,
            &watched,
            &waiters,
            &reader,
            &evaluator,
            &replicator,
            &publisher,
        );
        Coordinator {
            steps,
            uptimes: Uptimes::default(),
            probes: Default::default(),
            libraries: Libraries::default(),
            waiters,
            long_replies: LongReplies::new(&core, &transfers),
            feeds: export::Feeds::default(),
            peer_latencies,
            lost_copies,
            load,
            credit,
            behind,
            access,
            scripts,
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

    /// Sets the byte limits for commands in progress, for deltas still replicating after their reply, and for the script cache.
    pub(crate) fn limit_queues(&self, under_way: usize, behind: usize, scripts: usize) {
        self.scripts.keep_at_most(scripts);
        self.load.set_limit(under_way.min(MAX_BYTES_UNDER_WAY));
        self.behind.set_limit(behind.min(MAX_BYTES_BEHIND));
    }

    /// Returns the latest time, on the clock of `node`, at which it may start a request: the earlier of `timeout` from now and
    /// the local uptime `until_ms`. Returns `None` if the peer has not reported its clock yet.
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

    pub(crate) fn peer_latencies(&self) -> &Arc<PeerLatencies> {
        &self.peer_latencies
    }

    pub(crate) fn uptimes(&self) -> &Uptimes {
        &self.uptimes
    }

    pub fn load(&self) -> &Arc<Budget> {
        &self.load
    }

    pub(crate) fn credit(&self) -> &Arc<write_credit::WriteCredit> {
        &self.credit
    }

    pub fn scripts(&self) -> &Arc<Scripts> {
        &self.scripts
    }

    pub(crate) fn libraries(&self) -> &Libraries {
        &self.libraries
    }

    pub(crate) fn waiters(&self) -> &Arc<Waiters> {
        &self.waiters
    }

    pub(crate) fn long_replies(&self) -> &LongReplies {
        &self.long_replies
    }

    pub fn terms(&self) -> &Arc<HeldTerms> {
        &self.terms
    }

    pub fn leases(&self) -> &Arc<HeldLeases> {
        &self.leases
    }

    pub(crate) fn given_leases(&self) -> &Arc<GivenLeases> {
        &self.given_leases
    }

    pub(crate) fn transfers(&self) -> &Arc<Transfers> {
        &self.transfers
    }

    pub fn syncs(&self) -> &Arc<Syncs> {
        &self.syncs
    }

    pub fn writer(&self) -> &Arc<UnfencedWriter> {
        &self.writer
    }

    pub(crate) fn publisher(&self) -> &Arc<Publisher> {
        &self.publisher
    }
}

fn arguments(args: impl IntoIterator<Item = Bytes>) -> Arguments {
    args.into_iter().collect()
}
