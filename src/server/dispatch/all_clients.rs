//! `CLIENT LIST`, `KILL` and `UNBLOCK`. On the regular port, every live node runs them on its own clients, and the replies are
//! combined. A node that does not answer within `peer-timeout-ms`, or that runs 0.4.0, is left out.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::timeout;

use super::Server;
use crate::shared::spreading::live_peers;
use redynamo_base::num::parse_u64;
use redynamo_base::timeouts::server::UNBLOCK;
use redynamo_cluster::SHARES_CLIENTS;
use redynamo_commands::core::handling::Mark;
use redynamo_commands::core::session::ClientMode;
use redynamo_commands::core::spec::Handler;
use redynamo_commands::node::client_replies::{REMOTE_CALLER, combine, concerns_peers};
use redynamo_commands::{Call, CommandError, Session, Spec, resolve};
use redynamo_node::Node;
use redynamo_peer::{PeerRefusal, Request, Response, ServerRequest};
use redynamo_replication::StartedCommand;
use redynamo_resp::{Arguments, Reply};

/// Starts a client's command.
pub(super) fn start(
    server: &Arc<Server>,
    node: &Arc<Node>,
    session: &mut Session,
    spec: &'static Spec,
    args: Arguments,
) -> StartedCommand {
    let call = Call { spec, args: &args };
    let (own, taken_effect) = run_here(server, session, &call);
    let mut calls = Vec::new();
    if session.mode == ClientMode::Standalone && !session.is_sentinel && concerns_peers(&call, &own)
    {
        let (executor, time_limit) = (&node.executor, node.options().peer_timeout);
        let request = Request::Server(ServerRequest::Clients {
            args: args.to_vec(),
        });
        let mut peers = live_peers(&server.current);
        peers.retain(|peer| executor.view().load().supports(*peer, SHARES_CLIENTS));
        let ask = |peer| timeout(time_limit, executor.env().call(peer, &request));
        calls.extend(peers.into_iter().map(ask));
    }
    StartedCommand::Later(Box::pin(async move {
        let (answers, ()) = tokio::join!(join_all(calls), taken_effect);
        let reply_of = |answer| match answer {
            Ok(Ok(Response::Reply { reply, .. })) => Some(reply),
            _ => None,
        };
        let of_peers = Vec::from_iter(answers.into_iter().filter_map(reply_of));
        combine(&Call { spec, args: &args }, own, &of_peers).into()
    }))
}

/// Runs a command for a peer, which has checked its client's permissions.
pub(super) async fn answer_peer(server: Arc<Server>, args: Vec<Bytes>) -> Response {
    let is_known = |spec: &&Spec| spec.has(Mark::CoversAllClients) && spec.allows(args.len());
    let Some(spec) = resolve(&args).ok().filter(is_known) else {
        return Response::Refused(PeerRefusal::UnknownCommand);
    };
    let mut session = Session {
        id: REMOTE_CALLER,
        ..Session::default()
    };
    let (reply, taken_effect) = run_here(&server, &mut session, &Call { spec, args: &args });
    taken_effect.await;
    reply.into()
}

/// Runs a command on this node's clients. The future ends once an unblocked command has ended, so that it is counted and takes no
/// later element, and once no `PUBLISH` counts a killed subscriber.
fn run_here(
    server: &Server,
    session: &mut Session,
    call: &Call,
) -> (Reply, impl Future<Output = ()> + use<>) {
    let unblocked = call.args.get(2).filter(|_| call.spec.has(Mark::Unblocks));
    let unblocked = unblocked.and_then(|id| server.clients.get(parse_u64(id)?));
    let ended = unblocked.and_then(|it| Some(it.state.lock().unblock.as_ref()?.ended.clone()));
    let (answer, kills) = match call.spec.run {
        Handler::Session(kill) => (kill(call, session, server), true),
        Handler::Node(run) => (run(call, session, server), false),
        _ => (Ok(Reply::Nil), false),
    };
    let reply = answer.unwrap_or_else(CommandError::into_reply);
    let has_found = !reply.is_error() && reply != Reply::Int(0);
    let sharing = server.shared.subscriptions().clone();
    let taken_effect = async move {
        if let Some(mut ended) = ended.filter(|_| has_found) {
            let _ = timeout(UNBLOCK, ended.changed()).await;
        } else if kills && has_found {
            sharing.share_with_live_peers().await;
        }
    };
    (reply, taken_effect)
}
