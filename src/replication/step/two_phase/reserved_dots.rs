//! The dots that a participant has set aside for a step. See rule 28 (early dots).
//!
//! A runner asks for dots before it knows how many it needs. Each dot that stayed unused would leave a gap in every owner's clock
//! for ever. So it is issued again, or, if the region has issued later ones, committed as a part without changes.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::time::sleep;

use super::TwoPhase;
use crate::step::consensus::proposal::{self, StepCommandInfo};
use redynamo_base::id::{ActorId, Region, Term};
use redynamo_base::timeouts::replication::STEP_POLL;
use redynamo_causality::Dot;
use redynamo_commands::core::session::Quorum;
use redynamo_model::Fault;
use redynamo_model::PartChanges;
use redynamo_model::intent::{DotSource, IntentPart};

/// A longer run of unused dots stays a gap, which costs less than filling it.
const MAX_FILLED_GAP: u64 = 1_024;

#[derive(Default)]
pub(super) struct ReservedDots(BTreeMap<Region, DotRange>);

struct DotRange {
    region: Region,
    term: Term,
    actor: ActorId,
    counters: RangeInclusive<u64>,
}

/// The unused dots of all steps, which are committed together.
#[derive(Default)]
pub(super) struct UnusedDots(Mutex<Vec<IntentPart>>);

impl ReservedDots {
    /// Reserves `count` dots of a region, in place of those that the step had there.
    pub(super) fn reserve(
        &mut self,
        two_phase: &Arc<TwoPhase>,
        (region, term): (Region, Term),
        count: u64,
    ) -> Result<DotSource, Fault> {
        if let Some(former) = self.0.remove(&region) {
            former.release(two_phase);
        }
        let dots = two_phase.replica.evaluator().reserve_dots(region, count)?;
        let Dot { actor, counter } = dots.last;
        self.0.insert(
            region,
            DotRange {
                region,
                term,
                actor,
                counters: counter + 1..=counter + count,
            },
        );
        Ok(dots)
    }

    /// Returns the parts that the runner may propose, in order. One with changes ends at its last dot, an empty one at its first.
    pub(super) fn possible_parts(&self) -> Vec<IntentPart> {
        let ends = |it: &DotRange| [it.part(*it.counters.start()), it.part(*it.counters.end())];
        let mut parts = Vec::from_iter(self.0.values().flat_map(ends));
        parts.dedup();
        parts
    }

    /// Releases the dots beyond the `proposed` parts, which are sorted.
    pub(super) fn release_beyond(&mut self, two_phase: &Arc<TwoPhase>, proposed: &[IntentPart]) {
        for mut range in std::mem::take(&mut self.0).into_values() {
            if let Ok(at) = proposed.binary_search_by_key(&range.region, |it| it.region) {
                range.counters = proposed[at].dot.counter + 1..=*range.counters.end();
            }
            range.release(two_phase);
        }
    }
}

impl DotRange {
    fn part(&self, counter: u64) -> IntentPart {
        IntentPart {
            region: self.region,
            term: self.term,
            dot: Dot::new(self.actor, counter),
        }
    }

    /// No intent may name these dots. A part for stand-ins is proposed by the runner, so its dots are never released.
    fn release(self, two_phase: &Arc<TwoPhase>) {
        if self.counters.is_empty()
            || self.term == Term::NONE
            || !two_phase.core.has_slow_script_in(self.region)
                && two_phase.replica.evaluator().try_return_dots(
                    self.region,
                    self.actor,
                    &self.counters,
                )
            || self.counters.end() - self.counters.start() >= MAX_FILLED_GAP
        {
            return;
        }
        let mut unused = two_phase.unused_dots.0.lock();
        if unused.is_empty() {
            two_phase
                .core
                .env
                .spawn(Box::pin(commit_unused_dots(two_phase.clone())));
        }
        unused.extend(self.counters.clone().map(|counter| self.part(counter)));
    }
}

async fn commit_unused_dots(two_phase: Arc<TwoPhase>) {
    sleep(STEP_POLL).await;
    let mut parts = std::mem::take(&mut *two_phase.unused_dots.0.lock());
    parts.retain(|it| {
        two_phase.consensus.fences.term(it.region) == Some(it.term)
            && it.dot.actor == two_phase.replica.actor()
            && two_phase.core.view.load().has_live_majority(it.region)
    });
    parts.sort_unstable();
    let nothing = |part: &IntentPart| PartChanges {
        region: part.region,
        actor: part.dot.actor,
        counters: part.dot.counter..=part.dot.counter,
        keys: Default::default(),
    };
    let contents = StepCommandInfo {
        commands: 0,
        writer: None,
        is_divisible: true,
    };
    // A failure only leaves the gaps.
    drop(
        proposal::replicate_and_apply_step(
            &two_phase.consensus,
            parts.iter().map(|it| (*it, nothing(it).into())).collect(),
            Default::default(),
            contents,
            Quorum::PLAIN,
        )
        .await,
    );
}
