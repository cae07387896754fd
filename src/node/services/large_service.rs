//! Handles [`LargeRequest`]: large requests that must be fetched from the sender, and progress reports.

use std::sync::Arc;

use crate::Node;
use redynamo_base::id::NodeId;
use redynamo_peer::response::respond_now;
use redynamo_peer::{LargeRequest, PendingResponse, Response};
use redynamo_replication::routing::inbound;

pub(super) fn answer_large_value_request(
    node: &Arc<Node>,
    from: NodeId,
    request: LargeRequest,
) -> PendingResponse {
    match request {
        LargeRequest::Lent { loan, region, keys } => {
            inbound::fetch_large_request_and_answer(node, from, loan, region, keys)
        }
        LargeRequest::Progress(regions) => {
            let known = regions
                .into_iter()
                .filter(|it| node.replica().is_valid_region(*it));
            node.executor
                .progress_tracker()
                .record_remote_progress(known);
            respond_now(Response::Done)
        }
    }
}
