//! Incoming requests that cannot run at once, because they must be fetched in parts or a long-running command holds their keys.
//! They wait in their region's queue in a separate task, so that the link keeps serving requests for other keys.

use std::sync::Arc;

use futures_util::future::FutureExt;
use tokio::task::yield_now;

use super::Router;
use crate::CommandResult;
use crate::shared::large::TransferError;
use crate::shared::large::lines::QueuePosition;
use redynamo_base::id::{NodeId, Region};
use redynamo_base::memory::HEADROOM;
use redynamo_causality::text::Loan;
use redynamo_commands::CommandError;
use redynamo_model::{Delta, Fault, KeySet};
use redynamo_peer::env::blocking;
use redynamo_peer::response::{failure_response, refuse};
use redynamo_peer::{CommandRequest, PeerRefusal, PendingResponse, Request, Response};

/// A delta with this many rows counts as long-running, since applying it takes a millisecond or more.
const LONG_DELTA_ROWS: usize = 512;

/// Handles a peer's requests once their data has been fetched and earlier requests are done. The node implements it.
pub trait RequestHandler: Send + Sync + 'static {
    fn router(&self) -> &Arc<Router>;

    /// Passes a request to its service.
    fn dispatch(self: &Arc<Self>, from: NodeId, request: Request) -> PendingResponse;

    /// Applies the delta of a request, and returns its acknowledgement.
    fn apply_delta_and_ack(
        self: &Arc<Self>,
        from: NodeId,
        request: &Request,
    ) -> Result<PendingResponse, Fault>;
}

/// Dispatches a peer's request, queueing it first if it is long or its keys are busy.
pub fn answer_peer_request(
    handler: &Arc<impl RequestHandler>,
    from: NodeId,
    request: Request,
) -> PendingResponse {
    let router = handler.router();
    let transfers = &router.transfers;
    let lines = &transfers.change_queues();
    let keys = || request.keys().unwrap_or_else(KeySet::all);
    let waits = |region: &Region| {
        request.delta().is_some_and(has_many_rows) || transfers.are_keys_busy(*region, &keys)
    };
    let Some(region) = request.region().filter(waits) else {
        return handler.dispatch(from, request);
    };
    if lines.is_full() {
        return refuse(PeerRefusal::TooManyRequests);
    }
    let place = lines.enqueue_for_region(region, &request.keys().unwrap_or_default());
    answer_in_order(handler.clone(), from, request, region, place).boxed()
}

/// Fetches a large request, and answers it.
pub fn fetch_large_request_and_answer(
    handler: &Arc<impl RequestHandler>,
    from: NodeId,
    loan: Loan,
    region: Region,
    keys: Option<KeySet>,
) -> PendingResponse {
    let router = handler.router();
    if !router.replica.is_valid_region(region) {
        return refuse(PeerRefusal::NoSuchRegion(region));
    }
    let lines = &router.transfers.change_queues();
    let place = keys.map(|keys| lines.enqueue_for_region(region, &keys));
    let (handler, is_delta) = (handler.clone(), place.is_some());
    let came_ms = router.env.uptime_ms();
    router.replica.committer().add_bulk_bytes(loan.len);
    let answer = async move {
        let router = handler.router();
        let transfers = &router.transfers;
        let (encoded, asked_ms) = match transfers.fetch_message(from, loan, !is_delta).await {
            Ok(fetched) => fetched,
            // Fail the forwarded command with an error for its client. If the request were merely refused, the sender would try
            // another node, which would forward it here again.
            Err(TransferError::Fault(fault)) if !is_delta => {
                let finished = CommandResult::from(CommandError::from(fault));
                return finished.into_response();
            }
            Err(error) => return failure_response(error),
        };
        let in_progress = router.progress.begin(region);
        let read = blocking(&*router.env, || Request::read(encoded)).await;
        match (read, place) {
            (Some(Ok(request)), Some(place)) if request.region() == Some(region) => {
                drop(in_progress);
                answer_in_order(handler, from, request, region, place).await
            }
            (Some(Ok(mut request @ Request::Command(CommandRequest::Execute { .. }))), None) => {
                // Extend the command's deadline by the time spent fetching it, because the forwarding node restarts its own
                // timeout whenever a chunk is fetched.
                if let Request::Command(CommandRequest::Execute {
                    until_ms: Some(until_ms),
                    hops: 1,
                    ..
                }) = &mut request
                {
                    *until_ms = until_ms.saturating_add(asked_ms.saturating_sub(came_ms));
                }
                let answer = handler.dispatch(from, request);
                drop(in_progress);
                answer.await
            }
            _ => Response::Refused(PeerRefusal::BadLoan),
        }
    };
    if !is_delta || !HEADROOM.is_limited() {
        return answer.boxed();
    }
    let router = router.clone();
    async move {
        let _waiting = router.progress.begin(region);
        let turnstile = &router.transfers.incoming_memory_limiter();
        turnstile.pass_bytes(loan.len, answer).await
    }
    .boxed()
}

async fn answer_in_order(
    handler: Arc<impl RequestHandler>,
    from: NodeId,
    request: Request,
    region: Region,
    mut queue_position: QueuePosition,
) -> Response {
    // The task that reads the peer's connection polls this future once before spawning it. Yield, so that the work below does not
    // delay that task.
    yield_now().await;
    queue_position.wait_for_turn().await;
    let router = handler.router();
    let keys = || request.keys().unwrap_or_else(KeySet::all);
    router.transfers.await_keys_released(region, keys).await;
    // Keep reporting progress to peers, so that they extend their timeouts, until a large delta's memory is freed. Freeing is
    // slow, and happens after the region is unlocked.
    let in_progress = request
        .delta()
        .is_some_and(has_many_rows)
        .then(|| router.progress.begin(region));
    let answer = handler.dispatch(from, request);
    drop((queue_position, in_progress, handler));
    answer.await
}

pub(super) fn has_many_rows(delta: &Delta) -> bool {
    delta.rows.len() >= LONG_DELTA_ROWS
}
