//! Adds a client's flushes and changes of users to the history, once their outcome is known.

use redynamo_base::history::ClientEvent;
use redynamo_base::id::Db;
use redynamo_commands::core::audit;
use redynamo_commands::core::outcome::CommandOutcome;
use redynamo_commands::{Call, Session};
use redynamo_node::Node;
use redynamo_replication::StartedCommand;
use redynamo_resp::Reply;

/// Returns the event of a command, if the history records it.
#[inline]
pub(crate) fn client_event(session: &Session, call: &Call, db: Db) -> Option<ClientEvent> {
    audit::is_recorded(call.spec)
        .then(|| audit::event_of(call, db, &session.user, &session.addr).beginning_now())
}

/// Records `event`, unless its command has surely changed nothing.
pub(crate) fn record_outcome(event: ClientEvent, outcome: CommandOutcome, reply: &Reply) {
    if matches!(outcome, CommandOutcome::Unknown(_)) {
        event.remarking("with an unknown outcome").record();
    } else if !reply.is_error() && *reply != Reply::Int(0) {
        event.record();
    }
}

/// Records `event` when its command ends, even if the client has left by then.
#[cold]
pub(super) fn then_record(
    node: &Node,
    event: ClientEvent,
    started: StartedCommand,
) -> StartedCommand {
    match started {
        StartedCommand::Done(ref done) | StartedCommand::Committed(ref done, _) => {
            record_outcome(event, done.outcome, &done.reply);
            started
        }
        StartedCommand::Later(later) => {
            StartedCommand::Later(node.executor.spawn_detached(async move {
                let done = later.await;
                record_outcome(event, done.outcome, &done.reply);
                done
            }))
        }
    }
}
