//! The server's way to operators' work, which the crate `redynamo-admin` does.

use std::sync::Arc;

use futures_util::future::BoxFuture;

use super::Server;
use redynamo_commands::Session;
use redynamo_commands::core::operator::Inspection;
use redynamo_commands::dynamo::operate::OperatorRequest;
use redynamo_node::StatusSource;
use redynamo_peer::{InspectRequest, Response};
use redynamo_replication::StartedCommand;
use redynamo_resp::Reply;

/// Answers the commands of operators, and the requests that peers make for them. The server has checked the permissions.
pub trait Admin: Sync {
    /// Answers a command that needs no other node.
    fn answer_operator(&self, server: &Server, asked: &OperatorRequest) -> Result<Reply, String>;

    /// `DYNAMO.READY`.
    fn start_ready(&self, server: &Arc<Server>) -> StartedCommand;

    /// `DYNAMO.STATUS`.
    fn start_status(&self, server: &Arc<Server>) -> StartedCommand;

    /// Starts a command that gathers from all nodes what each knows only of itself.
    fn start_inspection(
        &self,
        server: &Arc<Server>,
        session: &Session,
        asked: Inspection,
    ) -> StartedCommand;

    /// Returns this node's part of a peer's `DYNAMO.STATUS`.
    fn status_report(&self, server: &Server) -> Reply;

    /// Returns this node's part of a peer's inspection.
    fn answer_inspection(
        &self,
        server: Arc<Server>,
        request: InspectRequest,
    ) -> BoxFuture<'static, Response>;
}

impl StatusSource for Server {
    fn build_status_report(&self) -> Reply {
        self.admin.status_report(self)
    }
}
