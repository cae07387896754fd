//! Routing: [chooses](path) how a task runs, and starts it here or forwards it. This folder also holds the work that starts tasks
//! of its own, or asks all coordinators.

mod at_coordinator;
pub mod availability;
mod batches;
mod clear;
mod detour;
mod forward;
pub mod inbound;
pub mod inbound_deltas;
pub mod key_by_key;
mod path;
pub mod pipeline;
mod probe;
mod reap;
mod resend;
mod script_texts;
mod single_node;
pub mod start;
mod tombstones;
mod unlocked_reads;
pub mod wait;
mod watch;

use std::ops::Deref;
use std::sync::Arc;

use super::Replicator;
use super::fan_out::DeltaSender;
use super::leadership::lease::{GivenLeases, HeldLeases};
use super::leadership::term::HeldTerms;
use super::read::QuorumReader;
use super::repair::clears::TombstoneCleaner;
use super::repair::large_values::ValueScrubber;
use super::repair::sync::AntiEntropyPuller;
use super::shared::change_stream::ChangeStreams;
use super::shared::evaluator::Evaluator;
use super::shared::hooks::{BlockedClients, ClientCaches, Hooks, Subscribers};
use super::shared::large::LargeTransfers;
use super::shared::large::long_replies::LongReplies;
use super::shared::lost_copies::ReplicaLossTracker;
use super::shared::peer_latency::PeerLatencies;
use super::shared::watched::KeyWatcher;
use super::step::scanner::KeyScanner;
use super::step::{StepDependencies, StepEngine};
use super::unfenced::UnfencedWriter;
use redynamo_base::limits::{
    MAX_BYTES_BEHIND, MAX_BYTES_UNDER_WAY, MAX_COMMANDS_UNDER_WAY, MAX_FAN_OUTS_BEHIND,
};
use redynamo_base::memory::Budget;
use redynamo_cluster::PeerUptimes;

/// Routes and runs commands. Dereferences to [`Replicator`], the state that all its components share.
pub struct Router {
    core: Arc<Replicator>,
    peer_latencies: Arc<PeerLatencies>,
    /// Estimates of the peers' monotonic clocks, derived from their replies.
    uptimes: PeerUptimes,
    probes: probe::Probes,
    batches: batches::OpenBatches,
    script_texts: script_texts::ScriptTexts,
    single_node_rounds: single_node::SingleNodeRounds,
    lost_copies: Arc<ReplicaLossTracker>,
    /// Limits the commands being coordinated or forwarded.
    load: Arc<Budget>,
    /// Limits the number and total size of the deltas that are still being replicated after their clients have had a reply.
    backlog: Arc<Budget>,
    /// The clients that wait for keys that this node coordinates.
    waiters: Arc<dyn BlockedClients>,
    /// Long replies that clients of other nodes are reading.
    long_replies: LongReplies,
    /// The terms under which this node coordinates.
    terms: Arc<HeldTerms>,
    leases: Arc<HeldLeases>,
    given_leases: Arc<GivenLeases>,
    transfers: Arc<LargeTransfers>,
    steps: Arc<StepEngine>,
    caches: Arc<dyn ClientCaches>,
    /// Anti-entropy with other replicas.
    anti_entropy: Arc<AntiEntropyPuller>,
    reader: Arc<QuorumReader>,
    evaluator: Arc<Evaluator>,
    delta_sender: Arc<DeltaSender>,
    writer: Arc<UnfencedWriter>,
    publisher: Arc<dyn Subscribers>,
}

impl Deref for Router {
    type Target = Replicator;

    fn deref(&self) -> &Replicator {
        &self.core
    }
}

impl Router {
    pub fn new(
        core: Arc<Replicator>,
        streams: Arc<ChangeStreams>,
        peer_latencies: Arc<PeerLatencies>,
        hooks: Hooks,
    ) -> Self {
        let given_leases = GivenLeases::new(&core);
        let terms = HeldTerms::new(&core, &given_leases);
        let leases = HeldLeases::new(&core, &terms);
        let transfers = LargeTransfers::new(&core);
        let anti_entropy = Arc::new(AntiEntropyPuller::new(&core, &terms, &leases, &transfers));
        let load = Budget::for_queue(MAX_COMMANDS_UNDER_WAY, MAX_BYTES_UNDER_WAY);
        let backlog = Budget::for_queue(MAX_FAN_OUTS_BEHIND, MAX_BYTES_BEHIND);
        let lost_copies = Arc::default();
        let key_watcher = KeyWatcher::new(&core);
        let evaluator = Evaluator::new(&core, &hooks, &key_watcher);
        let Hooks {
            publisher,
            waiters,
            caches,
            ..
        } = hooks;
        let reader = QuorumReader::new(
            &core,
            &load,
            &leases,
            &anti_entropy,
            &streams,
            &transfers,
            &peer_latencies,
            &key_watcher,
            &publisher,
            &lost_copies,
        );
        let delta_sender = DeltaSender::new(
            &core,
            &terms,
            &streams,
            &transfers,
            &peer_latencies,
            &backlog,
        );
        let steps = StepEngine::new(&StepDependencies {
            core: &core,
            backlog: &backlog,
            terms: &terms,
            leases: &leases,
            given_leases: &given_leases,
            anti_entropy: &anti_entropy,
            transfers: &transfers,
            lost_copies: &lost_copies,
            key_watcher: &key_watcher,
            waiters: &waiters,
            reader: &reader,
            evaluator: &evaluator,
            delta_sender: &delta_sender,
            publisher: &publisher,
        });
        let writer = UnfencedWriter::new(
            &core,
            &load,
            &backlog,
            &terms,
            &leases,
            &given_leases,
            &anti_entropy,
            &reader,
            &evaluator,
            &delta_sender,
            &publisher,
            steps.rounds(),
            &transfers,
        );
        Router {
            steps,
            caches,
            uptimes: PeerUptimes::default(),
            probes: Default::default(),
            batches: Default::default(),
            script_texts: Default::default(),
            single_node_rounds: Default::default(),
            waiters,
            long_replies: LongReplies::new(&core, &transfers),
            peer_latencies,
            lost_copies,
            load,
            backlog,
            anti_entropy,
            leases,
            given_leases,
            transfers,
            terms,
            reader,
            evaluator,
            delta_sender,
            writer,
            publisher,
            core,
        }
    }

    /// Sets the byte limits for commands in progress, and for deltas still replicating after their reply.
    pub fn set_in_flight_limits(&self, command_bytes: usize, replication_backlog_bytes: usize) {
        self.load.set_limit(command_bytes.min(MAX_BYTES_UNDER_WAY));
        self.backlog
            .set_limit(replication_backlog_bytes.min(MAX_BYTES_BEHIND));
    }

    pub fn step_engine(&self) -> &Arc<StepEngine> {
        &self.steps
    }

    pub fn scanner(&self) -> KeyScanner<'_> {
        self.steps.databases().scanner()
    }

    fn tombstone_cleaner(&self) -> TombstoneCleaner<'_> {
        TombstoneCleaner::new(&self.core, &self.delta_sender)
    }

    pub fn value_scrubber(&self) -> ValueScrubber<'_> {
        ValueScrubber::new(&self.core, &self.anti_entropy, &self.transfers)
    }

    pub fn peer_latencies(&self) -> &Arc<PeerLatencies> {
        &self.peer_latencies
    }

    pub fn peer_uptimes(&self) -> &PeerUptimes {
        &self.uptimes
    }

    pub fn in_flight_budget(&self) -> &Arc<Budget> {
        &self.load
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

    pub fn transfers(&self) -> &Arc<LargeTransfers> {
        &self.transfers
    }

    pub fn anti_entropy_puller(&self) -> &Arc<AntiEntropyPuller> {
        &self.anti_entropy
    }

    pub fn unfenced_writer(&self) -> &Arc<UnfencedWriter> {
        &self.writer
    }
}
