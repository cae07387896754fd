//! Tries whether commands reach each coordinator, before a node says that it is ready.

use std::sync::Arc;
use std::time::Duration;

use redynamo_base::timeouts::replication::PROBE_WAIT;
use redynamo_replication::{CommandResult, StartedCommand};
use redynamo_resp::Reply;
use redynamo_server::{Server, Unready};

/// Like [`Server::health`], after sending a command to each coordinator and waiting up to `limit` for the replies.
pub(crate) async fn probed_health(server: &Server, limit: Duration) -> Result<(), Unready> {
    let node = server.node();
    if !server.is_starting() && !node.has_resigned() {
        node.executor.probe_coordinators(node.health(), limit).await;
    }
    server.health()
}

/// `DYNAMO.READY`.
pub(crate) fn start_ready(server: &Arc<Server>) -> StartedCommand {
    let server = server.clone();
    StartedCommand::Later(Box::pin(async move {
        let health = probed_health(&server, PROBE_WAIT).await;
        health.map_or_else(CommandResult::too_few_replicas, |()| Reply::ok().into())
    }))
}
