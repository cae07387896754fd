//! Handles [`SyncRequest`]: compares this replica with a peer's.

use std::sync::Arc;

use futures_util::future::FutureExt;

use super::{respond_after_blocking_work, rows};
use crate::Node;
use redynamo_base::id::{NodeId, Region};
use redynamo_peer::response::{failure_response, refuse, respond_now};
use redynamo_peer::{PeerRefusal, PendingResponse, Response, SyncRequest};
use redynamo_replica::{RangeHashes, Replica};
use redynamo_replication::shared::throttle::{WorkPriority, read_cost_bytes};

pub(super) fn answer_sync_request(
    node: &Arc<Node>,
    from: NodeId,
    request: SyncRequest,
) -> PendingResponse {
    let anti_entropy = || node.replica().anti_entropy();
    match request {
        SyncRequest::Row { region, .. }
        | SyncRequest::Snapshot(region)
        | SyncRequest::Compare { region, .. }
        | SyncRequest::DeletedCounters { region, .. }
        | SyncRequest::Held { region, .. }
            if !node.replica().is_valid_region(region) =>
        {
            refuse(PeerRefusal::NoSuchRegion(region))
        }
        SyncRequest::Row { region, row, dots } => {
            rows::answer_quorum_read(node, from, region, &row, &dots)
        }
        SyncRequest::Rows(questions) => rows::answer_quorum_read_batch(node, &questions),
        SyncRequest::Roots(partitions) => {
            let digests = |at| anti_entropy().region_digests(node.options.databases, at);
            let all = partitions.into_iter().flat_map(digests);
            respond_now(Response::Roots {
                regions: all.collect(),
                votes: node.health().votes,
            })
        }
        SyncRequest::Snapshot(region) => answer_snapshot(node, region),
        SyncRequest::Leaves { region, branches } => {
            let hashes = |branch: u8| anti_entropy().leaf_hashes(region, branch.into());
            let leaves = branches.into_iter().flat_map(hashes);
            respond_now(Response::Leaves(leaves.collect()))
        }
        SyncRequest::Compare {
            region,
            key_ranges,
            catch_up,
        } => {
            let work = WorkPriority::from_catch_up_flag(catch_up);
            answer_compare_ranges(node, (from, region), key_ranges, work)
        }
        SyncRequest::Held {
            region,
            leaves,
            from,
            due,
        } => {
            let replica = node.replica().clone();
            respond_after_blocking_work(node, move || {
                replica
                    .anti_entropy()
                    .list_versions_with_dots(region, &leaves, &from, &due)
                    .map(Response::Held)
            })
        }
        SyncRequest::Incarnation(region) => {
            respond_now(Response::Number(anti_entropy().region_incarnation(region)))
        }
        SyncRequest::DeletedCounters { region, counters } => {
            let node = node.clone();
            async move {
                let collector = node.executor.tombstone_collector();
                let answers = collector.check_counters_are_gone(region, counters).await;
                answers.map_or_else(failure_response, Response::Agreed)
            }
            .boxed()
        }
        SyncRequest::LostCopies => {
            let are_lost = node.replica().identity().knows_of_lost_copies();
            respond_now(Response::Number(are_lost.into()))
        }
        SyncRequest::Pull(region) => node
            .handoff
            .clone()
            .pull_offered_region(from, region)
            .boxed(),
    }
}

fn answer_snapshot(node: &Node, region: Region) -> PendingResponse {
    let committer = node.replica().committer().clone();
    match node.replica().anti_entropy().snapshot(region) {
        Ok((snapshot, ticket)) => async move {
            // Respond only after all writes in the snapshot's clock are committed. The sync reads rows from the store, and the
            // peer would treat a version that is in the clock but not in the rows as deleted.
            let stored = committer.wait(ticket).await;
            stored.map_or_else(failure_response, |()| Response::Snapshot(snapshot))
        }
        .boxed(),
        Err(fault) => respond_now(failure_response(fault)),
    }
}

/// Compares local key ranges with those in a peer's anti-entropy request. The work counts against this node's background
/// throttle.
fn answer_compare_ranges(
    node: &Arc<Node>,
    (from, region): (NodeId, Region),
    key_ranges: Vec<RangeHashes>,
    priority: WorkPriority,
) -> PendingResponse {
    let node = node.clone();
    async move {
        let throttle = node.executor.background_throttle();
        let row_counts = Vec::from_iter(key_ranges.iter().map(RangeHashes::row_count));
        let permit = throttle.acquire_permit(priority).await;
        let page = throttle.max_bytes_per_message(priority);
        let compare =
            move |it: &Replica| it.anti_entropy().compare_ranges(region, &key_ranges, page);
        match node.run_blocking_on_replica(compare).await {
            Some(Ok(found)) => {
                let (rows, bytes) = found.row_and_byte_counts();
                let read = read_cost_bytes(found.rows_compared(&row_counts));
                let bytes = bytes + read;
                permit.record_and_release(rows, bytes);
                // Throttle the response, but limit the delay so that the peer's request does not time out.
                throttle
                    .acquire_rows_within(priority, rows, bytes, node.options.peer_timeout)
                    .await;
                node.executor
                    .step_engine()
                    .consensus()
                    .sync_disk_before_repair()
                    .await;
                let transfers = node.executor.transfers();
                transfers.replace_large_data_with_handles(
                    from,
                    Some(region),
                    Response::Compared(found),
                )
            }
            Some(Err(fault)) => failure_response(fault),
            None => Response::Refused(PeerRefusal::Stopping),
        }
    }
    .boxed()
}
