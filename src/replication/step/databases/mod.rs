//! Commands on whole databases, which need every coordinator.
//!
//! | file | job |
//! |---|---|
//! | [`sweep_error`] | why such a command fails |
//! | [`scanner`] | lists and counts keys, without locks |
//! | [`listings`] | fetches listings and counts for a step |
//! | [`flush`] | locks all keys, and deletes them in one step |

pub(crate) mod flush;
pub(super) mod listings;
pub mod scanner;
pub(crate) mod sweep_error;

use std::sync::Arc;

use super::consensus::Consensus;
use super::two_phase::TwoPhase;
use crate::Replicator;
use redynamo_base::id::Region;
use redynamo_base::shared_runs::SharedRuns;

/// What the commands on whole databases share.
pub(crate) struct WholeDatabases {
    core: Arc<Replicator>,
    consensus: Arc<Consensus>,
    pub(super) two_phase: Arc<TwoPhase>,
    /// The catch-ups that precede scans, by their regions.
    catch_ups: SharedRuns<Vec<Region>, Result<(), sweep_error::KeyspaceCommandError>>,
}

impl WholeDatabases {
    pub(super) fn new(two_phase: &Arc<TwoPhase>) -> Arc<WholeDatabases> {
        Arc::new(WholeDatabases {
            core: two_phase.core.clone(),
            consensus: two_phase.consensus.clone(),
            two_phase: two_phase.clone(),
            catch_ups: SharedRuns::new(),
        })
    }
}
