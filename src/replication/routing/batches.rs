//! Forwards the commands that one poll of the sockets brings in one request to each coordinator, with one task and one timer.
//!
//! Only a command's first try travels in a batch. One that does not succeed there continues alone in [`forward`](super::forward),
//! as if it had been sent from there.

use std::convert::identity;
use std::sync::Arc;

use futures_util::FutureExt;
use parking_lot::Mutex;
use tokio::task::yield_now;
use tokio::time::Instant;

use super::forward::{FirstTry, PeerAnswer};
use super::script_texts::{OmittedTexts, TEXT_MISSING};
use super::{Router, resend};
use crate::shared::inbox::{ReturnAddress, TaskOutcome};
use crate::shared::load::LoadGuard;
use crate::shared::trace;
use crate::{CommandResult, StartedCommand, Task};
use redynamo_base::id::{NodeId, Region};
use redynamo_base::metrics;
use redynamo_cluster::{COMMAND_BATCHES, ClusterView};
use redynamo_commands::core::outcome::CommandOutcome;
use redynamo_commands::core::spec::Flags;
use redynamo_peer::env::CallError;
use redynamo_peer::{
    BatchReplies, CommandRequest, ForwardedCommand, Request, Response, StepResponse,
};
use redynamo_resp::Reply;

const MAX_COMMANDS: usize = 128;
/// A larger command travels alone, and a batch is closed once it has this size.
const MAX_BYTES: usize = 128 << 10;
/// The bytes that each argument counts besides its length.
const ARGUMENT_BYTES: usize = 64;

/// The batches that are not sent yet, oldest first. Each has a task that is about to send it.
#[derive(Default)]
pub(super) struct OpenBatches(Mutex<Vec<OpenBatch>>);

struct OpenBatch {
    route: BatchRoute,
    bytes: usize,
    commands: Vec<Option<OutgoingCommand>>,
}

/// What the commands of a batch have in common.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct BatchRoute {
    node: NodeId,
    /// Whether the commands can be sent again safely if `node` fails to respond.
    can_resend: bool,
}

struct OutgoingCommand {
    task: Task,
    region: Region,
    /// Until the batch is sent, the task lacks these.
    omitted: OmittedTexts,
    has_omitted: bool,
    entered: LoadGuard,
    caller: ReturnAddress,
}

fn size_of(task: &Task) -> usize {
    task.args.iter().map(|it| ARGUMENT_BYTES + it.len()).sum()
}

impl Router {
    /// Returns the batch in which a task can go to its coordinator, if there is one. Gives a write the number of its attempt,
    /// and takes out the scripts that need not travel.
    pub(super) fn choose_batch(
        &self,
        view: &ClusterView,
        region: Region,
        task: &mut Task,
    ) -> Option<(BatchRoute, OmittedTexts)> {
        let node = view.coordinator(region.partition)?;
        let fits = task.hops == 0
            && task.until_ms.is_none()
            && task.turn().is_none()
            && !trace::is_active()
            && view.supports(node, COMMAND_BATCHES)
            && view.next_hop(node) == node
            && !resend::should_run_locally(self, view, region, task, false);
        if !fits {
            return None;
        }
        let omitted = self.script_texts.omit(node, task);
        if size_of(task) > MAX_BYTES.min(self.transfers.max_message_bytes()) {
            omitted.put_back(task);
            return None;
        }
        let attempt = resend::begin_first_attempt(self, view, region, task);
        let can_resend = attempt.is_some() || !task.spec.flags.has(Flags::WRITE);
        Some((BatchRoute { node, can_resend }, omitted))
    }

    pub(super) fn add_to_batch(
        self: &Arc<Self>,
        (route, omitted): (BatchRoute, OmittedTexts),
        (region, task): (Region, Task),
        entered: LoadGuard,
        caller: ReturnAddress,
    ) {
        let mut open = self.batches.0.lock();
        let has_room = |it: &OpenBatch| {
            it.route == route && it.commands.len() < MAX_COMMANDS && it.bytes < MAX_BYTES
        };
        let at = open.iter().rposition(has_room).unwrap_or(open.len());
        if at == open.len() {
            open.push(OpenBatch {
                route,
                bytes: 0,
                commands: Vec::with_capacity(8),
            });
            self.env.spawn(Box::pin(send_oldest_batch(self.clone())));
        }
        open[at].bytes += size_of(&task);
        open[at].commands.push(Some(OutgoingCommand {
            task,
            region,
            has_omitted: !omitted.is_empty(),
            omitted,
            entered,
            caller,
        }));
    }
}

async fn send_oldest_batch(router: Arc<Router>) {
    // A send costs as much as several commands, so wait for those that the next poll brings too.
    yield_now().await;
    let OpenBatch {
        route: BatchRoute { node, can_resend },
        mut commands,
        ..
    } = router.batches.0.lock().remove(0);
    let Some(region) = commands.iter().flatten().next().map(|it| it.region) else {
        return;
    };
    let (view, sent) = (router.view.load_full(), Instant::now());
    let time_limit = router.time_limit_of_forwarded(&[]);
    let until_ms = router.latest_start_in_peer_uptime_ms(node, time_limit, None);
    let is_command = |it: &&OutgoingCommand| !it.task.is_share_of_read();
    metrics::FORWARDS.add(commands.iter().flatten().filter(is_command).count() as u64);
    let mut call = with_request(&mut commands, until_ms, |it| router.env.call(node, it));
    let finish = |command, answer| {
        finish_or_continue(&router, command, &view, PeerAnswer { node, sent, answer })
    };
    let failure = loop {
        let waited = router.await_coordinator(
            node,
            (region, Some(region)),
            &mut call,
            sent + time_limit,
            can_resend,
            || None,
        );
        let BatchReplies { responses, next } = match waited.await {
            Ok(Response::Replies(replies)) => replies,
            other => break other,
        };
        for (at, response) in responses {
            if let Some(command) = commands.get_mut(usize::from(at)).and_then(Option::take) {
                finish(command, Ok(response));
            }
        }
        match next.and_then(|it| it.take()) {
            Some(next) => call = next,
            None => break Err(CallError::NoAnswer),
        }
    };
    for command in commands.into_iter().flatten() {
        finish(command, failure.clone());
    }
}

/// Calls `send` with the request for `commands`, which lend it their arguments.
fn with_request<T>(
    commands: &mut [Option<OutgoingCommand>],
    until_ms: Option<u64>,
    send: impl FnOnce(&Request) -> T,
) -> T {
    let mut forwarded = Vec::with_capacity(commands.len());
    forwarded.extend(commands.iter_mut().flatten().map(|it| ForwardedCommand {
        db: it.task.db,
        quorum: it.task.quorum,
        step: it.task.options,
        encoding: it.task.encoding,
        args: std::mem::take(&mut it.task.args),
    }));
    let request = Request::Command(CommandRequest::Batch {
        until_ms,
        commands: forwarded,
    });
    let sent = send(&request);
    if let Request::Command(CommandRequest::Batch {
        commands: forwarded,
        ..
    }) = request
    {
        for (command, forwarded) in commands.iter_mut().flatten().zip(forwarded) {
            command.task.args = forwarded.args;
            std::mem::take(&mut command.omitted).put_back(&mut command.task);
        }
    }
    sent
}

/// Delivers the result of a command that is done. For any other, delivers the future that decides what follows its first try.
fn finish_or_continue(
    router: &Arc<Router>,
    command: OutgoingCommand,
    view: &Arc<ClusterView>,
    mut answered: PeerAnswer,
) {
    let OutgoingCommand {
        mut task,
        region,
        has_omitted,
        entered,
        caller,
        ..
    } = command;
    answered.answer = match answered.answer {
        Ok(Response::Finished {
            outcome: CommandOutcome::Done,
            wrote,
            reply,
        }) => return caller.deliver(CommandResult::completed(reply, wrote).into()),
        Ok(Response::Step(step)) => match *step {
            StepResponse::Wrote { reply, dots } => {
                return caller.deliver(CommandResult::completed(reply, dots).into());
            }
            other => Ok(Response::Step(Box::new(other))),
        },
        other => other,
    };
    if task.is_share_of_read() {
        // It is not sent again: its read then takes locks.
        let transfers = router.transfers.clone();
        let fetched = async move {
            let response = transfers.fetch_response_if_large(answered.node, answered.answer.ok()?);
            CommandResult::from_response(response.await.ok()?, identity)
        };
        let result = fetched.map(|it| it.unwrap_or_else(|| Reply::Nil.into()));
        return caller.deliver(TaskOutcome::Ran(StartedCommand::Later(result.boxed())));
    }
    let needs_texts = has_omitted
        && matches!(
            answered.answer,
            Ok(Response::Finished {
                outcome: CommandOutcome::NotDone(TEXT_MISSING),
                ..
            })
        );
    let first = if needs_texts {
        task.options.attempt = None;
        None
    } else {
        let view = view.clone();
        Some(FirstTry { view, answered })
    };
    let router = router.clone();
    let continued = async move {
        let _entered = entered;
        router.forward(region, &mut task, None, first).await
    };
    caller.deliver(TaskOutcome::Ran(StartedCommand::Later(Box::pin(continued))));
}
