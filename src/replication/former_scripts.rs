//! Compatibility with 0.2.0 nodes, which run scripts command by command.
//!
//! A 0.2.0 node asks a peer to be the script's standby, gives each write an id, and resends a write whose response is lost. It
//! expects replicas to remember the ids. This node stores no ids, so it returns `UNKNOWN` wherever a write might be repeated.

use bytes::BytesMut;

use super::Finished;
use crate::model::delta::Answered;
use crate::peer::{FailoverUpdate, IdempotencyId, Response};
use crate::resp::Reply;

/// Handles a 0.2.0 script failover request: declines to be a standby, and reports every script as not running.
pub(crate) fn answer_failover(update: &FailoverUpdate) -> Response {
    match update {
        // Report "not running", or a 0.2.0 peer would wait forever to take over a script that this node ran before its upgrade.
        FailoverUpdate::Runs(_) => Response::Reply {
            reply: Reply::Int(0),
            wrote: None,
        },
        // Decline to be the script's standby: a 0.2.0 peer treats any response other than `Reply`, even `Done`, as a refusal.
        _ => Response::Done,
    }
}

/// Returns the `UNKNOWN` response for a write that a 0.2.0 node has resent, or for a 0.2.0 coordinator that asks whether such a
/// write has already run.
///
/// A 0.2.0 coordinator passes this response on to the client. Without a response, it would run the write again.
pub(crate) fn answer_resent() -> Response {
    Response::Reply {
        reply: unknown(),
        wrote: None,
    }
}

/// Returns a record to attach to a write's delta, with the write's idempotency id and an `UNKNOWN` reply. If this node dies
/// before replying and the write is resent to a 0.2.0 replica, that replica returns this reply instead of running the write
/// again.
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
