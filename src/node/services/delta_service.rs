//! Handles [`DeltaRequest`]: applies deltas, and acknowledges them once they are stored.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::FutureExt;
use tokio::time::Instant;

use super::{batches, respond_after_commit};
use crate::Node;
use redynamo_base::id::{NodeId, Partition, Region, Term};
use redynamo_model::Fault;
use redynamo_peer::{DeltaRequest, PeerRefusal, PendingResponse, Request, Response};
use redynamo_replica::Applied;
use redynamo_replication::routing::inbound_deltas;
use redynamo_storage::CommitTicket;

pub(super) fn answer_delta_request(
    node: &Arc<Node>,
    from: NodeId,
    request: DeltaRequest,
) -> PendingResponse {
    match request {
        DeltaRequest::Apply { .. } | DeltaRequest::Keep { .. } => {
            inbound_deltas::receive_delta(node, from, Request::Delta(request))
        }
        DeltaRequest::Changes(batch) => batches::receive_batch(node, from, &batch),
        DeltaRequest::Delayed(number) => batches::look_up_deferred_response(node, number),
        DeltaRequest::Has {
            region,
            dot,
            synced,
        } => {
            let executor = node.executor.clone();
            async move {
                let limit = Instant::now() + executor.peer_timeout();
                let replica = executor.replica();
                let committer = replica.committer();
                let has = replica.has_seen_dot(region, dot)
                    && committer
                        .wait(replica.last_commit_ticket(region))
                        .await
                        .is_ok()
                    && (!synced
                        || executor
                            .write_replica_counter()
                            .await_disk_sync(limit)
                            .await);
                if has {
                    Response::Done
                } else {
                    Response::Refused(PeerRefusal::DotMissing)
                }
            }
            .boxed()
        }
    }
}

/// A delta that has been applied but not yet acknowledged.
pub(super) struct UnacknowledgedDelta {
    pub(crate) response: Response,
    pub(crate) ticket: CommitTicket,
    region: Region,
    /// Rows for which this replica has missed an earlier update.
    missing: Vec<Bytes>,
    /// The delta's term, if the acknowledgement must wait for a read lease to expire.
    forbidden: Option<Term>,
}

impl UnacknowledgedDelta {
    pub(crate) fn can_acknowledge_on_commit(&self) -> bool {
        self.missing.is_empty() && self.forbidden.is_none()
    }
}

/// Applies a delta regardless of its term. A delta for an unreachable owner is also stored as a hint.
pub(super) fn apply_delta(
    node: &Node,
    request: &Request,
    now_ms: u64,
) -> Result<UnacknowledgedDelta, Fault> {
    let replica = node.replica();
    let applied = match request {
        Request::Delta(DeltaRequest::Apply {
            delta, conditional, ..
        }) => replica.apply(delta, now_ms, *conditional),
        Request::Delta(DeltaRequest::Keep {
            owner,
            delta,
            conditional,
        }) => replica.apply_with_hint(*owner, delta, now_ms, *conditional),
        _ => Err(undecodable_delta_fault()),
    };
    prepare_delta_ack(node, request, applied?)
}

/// Chooses the response to a delta that this replica has applied: `Deposed` if it knows a later term, `Conflict` if it has a
/// version that the command did not see, `NonVoting` if it is amnesiac, and otherwise `Done`.
pub(super) fn prepare_delta_ack(
    node: &Node,
    request: &Request,
    applied: Applied,
) -> Result<UnacknowledgedDelta, Fault> {
    let delta = request.delta().ok_or_else(undecodable_delta_fault)?;
    let term = match request {
        Request::Delta(DeltaRequest::Apply { term, .. }) => *term,
        _ => None,
    };
    let (leases, region) = (node.executor.given_leases(), delta.region);
    let later = term.and_then(|term| adopt_term_or_return_newer(node, region.partition, term));
    let is_leased = |term: &Term| leases.has_lease_blocking_term(region.partition, *term);
    Ok(UnacknowledgedDelta {
        response: match later {
            Some(later) => Response::Deposed(later),
            None if applied.conflict => Response::Conflict,
            None if node.replica().identity().is_amnesiac() => Response::NonVoting,
            None => Response::Done,
        },
        ticket: applied.ticket,
        region,
        missing: node
            .missed_updates
            .note_and_list_rows_to_fetch(delta, applied.missed_updates),
        forbidden: term.filter(|_| later.is_none()).filter(is_leased),
    })
}

/// Returns the partition's latest term if it is later than a delta's `term`; otherwise adopts `term` and returns `None`. Call it
/// after applying the delta. If it were called first, a new coordinator could obtain a term and read in between, and miss a write
/// that is then acknowledged.
fn adopt_term_or_return_newer(node: &Node, partition: Partition, term: Term) -> Option<Term> {
    let known = node.replica().terms().latest(partition);
    if term > known {
        // Ignore a failure to store the term: the coordinator has stored it, and sends it again with later deltas.
        let _ = node.replica().terms().adopt_term_if_newer(partition, term);
    }
    (term < known).then_some(known)
}

/// Acknowledges a delta after storing it, fetching missed updates from the sender, and waiting for conflicting read leases to
/// expire.
pub(super) fn acknowledge(
    node: &Arc<Node>,
    from: NodeId,
    applied: UnacknowledgedDelta,
) -> PendingResponse {
    if applied.can_acknowledge_on_commit() {
        return respond_after_commit(node, applied.ticket, applied.response);
    }
    let node = node.clone();
    async move {
        let region = applied.region;
        let is_whole = node
            .try_fetch_missed_updates(from, region, applied.missing)
            .await;
        if let Some(term) = applied.forbidden {
            let leases = node.executor.given_leases();
            leases
                .await_end_of_earlier_leases(&[(region.partition, term)])
                .await;
        }
        let done = match applied.response {
            Response::Done if !is_whole => Response::NonVoting,
            done => done,
        };
        respond_after_commit(&node, node.replica().last_commit_ticket(region), done).await
    }
    .boxed()
}

fn undecodable_delta_fault() -> Fault {
    Fault::Store("a replicated change cannot be decoded".into())
}
