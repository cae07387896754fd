//! Deltas from peers that have to wait for a large value.
//!
//! Most deltas are applied at once. A delta with a large value waits until the value is fetched. A delta with a patch waits for
//! the base version, which is fetched from the sender unless it is in transit. Later changes to the same rows queue behind them,
//! to avoid false conflicts. All other deltas proceed.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::FutureExt;

use super::Router;
use super::inbound::{RequestHandler, has_many_rows};
use crate::repair::sync::SyncError;
use crate::shared::large::LargeTransfers;
use redynamo_base::id::{NodeId, Region};
use redynamo_base::metrics;
use redynamo_causality::text::LargeString;
use redynamo_causality::{Dot, StringData};
use redynamo_model::{Delta, Fault, KeySet};
use redynamo_peer::response::{failure_response, refuse, respond_now};
use redynamo_peer::{PeerRefusal, PendingResponse, Request};

/// To preserve order, a delayed delta waits in a queue for each of its rows. Only its first `MAX_QUEUED_ROWS` rows, and any others
/// with large values, are queued in this way.
const MAX_QUEUED_ROWS: usize = 256;

/// Returns whether a delta can be applied at once: it is small, and no large operation holds or is queued on its rows.
pub fn can_apply_immediately(transfers: &LargeTransfers, delta: &Delta) -> bool {
    let rows = delta.rows.iter().map(|(row, _)| row);
    delta.large_values().next().is_none()
        && !has_many_rows(delta)
        && !transfers.are_keys_busy(delta.region, &|| delta.keys())
        && !transfers
            .change_queues()
            .is_any_row_queued(delta.region, rows)
}

/// Applies a delta from a peer ([`DeltaRequest::Apply`](redynamo_peer::DeltaRequest::Apply) or
/// [`DeltaRequest::Keep`](redynamo_peer::DeltaRequest::Keep)), first fetching any large values that it needs.
pub fn receive_delta(
    handler: &Arc<impl RequestHandler>,
    from: NodeId,
    mut request: Request,
) -> PendingResponse {
    let Some(delta) = request.delta() else {
        return refuse(PeerRefusal::NoDelta);
    };
    let router = handler.router();
    let (region, lines) = (delta.region, &router.transfers.change_queues());
    if !router.replica.is_valid_region(region) {
        return refuse(PeerRefusal::NoSuchRegion(region));
    }
    let is_lent = |piece: &StringData| matches!(piece.as_large(), Some(LargeString::Lent(_)));
    let has_loan = |(.., text): (_, _, &StringData)| text.data_pieces().any(is_lent);
    let rows = delta.rows.iter().take(MAX_QUEUED_ROWS).map(|(row, _)| row);
    let rows = rows.chain(delta.large_values().map(|(row, ..)| row));
    if !delta.large_values().any(has_loan) && !lines.is_any_row_queued(region, rows.clone()) {
        match handler.apply_delta_and_ack(from, &request) {
            Err(Fault::NoBase(_)) => {}
            taken => return taken.unwrap_or_else(|fault| respond_now(failure_response(fault))),
        }
    }
    if lines.is_full() {
        return refuse(PeerRefusal::TooManyChanges);
    }
    let mut place = lines.enqueue_for_rows(region, rows.cloned());
    let handler = handler.clone();
    async move {
        place.wait_for_turn().await;
        let taken = fetch_values_and_apply(&handler, from, &mut request).await;
        drop(place);
        match taken {
            Ok(answer) => answer.await,
            Err(error) => failure_response(error),
        }
    }
    .boxed()
}

/// Fetches a delta's large values, and any missing versions that its patches modify, then applies the delta. The caller must
/// first wait for the requests queued ahead of it on the same rows.
async fn fetch_values_and_apply(
    handler: &Arc<impl RequestHandler>,
    from: NodeId,
    request: &mut Request,
) -> Result<PendingResponse, SyncError> {
    let delta = request.delta_mut().ok_or(SyncError::Away)?;
    let router = handler.router();
    let region = delta.region;
    let transfers = &router.transfers;
    transfers
        .fetch_large_values((from, region), delta, false)
        .await?;
    let mut fetched: Vec<Bytes> = Vec::new();
    loop {
        let keys = || request.keys().unwrap_or_else(KeySet::all);
        transfers.await_keys_released(region, keys).await;
        let row = match handler.apply_delta_and_ack(from, request) {
            Err(Fault::NoBase(row)) if !fetched.contains(&row) => row,
            taken => return Ok(taken?),
        };
        metrics::GAPS.increment();
        let texts = request.delta().into_iter().flat_map(Delta::large_values);
        let patches = texts.filter(|(of, ..)| **of == row).map(|(_, dot, _)| dot);
        fetch_row_lacking_patch_base(router, (from, region), &row, patches.collect()).await?;
        fetched.push(row);
    }
}

/// Fetches a row from a delta's sender, because this replica lacks the base version to which the delta's patches apply. The
/// sender has either the resulting versions or ones that supersede them.
async fn fetch_row_lacking_patch_base(
    router: &Router,
    (from, region): (NodeId, Region),
    row: &Bytes,
    patch_dots: Vec<Dot>,
) -> Result<(), SyncError> {
    let env = &router.env;
    let anti_entropy = &router.anti_entropy;
    let own = router
        .replica
        .reader()
        .read_cell(region, row)?
        .dots()
        .collect();
    let mut delta = anti_entropy.fetch_row_delta(from, region, row, own).await?;
    let transfers = &router.transfers;
    transfers
        .fetch_large_values((from, region), &mut delta, false)
        .await?;
    router.replica.apply(&delta, env.now_ms(), false)?;
    let is_seen = |dot: &Dot| router.replica.has_seen_dot(region, *dot);
    if patch_dots.iter().all(is_seen) {
        return Ok(());
    }
    // Some versions that arrived as patches are still missing here. Ask the sender whether they have been superseded. Ignore any
    // newer versions in its response, since queued deltas will deliver them.
    let mut later = anti_entropy
        .fetch_row_delta(from, region, row, patch_dots)
        .await?;
    transfers.release_unfetched_values(from, &mut later);
    let Some((_, mut gone)) = later.rows.pop() else {
        return Ok(());
    };
    if !std::mem::take(&mut gone.new)
        .iter()
        .all(|it| is_seen(&it.dot))
    {
        // Unless the fetched row is past a patch, its result is the base of the next one. See rule 13 (patches).
        let cell = router.replica.reader().read_cell(region, row)?;
        let values = || cell.value_versions().map(|it| it.dot);
        let is_past =
            |patch: Dot| values().any(|it| it.actor == patch.actor && it.counter > patch.counter);
        gone.superseded.retain(|patch| is_past(*patch));
    }
    let gone = Delta::of_row(region, row.clone(), gone);
    router.replica.apply(&gone, env.now_ms(), false)?;
    Ok(())
}
