//! Lets a coordinator determine a write's outcome, or repeat the write, after it was deposed or an owner reported a conflict. See
//! rule 7 (terms).

use super::{Commit, Replica};
use redynamo_base::id::Region;
use redynamo_causality::Dot;
use redynamo_model::{ConflictStatus, Delta, Draft, Fault, KeySet, RowSource};

impl Replica {
    /// Returns whether the versions that `earlier_attempt` wrote are intact, replaced or in conflict at `now` (Unix milliseconds). If the
    /// outcome differs between rows, a conflict takes precedence, then a replacement. Call it after merging the peers' rows.
    pub fn outcome_of_write_attempt(
        &self,
        region: Region,
        earlier_attempt: &Delta,
        now: u64,
    ) -> Result<ConflictStatus, Fault> {
        let keys = || earlier_attempt.keys();
        let Some(state) = self.regions.lock_existing_for_keys(region, &keys)? else {
            return Ok(ConflictStatus::Replaced);
        };
        let mut worst = ConflictStatus::Stands;
        for (row, change) in &earlier_attempt.rows {
            let cell = self.reader().locked_region_rows(&state).read_row(row)?;
            worst = worst.max(earlier_attempt.conflict_status(change, &cell, now));
        }
        Ok(worst)
    }

    /// Returns an upper bound on the dots that this node's actor has issued in a region.
    pub fn last_issued_dot(&self, region: Region) -> Result<Dot, Fault> {
        let state = self
            .regions
            .lock_existing_for_keys(region, &KeySet::default)?;
        let incarnation = self.identity.incarnation();
        let counter = state
            .filter(|state| state.actor == Some(incarnation.actor))
            .map_or(incarnation.floor, |state| state.counter);
        Ok(Dot::new(incarnation.actor, counter))
    }

    /// Returns whether another actor's change may have reached a region since this node issued `dot`.
    pub fn has_remote_changes_since(&self, region: Region, dot: Dot) -> bool {
        self.regions
            .lock_existing_ignoring_reservation(region)
            .is_none_or(|state| state.has_remote_changes_since(dot))
    }

    /// Like [`Replica::update`], but first withdraws the command's `earlier_attempt` in the same draft. The new delta supersedes
    /// the versions that the attempt wrote or superseded. Increments are not withdrawn (see [`Delta::has_only_increments`]).
    pub fn retry_update<T, S, E: From<Fault>>(
        &self,
        region: Region,
        now: u64,
        earlier_attempt: &Delta,
        change: impl FnOnce(&mut Draft) -> Result<T, E>,
        replicate: Option<impl FnOnce(Delta, bool) -> S>,
    ) -> Result<(T, Option<Commit<S>>), E> {
        let again = |draft: &mut Draft| {
            draft.editor().undo_attempt(earlier_attempt)?;
            change(draft)
        };
        self.update(region, now, again, replicate)
    }
}
