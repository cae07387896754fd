//! What a deposed coordinator, or one that heard of a conflict, asks of its replica before it answers (see
//! rule 7 (terms)).

use super::{Commit, Replica};
use crate::base::id::Region;
use crate::causality::Dot;
use crate::model::{Delta, Draft, Fault, KeySet, RowSource, WriteOutcome};

impl Replica {
    /// The outcome of the versions that an attempt wrote, at `now` (milliseconds since the epoch):
    /// the worst of all its rows. Call it after merging the peers' rows.
    pub fn outcome(
        &self,
        region: Region,
        attempt: &Delta,
        now: u64,
    ) -> Result<WriteOutcome, Fault> {
        let Some(state) = self.regions.existing_for(region, &|| attempt.keys())? else {
            return Ok(WriteOutcome::Replaced);
        };
        let mut worst = WriteOutcome::Stands;
        for (row, change) in &attempt.rows {
            let cell = self.reader().rows(&state).head(row)?;
            worst = worst.max(attempt.outcome(change, &cell, now));
        }
        Ok(worst)
    }

    /// A dot of this node's actor after which it has issued none in a region.
    pub fn last_issued(&self, region: Region) -> Result<Dot, Fault> {
        let state = self.regions.existing_for(region, &KeySet::default)?;
        let incarnation = self.identity.incarnation();
        let counter = state
            .filter(|state| state.actor == Some(incarnation.actor))
            .map_or(incarnation.floor, |state| state.counter);
        Ok(Dot::new(incarnation.actor, counter))
    }

    /// Whether another actor's change may have reached a region since this node issued `dot`.
    pub fn has_learned_since(&self, region: Region, dot: Dot) -> bool {
        self.regions
            .existing_beside(region)
            .is_none_or(|state| state.has_learned_since(dot))
    }

    /// Runs a command again whose former attempt is to be as if it had been withdrawn by a causal removal, in one draft: the
    /// delta that is told supersedes what the attempt wrote and what it had superseded, and holds what the command writes
    /// now. Increments are not withdrawn (see [`Delta::only_shares`]). See [`Replica::update`].
    pub fn update_again<T, S, E: From<Fault>>(
        &self,
        region: Region,
        now: u64,
        attempt: &Delta,
        change: impl FnOnce(&mut Draft) -> Result<T, E>,
        replicate: Option<impl FnOnce(Delta, bool) -> S>,
    ) -> Result<(T, Option<Commit<S>>), E> {
        let again = |draft: &mut Draft| {
            draft.editor().withdraw(attempt)?;
            change(draft)
        };
        self.update(region, now, again, replicate)
    }
}
