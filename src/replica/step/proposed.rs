//! Evaluates steps whose changes are applied only later, once the owners have accepted them. Evaluation issues dots but changes
//! no row, so the dots of an aborted step never enter any clock. See rule 17 (intents).

use std::cell::RefCell;
use std::ops::RangeInclusive;

use super::{StepEvaluator, StepScope};
use crate::AcceptedWrites;
use crate::cache::region_rows::RegionRows;
use crate::intent_payload::EvaluatedPart;
use crate::region::RegionState;
use redynamo_base::id::{ActorId, Region};
use redynamo_causality::{Dot, Moment};
use redynamo_model::changed_keys::ensure_changes_have_dot;
use redynamo_model::intent::{DotSource, KeyId};
use redynamo_model::{Draft, Fault, KeySet, PartChanges};

impl StepEvaluator<'_> {
    /// Evaluates `change` in a draft without applying the result, and adds the accessed keys to `accessed_keys`. Returns the result of
    /// `change` and, if it wrote anything, the changes in each locked region. `change` may be called more than once.
    pub fn evaluate_step_to_parts<T, E: From<Fault>>(
        &self,
        scope: StepScope,
        accessed_keys: &RefCell<Vec<KeyId>>,
        mut change: impl FnMut(&mut Draft) -> Result<T, E>,
    ) -> Result<(T, Vec<EvaluatedPart>), E> {
        let (db, databases, now) = (scope.db, scope.databases, scope.now);
        self.with_regions_held(scope, Some(accessed_keys), |held| {
            loop {
                let (answer, mut changes) =
                    self.evaluate_in_draft(held, (db, databases, now()), &mut change)?;
                if changes.is_empty() {
                    return Ok((answer, Vec::new()));
                }
                self.check_may_commit(held, &changes)?;
                for (region, state) in &held.states {
                    let unchanged = || (Default::default(), state.counter);
                    let changed = changes.entry(*region).or_insert_with(unchanged);
                    ensure_changes_have_dot(state.own_actor_dot(0).actor, changed);
                }
                if !held.try_claim_dots(&changes) {
                    continue;
                }
                let makes_lists = self.store.is_format_raised();
                let mut parts = Vec::with_capacity(changes.len());
                for ((region, state), (keys, counter)) in
                    held.states.iter_mut().zip(changes.into_values())
                {
                    let counters = state.counter + 1..=counter;
                    let mut changes = PartChanges {
                        region: *region,
                        actor: self.issue_dots_up_to(state, counter)?.actor,
                        counters,
                        keys,
                    };
                    // A restart would leave these dots unused.
                    state.effort.forbid_interrupts();
                    let made = (makes_lists)
                        .then(|| self.apply_path.make_lists(state, &mut changes))
                        .flatten();
                    parts.push(EvaluatedPart { changes, made });
                }
                return Ok((answer, parts));
            }
        })
    }

    /// Calls `read` with this replica's rows while `key` is locked. Serves a step that another node evaluates.
    pub fn read_rows_with_key_locked<T>(
        &self,
        key: KeyId,
        read: impl FnOnce(&mut RegionRows) -> Result<T, Fault>,
    ) -> Result<T, Fault> {
        self.intake.check_operational()?;
        let state = self
            .regions
            .lock_for_keys(key.region(self.partitions), &|| KeySet::from_iter([key.1]))?;
        read(&mut self.reader.locked_region_rows(&state))
    }

    /// Issues `count` dots of a region to a draft on another node.
    pub fn reserve_dots(&self, region: Region, count: u64) -> Result<DotSource, Fault> {
        let mut state = self.regions.lock_for_keys(region, &KeySet::default)?;
        let last = state.own_actor_dot(state.counter);
        if count > 0 {
            self.issue_dots_up_to(&mut state, last.counter.saturating_add(count))?;
        }
        Ok(DotSource {
            last,
            forgot: state.forgot,
            clock: state.clock.clone(),
        })
    }

    /// Takes back reserved dots that no intent names. Returns false if later dots were issued, or the counter was noted since.
    pub fn try_return_dots(
        &self,
        region: Region,
        actor: ActorId,
        counters: &RangeInclusive<u64>,
    ) -> bool {
        self.regions
            .lock_existing_ignoring_reservation(region)
            .is_some_and(|mut state| {
                let is_latest = state.own_actor_dot(state.counter)
                    == Dot::new(actor, *counters.end())
                    && state.forgot.max(state.learned) < *counters.start()
                    && state.fence.is_none();
                if is_latest {
                    state.counter = counters.start() - 1;
                }
                is_latest
            })
    }

    /// Makes this node start new running sums for a region's counters, because a step of unknown outcome may have changed the
    /// current ones. See rule 3 (counters).
    pub fn start_new_counter_shares(&self, region: Region) {
        if let Some(mut state) = self.regions.lock_existing_ignoring_reservation(region) {
            (state.forgot, state.noted) = (state.counter, true);
        }
    }

    /// Returns the time and hybrid timestamp for a new draft.
    pub fn next_timestamp(&self, now: u64) -> Moment {
        self.stamps.tick(now)
    }

    fn issue_dots_up_to(&self, state: &mut RegionState, counter: u64) -> Result<Dot, Fault> {
        self.intake.check_accepts(AcceptedWrites::Removals)?;
        let last = state.own_actor_dot(counter);
        self.identity.check_may_issue_dots(last.actor, counter)?;
        // Mark the region as changed, so that the next checkpoint stores its dot counter. These dots must not be reused even if
        // the step aborts, in which case the clock does not record them.
        (state.counter, state.noted) = (counter, true);
        Ok(last)
    }
}
