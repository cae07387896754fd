//! Blocking commands (`BLPOP`, `XREAD BLOCK`), which wait until any node writes data to one of their keys.
//!
//! ```text
//! the client's node                     the key's coordinator
//! finds no data ─── Await ────────────▶ queues the client
//! tries once more                       a write changes the key; before replying to it,
//! retries the command ◀─── wake-up ──── wakes the queued clients one by one
//!   data ─── Leave ───────────────────▶ removes the client
//!   no data ─── Await ────────────────▶ keeps the client's position
//! ```
//!
//! **Waiting consumes nothing.** Data is taken only by an ordinary command, with its usual
//! guarantees. So nothing is popped for a client that has left or is unreachable, and a dying
//! coordinator cannot lose an element silently.
//!
//! Lost wake-ups are repaired. If the coordinator fails or changes, the client queues at the new one and retries. A woken client
//! that does not respond in time loses its position, and retries when it queues again. Twice a second, each coordinator also
//! checks whether awaited keys have changed since the last wake-up. A blocked client needs no thread and no messages.
//!
//! Popping at the coordinator would save a message, but lose the element if either node failed meanwhile. The reply to a write
//! waits until the blocked clients have retried (250 ms at most), so the writer then sees the list as it would in Redis.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt, OptionFuture};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::queues::{ALL_KEYS_INDEX, WaitQueueKey, WaitQueues, WaiterId};
use crate::Executor;
use redynamo_base::id::{Db, NodeId, Region};
use redynamo_base::timeouts::replication::{
    BLOCKED_TURN, MAX_REQUEUE_BACKOFF, MIN_REQUEUE_BACKOFF,
};
use redynamo_causality::Cell;
use redynamo_cluster::ClusterView;
use redynamo_commands::core::outcome::{CommandOutcome, Obstacle};
use redynamo_commands::core::waiting::Waits;
use redynamo_model::RowKey;
use redynamo_model::key_reader::kind_of_head;
use redynamo_peer::env::Env;
use redynamo_peer::{AwaitedKeys, CommandRequest, Request, Response};
use redynamo_replica::fingerprint;
use redynamo_replication::shared::hooks::{BlockedClients, ReadyKeys};
use redynamo_replication::{CommandResult, Replicator, StartedCommand, Task};
use redynamo_resp::Reply;

/// Queues blocked clients and wakes them.
pub struct Waiters {
    core: Arc<Replicator>,
    /// In its own `Arc`, so that blocked clients can hold the queues without keeping the replica open.
    queues: Arc<WaitQueues>,
}

impl Waiters {
    pub(crate) fn new(core: &Arc<Replicator>) -> Arc<Waiters> {
        Arc::new(Waiters {
            core: core.clone(),
            queues: Arc::default(),
        })
    }

    fn queues_of_head_rows(&self, heads: Vec<Bytes>) -> Vec<WaitQueueKey> {
        let keys = heads.into_iter().filter_map(|it| RowKey::decode(it).ok());
        keys.flat_map(|row| self.queues.queues_of_key(row.db, &row.key))
            .collect()
    }

    /// Starts a task that wakes the clients blocked on `queue_keys`. The returned future resolves when they have retried
    /// their commands, or after `BLOCKED_TURN`. If another task is already waking a key's clients, the key is skipped unless
    /// `wait_if_busy` is set.
    fn wake_queues(
        self: &Arc<Self>,
        queue_keys: Vec<WaitQueueKey>,
        wait_if_busy: bool,
    ) -> impl Future<Output = ()> + Send + use<> {
        let (done, served) = oneshot::channel::<()>();
        let this = self.clone();
        self.core.env().spawn(Box::pin(async move {
            for queue_key in queue_keys {
                this.wake_queue(&queue_key, wait_if_busy).await;
            }
            drop(done);
        }));
        async move { drop(timeout(BLOCKED_TURN, served).await) }
    }

    async fn wake_queue(&self, queue_key: &WaitQueueKey, wait_if_busy: bool) {
        let Some(serving) = self.queues.mark_changed_and_get_wake_lock(queue_key) else {
            return;
        };
        loop {
            let held = if wait_if_busy {
                serving.lock().await
            } else {
                match serving.try_lock() {
                    Ok(held) => held,
                    Err(_) => return,
                }
            };
            while self
                .queues
                .take_changed_flag(queue_key, self.key_contents_fingerprint(queue_key))
            {
                self.wake_in_order(queue_key).await;
            }
            drop(held);
            // Check again after unlocking. Another task may have changed the key, found the lock taken, and left it to this task
            // to wake the clients.
            if !self.queues.is_changed(queue_key) {
                return;
            }
        }
    }

    /// Wakes the clients blocked on a key one at a time, in queue order, so that each can retry its command. Stops when the key
    /// no longer holds the type that they wait for.
    async fn wake_in_order(&self, queue_key: &WaitQueueKey) {
        let (db, key, kind) = queue_key;
        let (mut behind, mut in_vain) = (0, BTreeSet::new());
        while kind.is_none()
            || kind_of_head(&self.read_head_cell(*db, key), self.core.env().now_ms()) == *kind
        {
            let Some(waiter) = self.queues.next_waiter(queue_key, behind, &in_vain) else {
                return;
            };
            behind = waiter.position();
            waiter.wake_for_key(key);
            if timeout(BLOCKED_TURN, waiter.await_command_retried())
                .await
                .is_err()
            {
                self.queues.remove_waiter(waiter.id());
            }
            in_vain.extend(waiter.condition_hash_if_blocked());
        }
    }

    fn read_head_cell(&self, db: Db, key: &Bytes) -> Arc<Cell> {
        self.core
            .replica()
            .reader()
            .read_cell(self.core.region_of(db, key), &RowKey::head(db, key))
            .unwrap_or_default()
    }

    fn key_contents_fingerprint(&self, (db, key, _): &WaitQueueKey) -> Bytes {
        fingerprint(&self.read_head_cell(*db, key), self.core.env().now_ms(), 0)
    }

    /// Wakes clients whose keys changed without a wake-up, and removes the clients of nodes that are down. Call about twice a
    /// second.
    pub async fn recheck_blocked_clients(self: &Arc<Self>) {
        if !self.queues.has_waiters() {
            return;
        }
        let view = self.core.view().load_full();
        let waiters = self.queues.waiters().into_iter();
        let lost = waiters.filter(|(node, _)| !view.is_live(*node));
        lost.for_each(|who| self.queues.remove_waiter(who));
        let all = self.queues.keys_with_fingerprints().into_iter();
        let changed =
            all.filter(|(wanted, seen)| *seen != Some(self.key_contents_fingerprint(wanted)));
        let changed: Vec<WaitQueueKey> = changed.map(|(wanted, _)| wanted).collect();
        if !changed.is_empty() {
            self.wake_queues(changed, true).await;
        }
    }

    /// Queues the client for all keys that its command waits for.
    fn enqueue_client(&self, task: &Task, waits: &Waits) -> WaitRegistrations {
        let call = task.as_call();
        let view = self.core.view().load();
        let mut places = Vec::<WaitRegistration>::new();
        let waiter = self.core.env().random();
        let question = waits.question.map(|of| of(&call));
        for at in (waits.keys)(&call) {
            let key = call.arg(at);
            let node = self.wait_queue_node(&view, self.core.region_of(task.db, key));
            let found = places.iter().position(|place| place.node == node);
            let known = found.unwrap_or_else(|| {
                let here = (node == view.me).then(|| self.queues.clone());
                let awaited = AwaitedKeys {
                    waiter,
                    db: task.db,
                    keys: Vec::new(),
                    kind: waits.kind,
                    again: false,
                    question,
                };
                places.push(WaitRegistration {
                    node,
                    me: view.me,
                    here,
                    env: self.core.env().clone(),
                    awaited,
                    positions: Vec::new(),
                    turn: std::future::pending().boxed(),
                });
                places.len() - 1
            });
            places[known].awaited.keys.push(key.clone());
            places[known].positions.push(at);
        }
        places
            .iter_mut()
            .for_each(WaitRegistration::register_wake_up);
        WaitRegistrations(places)
    }

    /// Returns whether the client is still queued at the current coordinators of its keys.
    fn is_queued_at_coordinators(&self, registrations: &WaitRegistrations) -> bool {
        let view = self.core.view().load();
        registrations.0.iter().all(|place| {
            let AwaitedKeys { db, keys, .. } = &place.awaited;
            let mut regions = keys.iter().map(|key| self.core.region_of(*db, key));
            regions.all(|region| self.wait_queue_node(&view, region) == place.node)
        })
    }

    /// Returns the node that queues clients for a region: its coordinator or, if that is unreachable from here, a node that sees
    /// the region's changes.
    fn wait_queue_node(&self, view: &ClusterView, region: Region) -> NodeId {
        view.coordinator(region.partition)
            .map_or(view.me, |node| view.next_hop(node))
    }

    /// Returns the queues of the keys that this node coordinates.
    pub fn queues(&self) -> &WaitQueues {
        &self.queues
    }
}

impl Drop for Waiters {
    fn drop(&mut self) {
        self.queues.close();
    }
}

/// A blocked client's queue entries, one per coordinator of its keys.
struct WaitRegistrations(Vec<WaitRegistration>);

struct WaitRegistration {
    node: NodeId,
    me: NodeId,
    /// This node's queues of blocked clients; `None` if the client is queued at another node.
    here: Option<Arc<WaitQueues>>,
    env: Arc<dyn Env>,
    awaited: AwaitedKeys,
    /// The index of each key in the command's arguments.
    positions: Vec<usize>,
    /// Resolves when the blocked client is woken, with the index of the key to retry. Yields `None` if the coordinator has
    /// dropped the client from its queue or cannot be reached.
    turn: BoxFuture<'static, Option<u64>>,
}

impl WaitRegistration {
    fn waiter_id(&self) -> WaiterId {
        (self.me, self.awaited.waiter)
    }

    /// Registers for the next wake-up.
    fn register_wake_up(&mut self) {
        self.turn = match &self.here {
            Some(queues) => queues
                .enqueue_waiter(self.waiter_id(), self.awaited.clone())
                .map(Result::ok)
                .boxed(),
            None => {
                let request = Request::Command(CommandRequest::Await(self.awaited.clone()));
                let call = self.env.call(self.node, &request);
                call.map(|answer| match answer {
                    Ok(Response::Number(key)) => Some(key),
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

impl WaitRegistrations {
    /// Waits until a coordinator wakes the blocked client. Returns the index of that coordinator's `WaitRegistration` and, if only one key
    /// is to be retried, that key's argument index. Returns `None` if a coordinator has dropped the client from its queue or
    /// cannot be reached.
    async fn await_wake_up(&mut self) -> Option<(usize, Option<usize>)> {
        let turn = poll_fn(|context| {
            for (at, place) in self.0.iter_mut().enumerate() {
                if let Poll::Ready(turn) = place.turn.poll_unpin(context) {
                    return Poll::Ready((at, turn));
                }
            }
            Poll::Pending
        });
        let (at, turn) = turn.await;
        let key = usize::try_from(turn?)
            .ok()
            .filter(|_| turn != Some(ALL_KEYS_INDEX));
        let position = key.and_then(|key| self.0[at].positions.get(key).copied());
        Some((at, position))
    }
}

/// The result of one attempt at a blocking command.
enum BlockingAttemptResult {
    /// The command has a reply for the client.
    Found(CommandResult),
    /// The keys had no data.
    Nothing,
    /// No node could run the command.
    Unreached,
}

async fn try_command(executor: Arc<Executor>, task: Task) -> BlockingAttemptResult {
    let finished = executor.run(task).await;
    match finished.outcome {
        _ if found_no_data(&finished.reply) => BlockingAttemptResult::Nothing,
        CommandOutcome::NotDone(
            Obstacle::NoReplicas | Obstacle::Unavailable | Obstacle::TooLate,
        ) => BlockingAttemptResult::Unreached,
        _ => BlockingAttemptResult::Found(finished),
    }
}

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
            ..task
        },
        _ => task,
    }
}

/// Blocks a command such as `BLPOP` until it finds data or `cancelled` resolves. `cancelled` is not polled while data may be on
/// its way to the client, because cancelling then could lose a popped element. `current_coordinator` returns this node's
/// `Executor`, which may be replaced during the wait.
pub async fn run_blocking_command<E>(
    current_coordinator: impl Fn() -> Arc<Executor>,
    task: Task,
    cancelled: impl Future<Output = E>,
) -> Result<CommandResult, E> {
    let Some(waits) = task.spec.waits else {
        return Ok(current_coordinator().run(task).await);
    };
    let mut cancelled = pin!(cancelled);
    let mut pause = MIN_REQUEUE_BACKOFF;
    let period = (waits.retry_after)(&task.as_call());
    let next_retry = || OptionFuture::from(period.map(sleep));
    let mut retry = pin!(next_retry());
    loop {
        let coordinator = current_coordinator();
        let queues = coordinator.waiters.queues.clone();
        let mut places = coordinator.waiters.enqueue_client(&task, waits);
        // Try the command again: data that arrived just before the client was queued would not wake it.
        let mut tried = try_command(coordinator, task.clone()).await;
        loop {
            match tried {
                BlockingAttemptResult::Found(finished) => return Ok(finished),
                BlockingAttemptResult::Unreached => break,
                BlockingAttemptResult::Nothing => {}
            }
            let turn = tokio::select! {
                biased;
                end = &mut cancelled => return Err(end),
                turn = await_wake_up_or_reroute(&current_coordinator, &queues, &mut places) => turn,
                Some(()) = &mut retry => {
                    tried = try_command(current_coordinator(), task.clone()).await;
                    retry.set(next_retry());
                    continue;
                }
            };
            let Some((place, key)) = turn else { break };
            let mut woken = task.clone();
            if let Some(key) = key {
                woken.args = (waits.alone)(&task.as_call(), key);
            }
            tried = try_command(current_coordinator(), woken).await;
            if matches!(tried, BlockingAttemptResult::Nothing) {
                places.0[place].register_wake_up();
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

/// Waits until the blocked client is woken. Returns `None` if it loses its queue position or a key changes coordinator.
async fn await_wake_up_or_reroute(
    current_coordinator: &impl Fn() -> Arc<Executor>,
    queues: &WaitQueues,
    registrations: &mut WaitRegistrations,
) -> Option<(usize, Option<usize>)> {
    loop {
        let mut moved = pin!(queues.moved.notified());
        moved.as_mut().enable();
        if !current_coordinator()
            .waiters
            .is_queued_at_coordinators(registrations)
        {
            return None;
        }
        tokio::select! {
            biased;
            turn = registrations.await_wake_up() => return turn,
            () = moved => {}
        }
    }
}

impl BlockedClients for Waiters {
    fn has_blocked_clients(&self) -> bool {
        self.queues.has_waiters()
    }

    fn is_awaited(&self, db: Db, key: &Bytes) -> bool {
        self.queues.has_waiters() && !self.queues.queues_of_key(db, key).is_empty()
    }

    fn delay_reply_for_blocked_clients(
        self: Arc<Self>,
        ready_keys: ReadyKeys,
        is_blocking_command: bool,
        started: StartedCommand,
    ) -> StartedCommand {
        let wanted = match ready_keys {
            ReadyKeys::Heads(heads) => self.queues_of_head_rows(heads),
            ReadyKeys::AllIn(region) => {
                let all = self.queues.keys_with_fingerprints().into_iter();
                all.map(|(wanted, _)| wanted)
                    .filter(|(db, key, _)| self.core.region_of(*db, key) == region)
                    .collect()
            }
        };
        if wanted.is_empty() {
            return started;
        }
        let this = self.clone();
        StartedCommand::Later(match started {
            StartedCommand::Done(finished) => Box::pin(
                self.wake_queues(wanted, !is_blocking_command)
                    .map(|()| finished),
            ),
            StartedCommand::Committed(finished, ticket) => {
                let served = self.wake_queues(wanted, !is_blocking_command);
                Box::pin(async move {
                    served.await;
                    this.core.await_commit(finished, ticket).await
                })
            }
            StartedCommand::Later(later) => Box::pin(async move {
                let finished = later.await;
                this.wake_queues(wanted, !is_blocking_command).await;
                finished
            }),
        })
    }

    fn recheck_blocked_keys(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move { self.recheck_blocked_clients().await })
    }
}
