//! Lets a [planted bug](super::Plant) treat a step's intent and an unfenced write's delta alike.

use redynamo_model::Delta;
use redynamo_model::intent::Intent;
use redynamo_peer::{DeltaRequest, Request, Response, StepRequest, StepResponse};
use redynamo_replica::intent_payload::decode_deltas;

fn intent_of(request: &Request) -> Option<&Intent> {
    let Request::Step(step) = request else {
        return None;
    };
    match &**step {
        StepRequest::Accept { intent } | StepRequest::AcceptNumbered { intent, .. } => Some(intent),
        _ => None,
    }
}

/// Returns the response that acknowledges `request`; `None` unless it asks a replica to store a write.
pub(super) fn acknowledgement(request: &Request) -> Option<Response> {
    match request {
        Request::Delta(DeltaRequest::Apply { .. } | DeltaRequest::Keep { .. }) => {
            Some(Response::Done)
        }
        _ => intent_of(request).map(|_| Response::Step(Box::new(StepResponse::Done))),
    }
}

pub(super) fn is_acknowledgement(response: &Response) -> bool {
    match response {
        Response::Step(step) => matches!(**step, StepResponse::Done),
        other => matches!(other, Response::Done),
    }
}

/// Returns the deltas that `request` asks a replica to store.
pub(super) fn deltas_of(request: &Request) -> Vec<Delta> {
    match intent_of(request) {
        Some(intent) => decode_deltas(intent).unwrap_or_default(),
        None => request.delta().into_iter().cloned().collect(),
    }
}

/// Returns whether two requests carry the same write.
pub(super) fn is_same_write(one: &Request, other: &Request) -> bool {
    match (intent_of(one), intent_of(other)) {
        (Some(one), Some(other)) => one.id == other.id,
        _ => one.delta().is_some() && one.delta() == other.delta(),
    }
}

/// Changes the deltas that `request` asks a replica to store, unless they are sent in pieces.
pub(super) fn change_deltas(request: &mut Request, change: impl Fn(&mut Delta)) {
    match request {
        Request::Delta(DeltaRequest::Apply { delta, .. } | DeltaRequest::Keep { delta, .. }) => {
            change(delta)
        }
        Request::Step(step) => {
            if let StepRequest::Accept { intent } | StepRequest::AcceptNumbered { intent, .. } =
                &mut **step
                && !intent.is_large()
                && let Ok(mut deltas) = decode_deltas(intent)
            {
                deltas.iter_mut().for_each(change);
                if let Ok(pieces) = Intent::encode_deltas(&deltas) {
                    intent.pieces = pieces;
                }
            }
        }
        _ => {}
    }
}
