//! The intents that this node stores as an owner. It applies them when their coordinator reports the outcome, and requests the
//! outcome of those that remain unresolved. See rule 17 (intents).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::future::{FutureExt, join_all};
use parking_lot::Mutex;
use tokio::time::{Duration, Instant, timeout};

use super::batches::can_apply_without_waiting;
use super::delta_service::{acknowledge, apply_delta};
use crate::Node;
use redynamo_base::id::NodeId;
use redynamo_base::memory::HEADROOM;
use redynamo_base::timeouts;
use redynamo_model::intent::{Intent, IntentPart};
use redynamo_model::{Delta, Fault, RowKey};
use redynamo_peer::response::{failure_response, respond_now};
use redynamo_peer::{DeltaRequest, PendingResponse, Request, Response, StepRequest, StepResponse};
use redynamo_replica::intent_payload::DecodedPart;
use redynamo_replication::step::consensus::{apply, calls, verdict};
use redynamo_replication::step::requests;
use redynamo_replication::step::two_phase::sloppy;

/// The intervals between checks for unresolved intents. The first applies while a recent intent keeps keys locked on this node,
/// and the second otherwise.
const LOCKED_CHECK_INTERVAL: Duration = Duration::from_millis(20);
const IDLE_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The intents that a task is currently resolving.
#[derive(Default)]
pub(crate) struct ResolvingIntents(Mutex<BTreeSet<IntentPart>>);

/// Handles [`Request::Step`].
pub(super) fn answer_step_request(
    node: &Arc<Node>,
    from: NodeId,
    request: StepRequest,
) -> PendingResponse {
    let StepRequest::Conclude { id, committed } = request else {
        let transfers = node.executor.transfers().clone();
        let send = move |response: StepResponse| {
            transfers.replace_large_data_with_handles(
                from,
                response.region(),
                Response::Step(Box::new(response)),
            )
        };
        return requests::handle_request(node.executor.step_engine(), from, request)
            .map(send)
            .boxed();
    };
    let done = || Response::Step(Box::new(StepResponse::Done));
    let Some(waiting) = node
        .executor
        .step_engine()
        .consensus()
        .wait_for_delayed_intents(from)
    else {
        spawn_finish_intent(node, from, id, committed);
        return respond_now(done());
    };
    let node = node.clone();
    Box::pin(async move {
        let _turn = waiting.await;
        spawn_finish_intent(&node, from, id, committed);
        done()
    })
}

fn spawn_finish_intent(node: &Arc<Node>, from: NodeId, id: IntentPart, committed: bool) {
    let Some(intent) = node.replica().intents().get(&id) else {
        return;
    };
    // Poll the future once before spawning it, so that a small intent is applied, or queued in its lanes, before the peer's next
    // request is handled.
    let mut concluding = finish_intent(node.clone(), Some(from), intent, committed).boxed();
    if (&mut concluding).now_or_never().is_none() {
        node.env.spawn(concluding);
    }
}

/// Periodically determines whether stored intents have committed or aborted, if their coordinator has not reported that.
pub(crate) async fn resolve_intents_loop(node: Arc<Node>) {
    let mut since = BTreeMap::<IntentPart, Instant>::new();
    let asking = Arc::new(ResolvingIntents::default());
    while !node.is_stopping() {
        let (consensus, now) = (node.executor.step_engine().consensus(), Instant::now());
        let (before, mut pause) = (std::mem::take(&mut since), IDLE_CHECK_INTERVAL);
        for intent in node.replica().intents().all() {
            let first_seen = *since
                .entry(intent.id)
                .or_insert(*before.get(&intent.id).unwrap_or(&now));
            let is_awaited = consensus.awaits_outcome_of(&intent);
            if is_awaited && now < first_seen + node.options.failure_timeout {
                pause = LOCKED_CHECK_INTERVAL;
            }
            let is_due = is_awaited
                || now >= first_seen + timeouts::node::intent_outcome(node.options.peer_timeout);
            if is_due && !node.liveness.is_discovering_peers() && asking.0.lock().insert(intent.id)
            {
                let (this, asking, id) = (node.clone(), asking.clone(), intent.id);
                node.spawn(
                    resolve_intent(this, intent).map(move |()| _ = asking.0.lock().remove(&id)),
                );
            }
        }
        let _ = timeout(pause, consensus.await_takeover_found_intents()).await;
    }
}

async fn resolve_intent(node: Arc<Node>, intent: Arc<Intent>) {
    let consensus = node.executor.step_engine().consensus();
    if consensus.is_proposing(&intent) {
        return;
    }
    let Some(committed) =
        verdict::query_commit_decision(consensus, &intent.parts_needing_majority()).await
    else {
        return sloppy::unlock_keys_if_majority_lost(consensus, &intent);
    };
    if committed {
        consensus.republish_pubsub_if_deposed(&intent);
    }
    finish_intent(node.clone(), None, intent, committed).await;
}

/// Applies an intent if `committed`, then removes it. `reporter` is the coordinator that sent the outcome, if one did.
async fn finish_intent(
    node: Arc<Node>,
    reporter: Option<NodeId>,
    intent: Arc<Intent>,
    committed: bool,
) {
    if !node.concluding.0.lock().insert(intent.id) {
        return;
    }
    let executor = &node.executor;
    let applying = async {
        match calls::decode_intent_parts(executor.step_engine().consensus(), &intent).await {
            Ok(parts) => {
                let apply = |share| apply_intent_parts(node.clone(), reporter, share);
                node.lanes.apply(parts, apply).await
            }
            Err(_) => false,
        }
    };
    let is_done = match intent.pieces.last() {
        _ if !committed => true,
        _ if !intent.id.needs_majority() => {
            Box::pin(sloppy::try_redeliver_committed_intent(
                executor.step_engine().consensus(),
                &intent,
            ))
            .await
        }
        Some(body) if body.as_large().is_some() && HEADROOM.is_limited() => {
            let turnstile = executor.transfers().incoming_memory_limiter();
            Box::pin(turnstile.pass_bytes(body.len(), applying)).await
        }
        _ => applying.await,
    };
    // An intent that could not be applied is kept and retried later.
    if is_done {
        let _ = apply::remove_intent(executor.step_engine().consensus(), &intent, committed);
    } else {
        // No retry mends damage, and peers remove their copies of a committed intent. Only a refill brings its writes.
        for blob in node.replica().large_values().damaged_intent_blobs(&intent) {
            node.replica().known_damage().extend_to_store(&blob);
        }
    }
    node.concluding.0.lock().remove(&intent.id);
}

/// Applies the parts of a committed intent, and returns whether all succeeded. Missing rows that a delta depends on are fetched
/// from `reporter`, or else from the coordinator of that delta's region: the intent's regions may no longer share their owners.
async fn apply_intent_parts(
    node: Arc<Node>,
    reporter: Option<NodeId>,
    parts: Vec<DecodedPart>,
) -> bool {
    let node = &node;
    let rows = parts
        .iter()
        .flat_map(DecodedPart::rows_to_read)
        .flat_map(|row| {
            RowKey::head_of(row)
                .filter(|head| head != row)
                .into_iter()
                .chain([row.clone()])
        });
    if let Some(rows) = node.executor.disk_reads().slow_rows(rows) {
        node.executor.disk_reads().read_ahead(rows).await;
    }
    let (now_ms, mut later) = (node.env.now_ms(), Vec::new());
    for some in parts.chunks(16) {
        let first_rows =
            (some.iter()).filter_map(|it| Some((it.region().db, it.rows_to_read().next()?)));
        node.replica().reader().prefetch_rows(first_rows);
    }
    for part in parts {
        let region = part.region();
        let mut delta = match apply_lists_or_return_delta(node, part, now_ms) {
            Ok(Some(delta)) => delta,
            Ok(None) => continue,
            Err(fault) => {
                later.push((region, respond_now(failure_response(fault))));
                continue;
            }
        };
        let coordinator = || node.executor.view().load().coordinator(region.partition);
        let source = reporter.or_else(coordinator).unwrap_or(node.me);
        apply::drop_patches_with_stale_base(node.replica(), &mut delta);
        let request = Request::Delta(DeltaRequest::Apply {
            delta,
            term: None,
            conditional: false,
        });
        if !can_apply_without_waiting(node, &request) {
            later.push((region, node.answer_peer_request(source, request)));
            continue;
        }
        match apply_delta(node, &request, now_ms) {
            Ok(applied) if applied.can_acknowledge_on_commit() => {}
            Ok(applied) => later.push((region, acknowledge(node, source, applied))),
            Err(fault) => later.push((region, respond_now(failure_response(fault)))),
        }
    }
    let (regions, later): (Vec<_>, Vec<_>) = later.into_iter().unzip();
    let mut responses = join_all(later).await.into_iter().zip(regions);
    // A former owner may have dropped the base of a patch with the region, and nothing would bring it back. The present owners
    // have copied the intent or its writes: see rule 18 (fences).
    let is_given_up = |region| !node.executor.view().load().is_joint_owner(region);
    responses.all(|(it, region)| {
        matches!(it, Response::Done | Response::NonVoting) || is_given_up(region)
    })
}

/// Stores a part's edit lists as they are if that is possible at once. Otherwise returns the delta to merge.
fn apply_lists_or_return_delta(
    node: &Node,
    mut part: DecodedPart,
    now_ms: u64,
) -> Result<Option<Delta>, Fault> {
    let (region, executor) = (part.region(), &node.executor);
    if let DecodedPart::Lists(lists) = &mut part
        && node.replica().is_valid_region(region)
        && !(executor.transfers()).are_keys_busy(region, &|| lists.key_set())
        && (executor.scripts().running().slow_script_holding(region)).is_none()
        && lists.try_apply(node.replica(), now_ms)?
    {
        return Ok(None);
    }
    part.into_delta().map(Some)
}
