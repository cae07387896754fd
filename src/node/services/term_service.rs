//! Handles [`TermRequest`]: grants terms, and reports the writes that were made under earlier terms.

use std::sync::Arc;

use futures_util::future::FutureExt;

use super::stored;
use crate::base::id::{NodeId, Partition, Term};
use crate::node::Node;
use crate::peer::response::{now, refused};
use crate::peer::{PeerRefusal, PendingResponse, Response, TermRequest};

pub(super) fn answer(node: &Arc<Node>, from: NodeId, request: TermRequest) -> PendingResponse {
    match request {
        TermRequest::Claim(claims) => grant(node, &claims),
        TermRequest::PreVote(partitions) => now(Response::Terms(
            node.coordinator.terms().support(from, &partitions),
        )),
        TermRequest::Written { .. } => now(Response::Refused(PeerRefusal::TermsForgotten)),
        TermRequest::Writing(partitions) => now(Response::Terms(
            node.coordinator.terms().with_slow_writes(&partitions),
        )),
    }
}

/// Grants the claimed terms unless later ones are known, and responds once conflicting read leases have expired. A node that may
/// have lost grants or acknowledged writes responds as non-voting.
fn grant(node: &Node, claims: &[(Partition, Term)]) -> PendingResponse {
    match node.replica().terms().grant(claims) {
        Ok((_, ticket)) if node.replica().identity().is_amnesiac() => {
            stored(node, ticket, Response::NonVoting)
        }
        Ok((terms, ticket)) => {
            let leases = node.coordinator.given_leases().clone();
            let mut forbidden = terms.clone();
            forbidden.retain(|(partition, term)| leases.forbids(*partition, *term));
            let granted = stored(node, ticket, Response::Terms(terms));
            if forbidden.is_empty() {
                return granted;
            }
            async move {
                leases.outlast(&forbidden).await;
                granted.await
            }
            .boxed()
        }
        Err(fault) => now(refused(fault)),
    }
}
