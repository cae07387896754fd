//! Two-phase commit across coordinators. One node, the runner, drives it, and the coordinator of each key is a participant.
//!
//! | file | job |
//! |---|---|
//! | [`listing_cache`], [`lookalikes`], [`remote_rows`] | what the runner has received or guesses, over which it evaluates |
//! | [`reserved_dots`] | the dots that a participant sets aside |
//! | [`sloppy`] | keeps a step atomic when stand-ins replace owners |
//! | [`participant`] | locks and reads keys, and replicates their intents |
//! | [`wake_ups`] | the order in which blocked clients are served |
//! | [`runner`] | asks the participants to do so |

pub(super) mod listing_cache;
mod lookalikes;
pub(super) mod participant;
pub(super) mod remote_rows;
mod reserved_dots;
pub(crate) mod runner;
pub mod sloppy;
mod wake_ups;

use std::sync::Arc;

use super::StepDependencies;
use super::consensus::Consensus;
use super::locks::KeyLocks;
use super::predictions::Predictions;
use super::rounds::Rounds;
use crate::Replicator;
use crate::read::QuorumReader;
use redynamo_replica::Replica;

/// The two-phase commits that this node drives or takes part in.
pub struct TwoPhase {
    pub(super) core: Arc<Replicator>,
    pub(super) replica: Arc<Replica>,
    pub(super) locks: Arc<KeyLocks>,
    pub(super) consensus: Arc<Consensus>,
    pub(super) rounds: Arc<Rounds>,
    pub(super) predictions: Arc<Predictions>,
    reader: Arc<QuorumReader>,

    pub(super) participants: participant::Participants,
    pub(super) running: runner::RunningSteps,
    unused_dots: reserved_dots::UnusedDots,
    /// Cloned by [`TwoPhase::cluster_membership_guard`].
    membership_holds: Arc<()>,
}

impl TwoPhase {
    pub(super) fn new(
        uses: &StepDependencies,
        rounds: &Arc<Rounds>,
        predictions: Arc<Predictions>,
    ) -> Arc<TwoPhase> {
        Arc::new(TwoPhase {
            core: rounds.core.clone(),
            replica: rounds.replica.clone(),
            locks: rounds.locks.clone(),
            consensus: rounds.consensus.clone(),
            rounds: rounds.clone(),
            predictions,
            reader: uses.reader.clone(),
            participants: Default::default(),
            running: Default::default(),
            unused_dots: Default::default(),
            membership_holds: Arc::default(),
        })
    }

    /// Returns whether this node is the runner of a two-phase commit that is in progress.
    pub fn is_driving_two_phase_commit(&self) -> bool {
        Arc::strong_count(&self.membership_holds) > 1
    }

    /// Keeps this node from leaving the cluster until the result is dropped. A runner holds it across all its tries, because peers
    /// accept neither a retry nor a question about the outcome from a node that has left.
    pub(super) fn cluster_membership_guard(&self) -> Arc<()> {
        self.membership_holds.clone()
    }
}
