//! Finds the key locks that will not be released soon, so that commands do not wait for them past their deadline.

use super::Consensus;
use crate::Replicator;
use redynamo_base::id::Region;
use redynamo_model::intent::IntentPart;

/// The regions in which keys stay locked by an undecided step, because no majority of the owners of one of the step's regions is
/// available.
///
/// This is a snapshot, so it can be used while the lock table's mutex is held.
pub(crate) struct RegionsWithStuckLocks<'a> {
    core: &'a Replicator,
    regions: Vec<Region>,
}

impl RegionsWithStuckLocks<'_> {
    pub(crate) fn snapshot(consensus: &Consensus) -> RegionsWithStuckLocks<'_> {
        let (core, mut regions) = (
            &*consensus.core,
            consensus.locks.regions_locked_by_intents(),
        );
        if !regions.is_empty() {
            let mut intents = core.replica.intents().all();
            intents.retain(|it| {
                consensus.awaits_outcome_of(it)
                    && lacks_majority(core, &it.parts_needing_majority())
            });
            let parts = || intents.iter().flat_map(|it| it.parts());
            regions.retain(|region| parts().any(|part| part.region == *region));
        }
        RegionsWithStuckLocks { core, regions }
    }

    /// Returns whether a command may keep waiting for locks past its deadline. It may while a large operation is in progress,
    /// unless keys in `regions` are locked by a step that cannot reach a majority of its owners. Waiting for such a step could
    /// deadlock: the layout change that would restore its majority waits for running commands.
    pub(crate) fn may_extend_lock_wait(&self, regions: impl IntoIterator<Item = Region>) -> bool {
        self.core.progress.extended_deadline(None).is_some()
            && !regions.into_iter().any(|it| self.regions.contains(&it))
    }
}

/// Returns whether a step includes a region in which this node cannot reach a majority of the owners.
pub(super) fn lacks_majority(core: &Replicator, parts: &[IntentPart]) -> bool {
    let view = core.view.load();
    parts
        .iter()
        .any(|part| !view.has_live_or_relayed_majority(part.region))
}
