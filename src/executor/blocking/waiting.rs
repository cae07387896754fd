//! A blocked client: it queues at the coordinators of its keys, and retries its command when one of them wakes it. It needs no thread
//! and no messages in between. If a coordinator fails or changes, the client queues at the new one and retries.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::Poll;

use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt, OptionFuture};
use tokio::time::{Instant, sleep};
use xxhash_rust::xxh3::{Xxh3Default, xxh3_64};

use super::queues::{RETRY_IN_TURN, WaitQueues, WaiterId};
use super::shared_reads::wait_with_equal_reads;
use crate::Executor;
use redynamo_base::id::{NodeId, Region};
use redynamo_base::timeouts::replication::{MAX_REQUEUE_BACKOFF, MIN_REQUEUE_BACKOFF};
use redynamo_cluster::{ClusterView, ORDERS_TURNS};
use redynamo_commands::core::outcome::{CommandOutcome, Obstacle};
use redynamo_commands::core::spec::Flags;
use redynamo_commands::core::waiting::Waits;
use redynamo_peer::env::Env;
use redynamo_peer::{AwaitedKeys, CommandRequest, Request, Response};
use redynamo_replication::step::entry::lacks_quorum_overlap;
use redynamo_replication::{CommandResult, Task};
use redynamo_resp::Reply;

/// Returns this node's `Executor`, which may be replaced during a wait.
pub trait CurrentExecutor: Fn() -> Arc<Executor> + Clone + Send + Sync + 'static {}

impl<F: Fn() -> Arc<Executor> + Clone + Send + Sync + 'static> CurrentExecutor for F {}

/// Returns whether a blocking command's reply means that it found no data.
pub fn found_no_data(reply: &Reply) -> bool {
    matches!(reply, Reply::Nil | Reply::NilArray | Reply::NotYet(_))
}

/// Returns the task with which to retry a blocking command that found no data. Arguments such as `$` in `XREAD` are replaced by
/// their values at the first attempt, so that a retry sees the data added since.
pub fn task_for_retry(task: Task, reply: Reply) -> Task {
    match reply {
        Reply::NotYet(args) => Task {
            args: args.into_iter().collect(),
            hashed_keys: Default::default(),
            ..task
        },
        _ => task,
    }
}

/// Blocks a command such as `BLPOP` until it finds data or `cancelled` resolves.
pub async fn run_blocking_command<E>(
    current: impl CurrentExecutor,
    task: Task,
    cancelled: impl Future<Output = E>,
) -> Result<CommandResult, E> {
    let Some(waits) = task.spec.waits else {
        return Ok(current().run(task).await);
    };
    if !task.spec.flags.has(Flags::READONLY) {
        let found = wait_in_queues(current, task, waits, pin!(cancelled)).await;
        return found.map(|(finished, _)| finished);
    }
    tokio::select! {
        biased;
        finished = wait_with_equal_reads(current, task, waits) => Ok(finished),
        end = cancelled => Err(end),
    }
}

/// Retries a command whenever it is woken. Returns its result, and when the attempt that found data began. `cancelled` is not polled
/// while data may be on its way to the client, because cancelling then could lose a popped element.
pub(super) async fn wait_in_queues<E>(
    current: impl CurrentExecutor,
    task: Task,
    waits: &Waits,
    mut cancelled: Pin<&mut impl Future<Output = E>>,
) -> Result<(CommandResult, Instant), E> {
    let mut pause = MIN_REQUEUE_BACKOFF;
    let period = (waits.retry_after)(&task.as_call());
    let next_retry = || OptionFuture::from(period.map(sleep));
    let mut retry = pin!(next_retry());
    loop {
        let executor = current();
        let queues = executor.waiters.queues().clone();
        let mut places = enqueue_client(&executor, &task, waits);
        // Try the command again: data that arrived just before the client was queued would not wake it.
        let mut tried = try_command(executor, task.clone(), None).await;
        loop {
            match tried {
                RetryResult::Found(finished, began) => return Ok((finished, began)),
                RetryResult::Unreached => break,
                RetryResult::Nothing => {}
            }
            let turn = tokio::select! {
                biased;
                end = &mut cancelled => return Err(end),
                turn = await_wake_up_or_reroute(&current, &queues, &mut places) => turn,
                Some(()) = &mut retry => {
                    tried = try_command(current(), task.clone(), None).await;
                    retry.set(next_retry());
                    continue;
                }
            };
            let Some((at, wake_up)) = turn else { break };
            let place = &mut places[at];
            let turn = (wake_up == RETRY_IN_TURN).then(|| (place.node, place.waiter_id()));
            tried = try_command(current(), task.clone(), turn).await;
            if matches!(tried, RetryResult::Nothing) {
                place.register_wake_up();
                pause = MIN_REQUEUE_BACKOFF;
            }
        }
        drop(places);
        tokio::select! {
            biased;
            end = &mut cancelled => return Err(end),
            () = sleep(pause) => pause = (pause * 2).min(MAX_REQUEUE_BACKOFF),
        }
    }
}

/// The result of one attempt at a blocking command.
pub(super) enum RetryResult {
    /// The command, which began at this time, has a reply for the client.
    Found(CommandResult, Instant),
    /// The keys had no data.
    Nothing,
    /// No node could run the command.
    Unreached,
}

/// Runs a command. `turn` names the node that is to start it in the turn of a client, and that client.
pub(super) async fn try_command(
    executor: Arc<Executor>,
    mut task: Task,
    turn: Option<(NodeId, WaiterId)>,
) -> RetryResult {
    let began = Instant::now();
    if let Some((_, (_, waiter))) = turn {
        task.set_turn(waiter);
    }
    let finished = match turn {
        Some((node, waiter @ (me, _))) if node == me => {
            let started = executor.start_in_turn(waiter, task);
            let finished = executor.await_finished(started).await;
            finished.fetch_whole_reply().await
        }
        _ => executor.run(task).await,
    };
    match finished.outcome {
        _ if found_no_data(&finished.reply) => RetryResult::Nothing,
        CommandOutcome::NotDone(
            Obstacle::NoReplicas | Obstacle::Unavailable | Obstacle::TooLate,
        ) => RetryResult::Unreached,
        _ => RetryResult::Found(finished, began),
    }
}

/// Waits until the blocked client is woken, and returns the index of the place that woke it, with the wake-up. Returns `None` if the
/// client loses its position, or a coordinator changes or cannot be reached.
async fn await_wake_up_or_reroute(
    current: &impl CurrentExecutor,
    queues: &WaitQueues,
    places: &mut [WaitRegistration],
) -> Option<(usize, u64)> {
    loop {
        let mut moved = pin!(queues.moved.notified());
        moved.as_mut().enable();
        if !is_queued_at_coordinators(&current(), places) {
            return None;
        }
        let turn = poll_fn(|context| {
            for (at, place) in places.iter_mut().enumerate() {
                if let Poll::Ready(wake_up) = place.wake_up.poll_unpin(context) {
                    return Poll::Ready(wake_up.map(|wake_up| (at, wake_up)));
                }
            }
            Poll::Pending
        });
        tokio::select! {
            biased;
            turn = turn => return turn,
            () = moved => {}
        }
    }
}

/// Queues the client for all keys that its command waits for.
fn enqueue_client(executor: &Executor, task: &Task, waits: &Waits) -> Vec<WaitRegistration> {
    let (call, view) = (task.as_call(), executor.view().load());
    let (waiter, has_turns) = (executor.env().random(), view.all_support(ORDERS_TURNS));
    let region_of = |key: &Bytes| executor.region_of(task.db, key);
    let question = waits.question.map(|of| hash_of(&of(&call)));
    let rivals = if task.spec.flags.has(Flags::READONLY) {
        Some(waiter)
    } else {
        (waits.group)(&call).map(|group| xxh3_64(&group))
    };
    let mut places = Vec::<WaitRegistration>::new();
    for key in (waits.keys)(&call).into_iter().map(|at| call.arg(at)) {
        let node = wait_queue_node(&view, region_of(key));
        if let Some(place) = places.iter_mut().find(|place| place.node == node) {
            place.awaited.keys.push(key.clone());
            continue;
        }
        // Unfenced writes share no round, so their retries would only be held up.
        let is_unfenced = lacks_quorum_overlap(executor, &view, region_of(key), task.quorum, false);
        let is_there = |key: &Bytes| view.coordinator(region_of(key).partition) == Some(node);
        places.push(WaitRegistration {
            node,
            me: view.me,
            here: (node == view.me).then(|| executor.waiters.queues_for_new_client().clone()),
            env: executor.env().clone(),
            awaited: AwaitedKeys {
                waiter,
                db: task.db,
                keys: vec![key.clone()],
                kind: waits.kind,
                again: false,
                retries_here: has_turns && !is_unfenced && call.keys().all(is_there),
                question,
                rivals: rivals.filter(|_| has_turns),
            },
            wake_up: std::future::pending().boxed(),
        });
    }
    places
        .iter_mut()
        .for_each(WaitRegistration::register_wake_up);
    places
}

/// Returns whether the client is still queued at the current coordinators of its keys.
fn is_queued_at_coordinators(executor: &Executor, places: &[WaitRegistration]) -> bool {
    let view = executor.view().load();
    places.iter().all(|place| {
        let AwaitedKeys { db, keys, .. } = &place.awaited;
        let mut regions = keys.iter().map(|key| executor.region_of(*db, key));
        regions.all(|region| wait_queue_node(&view, region) == place.node)
    })
}

/// Returns the node that queues clients for a region: its coordinator or, if that is unreachable from here, a node that sees the
/// region's changes.
fn wait_queue_node(view: &ClusterView, region: Region) -> NodeId {
    view.coordinator(region.partition)
        .map_or(view.me, |node| view.next_hop(node))
}

fn hash_of(question: &[Bytes]) -> u128 {
    let mut hash = Xxh3Default::new();
    for word in question {
        hash.update(&(word.len() as u64).to_be_bytes());
        hash.update(word);
    }
    hash.digest128()
}

/// A blocked client's place at one coordinator of its keys.
struct WaitRegistration {
    node: NodeId,
    me: NodeId,
    /// This node's queues of blocked clients; `None` if the client is queued at another node.
    here: Option<Arc<WaitQueues>>,
    env: Arc<dyn Env>,
    awaited: AwaitedKeys,
    /// Yields `None` if the coordinator has dropped the client from its queue or cannot be reached.
    wake_up: BoxFuture<'static, Option<u64>>,
}

impl WaitRegistration {
    fn waiter_id(&self) -> WaiterId {
        (self.me, self.awaited.waiter)
    }

    /// Registers for the next wake-up.
    fn register_wake_up(&mut self) {
        self.wake_up = match &self.here {
            Some(queues) => queues
                .enqueue_waiter(self.waiter_id(), self.awaited.clone())
                .map(Result::ok)
                .boxed(),
            None => {
                let request = Request::Command(CommandRequest::Await(self.awaited.clone()));
                let call = self.env.call(self.node, &request);
                call.map(|answer| match answer {
                    Ok(Response::Number(wake_up)) => Some(wake_up),
                    _ => None,
                })
                .boxed()
            }
        };
        self.awaited.again = true;
    }
}

impl Drop for WaitRegistration {
    fn drop(&mut self) {
        match &self.here {
            Some(queues) => queues.remove_waiter(self.waiter_id()),
            None => drop(self.env.call(
                self.node,
                &Request::Command(CommandRequest::Leave(self.awaited.waiter)),
            )),
        }
    }
}
