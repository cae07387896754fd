//! Handles quorum reads: reports how this replica's versions of a row differ from the requester's.
//!
//! A response waits until the reported versions are committed, since the requester may count this node as storing them.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::FutureExt;

use super::respond_after_commit;
use crate::Node;
use redynamo_base::id::{NodeId, Region};
use redynamo_causality::{Dot, DotComparison};
use redynamo_model::KeySet;
use redynamo_peer::response::{failure_response, respond_now};
use redynamo_peer::{PendingResponse, Response, RowQuestion};
use redynamo_storage::CommitTicket;

/// The maximum bytes of values in one response to a batch of row reads.
const MAX_ANSWER_BYTES: usize = 64 << 10;

/// Compares one row for a peer's quorum read, and responds with the differences.
pub(super) fn answer_quorum_read(
    node: &Arc<Node>,
    from: NodeId,
    region: Region,
    row: &Bytes,
    dots: &[Dot],
) -> PendingResponse {
    // An amnesiac node must not answer a quorum read: the requester would treat the rows that it has lost as never written.
    if node.replica().identity().is_amnesiac() {
        return respond_now(Response::NonVoting);
    }
    let replica = node.replica();
    match replica.anti_entropy().compare_dots(region, row, dots) {
        Ok(answer) => {
            let (repairs, transfers) = (!answer.change.is_empty(), node.executor.transfers());
            let answer = transfers.replace_large_data_with_handles(
                from,
                Some(region),
                Response::Row(answer),
            );
            respond_when_stored(node, replica.last_commit_ticket(region), repairs, answer)
        }
        Err(fault) => respond_now(failure_response(fault)),
    }
}

/// Compares a batch of rows for a peer's quorum reads, and responds with the differences.
pub(super) fn answer_quorum_read_batch(node: &Node, questions: &[RowQuestion]) -> PendingResponse {
    let (mut capacity, mut ticket) = (MAX_ANSWER_BYTES, CommitTicket::default());
    let answer = |question: &RowQuestion| {
        let answer = try_diff_row_for_quorum_read(node, question)?;
        let payloads = answer.change.new.iter().map(|version| &version.payload);
        let mut texts = payloads.clone().filter_map(|it| it.value_data());
        if texts.any(|text| text.as_large().is_some()) {
            return None;
        }
        capacity = capacity.checked_sub(payloads.map(|it| it.data_len()).sum())?;
        ticket = ticket.max(node.replica().last_commit_ticket(question.region));
        Some(answer)
    };
    let answers = Vec::from_iter(questions.iter().map(answer));
    let repairs = answers.iter().flatten().any(|it| !it.change.is_empty());
    respond_when_stored(node, ticket, repairs, Response::Rows(answers))
}

/// A response that `repairs` the requester's rows also waits for the disk. See rule 23 (power cuts).
fn respond_when_stored(
    node: &Node,
    ticket: CommitTicket,
    repairs: bool,
    response: Response,
) -> PendingResponse {
    let committed = respond_after_commit(node, ticket, response);
    if !repairs {
        return committed;
    }
    let syncing = node
        .executor
        .step_engine()
        .consensus()
        .sync_disk_before_repair();
    syncing.then(|()| committed).boxed()
}

/// Compares one row with the requester's versions. Returns `None` if the read would have to wait or would be refused.
fn try_diff_row_for_quorum_read(
    node: &Node,
    RowQuestion { region, row, dots }: &RowQuestion,
) -> Option<DotComparison> {
    let (replica, transfers) = (node.replica(), node.executor.transfers());
    let scripts = node.executor.scripts().running();
    let is_free = replica.is_valid_region(*region)
        && !replica.identity().is_amnesiac()
        && scripts.slow_script_holding(*region).is_none()
        && !transfers.are_keys_busy(*region, &|| KeySet::of_row(row));
    is_free.then(|| replica.anti_entropy().compare_dots(*region, row, dots).ok())?
}
