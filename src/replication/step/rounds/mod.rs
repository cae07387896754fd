//! Runs the commands whose keys all have this coordinator. Those that wait at the same time form a round, and share one round trip.
//!
//! | file | job |
//! |---|---|
//! | [`script_turns`] | limits how many slow scripts run at once |
//! | [`on_draft`] | runs the tasks of a round on one draft |
//! | [`leased_reads`] | reads keys without locking them |
//! | [`round`] | grants the queued requests their locks; evaluates and commits each round |
//! | [`lock_requests`] | waits for locks outside a round |

pub(crate) mod leased_reads;
pub mod lock_requests;
pub(crate) mod on_draft;
pub(crate) mod round;
mod script_turns;

use std::sync::Arc;

use super::StepDependencies;
use super::consensus::Consensus;
use super::locks::KeyLocks;
use crate::Replicator;
use crate::shared::evaluator::Evaluator;
use crate::shared::hooks::BlockedClients;
use crate::shared::watched::KeyWatcher;
use redynamo_replica::Replica;

/// What a coordinator needs to evaluate commands.
pub struct Rounds {
    pub(super) core: Arc<Replicator>,
    pub(super) replica: Arc<Replica>,
    pub(super) locks: Arc<KeyLocks>,
    pub(crate) consensus: Arc<Consensus>,
    pub(super) evaluator: Arc<Evaluator>,
    pub(crate) key_watcher: Arc<KeyWatcher>,
    pub(super) waiters: Arc<dyn BlockedClients>,
    pub(crate) script_turns: script_turns::SlowScriptLimiter,
}

impl Rounds {
    pub(super) fn new(uses: &StepDependencies, consensus: &Arc<Consensus>) -> Arc<Rounds> {
        Arc::new(Rounds {
            core: consensus.core.clone(),
            replica: consensus.replica.clone(),
            locks: consensus.locks.clone(),
            consensus: consensus.clone(),
            evaluator: uses.evaluator.clone(),
            key_watcher: uses.key_watcher.clone(),
            waiters: uses.waiters.clone(),
            script_turns: script_turns::SlowScriptLimiter::new(
                consensus.core.running_scripts.clone(),
            ),
        })
    }
}
