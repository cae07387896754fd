//! Handles [`CommandRequest`]: forwarded commands, scans and blocked clients.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::FutureExt;
use tokio::time::Instant;

use crate::Node;
use redynamo_base::id::{Db, NodeId, Region};
use redynamo_base::kind::Kind;
use redynamo_commands::core::outcome::Obstacle;
use redynamo_commands::{CommandError, Spec};
use redynamo_executor::{Executor, internal_command};
use redynamo_peer::response::{failure_response, refuse, respond_now};
use redynamo_peer::{CommandRequest, PeerRefusal, PendingResponse, Response};
use redynamo_replication::shared::task::StepState;
use redynamo_replication::shared::trace::{Trace, attach_events, await_result_and_trace_events};
use redynamo_replication::{CommandResult, StartedCommand, Task};

pub(super) fn answer_command_request(
    node: &Arc<Node>,
    from: NodeId,
    request: CommandRequest,
) -> PendingResponse {
    match request {
        CommandRequest::Execute { until_ms, .. } | CommandRequest::Clear { until_ms, .. }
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
        } => {
            let answer = match find_command(node, db, &args) {
                Some(spec) => {
                    let task = Task {
                        hops: hops.max(1),
                        step: StepState::from_options(step),
                        until_ms,
                        ..Task::new(spec, args.into_iter().collect(), db, quorum)
                    };
                    execute_forwarded(node, from, task)
                }
                None => refuse(PeerRefusal::UnknownCommand),
            };
            let publisher = node.executor.publisher();
            node.track_response_for_shutdown(publisher.respond_after_monitor_lines(from, answer))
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
            let queues = node.executor.waiters().queues();
            let turn = queues.enqueue_waiter((from, awaited.waiter), awaited);
            let lost = || Response::Refused(PeerRefusal::PlaceLost);
            async move { turn.await.map_or_else(|_| lost(), Response::Number) }.boxed()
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

/// Looks up a forwarded command. Returns `None` if its name, arity or database is invalid on this node.
fn find_command(node: &Node, db: Db, args: &[Bytes]) -> Option<&'static Spec> {
    let name = args.first().map(|name| &name[..]).unwrap_or_default();
    let found = internal_command(name).or_else(|| redynamo_commands::resolve(args).ok());
    found.filter(|spec| {
        spec.allows(args.len()) && (db == Db::OWN || u16::from(db.0) < node.options.databases)
    })
}

/// Runs a forwarded command as its coordinator.
fn execute_forwarded(node: &Arc<Node>, from: NodeId, task: Task) -> PendingResponse {
    let executor = node.executor.clone();
    if task.quorum.trace {
        let trace = Trace::begin();
        let (started, ()) = trace.start_command_in_trace(|| (executor.start(task), ()));
        return async move {
            let (finished, steps) = await_result_and_trace_events(&executor, &trace, started).await;
            let reply = attach_events(finished.reply, steps);
            CommandResult { reply, ..finished }.into_response()
        }
        .boxed();
    }
    match executor.start(task) {
        StartedCommand::Done(finished) => {
            respond_now(build_command_response(&executor, from, finished))
        }
        StartedCommand::Committed(finished, ticket) => async move {
            let finished = executor.await_commit(finished, ticket).await;
            executor.long_replies().build_response(from, finished)
        }
        .boxed(),
        StartedCommand::Later(later) => {
            let began = Instant::now();
            async move {
                let finished = later.await;
                executor.record_latency(began.elapsed(), &finished.reply);
                build_command_response(&executor, from, finished)
            }
            .boxed()
        }
    }
}

/// Builds the response to a forwarded command. If this node lacks replicas and cannot even call the sender, its own links are at
/// fault. It is about to be replaced as coordinator, so it lets the sender try again.
fn build_command_response(
    executor: &Executor,
    from: NodeId,
    mut finished: CommandResult,
) -> Response {
    if finished.lacked_replicas() {
        let view = executor.view().load();
        if view.has_demotions() && view.is_member(from) && !view.is_live(from) {
            finished = CommandError::from(Obstacle::TooLate).into();
        }
    }
    executor.long_replies().build_response(from, finished)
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
