//! Wakes the clients that are blocked on the keys of this coordinator.
//!
//! The queues of a key are served side by side. Within a queue, as many clients as the key has elements for are woken together. Their
//! retries come here, where they are started in the order of the queue, and so share one round.
//!
//! A woken client that does not respond in time loses its position, and retries when it queues again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt, join_all};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout, timeout_at};

use super::queues::{
    AwaitedKey, RETRY_IN_TURN, RETRY_NOW, WaitQueueId, WaitQueues, Waiter, WaiterId,
};
use super::shared_reads::SharedReads;
use super::unserved::UnservedChanges;
use crate::Executor;
use redynamo_base::id::Db;
use redynamo_base::timeouts::replication::BLOCKED_TURN;
use redynamo_model::RowKey;
use redynamo_model::key_reader::kind_of_head;
use redynamo_replication::shared::hooks::{BlockedClients, ReadyKeys};
use redynamo_replication::{Replicator, StartedCommand, Task};

/// The most clients of a queue that are woken together. A round holds no more commands.
const MAX_WOKEN_TOGETHER: u64 = 128;

/// This node's blocked clients, and those of all nodes that wait for its keys.
pub struct Waiters {
    core: Arc<Replicator>,
    /// In its own `Arc`, so that blocked clients can hold the queues without keeping the replica open.
    queues: Arc<WaitQueues>,
    shared_reads: Arc<SharedReads>,
    changes: Arc<UnservedChanges>,
    /// For each key that is being served while its write has further ones: the keys that blocking commands have filled meanwhile.
    filled_meanwhile: Mutex<BTreeMap<AwaitedKey, BTreeSet<AwaitedKey>>>,
}

impl Waiters {
    pub(crate) fn new(core: &Arc<Replicator>) -> Arc<Waiters> {
        let queues = Arc::default();
        Arc::new(Waiters {
            core: core.clone(),
            changes: UnservedChanges::new(&queues),
            shared_reads: Arc::default(),
            filled_meanwhile: Mutex::default(),
            queues,
        })
    }

    /// Returns the queues of the keys that this node coordinates.
    pub fn queues(&self) -> &Arc<WaitQueues> {
        &self.queues
    }

    pub(super) fn shared_reads(&self) -> &Arc<SharedReads> {
        &self.shared_reads
    }

    /// Returns the queues, for a client that is about to enter them.
    pub fn queues_for_new_client(&self) -> &Arc<WaitQueues> {
        self.changes.set_observing(&self.core, true);
        &self.queues
    }

    /// Wakes clients whose keys changed without a wake-up, and removes the clients of nodes that are down. A change is noticed by the
    /// second call after it.
    pub async fn recheck_blocked_clients(self: &Arc<Self>) {
        let view = self.core.view().load_full();
        self.queues.remove_waiters_of(|node| !view.is_live(node));
        drop(view);
        let changed = self.changes.take_overdue(&self.core);
        self.wake_keys(changed, true).await;
    }

    /// Starts a task that wakes the clients blocked on `keys`, one key after the other. The returned future resolves when they have
    /// retried their commands, or after `BLOCKED_TURN`. A queue that another task is serving is left to that task, unless
    /// `wait_if_busy` is set.
    ///
    /// As in Redis, what a woken client fills is served after the keys of the write. A client that waits for one of each could
    /// otherwise take what is due to an earlier client.
    fn wake_keys(
        self: &Arc<Self>,
        mut keys: Vec<AwaitedKey>,
        wait_if_busy: bool,
    ) -> impl Future<Output = ()> + Send + use<> {
        if !wait_if_busy && let Some(filled) = self.filled_meanwhile.lock().values_mut().next() {
            filled.extend(keys.drain(..));
        }
        let (done, served) = oneshot::channel::<()>();
        if !keys.is_empty() {
            let this = self.clone();
            self.core.env().spawn(Box::pin(async move {
                let (last, mut filled) = (keys.pop(), BTreeSet::new());
                for key in keys {
                    this.filled_meanwhile.lock().entry(key.clone()).or_default();
                    this.wake_key(&key, wait_if_busy).await;
                    filled.extend(
                        this.filled_meanwhile
                            .lock()
                            .remove(&key)
                            .unwrap_or_default(),
                    );
                }
                for key in last.into_iter().chain(filled) {
                    this.wake_key(&key, wait_if_busy).await;
                }
                drop(done);
            }));
        }
        async move { drop(timeout(BLOCKED_TURN, served).await) }
    }

    async fn wake_key(&self, key: &AwaitedKey, wait_if_busy: bool) {
        self.changes.forget(key);
        let queues = self.queues.queues_of(key);
        join_all(queues.iter().map(|id| self.wake_queue(id, wait_if_busy))).await;
    }

    async fn wake_queue(&self, id: &WaitQueueId, wait_if_busy: bool) {
        let Some(serving) = self.queues.mark_changed_and_get_wake_lock(id) else {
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
            while self.queues.take_changed_flag(id) {
                self.wake_in_order(id).await;
            }
            drop(held);
            // Check again after unlocking. Another task may have changed the key, found the lock taken, and left it to this task
            // to wake the clients.
            if !self.queues.is_changed(id) {
                return;
            }
        }
    }

    /// Gives the clients of a queue their turns, until the key no longer holds the type that they wait for.
    async fn wake_in_order(&self, id: &WaitQueueId) {
        let (mut behind, mut woken, mut in_vain) = (0, 0, BTreeSet::new());
        loop {
            let most = self.clients_to_wake(id, woken).min(MAX_WOKEN_TOGETHER);
            let waiters = self
                .queues
                .next_waiters(id, behind, &in_vain, most as usize);
            let Some(last) = waiters.last() else { return };
            (behind, woken) = (last.position, woken + waiters.len() as u64);
            self.give_turns(&waiters).await;
            in_vain.extend(waiters.iter().filter_map(|it| it.unanswered_question()));
        }
    }

    /// Returns for how many clients the key of a queue may have data, after `woken` have had their turns.
    fn clients_to_wake(&self, id: &WaitQueueId, woken: u64) -> u64 {
        let (db, key) = &id.key;
        let Some(kind) = id.kind else {
            // What a consumer group has left shows only by trying.
            return woken.max(1);
        };
        let (region, head) = (self.core.region_of(*db, key), RowKey::head(*db, key));
        let Ok(head) = self.core.replica().reader().read_cell(region, &head) else {
            self.changes.note(id.key.clone());
            return 0;
        };
        if kind_of_head(&head, self.core.env().now_ms()) != Some(kind) {
            return 0;
        }
        let summary = head.summary().and_then(|it| it.kind_summary(kind));
        summary.map_or(1, |it| it.count.max(1))
    }

    /// Wakes clients, starts their retries in order, and waits until each has left or is blocked again.
    async fn give_turns(&self, waiters: &[Arc<Waiter>]) {
        let wake_up = if waiters.len() > 1 {
            RETRY_IN_TURN
        } else {
            RETRY_NOW
        };
        waiters.iter().for_each(|waiter| waiter.wake(wake_up));
        for is_start_enough in [true, false] {
            let deadline = Instant::now() + BLOCKED_TURN;
            for waiter in waiters {
                let turn = async {
                    while let Some(start) = waiter.next_retry().await {
                        if start() && is_start_enough {
                            break;
                        }
                    }
                };
                if timeout_at(deadline, turn).await.is_err() {
                    self.queues.remove_waiter(waiter.id);
                }
            }
        }
    }
}

impl Executor {
    /// Starts the retry of a client that this node has woken with others, once those before it have started theirs.
    pub fn start_in_turn(self: &Arc<Self>, waiter: WaiterId, task: Task) -> StartedCommand {
        let (sender, started) = oneshot::channel();
        let (this, held) = (Arc::downgrade(self), task.clone());
        let start = move || {
            let Some(this) = this.upgrade().filter(|_| !sender.is_closed()) else {
                return false;
            };
            let is_in_order = this.runs_before_later_tasks(&held);
            drop(sender.send(this.start(held)));
            is_in_order
        };
        self.waiters.queues.hold_retry(waiter, Box::new(start));
        let this = self.clone();
        StartedCommand::Later(Box::pin(async move {
            // A client that has lost its position has no turn to wait for.
            let started = started.await.unwrap_or_else(|_| this.start(task));
            this.await_finished(started).await
        }))
    }
}

impl Drop for Waiters {
    fn drop(&mut self) {
        self.queues.close();
    }
}

impl BlockedClients for Waiters {
    fn has_blocked_clients(&self) -> bool {
        self.queues.has_waiters()
    }

    fn is_awaited(&self, db: Db, key: &Bytes) -> bool {
        self.queues.has_waiters() && self.queues.find_key(&(db, key.clone())).is_some()
    }

    fn delay_reply_for_blocked_clients(
        self: Arc<Self>,
        ready_keys: ReadyKeys,
        is_blocking_command: bool,
        started: StartedCommand,
    ) -> StartedCommand {
        let keys: Vec<AwaitedKey> = match ready_keys {
            ReadyKeys::Heads(heads) => {
                let rows = heads.into_iter().filter_map(|it| RowKey::decode(it).ok());
                rows.filter_map(|row| self.queues.find_key(&(row.db, row.key)))
                    .collect()
            }
            ReadyKeys::AllIn(region) => {
                let all = self.queues.keys().into_iter();
                all.filter(|(db, key)| self.core.region_of(*db, key) == region)
                    .collect()
            }
        };
        if keys.is_empty() {
            return started;
        }
        StartedCommand::Later(match started {
            StartedCommand::Done(finished) => Box::pin(
                self.wake_keys(keys, !is_blocking_command)
                    .map(|()| finished),
            ),
            StartedCommand::Committed(finished, ticket) => {
                let served = self.wake_keys(keys, !is_blocking_command);
                Box::pin(async move {
                    served.await;
                    self.core.await_commit(finished, ticket).await
                })
            }
            StartedCommand::Later(later) => Box::pin(async move {
                let finished = later.await;
                self.wake_keys(keys, !is_blocking_command).await;
                finished
            }),
        })
    }

    fn recheck_blocked_keys(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let changed = self.changes.take_all(&self.core);
            self.wake_keys(changed, true).await;
        })
    }
}
