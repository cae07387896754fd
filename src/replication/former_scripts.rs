//! Answers to a node of 0.2.0 that runs a script command by command.
//!
//! Such a node asks another to be the script's standby, gives each write an id, and resends a write whose answer is lost. It
//! expects replicas to remember the ids. This node remembers none, so it answers `UNKNOWN` wherever a write might be repeated.

use bytes::BytesMut;

use super::Finished;
use crate::model::delta::Answered;
use crate::peer::{FailoverUpdate, IdempotencyId, Response};
use crate::resp::Reply;

/// Declines to be a standby, and denies running any script that has one.
pub fn answer_failover(update: &FailoverUpdate) -> Response {
    match update {
        // After any other answer, a standby would keep a script from before this node's upgrade forever.
        FailoverUpdate::Runs(_) => Response::Reply {
            reply: Reply::Int(0),
            wrote: None,
        },
        // Only a `Reply` accepts.
        _ => Response::Done,
    }
}

/// The answer to a resent write, and to a coordinator that asks about one.
///
/// That coordinator takes it for the write's reply. An abstention would not do: it evaluates the write despite one.
pub fn answer_resent() -> Response {
    Response::Reply {
        reply: unknown(),
        wrote: None,
    }
}

/// The tag for the delta of a write with an id. Without it, replicas of 0.2.0 would apply the delta, deny knowing the write,
/// and evaluate it again if this node dies before it answers.
pub(super) fn tag(id: IdempotencyId) -> Box<Answered> {
    let mut reply = BytesMut::new();
    unknown().put(&mut reply);
    Box::new(Answered {
        idempotency_id: id.number,
        reply: reply.freeze(),
    })
}

fn unknown() -> Reply {
    Finished::unknown("the answer to an earlier attempt was lost").reply
}
