//! Reassembles deltas that are transferred in parts, so that the oracle always sees complete deltas.

use std::convert::Infallible;

use parking_lot::Mutex;

use super::oracle::Oracle;
use redynamo_causality::StringData;
use redynamo_causality::text::{LargeString, Patch};
use redynamo_model::Delta;
use redynamo_node::Node;
use redynamo_peer::{DeltaRequest, LargeRequest, Request};
use redynamo_replication::shared::large::VersionedValues;

/// Reports the deltas and claims in an outgoing request to the oracle.
pub(super) fn show_delta(oracle: &Mutex<Oracle>, at_ms: u64, node: &Node, request: &Request) {
    let transfers = node.executor.transfers();
    if let Request::Term(redynamo_peer::TermRequest::Claim(claims)) = request {
        return oracle.lock().sees_claims(claims);
    }
    if let Request::Delta(DeltaRequest::Changes(batch)) = request {
        let show = |change| show_delta(oracle, at_ms, node, &change);
        return batch.changes().for_each(show);
    }
    if let Request::Large(LargeRequest::Lent { loan, .. }) = request
        && let Some(Ok(lent)) = transfers.read_whole_offered_value(*loan).map(Request::read)
    {
        return show_delta(oracle, at_ms, node, &lent);
    }
    if let Request::Step(step) = request
        && let redynamo_peer::StepRequest::Accept { intent }
        | redynamo_peer::StepRequest::AcceptNumbered { intent, .. } = &**step
        && let Some(stored) = node.replica().intents().get(&intent.id)
    {
        for mut delta in
            redynamo_replica::intent_payload::decode_deltas(&stored).unwrap_or_default()
        {
            let whole = |_: &_, piece: &StringData| {
                Ok(piece.read(0..piece.len()).ok().map(StringData::from))
            };
            let _ = redynamo_model::intent::replace_value_data(&mut delta, whole);
            oracle
                .lock()
                .sees_delta(at_ms, node.replica().actor(), &delta, false);
        }
    }
    let Some(mut delta) = request.delta().cloned() else {
        return;
    };
    let mut fetch = |piece: &StringData| match piece.as_large() {
        Some(LargeString::Lent(loan)) => Ok::<_, Infallible>(
            transfers
                .read_whole_offered_value(*loan)
                .map(StringData::from),
        ),
        _ => Ok(None),
    };
    for (.., text) in delta.versioned_values_mut() {
        let Ok(()) = text.replace_data_pieces(&mut fetch);
    }
    let is_repair = matches!(
        request,
        Request::Delta(DeltaRequest::Apply { term: None, .. })
    );
    let actor = node.replica().actor();
    oracle.lock().sees_delta(at_ms, actor, &delta, is_repair);
}

/// Injects a deliberate bug: removes from each patch in a delta the reference to the version that it applies to.
pub(super) fn forget_bases(delta: &mut Delta) {
    for (.., text) in delta.versioned_values_mut() {
        if let Some(patch) = text.as_patch().cloned() {
            *text = LargeString::Patch(Patch {
                base: None,
                ..patch
            })
            .into();
        }
    }
}
