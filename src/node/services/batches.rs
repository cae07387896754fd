//! Receives batches of a coordinator's stream of changes (`replication/shared/change_stream.rs`). Each batch is applied region by
//! region, committed together and acknowledged in one response.
//!
//! A change that has to wait continues in its own task, and the sender requests its result separately. It is not resent, because
//! applying it twice would report a false conflict with later changes.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::{FutureExt, Shared};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::delta_service::{acknowledge, prepare_delta_ack};
use super::respond_after_commit;
use crate::Node;
use redynamo_base::id::NodeId;
use redynamo_base::invariant::check;
use redynamo_base::metrics;
use redynamo_base::sort::IndirectSort;
use redynamo_peer::response::refuse;
use redynamo_peer::{
    AckException, Acknowledgement, ChangeBatch, DeltaRequest, PeerRefusal, PendingResponse,
    Request, Response,
};
use redynamo_replication::routing::inbound_deltas;
use redynamo_storage::CommitTicket;

/// The number of deltas whose rows are prefetched together.
const DELTAS_PER_PREFETCH: usize = 16;

/// A change with its index in the batch.
type IndexedChange<'a> = (u32, &'a Request);

#[derive(Default)]
struct BatchOutcome {
    exceptions: Vec<(u32, AckException)>,
    /// The commit that must complete before the batch is acknowledged to its sender.
    ticket: CommitTicket,
}

/// The responses to batched changes that could not complete with their batch, kept until their senders can request them.
#[derive(Default, Clone)]
pub(crate) struct DelayedAnswers(Arc<Mutex<BTreeMap<u64, Shared<PendingResponse>>>>);

/// Applies a batch of deltas from a coordinator, and acknowledges it once it is stored.
pub(super) fn receive_batch(
    node: &Arc<Node>,
    from: NodeId,
    batch: &ChangeBatch,
) -> PendingResponse {
    let (began, now_ms) = (Instant::now(), node.env.now_ms());
    let changes: Vec<Request> = batch.changes().collect();
    for some in changes.chunks(DELTAS_PER_PREFETCH) {
        let deltas = some.iter().filter_map(Request::delta);
        node.replica().reader().prefetch_deltas(deltas);
    }
    // Group the changes by partition with a stable sort. The regions of a partition share one term, so reordering their changes
    // could apply a later term before an earlier one.
    let mut sorted: Vec<IndexedChange> = (0..).zip(&changes).collect();
    sorted.sort_indirect_by_key(|(_, change)| change.region().map(|region| region.partition));
    let mut outcome = BatchOutcome::default();
    for run in sorted.chunk_by(|a, b| a.1.region() == b.1.region()) {
        apply_region_changes(node, from, run, now_ms, &mut outcome);
    }
    let mut exceptions = outcome.exceptions;
    exceptions.sort_unstable_by_key(|(number, _)| *number);
    let count = changes.len() as u32;
    // The positions in `exceptions` must be sorted and in range. The sender binary-searches them, and treats every change that it
    // does not find as stored.
    check!(
        exceptions
            .iter()
            .map(|(number, _)| *number)
            .chain([count])
            .is_sorted_by(|a, b| a < b),
        "the acknowledgement of a batch of {count} changes lists positions out of order or out of range: {exceptions:?}"
    );
    let acknowledgement = Acknowledgement { count, exceptions };
    let stored = respond_after_commit(node, outcome.ticket, Response::UpTo(acknowledgement));
    let note = move |_: &Response| {
        let took = began.elapsed();
        (0..count).for_each(|_| metrics::REPLICA_DURATION.note(0, took));
    };
    stored.inspect(note).boxed()
}

/// Applies a batch's changes to one region, in order. A change that cannot be applied at once is handled as a separate request,
/// and recorded in `outcome` as delayed.
fn apply_region_changes(
    node: &Arc<Node>,
    from: NodeId,
    mut changes: &[IndexedChange],
    now_ms: u64,
    outcome: &mut BatchOutcome,
) {
    loop {
        let ready = changes
            .iter()
            .take_while(|it| can_apply_without_waiting(node, it.1));
        let (ready, rest) = changes.split_at(ready.count());
        apply_under_one_lock(node, from, ready, now_ms, outcome);
        let Some(((number, waits), rest)) = rest.split_first() else {
            return;
        };
        let delayed = defer_response(node, node.answer_peer_request(from, Request::clone(waits)));
        outcome.exceptions.push((*number, delayed));
        changes = rest;
    }
}

/// Applies changes of one region under one lock.
fn apply_under_one_lock(
    node: &Arc<Node>,
    from: NodeId,
    changes: &[IndexedChange],
    now_ms: u64,
    outcome: &mut BatchOutcome,
) {
    let Some(region) = changes.first().and_then(|(_, first)| first.region()) else {
        return;
    };
    let deltas = changes.iter().filter_map(|(_, change)| match change {
        Request::Delta(DeltaRequest::Apply {
            delta, conditional, ..
        }) => Some((delta, *conditional)),
        _ => None,
    });
    let applied = node.replica().apply_deltas(region, deltas, now_ms);
    for ((number, change), applied) in changes.iter().zip(applied) {
        let exception = match applied.and_then(|applied| prepare_delta_ack(node, change, applied)) {
            Ok(applied) if applied.can_acknowledge_on_commit() => {
                outcome.ticket = applied.ticket.max(outcome.ticket);
                AckException::from_response(&applied.response)
            }
            Ok(applied) => Some(defer_response(node, acknowledge(node, from, applied))),
            Err(_) => Some(AckException::Refused),
        };
        outcome.exceptions.extend(exception.map(|it| (*number, it)));
    }
}

pub(super) fn can_apply_without_waiting(node: &Node, change: &Request) -> bool {
    let Request::Delta(DeltaRequest::Apply { delta, .. }) = change else {
        return false;
    };
    let (region, executor) = (delta.region, &node.executor);
    let scripts = executor.scripts().running();

    node.replica().is_valid_region(region)
        && inbound_deltas::can_apply_immediately(executor.transfers(), delta)
        && scripts.slow_script_holding(region).is_none()
}

fn defer_response(node: &Node, answer: PendingResponse) -> AckException {
    let (number, answer) = (node.env.random(), answer.shared());
    let (all, kept) = (node.delayed.clone(), node.options.peer_timeout);
    all.0.lock().insert(number, answer.clone());
    node.env.spawn(Box::pin(async move {
        answer.await;
        sleep(kept).await;
        all.0.lock().remove(&number);
    }));
    AckException::Delayed(number)
}

/// Returns the result of the delayed change `response_id`. A change that has to wait is not acknowledged with the rest of its
/// batch, so its sender requests the result separately.
pub(super) fn look_up_deferred_response(node: &Node, response_id: u64) -> PendingResponse {
    match node.delayed.0.lock().get(&response_id) {
        Some(answer) => answer.clone().boxed(),
        None => refuse(PeerRefusal::AnswerForgotten),
    }
}
