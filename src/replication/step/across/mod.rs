//! A command, transaction or script whose keys have several coordinators, or lack a majority. A [runner](super::two_phase::runner)
//! evaluates it over their rows: the client's node if that coordinates one of the keys, and otherwise the coordinator of the first.
//!
//! ```text
//! lock, read and reserve dots ─▶ evaluate ─▶ prepare ─▶ reply, commit
//!       ▲                           │
//!       └─ rows or dots are missing ┘
//! ```
//!
//! The runner asks for all locks at once; a later try asks node by node. Meanwhile other tasks may join the step. A step that lists,
//! counts or flushes a database runs here too. It begins by locking all keys at every coordinator.
//!
//! | file | job |
//! |---|---|
//! | [`retries`], [`dot_supply`] | decide what follows a failed try, and how a try gets its dots; they never wait |
//! | [`open_rounds`] | lets tasks join a step while it waits for its locks |
//! | [`script_counts`] | counts the scripts that run here |
//! | [`lock_plan`], [`try_state`] | what carries over between tries, and the state of one |
//! | [`without_locks`] | the first try at a read |
//! | [`evaluate`], [`fetch`], [`commit`] | the stages of a try |
//! | [`suspended`] | finds the rows that guessing does not, in one evaluation that waits for each |
//! | [`next_round`] | locks hot keys again before their clients return |
//! | [`one_try`] | goes through the stages |
//! | [`all_tries`] | runs a task to its end, as `retries` decides |

mod all_tries;
mod commit;
mod dot_supply;
mod evaluate;
mod fetch;
mod lock_plan;
mod next_round;
mod one_try;
mod open_rounds;
mod retries;
mod script_counts;
mod suspended;
mod try_state;
mod without_locks;

pub(crate) use self::all_tries::spawn_cross_node_step;

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::Semaphore;

use self::open_rounds::RoundClass;
use super::consensus::Consensus;
use super::databases::WholeDatabases;
use super::predictions::Predictions;
use super::rounds::Rounds;
use super::two_phase::TwoPhase;
use crate::{Replicator, Task};
use redynamo_base::id::{NodeId, Region};
use redynamo_cluster::ClusterView;
use redynamo_replica::Replica;

/// The steps across coordinators that this node runs.
pub(crate) struct CrossNodeRunner {
    core: Arc<Replicator>,
    replica: Arc<Replica>,
    consensus: Arc<Consensus>,
    rounds: Arc<Rounds>,
    predictions: Arc<Predictions>,
    two_phase: Arc<TwoPhase>,
    databases: Arc<WholeDatabases>,
    open_rounds: open_rounds::OpenRounds,
    script_counts: script_counts::CrossNodeScriptCounts,
    /// A permit for each thread that holds a suspended evaluation.
    threads: Semaphore,
}

impl CrossNodeRunner {
    pub(super) fn new(databases: &Arc<WholeDatabases>) -> Arc<CrossNodeRunner> {
        let two_phase = &databases.two_phase;
        Arc::new(CrossNodeRunner {
            core: two_phase.core.clone(),
            replica: two_phase.replica.clone(),
            consensus: two_phase.consensus.clone(),
            rounds: two_phase.rounds.clone(),
            predictions: two_phase.predictions.clone(),
            two_phase: two_phase.clone(),
            databases: databases.clone(),
            open_rounds: Default::default(),
            script_counts: Default::default(),
            threads: Semaphore::new(suspended::MAX_THREADS),
        })
    }

    pub(super) fn most_run_script(&self) -> Option<(Bytes, u64)> {
        self.script_counts.most_run_script()
    }

    /// Returns the node that should run a task, if the task spans coordinators and one of its keys is hot.
    pub(crate) fn shared_runner_for(
        &self,
        view: &ClusterView,
        home: Region,
        task: &Task,
    ) -> Option<NodeId> {
        let runner = self
            .predictions
            .contended_keys
            .runner_for(view, home, task)?;
        RoundClass::of(&self.rounds, home, task).map(|_| runner)
    }

    /// Stops passing tasks to a runner that has failed to run one.
    pub(crate) fn forget_shared_runner(&self, runner: NodeId) {
        self.predictions.contended_keys.forget_runner(runner);
    }
}
