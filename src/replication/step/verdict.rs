//! Determines a step's outcome from any node, by asking each part's current coordinator whether a majority stored (chose) that
//! part.
//!
//! No commit record is kept. A coordinator knows the state of its own term's parts from the replication in progress and from its
//! clock, and that of earlier terms' parts from its fence. See rule 17 (intents).

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::{Instant, sleep};

use super::calls::send_step_request_with_deadline;
use super::{StepEngine, is_overdue, takeover};
use crate::Replicator;
use redynamo_base::id::{NodeId, Region};
use redynamo_base::timeouts::replication::{FENCE_FOR_PEER, STEP_POLL};
use redynamo_model::intent::IntentPart;
use redynamo_peer::{PartState, StepRequest, StepResponse};

/// Returns whether the step with these parts has committed; `None` if that is not yet known.
pub async fn query_commit_decision(steps: &Arc<StepEngine>, parts: &[IntentPart]) -> Option<bool> {
    if parts.iter().any(|part| is_applied(steps, part)) {
        return Some(true);
    }
    let mut by_judge = BTreeMap::<Option<NodeId>, Vec<IntentPart>>::new();
    for part in parts {
        let judge = steps.core.view.load().coordinator(part.region.partition);
        by_judge.entry(judge).or_default().push(*part);
    }
    let deadline = steps.core.call_deadline();
    let asking = |(judge, parts): (Option<NodeId>, _)| async move {
        Some(
            send_step_request_with_deadline(steps, judge?, StepRequest::Judge { parts }, deadline)
                .await,
        )
    };
    let mut answers: FuturesUnordered<_> = by_judge.into_iter().map(asking).collect();
    let mut all_chosen = true;
    while let Some(answer) = answers.next().await {
        let verdict = match answer {
            Some(StepResponse::Judged { verdict }) => verdict,
            _ => PartState::Open,
        };
        match verdict {
            PartState::Committed => return Some(true),
            PartState::Rejected => return Some(false),
            PartState::Chosen => {}
            PartState::Open => all_chosen = false,
        }
    }
    all_chosen.then_some(true)
}

/// Polls [`query_commit_decision`] until it is known whether the step has committed. Returns `None` if `deadline` passes, or if one of the
/// step's regions has no reachable majority of owners.
pub(super) async fn await_commit_decision(
    steps: &Arc<StepEngine>,
    parts: &[IntentPart],
    deadline: Instant,
) -> Option<bool> {
    loop {
        if let Some(committed) = query_commit_decision(steps, parts).await {
            return Some(committed);
        }
        if lacks_majority(&steps.core, parts) && !steps.core.has_view_changed_recently()
            || is_overdue(&steps.core, deadline)
        {
            return None;
        }
        sleep(STEP_POLL).await;
    }
}

/// The regions in which keys stay locked by an undecided step, because no majority of the owners of one of the step's regions is
/// available.
///
/// This is a snapshot, so it can be used while the lock table's mutex is held.
pub(super) struct RegionsWithStuckLocks<'a> {
    core: &'a Replicator,
    regions: Vec<Region>,
}

impl RegionsWithStuckLocks<'_> {
    pub(crate) fn snapshot(steps: &StepEngine) -> RegionsWithStuckLocks<'_> {
        let (core, mut regions) = (&*steps.core, steps.locks.regions_locked_by_intents());
        if !regions.is_empty() {
            let mut intents = core.replica.intents().all();
            intents.retain(|it| {
                steps.awaits_outcome_of(it) && lacks_majority(core, &it.parts_needing_majority())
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
fn lacks_majority(core: &Replicator, parts: &[IntentPart]) -> bool {
    let view = core.view.load();
    parts
        .iter()
        .any(|part| !view.has_live_or_relayed_majority(part.region))
}

/// Returns the state of a step's `parts`, which this node coordinates: already applied, accepted by a majority of owners,
/// rejected, or still undecided.
pub(super) async fn commit_state_of_parts(
    steps: &Arc<StepEngine>,
    parts: &[IntentPart],
) -> PartState {
    let deadline = Instant::now() + FENCE_FOR_PEER.of(steps.core.timeout);
    let mut verdict = PartState::Chosen;
    parts.iter().for_each(|part| {
        steps
            .terms
            .adopt_term_if_later(part.region.partition, part.term)
    });
    for part in parts {
        if is_applied(steps, part) {
            return PartState::Committed;
        }
        let _ = takeover::await_takeover_if_coordinator(steps, part.region, deadline).await;
        verdict = verdict.max(commit_state_of_part(steps, part).unwrap_or(PartState::Open));
    }
    verdict
}

fn commit_state_of_part(steps: &StepEngine, part: &IntentPart) -> Option<PartState> {
    // Read `ballots` before the clock and the fence. A part leaves `ballots` only after its deltas are applied or its fence is
    // given up, so the opposite order could miss a part that commits meanwhile.
    let is_chosen = steps.ballots.is_stored_by_majority(part);
    if steps.core.has_slow_script_in(part.region) {
        return None;
    }
    if steps.replica.has_seen_dot(part.region, part.dot) {
        return Some(PartState::Committed);
    }
    let term = steps.fences.term(part.region);
    let term = term.filter(|term| *term >= part.term)?;
    let fence = steps.replica.intents().fence(part.region);
    let fence = fence.filter(|it| it.term == term)?;
    Some(match is_chosen {
        _ if fence.rejects(part) => PartState::Rejected,
        _ if term > part.term => PartState::Chosen,
        Some(true) => PartState::Chosen,
        Some(false) => PartState::Open,
        None => PartState::Rejected,
    })
}

fn is_applied(steps: &StepEngine, part: &IntentPart) -> bool {
    !steps.core.has_slow_script_in(part.region) && steps.replica.has_seen_dot(part.region, part.dot)
}
