//! Handles [`TermRequest`]: grants terms, and reports the writes that were made under earlier terms.

use std::sync::Arc;

use futures_util::future::FutureExt;

use super::respond_after_commit;
use crate::Node;
use redynamo_base::id::{NodeId, Partition, Term};
use redynamo_peer::response::{failure_response, respond_now};
use redynamo_peer::{PendingResponse, Response, TermRequest};

pub(super) fn answer_term_request(
    node: &Arc<Node>,
    from: NodeId,
    request: TermRequest,
) -> PendingResponse {
    match request {
        TermRequest::Claim(claims) => grant_terms(node, &claims),
        TermRequest::PreVote(partitions) => respond_now(Response::Terms(
            node.terms().answer_pre_vote(from, &partitions),
        )),
        TermRequest::Writing(partitions) => respond_now(Response::Terms(
            node.terms().partitions_with_large_writes(&partitions),
        )),
    }
}

/// Grants the claimed terms unless later ones are known, and responds once conflicting read leases have expired. A node that may
/// have lost grants or acknowledged writes responds as non-voting.
fn grant_terms(node: &Node, claims: &[(Partition, Term)]) -> PendingResponse {
    match node.replica().terms().grant_terms(claims) {
        Ok((_, ticket)) if node.replica().identity().is_amnesiac() => {
            respond_after_commit(node, ticket, Response::NonVoting)
        }
        Ok((terms, ticket)) => {
            let leases = node.executor.given_leases().clone();
            let mut forbidden = terms.clone();
            forbidden.retain(|(partition, term)| leases.has_lease_blocking_term(*partition, *term));
            let granted = respond_after_commit(node, ticket, Response::Terms(terms));
            if forbidden.is_empty() {
                return granted;
            }
            async move {
                leases.await_end_of_earlier_leases(&forbidden).await;
                granted.await
            }
            .boxed()
        }
        Err(fault) => respond_now(failure_response(fault)),
    }
}
