//! Runs the commands that peers forward, alone or in a batch, and builds their responses.

use std::sync::Arc;

use futures_util::future::FutureExt;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::Node;
use redynamo_base::id::{Db, NodeId};
use redynamo_cluster::ClusterView;
use redynamo_commands::CommandError;
use redynamo_commands::core::outcome::Obstacle;
use redynamo_commands::core::requester::Requester;
use redynamo_executor::{Executor, internal_command};
use redynamo_peer::env::let_ready_tasks_run;
use redynamo_peer::response::{refuse, respond_now};
use redynamo_peer::{
    BatchReplies, ForwardedCommand, NextResponse, PeerRefusal, PendingResponse, ReplyEncoding,
    Response,
};
use redynamo_replication::shared::inbox::{Recipient, TaskInbox, TaskOutcome};
use redynamo_replication::shared::trace::{Trace, attach_events, await_result_and_trace_events};
use redynamo_replication::{CommandResult, StartedCommand, Task};

/// Once a response to a batch has this size, further replies go into the next.
const RESPONSE_BYTES: usize = 256 << 10;

/// Runs one command, which has been forwarded `hops` times and must start by `until_ms`. `turn` names a blocked client.
pub(super) fn answer_one(
    node: &Arc<Node>,
    from: NodeId,
    command: ForwardedCommand,
    (hops, until_ms): (u8, Option<u64>),
    turn: Option<u64>,
) -> PendingResponse {
    let requester = node.senders.requester_of(from);
    let Some(mut task) = task_of(node, command, &requester, hops.max(1), until_ms) else {
        return refuse(PeerRefusal::UnknownCommand);
    };
    let executor = node.executor.clone();
    if let Err(missing) = executor.complete_script_texts(&mut task) {
        return respond_now(CommandResult::from(missing).into_response());
    }
    let start = |task: Task| {
        let pacing = ResultPacing::of(&executor, &task);
        let started = match turn {
            Some(waiter) => executor.start_in_turn((from, waiter), task),
            None => executor.start(task),
        };
        pacing.apply(&executor, started)
    };
    if task.quorum.trace {
        let trace = Trace::begin();
        let (started, ()) = trace.start_command_in_trace(|| (start(task), ()));
        let answer = async move {
            let (finished, steps) = await_result_and_trace_events(&executor, &trace, started).await;
            let reply = attach_events(finished.reply, steps);
            CommandResult { reply, ..finished }.into_response()
        };
        return in_turn(node, from, answer.boxed());
    }
    let started = start(task);
    let began = matches!(started, StartedCommand::Later(_)).then(Instant::now);
    let answer = async move {
        let finished = executor.await_finished(started).await;
        began.inspect(|it| executor.record_latency(it.elapsed(), &finished.reply));
        build_response(&executor, (from, &requester), finished)
    };
    in_turn(node, from, answer.boxed())
}

/// The backlogs on this node that a command may add to, and for which its result therefore waits.
#[derive(Default, PartialEq)]
struct ResultPacing {
    messages: bool,
    indexer: bool,
}

impl ResultPacing {
    #[inline]
    fn of(executor: &Arc<Executor>, task: &Task) -> ResultPacing {
        ResultPacing {
            messages: executor.publisher().must_pace_write(task.spec),
            indexer: executor.searcher().must_pace(Some(task.spec), &task.args),
        }
    }

    fn apply(self, executor: &Arc<Executor>, mut started: StartedCommand) -> StartedCommand {
        if self.indexer {
            started = executor.searcher().pace_result(started);
        }
        if self.messages {
            started = executor.publisher().pace_result(started);
        }
        started
    }
}

/// Lets a response follow the `MONITOR` lines of its commands, and precede a shutdown.
fn in_turn(node: &Arc<Node>, from: NodeId, answer: PendingResponse) -> PendingResponse {
    let publisher = node.executor.publisher();
    node.track_response_for_shutdown(publisher.respond_after_monitor_lines(from, answer))
}

/// Returns `None` if the command's name, arity or database is invalid on this node.
#[inline]
fn task_of(
    node: &Node,
    command: ForwardedCommand,
    requester: &Requester,
    hops: u8,
    until_ms: Option<u64>,
) -> Option<Task> {
    let ForwardedCommand {
        db,
        quorum,
        step,
        encoding,
        args,
    } = command;
    let spec = match args.first()? {
        name if name.starts_with(b".") => internal_command(name)?,
        _ => redynamo_commands::resolve(&args).ok()?,
    };
    let is_valid =
        spec.allows(args.len()) && (db == Db::OWN || u16::from(db.0) < node.options.databases);
    is_valid.then(|| Task {
        hops,
        options: step,
        encoding,
        until_ms,
        requester: Some(requester.clone()),
        ..Task::new(spec, args, db, quorum)
    })
}

/// Builds the response to a forwarded command. If this node lacks replicas and cannot even call the sender, its own links are at
/// fault. It is about to be replaced as coordinator, so it lets the sender try again. So it does if it took the sender for dead.
#[inline]
fn build_response(
    executor: &Executor,
    (from, requester): (NodeId, &Requester),
    mut finished: CommandResult,
) -> Response {
    if finished.lacked_replicas() {
        let view = executor.view().load();
        let is_cut_off = view.has_demotions() && view.is_member(from) && !view.is_live(from);
        if is_cut_off || requester.is_abandoned() {
            finished = CommandError::from(Obstacle::TooLate).into();
        }
    }
    executor.long_replies().build_response(from, finished)
}

/// A peer's batch, whose commands are known by their positions.
struct InboundBatch {
    node: Arc<Node>,
    from: NodeId,
    requester: Requester,
    until_ms: Option<u64>,
    began: Instant,
    encodings: Vec<ReplyEncoding>,
    unstarted: Mutex<std::vec::IntoIter<ForwardedCommand>>,
    inbox: TaskInbox,
}

/// Runs the commands of a batch. Each response brings the replies that are ready by then.
pub(super) fn answer_batch(
    node: &Arc<Node>,
    from: NodeId,
    commands: Vec<ForwardedCommand>,
    until_ms: Option<u64>,
) -> PendingResponse {
    let count = commands.len();
    if !(1..=u16::MAX.into()).contains(&count) {
        return refuse(PeerRefusal::UnknownCommand);
    }
    let batch = Arc::new(InboundBatch {
        node: node.clone(),
        from,
        requester: node.senders.requester_of(from),
        until_ms,
        began: Instant::now(),
        encodings: commands.iter().map(|it| it.encoding).collect(),
        unstarted: Mutex::new(commands.into_iter()),
        inbox: TaskInbox::with_capacity(count),
    });
    let answer = async move {
        // A command that proves slow gives the other tasks of its thread to another. This one then starts the rest there.
        while batch.unstarted.lock().len() > 0 {
            let starting = batch.clone();
            batch
                .node
                .env
                .spawn(Box::pin(async move { starting.start_commands() }));
            let_ready_tasks_run().await;
        }
        batch.next_response(count, false).await
    };
    in_turn(node, from, answer.boxed())
}

impl InboundBatch {
    fn take_unstarted(&self) -> Option<(u16, ForwardedCommand)> {
        let mut unstarted = self.unstarted.lock();
        let position = self.encodings.len() - unstarted.len();
        Some((position as u16, unstarted.next()?))
    }

    fn start_commands(&self) {
        let view = self.node.executor.view().load();
        while let Some((position, command)) = self.take_unstarted() {
            let caller = Recipient(&self.inbox, position);
            if let Some(started) = self.submit(&view, command, caller) {
                caller.deliver(TaskOutcome::Ran(started));
            }
        }
    }

    #[inline]
    fn submit(
        &self,
        view: &ClusterView,
        command: ForwardedCommand,
        caller: Recipient,
    ) -> Option<StartedCommand> {
        let executor = &self.node.executor;
        let Some(mut task) = task_of(&self.node, command, &self.requester, 1, self.until_ms) else {
            let unknown = CommandResult::too_few_replicas(PeerRefusal::UnknownCommand);
            return Some(StartedCommand::Done(unknown));
        };
        if task.is_share_of_read() {
            return Some(executor.start_share(task));
        }
        if let Err(missing) = executor.complete_script_texts(&mut task) {
            return Some(StartedCommand::Done(missing.into()));
        }
        match ResultPacing::of(executor, &task) {
            pacing if pacing == ResultPacing::default() => executor.submit(view, task, caller),
            pacing => Some(pacing.apply(executor, executor.start(task))),
        }
    }

    /// Waits for at least one of the `left` commands that are unanswered.
    async fn next_response(self: Arc<Self>, mut left: usize, mut has_waited: bool) -> Response {
        let executor = &self.node.executor;
        let (mut responses, mut bytes) = (Vec::with_capacity(left), 0);
        let mut took = None;
        while left > 0 && bytes < RESPONSE_BYTES {
            let (position, outcome) = match self.inbox.try_next() {
                Some(arrived) => arrived,
                None if responses.is_empty() => {
                    has_waited = true;
                    self.inbox.next().await
                }
                None => break,
            };
            let mut finished = match executor.resume(outcome) {
                StartedCommand::Done(finished) => finished,
                started => {
                    self.finish_apart(position, started);
                    continue;
                }
            };
            if has_waited {
                let took = *took.get_or_insert_with(|| self.began.elapsed());
                executor.record_latency(took, &finished.reply);
            }
            self.encodings[usize::from(position)].apply(&mut finished.reply);
            let response = build_response(executor, (self.from, &self.requester), finished);
            bytes += response.approximate_bytes();
            responses.push((position, response));
            left -= 1;
        }
        let next = (left > 0).then(|| self.clone().later_response(left));
        Response::Replies(BatchReplies { responses, next })
    }

    fn later_response(self: Arc<Self>, left: usize) -> NextResponse {
        let (node, from, next) = (self.node.clone(), self.from, NextResponse::default());
        let answer = in_turn(&node, from, self.next_response(left, true).boxed());
        next.set(answer.map(Ok).boxed());
        next
    }

    /// Gives a command that must wait a task of its own, since it may do long work afterwards.
    fn finish_apart(&self, position: u16, started: StartedCommand) {
        let (executor, caller) = (
            self.node.executor.clone(),
            Recipient(&self.inbox, position).address(),
        );
        self.node.env.spawn(Box::pin(async move {
            caller.deliver(executor.await_finished(started).await.into());
        }));
    }
}
