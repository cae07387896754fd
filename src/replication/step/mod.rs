//! Steps in a cluster: atomic, isolated commands, transactions and scripts over any keys.
//!
//! ```text
//! lock the keys ─▶ evaluate ─▶ a majority of the owners stores the intent ─▶ apply ─▶ unlock, reply, have the owners apply
//! ```
//!
//! Rows change only after their step has committed. So anti-entropy, hints and backups never carry anything that would have
//! to be taken back. A step has one part for each region, each part is decided like one instance of Paxos, and the step commits
//! if all are chosen (Gray and Lamport's Paxos Commit). See rule 17 (intents) and rule 18 (fences).
//!
//! Each part imports only those before it in this table. Its functions take its own state, or that of an earlier part.
//!
//! | part | state | job |
//! |---|---|---|
//! | [`locks`] | `KeyLocks` | key locks, and the queue that batches waiting commands |
//! | [`entry`] | | tells which keys, locks and quorum a task needs |
//! | [`stand_ins`] | | tells which tasks may go on without a majority |
//! | [`rows`] | | the rows that a coordinator sends to a runner |
//! | [`consensus`] | `Consensus` | replicates intents, takes regions over, and determines the outcome of a step |
//! | [`rounds`] | `Rounds` | grants locks, and runs the commands whose keys have one coordinator |
//! | [`predictions`] | `Predictions` | what a runner remembers from earlier steps, to save round trips |
//! | [`two_phase`] | `TwoPhase` | two-phase commit: a runner's side, and a participant's |
//! | [`databases`] | `WholeDatabases` | lists, counts and flushes whole databases |
//! | [`across`] | `CrossNodeRunner` | evaluates a step whose keys have several coordinators, and retries it |
//! | [`requests`] | [`StepEngine`] | passes each peer request to its part |
//!
//! A `SET` needs only `rounds`, `locks` and `consensus`. A script across coordinators takes this way:
//!
//! | node | part | what happens |
//! |---|---|---|
//! | runner | `across` | the script joins an open round on its keys, or opens one |
//! | runner | `predictions` | adds the keys and dots that earlier rounds have used |
//! | runner | `two_phase` | asks the coordinator of each key to take part |
//! | participants | `requests`, `two_phase` | get their terms from `consensus` and their locks from `rounds`, and send `rows` |
//! | runner | `across` | evaluates, and fetches missing rows until there are none; `databases` fetches listings |
//! | runner | `two_phase` | sends each participant its intents |
//! | participants | `consensus` | have a majority of the owners store them; the step has now committed |
//! | runner | `across` | replies, while the participants apply and unlock; after a failure it decides whether to try again |
//!
//! The [unfenced write path](super::unfenced), which uses no intents, handles single-region commands whose quorum is below a
//! majority or needs stand-ins.

pub(crate) mod across;
pub mod consensus;
pub(crate) mod databases;
pub mod entry;
pub mod locks;
mod predictions;
pub mod requests;
pub mod rounds;
mod rows;
pub(crate) mod stand_ins;
pub mod two_phase;

pub use self::databases::scanner;

use std::sync::{Arc, Weak};

use bytes::Bytes;

use self::across::CrossNodeRunner;
use self::consensus::Consensus;
use self::databases::WholeDatabases;
use self::locks::KeyLocks;
use self::rounds::Rounds;
use self::two_phase::TwoPhase;
use crate::Replicator;
use crate::fan_out::DeltaSender;
use crate::leadership::lease::{GivenLeases, HeldLeases};
use crate::leadership::term::HeldTerms;
use crate::read::QuorumReader;
use crate::repair::sync::AntiEntropyPuller;
use crate::shared::evaluator::Evaluator;
use crate::shared::hooks::{BlockedClients, Subscribers};
use crate::shared::large::LargeTransfers;
use crate::shared::lost_copies::ReplicaLossTracker;
use crate::shared::watched::KeyWatcher;
use redynamo_base::memory::Budget;
use redynamo_model::intent::Intent;

/// The parts of steps, each with its state.
pub struct StepEngine {
    locks: Arc<KeyLocks>,
    consensus: Arc<Consensus>,
    rounds: Arc<Rounds>,
    two_phase: Arc<TwoPhase>,
    databases: Arc<WholeDatabases>,
    across: Arc<CrossNodeRunner>,
}

/// What steps use of the rest of replication. Each part keeps those that it needs.
pub(crate) struct StepDependencies<'a> {
    pub(crate) core: &'a Arc<Replicator>,
    pub(crate) backlog: &'a Arc<Budget>,
    pub(crate) terms: &'a Arc<HeldTerms>,
    pub(crate) leases: &'a Arc<HeldLeases>,
    pub(crate) given_leases: &'a Arc<GivenLeases>,
    pub(crate) anti_entropy: &'a Arc<AntiEntropyPuller>,
    pub(crate) transfers: &'a Arc<LargeTransfers>,
    pub(crate) lost_copies: &'a Arc<ReplicaLossTracker>,
    pub(crate) key_watcher: &'a Arc<KeyWatcher>,
    pub(crate) waiters: &'a Arc<dyn BlockedClients>,
    pub(crate) reader: &'a Arc<QuorumReader>,
    pub(crate) evaluator: &'a Arc<Evaluator>,
    pub(crate) delta_sender: &'a Arc<DeltaSender>,
    pub(crate) publisher: &'a Arc<dyn Subscribers>,
}

impl StepEngine {
    pub(crate) fn new(uses: &StepDependencies) -> Arc<StepEngine> {
        Arc::new_cyclic(|engine: &Weak<StepEngine>| {
            let locks = KeyLocks::new(uses.core.replica.partitions());
            let consensus = Consensus::new(uses, &locks, engine.clone());
            let rounds = Rounds::new(uses, &consensus);
            let two_phase = TwoPhase::new(uses, &rounds, Arc::default());
            let databases = WholeDatabases::new(&two_phase);
            let across = CrossNodeRunner::new(&databases);
            StepEngine {
                locks,
                consensus,
                rounds,
                two_phase,
                databases,
                across,
            }
        })
    }

    #[inline]
    pub(crate) fn locks(&self) -> &Arc<KeyLocks> {
        &self.locks
    }

    #[inline]
    pub fn consensus(&self) -> &Arc<Consensus> {
        &self.consensus
    }

    #[inline]
    pub fn rounds(&self) -> &Arc<Rounds> {
        &self.rounds
    }

    pub fn two_phase(&self) -> &Arc<TwoPhase> {
        &self.two_phase
    }

    pub(crate) fn databases(&self) -> &WholeDatabases {
        &self.databases
    }

    pub(crate) fn across(&self) -> &Arc<CrossNodeRunner> {
        &self.across
    }

    /// Returns whether keys are locked here until the outcome of this intent is known.
    pub fn awaits_outcome_of(&self, intent: &Intent) -> bool {
        self.consensus.awaits_outcome_of(intent)
    }

    /// Returns the script or function that this node has run across coordinators most often, with a lower bound on its count.
    pub fn most_run_cross_node_script(&self) -> Option<(Bytes, u64)> {
        self.across.most_run_script()
    }
}
