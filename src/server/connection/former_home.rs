//! Sends the clients of a site away once its home has moved.

use super::Connection;
use redynamo_commands::core::handling::InMulti;
use redynamo_commands::core::outcome::{CommandOutcome, Obstacle};
use redynamo_commands::core::spec::{Group, Handler, Spec};
use redynamo_replication::CommandResult;

/// Closes the connection in place of a refusal, if this site was the home when it was opened. The client then repeats the
/// command at the new home, whereas it would pass the error on to the application.
#[cold]
pub(super) fn close_in_place_of_refusal(
    connection: &mut Connection,
    finished: &CommandResult,
    spec: Option<&Spec>,
) {
    let node = connection.server.current.get();
    let site = node.executor.site();
    let is_refused = finished.outcome == CommandOutcome::NotDone(Obstacle::ReadOnly)
        || !site.is_writable() && !finished.outcome.may_be_done();
    let may_write = |it: &Spec| {
        it.counts_as_write()
            || matches!(it.run, Handler::Script(_))
            || it.in_multi == InMulti::Executes
    };
    if is_refused
        && site.was_writable_since(connection.client.since)
        && spec.is_none_or(|it| it.group != Group::Dynamo)
    {
        connection.replies.end_here();
        connection.client.dismiss();
    } else if finished.outcome.may_be_done()
        && spec.is_some_and(may_write)
        && !connection.is_abandoned()
    {
        // Another coordinator has not heard of the move yet. This write must not be repeated, so the refusal is sent after all.
        connection.replies.cancel_end();
    }
}
