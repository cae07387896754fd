//! Determines a step's outcome from any node, by asking each part's current coordinator whether a majority stored (chose) that
//! part.
//!
//! No commit record is kept. A coordinator knows the state of its own term's parts from the replication in progress and from its
//! clock, and that of earlier terms' parts from its fence. See rule 17 (intents).

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::{Instant, sleep};

use super::apply::remove_intent;
use super::calls::send_step_request_with_deadline;
use super::stuck_locks::lacks_majority;
use super::{Consensus, takeover};
use crate::Replicator;
use crate::shared::quorum::{Nodes, distinct_nodes};
use redynamo_base::id::{NodeId, Region};
use redynamo_base::timeouts::replication::{FENCE_FOR_PEER, STEP_POLL};
use redynamo_commands::core::session::Quorum;
use redynamo_model::intent::{Intent, IntentPart};
use redynamo_peer::{PartState, StepRequest, StepResponse};

/// Returns whether the step with these parts has committed; `None` if that is not yet known.
pub async fn query_commit_decision(
    consensus: &Arc<Consensus>,
    parts: &[IntentPart],
) -> Option<bool> {
    if parts.iter().any(|part| is_applied(&consensus.core, part)) {
        return Some(true);
    }
    let mut by_judge = BTreeMap::<Option<NodeId>, Vec<IntentPart>>::new();
    for part in parts {
        let judge = consensus
            .core
            .view
            .load()
            .coordinator(part.region.partition);
        by_judge.entry(judge).or_default().push(*part);
    }
    let deadline = consensus.core.call_deadline();
    let asking = |(judge, parts): (Option<NodeId>, _)| async move {
        Some(
            send_step_request_with_deadline(
                consensus,
                judge?,
                StepRequest::Judge { parts },
                deadline,
            )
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
pub(crate) async fn await_commit_decision(
    consensus: &Arc<Consensus>,
    parts: &[IntentPart],
    deadline: Instant,
) -> Option<bool> {
    loop {
        if let Some(committed) = query_commit_decision(consensus, parts).await {
            return Some(committed);
        }
        if lacks_majority(&consensus.core, parts) && !consensus.core.has_view_changed_recently()
            || consensus.core.is_overdue(deadline)
        {
            return None;
        }
        sleep(STEP_POLL).await;
    }
}

/// Returns whether a write with `quorum` may count as not done once the owners for which `has_dropped` is true no longer have its
/// rejected intent. Only a majority stores the rejection, and a larger W promises to survive the loss of that majority.
pub(crate) fn is_rejection_final(
    core: &Replicator,
    region: Region,
    quorum: Quorum,
    has_dropped: impl Fn(NodeId) -> bool,
) -> bool {
    let view = core.view.load();
    let owners = view.ring.owner_count(region);
    let need = core.quorums.for_write(region.db, quorum, owners);
    let is_owner = |node| view.joint_owners(region).contains(&node);
    !need.exceeds_majority(owners)
        || need.is_met_by_owners(&view, region, |it| is_owner(it) && has_dropped(it))
}

/// Has the owners drop the intents of a rejected step, if `quorum` needs that. Returns whether the rejection is
/// [final](is_rejection_final).
pub(crate) async fn try_make_rejection_final(
    consensus: &Consensus,
    intents: &[&Intent],
    quorum: Quorum,
) -> bool {
    for intent in intents {
        if !try_drop_on_quorum(consensus, intent, quorum).await {
            return false;
        }
    }
    true
}

async fn try_drop_on_quorum(consensus: &Consensus, intent: &Intent, quorum: Quorum) -> bool {
    let (view, deadline) = (
        consensus.core.view.load_full(),
        consensus.core.call_deadline(),
    );
    let drop_at = |node| async move {
        if node == consensus.core.view.load().me {
            return remove_intent(consensus, intent, false).ok().map(|()| node);
        }
        let request = StepRequest::Conclude {
            id: intent.id,
            committed: false,
        };
        let response = send_step_request_with_deadline(consensus, node, request, deadline).await;
        matches!(response, StepResponse::Done).then_some(node)
    };
    let owners = distinct_nodes(intent.parts().flat_map(|it| view.joint_owners(it.region)));
    let mut answers: FuturesUnordered<_> = owners.into_iter().map(drop_at).collect();
    let mut dropped = Nodes::new();
    while !intent.parts().all(|part| {
        is_rejection_final(&consensus.core, part.region, quorum, |it| {
            dropped.contains(&it)
        })
    }) {
        let Some(answer) = answers.next().await else {
            return false;
        };
        dropped.extend(answer);
    }
    true
}

/// Returns the state of a step's `parts`, which this node coordinates: already applied, accepted by a majority of owners,
/// rejected, or still undecided.
pub(crate) async fn commit_state_of_parts(
    consensus: &Arc<Consensus>,
    parts: &[IntentPart],
) -> PartState {
    let deadline = Instant::now() + FENCE_FOR_PEER.of(consensus.core.timeout);
    let mut verdict = PartState::Chosen;
    parts.iter().for_each(|part| {
        consensus
            .terms
            .adopt_term_if_later(part.region.partition, part.term)
    });
    for part in parts {
        if is_applied(&consensus.core, part) {
            return PartState::Committed;
        }
        let _ = takeover::await_takeover_if_coordinator(consensus, part.region, deadline).await;
        verdict = verdict.max(commit_state_of_part(consensus, part).unwrap_or(PartState::Open));
    }
    verdict
}

fn commit_state_of_part(consensus: &Consensus, part: &IntentPart) -> Option<PartState> {
    // Read `open_proposals` before the clock and the fence. A part leaves them only after its deltas are applied or its fence is
    // given up, so the opposite order could miss a part that commits meanwhile.
    let is_chosen = consensus.open_proposals.is_stored_by_majority(part);
    if consensus.core.has_slow_script_in(part.region) {
        return None;
    }
    if consensus.replica.has_seen_dot(part.region, part.dot) {
        return Some(PartState::Committed);
    }
    let term = consensus.fences.term(part.region);
    let term = term.filter(|term| *term >= part.term)?;
    let fence = consensus.replica.intents().fence(part.region);
    let fence = fence.filter(|it| it.term == term)?;
    Some(match is_chosen {
        _ if fence.rejects(part) => PartState::Rejected,
        _ if term > part.term => PartState::Chosen,
        Some(true) => PartState::Chosen,
        Some(false) => PartState::Open,
        None => PartState::Rejected,
    })
}

fn is_applied(core: &Replicator, part: &IntentPart) -> bool {
    !core.has_slow_script_in(part.region) && core.replica.has_seen_dot(part.region, part.dot)
}
