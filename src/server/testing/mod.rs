//! Test fixtures: a server that operators do not use.

mod fixture;

use std::sync::Arc;

use futures_util::future::BoxFuture;

pub(crate) use self::fixture::{run, server, server_among, server_and_store};
use crate::{Admin, Server};
use redynamo_commands::Session;
use redynamo_commands::core::operator::Inspection;
use redynamo_commands::dynamo::operate::OperatorRequest;
use redynamo_peer::{InspectRequest, Response};
use redynamo_replication::StartedCommand;
use redynamo_resp::Reply;

const ADMIN: &dyn Admin = &NoAdmin;

/// Fails a test that sends an operator's command: such a test belongs to `redynamo-admin`.
struct NoAdmin;

impl Admin for NoAdmin {
    fn answer_operator(&self, _: &Server, _: &OperatorRequest) -> Result<Reply, String> {
        unreachable!()
    }

    fn start_ready(&self, _: &Arc<Server>) -> StartedCommand {
        unreachable!()
    }

    fn start_status(&self, _: &Arc<Server>) -> StartedCommand {
        unreachable!()
    }

    fn start_inspection(&self, _: &Arc<Server>, _: &Session, _: Inspection) -> StartedCommand {
        unreachable!()
    }

    fn status_report(&self, _: &Server) -> Reply {
        unreachable!()
    }

    fn answer_inspection(&self, _: Arc<Server>, _: InspectRequest) -> BoxFuture<'static, Response> {
        unreachable!()
    }
}
