//! Handles [`CommandRequest`]: forwarded commands, scans and blocked clients.

use std::sync::Arc;

use futures_util::future::FutureExt;

use super::forwarded;
use crate::Node;
use redynamo_base::id::{NodeId, Region};
use redynamo_base::kind::Kind;
use redynamo_peer::response::{failure_response, refuse, respond_now};
use redynamo_peer::{
    CommandRequest, ForwardedCommand, PeerRefusal, PendingResponse, ReplyEncoding, Response,
};
use redynamo_replication::shared::hooks::{BlockedClients, ReadyKeys};
use redynamo_replication::{CommandResult, StartedCommand};
use redynamo_resp::Reply;
use redynamo_ring::Token;

pub(super) fn answer_command_request(
    node: &Arc<Node>,
    from: NodeId,
    request: CommandRequest,
) -> PendingResponse {
    match request {
        CommandRequest::Execute { until_ms, .. }
        | CommandRequest::Batch { until_ms, .. }
        | CommandRequest::Clear { until_ms, .. }
            if is_past_deadline(node, until_ms) =>
        {
            refuse(PeerRefusal::TooLate)
        }
        CommandRequest::Execute {
            hops,
            db,
            quorum,
            args,
            until_ms,
            step,
            turn,
        } => {
            let command = ForwardedCommand {
                db,
                quorum,
                step,
                encoding: ReplyEncoding::None,
                args: args.into(),
            };
            forwarded::answer_one(node, from, command, (hops, until_ms), turn)
        }
        CommandRequest::Batch { until_ms, commands } => {
            forwarded::answer_batch(node, from, commands, until_ms)
        }
        CommandRequest::Scan {
            region,
            from,
            count,
            of,
        } => answer_scan(node, vec![region], from, count, of),
        CommandRequest::ScanRegions {
            regions,
            from,
            count,
            of,
        } => answer_scan(node, regions, from, count, of),
        CommandRequest::Tally(regions) => {
            let executor = node.executor.clone();
            async move {
                let counts = executor
                    .scanner()
                    .local_key_counts(&regions, Some(from))
                    .await;
                counts.map_or_else(failure_response, Response::Tally)
            }
            .boxed()
        }
        CommandRequest::DrawKeys { regions, count } => {
            let executor = node.executor.clone();
            async move {
                let drawn = executor.scanner().draw_local_keys(&regions, count).await;
                drawn.map_or_else(failure_response, |keys| Response::Keys {
                    keys: Vec::from_iter(keys.into_iter().map(|it| (Token::of(&it).raw(), it))),
                    next: None,
                })
            }
            .boxed()
        }
        CommandRequest::Clear { regions, until_ms } => {
            let executor = node.executor.clone();
            async move {
                let cleared = executor
                    .database_flusher()
                    .clear_here(&regions, until_ms)
                    .await;
                cleared.map_or_else(failure_response, Response::Cleared)
            }
            .boxed()
        }
        CommandRequest::Search(to, query) => {
            let executor = node.executor.clone();
            async move { executor.searcher().answer_peer(from, to, query).await }.boxed()
        }
        CommandRequest::ReadIndexes => {
            let executor = node.executor.clone();
            async move {
                executor
                    .searcher()
                    .follow_catalog()
                    .await
                    .map_or_else(CommandResult::into_response, |()| Response::Done)
            }
            .boxed()
        }
        CommandRequest::Await(awaited) => {
            let queues = node.executor.waiters().queues_for_new_client();
            let turn = queues.enqueue_waiter((from, awaited.waiter), awaited);
            let lost = || Response::Refused(PeerRefusal::PlaceLost);
            async move { turn.await.map_or_else(|_| lost(), Response::Number) }.boxed()
        }
        CommandRequest::Wake { heads, blocking } => {
            let executor = node.executor.clone();
            let (waiters, done) = (
                executor.waiters().clone(),
                StartedCommand::Done(Reply::Nil.into()),
            );
            let serving =
                waiters.delay_reply_for_blocked_clients(ReadyKeys::Heads(heads), blocking, done);
            async move {
                executor.await_finished(serving).await;
                Response::Done
            }
            .boxed()
        }
        CommandRequest::Leave(waiter) => {
            let queues = node.executor.waiters().queues();
            queues.remove_waiter((from, waiter));
            respond_now(Response::Done)
        }
    }
}

/// Whether the deadline for starting a request has passed, for example in a buffer or during a process pause. The sender has then
/// reported an unknown outcome to its client.
fn is_past_deadline(node: &Node, deadline_ms: Option<u64>) -> bool {
    deadline_ms.is_some_and(|deadline_ms| deadline_ms < node.env.uptime_ms())
}

fn answer_scan(
    node: &Arc<Node>,
    regions: Vec<Region>,
    cursor: u64,
    count: u32,
    type_filter: Option<Kind>,
) -> PendingResponse {
    let replica = node.replica();
    if let Some(&region) = regions.iter().find(|it| !replica.is_valid_region(**it)) {
        return refuse(PeerRefusal::NoSuchRegion(region));
    }
    let executor = node.executor.clone();
    async move {
        let scanner = executor.scanner();
        match scanner
            .read_local_key_page(&regions, cursor, count, type_filter)
            .await
        {
            Ok((keys, next)) => Response::Keys { keys, next },
            Err(why) => failure_response(why),
        }
    }
    .boxed()
}
