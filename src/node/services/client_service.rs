//! Handles [`ClientRequest`]: channels, cached keys, scripts and users.

use std::sync::Arc;

use futures_util::future::FutureExt;

use super::respond_after_commit;
use crate::Node;
use redynamo_base::id::NodeId;
use redynamo_commands::acl::UserRecord;
use redynamo_peer::response::{refuse, respond_now};
use redynamo_peer::{ClientRequest, PeerRefusal, PendingResponse, Response};

pub(super) fn answer_client_request(
    node: &Arc<Node>,
    from: NodeId,
    request: ClientRequest,
) -> PendingResponse {
    let (publisher, tracking) = (node.executor.publisher(), node.executor.tracking());
    match request {
        ClientRequest::Publish(news) => {
            respond_now(Response::Number(publisher.deliver(&news) as u64))
        }
        ClientRequest::Messages(position, batch) => respond_now(Response::Number(
            publisher.receive_peer_batch(from, position, batch),
        )),
        ClientRequest::Listening(asked) => {
            respond_now(publisher.query_local_subscriptions(&asked).into())
        }
        ClientRequest::KeyLog(from) => tracking.clone().answer_changed_keys_poll(from).boxed(),
        ClientRequest::Scripts(notice) => {
            let finished = node.executor.script_catalog().handle_notice(&notice);
            respond_now(finished.into_response())
        }
        ClientRequest::Users { records, digest } => exchange_acl_users(node, &records, digest),
    }
}

/// Merges a peer's ACL users. The response includes all local users if their digest still differs from `peer_digest`.
fn exchange_acl_users(
    node: &Arc<Node>,
    records: &[UserRecord],
    peer_digest: Option<u128>,
) -> PendingResponse {
    let Some(access) = node.executor.access_control() else {
        return refuse(PeerRefusal::NoUsers);
    };
    let ticket = access.merge_peer_users(records);
    let digest = access.all_users().digest();
    let differs = peer_digest.is_some_and(|peer_digest| peer_digest != digest);
    let records = if differs {
        access.all_users().records()
    } else {
        Vec::new()
    };
    let response = Response::Users { records, digest };
    match ticket {
        Ok(Some(ticket)) => respond_after_commit(node, ticket, response),
        // Respond normally even if storing failed: the merged ACL users are already in effect in memory.
        _ => respond_now(response),
    }
}
