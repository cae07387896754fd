//! Sends the peer requests of steps. A request to this node itself is handled without a message, and peers [fetch large intent
//! data separately](crate::shared::large).

use std::future::ready;
use std::sync::Arc;

use futures_util::future::{BoxFuture, FutureExt};
use tokio::time::{Instant, sleep};

use super::Consensus;
use crate::Replicator;
use redynamo_base::id::NodeId;
use redynamo_base::metrics;
use redynamo_base::timeouts::replication::{LIVENESS_CHECK, STEP_POLL};
use redynamo_base::wire::Wire;
use redynamo_cluster::EDIT_LISTS;
use redynamo_model::intent::Intent;
use redynamo_model::{Delta, Fault};
use redynamo_peer::env::blocking;
use redynamo_peer::{Request, Response, StepRequest, StepResponse};
use redynamo_replica::intent_payload::{self, DecodedPart, decode_parts};
use redynamo_storage::{CommitTicket, SyncPolicy};

pub type StepResponseFuture = BoxFuture<'static, StepResponse>;

/// Answers the requests that this node sends to itself. Most of them belong to parts above consensus.
pub(crate) trait OwnRequestHandler: Send + Sync {
    fn handle_own_request(self: Arc<Self>, me: NodeId, request: StepRequest) -> StepResponseFuture;
}

/// Sends a request at once. A call that fails is answered with [`StepResponse::Declined`].
pub(crate) fn send_step_request(
    consensus: &Consensus,
    node: NodeId,
    mut request: StepRequest,
) -> StepResponseFuture {
    let view = consensus.core.view.load();
    if node == view.me {
        return match consensus.own_requests.upgrade() {
            Some(handler) => handler.handle_own_request(node, request),
            None => ready_response(StepResponse::Declined),
        };
    }
    let next = view.next_hop(node);
    if !view.nodes.contains_key(&next)
        || prepare_intents_for(consensus, next, request.intents_mut()).is_err()
    {
        return ready(StepResponse::Declined).boxed();
    }
    if next != node {
        request = StepRequest::Relay {
            to: node,
            request: request.to_bytes(),
        };
    }
    let (answer, transfers) = (
        consensus
            .core
            .env
            .call(next, &Request::Step(Box::new(request))),
        consensus.transfers.clone(),
    );
    Box::pin(async move {
        let Ok(answer) = answer.await else {
            return StepResponse::Declined;
        };
        match transfers.fetch_response_if_large(next, answer).await {
            Ok(Response::Step(response)) => *response,
            _ => StepResponse::Declined,
        }
    })
}

/// Sends a request without large data to a peer, which need not respond.
pub(crate) fn notify_peer(consensus: &Consensus, peer: NodeId, request: StepRequest) {
    let view = consensus.core.view.load();
    if view.next_hop(peer) == peer && view.is_member(peer) {
        let request = Request::Step(Box::new(request));
        consensus.core.env.send(peer, &request);
    } else {
        drop(send_step_request(consensus, peer, request));
    }
}

/// Like [`send_step_request`], but waits only until `deadline`, and while the node is reachable.
pub async fn send_step_request_with_deadline(
    consensus: &Consensus,
    node: NodeId,
    request: StepRequest,
    deadline: Instant,
) -> StepResponse {
    let mut answer = send_step_request(consensus, node, request);
    loop {
        tokio::select! {
            biased;
            response = &mut answer => return response,
            () = sleep((STEP_POLL * 2).min(LIVENESS_CHECK.of(consensus.core.timeout))) => {}
        }
        if consensus.core.is_overdue(deadline)
            || !consensus
                .core
                .view
                .load()
                .reaches_directly_or_by_relay(node)
        {
            return StepResponse::Declined;
        }
    }
}

/// Waits for the commit of `ticket`, and returns `Done`. With `sync_to_disk`, also waits until it is [on disk](try_sync_commit_to_disk).
/// Returns `Declined` on failure, or if this node is amnesiac and so must not count towards a quorum.
pub(crate) fn ack_when_stored(
    consensus: &Consensus,
    ticket: CommitTicket,
    sync_to_disk: bool,
) -> impl Future<Output = StepResponse> + use<> {
    let (committer, votes) = (
        consensus.replica.committer().clone(),
        !consensus.replica.identity().is_amnesiac(),
    );
    let syncing = sync_to_disk.then(|| Box::pin(try_sync_commit_to_disk(consensus, ticket)));
    async move {
        let is_stored = match syncing {
            Some(syncing) => syncing.await,
            None => committer.wait(ticket).await.is_ok(),
        };
        done_or_declined(is_stored && votes)
    }
}

/// Waits for the commit of `ticket`, and syncs it now instead of within the next second. Does not sync under `appendfsync no`.
/// Returns false on failure. See rule 23 (power cuts).
pub(crate) fn try_sync_commit_to_disk(
    consensus: &Consensus,
    ticket: CommitTicket,
) -> impl Future<Output = bool> + use<> {
    let committer = consensus.replica.committer().clone();
    let syncs = committer.policy() != SyncPolicy::No;
    if syncs {
        // The sync has a task of its own: a caller that has enough other answers stops polling, and would hold up all later syncs.
        let (committer, env, syncing) = (
            committer.clone(),
            consensus.core.env.clone(),
            consensus.disk_sync_turn.clone(),
        );
        consensus.core.env.spawn(Box::pin(async move {
            let is_committed = committer.wait(ticket).await.is_ok();
            let _one_at_a_time = syncing.lock().await;
            if is_committed && committer.synced() < ticket {
                // The committer reports a failure to its waiters.
                blocking(&*env, move || committer.sync().is_ok()).await;
            }
        }));
    }
    async move {
        if syncs {
            committer.wait_synced(ticket).await.is_ok()
        } else {
            committer.wait(ticket).await.is_ok()
        }
    }
}

/// Returns whether `response` says that this coordinator was deposed. If so, records the later terms that the response reports.
pub(crate) fn check_deposed_and_record_terms(
    consensus: &Consensus,
    response: &StepResponse,
) -> bool {
    let StepResponse::Deposed { terms } = response else {
        return false;
    };
    metrics::DEPOSALS.increment();
    // Ignore a failure to store the terms, since a peer will report them again.
    let _ = consensus.replica.terms().grant_terms(terms);
    true
}

/// Gives `intents` a form that `peer` reads, and replaces their large data with references (loans), by which it fetches that
/// separately.
pub(crate) fn prepare_intents_for(
    consensus: &Consensus,
    peer: NodeId,
    intents: &mut [Intent],
) -> Result<(), Fault> {
    if !consensus.core.view.load().supports(peer, EDIT_LISTS) {
        for intent in &mut *intents {
            intent_payload::replace_lists_with_deltas(intent)?;
        }
    }
    // The peer fetches the intents in turn, and a loan outlasts its idle time only while its region makes progress.
    let shared_region = intents.first().map(|it| it.id.region);
    let pieces = intents.iter_mut().flat_map(|it| &mut it.pieces);
    consensus
        .transfers
        .offer_large_values_for_fetch(peer, shared_region, pieces)
}

/// Fetches from `peer` the large values and encoded deltas that `intents` hold only by reference. Returns whether all were
/// received.
pub(crate) async fn try_fetch_large_intent_data(
    consensus: &Consensus,
    peer: NodeId,
    intents: &mut [Intent],
) -> bool {
    for intent in intents {
        let known = consensus.replica.intents().get(&intent.id);
        let known = known.as_ref().map(|it| &it.pieces[..]);
        if consensus
            .transfers
            .fetch_intent_values((peer, intent.id.region), &mut intent.pieces, known)
            .await
            .is_err()
        {
            return false;
        }
    }
    true
}

/// Like [`decode_intent_parts`], for those who merge the parts.
pub(crate) async fn decode_intent_deltas(
    consensus: &Consensus,
    intent: &Intent,
) -> Result<Vec<Delta>, Fault> {
    let parts = decode_intent_parts(consensus, intent).await?.into_iter();
    parts.map(DecodedPart::into_delta).collect()
}

/// Decodes an intent's parts, on a blocking thread if the intent is large.
pub async fn decode_intent_parts(
    consensus: &Consensus,
    intent: &Intent,
) -> Result<Vec<DecodedPart>, Fault> {
    if !intent.is_large() {
        return decode_parts(intent);
    }
    let (_in_progress, intent) = (
        consensus.core.progress.begin(intent.id.region),
        intent.clone(),
    );
    blocking(&*consensus.core.env, move || decode_parts(&intent))
        .await
        .unwrap_or(Err(Fault::Stopped))
}

pub(crate) async fn relay_request(
    consensus: &Consensus,
    (from, to): (NodeId, NodeId),
    request: bytes::Bytes,
) -> Option<StepResponse> {
    let mut request = StepRequest::from_bytes(request).ok()?;
    // Refuse to relay `Gather`. Large intents in its response must be fetched separately from the responder, which only this
    // relaying node could do, not the original sender.
    let may_pass = !matches!(
        request,
        StepRequest::Relay { .. } | StepRequest::Gather { .. }
    ) && consensus.core.view.load().is_live(to)
        && request
            .intents_mut()
            .iter()
            .all(|it| has_valid_regions(&consensus.core, it));
    if !may_pass || !try_fetch_large_intent_data(consensus, from, request.intents_mut()).await {
        return None;
    }
    Some(send_step_request(consensus, to, request).await)
}

/// Returns whether all regions of a peer's intent exist here.
pub(crate) fn has_valid_regions(core: &Replicator, intent: &Intent) -> bool {
    let mut parts = intent.parts().chain(&intent.elsewhere);
    parts.all(|part| core.replica.is_valid_region(part.region))
}

pub(crate) fn done_or_declined(is_done: bool) -> StepResponse {
    if is_done {
        StepResponse::Done
    } else {
        StepResponse::Declined
    }
}

pub(crate) fn ready_response(response: StepResponse) -> StepResponseFuture {
    ready(response).boxed()
}
