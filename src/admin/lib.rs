//! Operators' work: what no application's command passes through. This crate is compiled without optimization.
//!
//! It offers [`Operations`], to which the server passes operators' commands, the HTTP [`AdminPort`], and the [`survey`] of a
//! cluster, which the command line shows.
//!
//! The modules, lowest first. Each uses only those before it.
//!
//! | Module | Job |
//! |---|---|
//! | `counts` | counts in words |
//! | `figures` | an hour of this node's work, for charts |
//! | `probe` | tries each coordinator, for `/ready` and `DYNAMO.READY` |
//! | `scrape` | the metrics |
//! | `operate` | commands that need no other node: members, hints, layouts, backups |
//! | `survey` | the reports of all nodes: `status`, `doctor`, `top` |
//! | `usage` | what databases, users and prefixes use |
//! | `inspect` | gathers events, slow commands, usage and siblings from all nodes |
//! | `port` | HTTP: metrics, health and the console |

mod counts;
mod figures;
mod inspect;
mod operate;
mod port;
mod probe;
mod scrape;
pub mod survey;
#[cfg(test)]
mod testing;
mod usage;

use std::sync::Arc;

use futures_util::future::BoxFuture;

pub use self::figures::keep_figures;
pub use self::inspect::announce_writers;
pub use self::port::AdminPort;
use redynamo_commands::Session;
use redynamo_commands::core::operator::Inspection;
use redynamo_commands::dynamo::operate::OperatorRequest;
use redynamo_peer::{InspectRequest, Response};
use redynamo_replication::StartedCommand;
use redynamo_resp::Reply;
use redynamo_server::{Admin, Server};

/// The [`Admin`] of every server.
pub struct Operations;

impl Admin for Operations {
    fn answer_operator(&self, server: &Server, asked: &OperatorRequest) -> Result<Reply, String> {
        operate::answer_operator(server, asked)
    }

    fn start_ready(&self, server: &Arc<Server>) -> StartedCommand {
        probe::start_ready(server)
    }

    fn start_status(&self, server: &Arc<Server>) -> StartedCommand {
        survey::start_status(server)
    }

    fn start_inspection(
        &self,
        server: &Arc<Server>,
        session: &Session,
        asked: Inspection,
    ) -> StartedCommand {
        inspect::start_inspection(server, session, asked)
    }

    fn status_report(&self, server: &Server) -> Reply {
        survey::status_report(server)
    }

    fn answer_inspection(
        &self,
        server: Arc<Server>,
        request: InspectRequest,
    ) -> BoxFuture<'static, Response> {
        Box::pin(async move { inspect::answer(&server, request).await.into() })
    }
}
