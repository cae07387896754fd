//! FIFO queues of blocked clients, kept at the coordinator of their keys. When a key changes, a client is woken and retries its
//! command (a **turn**). It then leaves the queue, or waits again at the same position.
//!
//! Clients share a queue only if they compete for the same data: those that pop from a list, or the consumers of one group.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use redynamo_base::id::{Db, NodeId};
use redynamo_base::kind::Kind;
use redynamo_base::sort::set_of;
use redynamo_peer::AwaitedKeys;

/// Identifies a blocked client: the node to which it is connected, and an id assigned by that node.
pub type WaiterId = (NodeId, u64);

/// A key on which clients block, with its database.
pub(super) type AwaitedKey = (Db, Bytes);

/// Identifies a queue.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct WaitQueueId {
    pub(super) key: AwaitedKey,
    /// The type that the key must hold to wake a client. With `None`, any change wakes it.
    pub(super) kind: Option<Kind>,
    rivals: Option<u64>,
}

/// The wake-up of a client that may retry at once. To a node of 0.4.0, it means that the client retries all its keys.
pub(super) const RETRY_NOW: u64 = u64::MAX;
/// The wake-up of a client that is woken with others, and so has its retry started by the node that woke it.
pub(super) const RETRY_IN_TURN: u64 = u64::MAX - 1;

/// Starts a client's retry. Returns whether a command that starts later is sure to run after it.
pub(super) type HeldRetry = Box<dyn FnOnce() -> bool + Send>;

#[derive(Default)]
pub struct WaitQueues {
    state: Mutex<State>,
    /// Whether any client is blocked. Usually none is, and a write then costs only one atomic load here.
    any: AtomicBool,
    /// Notified when keys may have changed coordinator.
    pub(super) moved: Notify,
}

#[derive(Default)]
struct State {
    queues: BTreeMap<WaitQueueId, Queue>,
    waiters: BTreeMap<WaiterId, Arc<Waiter>>,
    /// The last queue position that was assigned.
    last: u64,
}

#[derive(Default)]
struct Queue {
    /// The blocked clients, by queue position.
    waiters: BTreeMap<u64, Arc<Waiter>>,
    /// Held by the task that wakes this queue's clients.
    serving: Arc<tokio::sync::Mutex<()>>,
    /// Whether the key has changed since clients were last woken.
    stirred: bool,
}

/// A blocked client and its position in the queues of its keys.
pub(super) struct Waiter {
    pub(super) id: WaiterId,
    /// Later clients have greater positions.
    pub(super) position: u64,
    awaited: AwaitedKeys,
    turn: Mutex<Turn>,
    /// Notified when the client has done something about its turn.
    progress: Notify,
}

#[derive(Default)]
struct Turn {
    /// Set while the client waits to be woken.
    wake_up: Option<oneshot::Sender<u64>>,
    /// A wake-up that came during a retry.
    owed: Option<u64>,
    held: Option<HeldRetry>,
    has_left: bool,
}

impl WaitQueues {
    /// Queues a client for its keys, keeping its position if it has one. The receiver yields its wake-up, or closes if the client
    /// is removed from the queue.
    pub fn enqueue_waiter(&self, id: WaiterId, awaited: AwaitedKeys) -> oneshot::Receiver<u64> {
        let (sender, receiver) = oneshot::channel();
        let mut state = self.state.lock();
        if let Some(waiter) = state.waiters.get(&id) {
            waiter.register_wake_up(sender);
            return receiver;
        }
        state.last += 1;
        let turn = Turn {
            // A client that lost its queue position may have missed a wake-up, so it retries immediately.
            owed: awaited.again.then_some(RETRY_NOW),
            ..Turn::default()
        };
        let waiter = Arc::new(Waiter {
            id,
            position: state.last,
            awaited,
            turn: Mutex::new(turn),
            progress: Notify::new(),
        });
        waiter.register_wake_up(sender);
        for queue in waiter.queue_ids() {
            let queue = state.queues.entry(queue).or_default();
            queue.waiters.insert(waiter.position, waiter.clone());
        }
        state.waiters.insert(id, waiter);
        self.any.store(true, Ordering::SeqCst);
        receiver
    }

    /// Takes a client out of all queues.
    pub fn remove_waiter(&self, id: WaiterId) {
        let mut state = self.state.lock();
        let Some(waiter) = state.waiters.remove(&id) else {
            return;
        };
        for id in waiter.queue_ids() {
            if let Some(queue) = state.queues.get_mut(&id) {
                queue.waiters.remove(&waiter.position);
                if queue.waiters.is_empty() {
                    state.queues.remove(&id);
                }
            }
        }
        self.any.store(!state.waiters.is_empty(), Ordering::SeqCst);
        drop(state);
        waiter.leave();
    }

    /// Removes the clients of the nodes that are lost.
    pub(super) fn remove_waiters_of(&self, is_lost: impl Fn(NodeId) -> bool) {
        let (state, mut lost) = (self.state.lock(), Vec::new());
        let mut after = Bound::Unbounded;
        while let Some((&(node, _), _)) = state.waiters.range((after, Bound::Unbounded)).next() {
            if is_lost(node) {
                let of_node = state.waiters.range((node, 0)..=(node, u64::MAX));
                lost.extend(of_node.map(|(id, _)| *id));
            }
            after = Bound::Excluded((node, u64::MAX));
        }
        drop(state);
        lost.into_iter().for_each(|id| self.remove_waiter(id));
    }

    /// Empties all queues, which notifies every blocked client that it must queue again.
    pub(super) fn close(&self) {
        let closed = std::mem::take(&mut *self.state.lock());
        self.any.store(false, Ordering::SeqCst);
        closed.waiters.values().for_each(|waiter| waiter.leave());
        self.moved.notify_waiters();
    }

    /// Notifies blocked clients that keys may have changed coordinator.
    pub fn notify_coordinator_change(&self) {
        self.moved.notify_waiters();
    }

    pub(super) fn has_waiters(&self) -> bool {
        self.any.load(Ordering::SeqCst)
    }

    /// Returns the queues' own copy of `key`, if a client waits for it.
    pub(super) fn find_key(&self, key: &AwaitedKey) -> Option<AwaitedKey> {
        let state = self.state.lock();
        state.queues_of(key).next().map(|id| id.key.clone())
    }

    pub(super) fn queues_of(&self, key: &AwaitedKey) -> Vec<WaitQueueId> {
        self.state.lock().queues_of(key).cloned().collect()
    }

    /// Returns each key for which a client waits.
    pub(super) fn keys(&self) -> Vec<AwaitedKey> {
        let mut keys = Vec::from_iter(self.state.lock().queues.keys().map(|id| id.key.clone()));
        keys.dedup();
        keys
    }

    /// Returns the number of keys with blocked clients, and how many of those have a client that is also unblocked if the key is
    /// deleted, as in `XREADGROUP`.
    pub fn blocking_key_counts(&self) -> (u64, u64) {
        let state = self.state.lock();
        let count = |is_counted: fn(&&WaitQueueId) -> bool| {
            set_of(state.queues.keys().filter(is_counted).map(|id| &id.key)).len() as u64
        };
        (count(|_| true), count(|id| id.kind.is_none()))
    }

    /// Marks a queue's key as changed. Returns the lock to hold while waking its clients.
    pub(super) fn mark_changed_and_get_wake_lock(
        &self,
        id: &WaitQueueId,
    ) -> Option<Arc<tokio::sync::Mutex<()>>> {
        let mut state = self.state.lock();
        let queue = state.queues.get_mut(id)?;
        queue.stirred = true;
        Some(queue.serving.clone())
    }

    /// Returns whether a queue's key has changed since its clients were last woken, and resets that flag.
    pub(super) fn take_changed_flag(&self, id: &WaitQueueId) -> bool {
        let mut state = self.state.lock();
        let queue = state.queues.get_mut(id);
        queue.is_some_and(|queue| std::mem::take(&mut queue.stirred))
    }

    /// Returns whether a queue's key was marked as changed since its clients were last woken.
    pub(super) fn is_changed(&self, id: &WaitQueueId) -> bool {
        let state = self.state.lock();
        state.queues.get(id).is_some_and(|queue| queue.stirred)
    }

    /// Returns the clients behind position `after` that are woken next: up to `most` whose retries can be kept in order, or else
    /// one. Skips those with a question in `in_vain`, to which another client has just found no answer.
    pub(super) fn next_waiters(
        &self,
        id: &WaitQueueId,
        after: u64,
        in_vain: &BTreeSet<u128>,
        most: usize,
    ) -> Vec<Arc<Waiter>> {
        let state = self.state.lock();
        let queue = state.queues.get(id).into_iter();
        let behind = queue.flat_map(|it| it.waiters.range(after + 1..).map(|(_, waiter)| waiter));
        let mut hopeful =
            behind.filter(|it| it.awaited.question.is_none_or(|it| !in_vain.contains(&it)));
        let Some(first) = hopeful.next().filter(|_| most > 0) else {
            return Vec::new();
        };
        let further = hopeful.take(if first.awaited.retries_here {
            most - 1
        } else {
            0
        });
        let further = further.take_while(|it| it.awaited.retries_here);
        [first].into_iter().chain(further).cloned().collect()
    }

    /// Keeps a client's retry for the task that has woken it. The retry is dropped if the client is not queued, or once it leaves.
    pub(super) fn hold_retry(&self, id: WaiterId, retry: HeldRetry) {
        let state = self.state.lock();
        if let Some(waiter) = state.waiters.get(&id) {
            waiter.turn.lock().held = Some(retry);
            waiter.progress.notify_waiters();
        }
    }
}

impl State {
    fn queues_of<'a>(&'a self, key: &'a AwaitedKey) -> impl Iterator<Item = &'a WaitQueueId> {
        let first = WaitQueueId {
            key: key.clone(),
            kind: None,
            rivals: None,
        };
        let ids = self.queues.range(first..).map(|(id, _)| id);
        ids.take_while(move |id| id.key == *key)
    }
}

impl Waiter {
    fn queue_ids(&self) -> impl Iterator<Item = WaitQueueId> {
        self.awaited.keys.iter().map(|key| WaitQueueId {
            key: (self.awaited.db, key.clone()),
            kind: self.awaited.kind,
            rivals: self.awaited.rivals,
        })
    }

    /// Wakes the client now, or once it is back from a retry.
    pub(super) fn wake(&self, wake_up: u64) {
        let mut turn = self.turn.lock();
        turn.owed = Some(wake_up);
        turn.send_owed_wake_up();
    }

    fn register_wake_up(&self, sender: oneshot::Sender<u64>) {
        let mut turn = self.turn.lock();
        turn.wake_up = Some(sender);
        turn.send_owed_wake_up();
        self.progress.notify_waiters();
    }

    fn leave(&self) {
        *self.turn.lock() = Turn {
            has_left: true,
            ..Turn::default()
        };
        self.progress.notify_waiters();
    }

    /// Waits until the woken client hands in its retry. Returns `None` once it has left or is blocked again.
    pub(super) async fn next_retry(&self) -> Option<HeldRetry> {
        loop {
            let mut progress = pin!(self.progress.notified());
            progress.as_mut().enable();
            {
                let mut turn = self.turn.lock();
                if turn.held.is_some() || turn.has_left || turn.wake_up.is_some() {
                    return turn.held.take();
                }
            }
            progress.await;
        }
    }

    /// Returns the client's question if its retry found no data and it is blocked again.
    pub(super) fn unanswered_question(&self) -> Option<u128> {
        let is_blocked = self.turn.lock().wake_up.is_some();
        self.awaited.question.filter(|_| is_blocked)
    }
}

impl Turn {
    fn send_owed_wake_up(&mut self) {
        if let Some(wake_up) = self.owed
            && let Some(sender) = self.wake_up.take()
        {
            // Sending fails if the client has stopped waiting. It then never retries its command, and is dequeued after a timeout.
            let _ = sender.send(wake_up);
            self.owed = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    const NODE: NodeId = NodeId(1);

    fn awaited(keys: &[&'static str], again: bool) -> AwaitedKeys {
        AwaitedKeys {
            waiter: 0,
            db: Db(0),
            keys: keys.iter().copied().map(Bytes::from).collect(),
            kind: Some(Kind::List),
            again,
            retries_here: true,
            question: None,
            rivals: None,
        }
    }

    fn next(queues: &WaitQueues, key: &'static str, after: u64, most: usize) -> Vec<Arc<Waiter>> {
        let id = WaitQueueId {
            key: (Db(0), key.into()),
            kind: Some(Kind::List),
            rivals: None,
        };
        queues.next_waiters(&id, after, &BTreeSet::new(), most)
    }

    fn ids(waiters: &[Arc<Waiter>]) -> Vec<u64> {
        waiters.iter().map(|it| it.id.1).collect()
    }

    #[test]
    fn blocked_clients_are_queued_in_arrival_order() {
        let queues = WaitQueues::default();
        let _first = queues.enqueue_waiter((NODE, 7), awaited(&["a", "b"], false));
        let _second = queues.enqueue_waiter((NODE, 3), awaited(&["b"], false));
        let _third = queues.enqueue_waiter(
            (NODE, 4),
            AwaitedKeys {
                kind: None,
                ..awaited(&["b"], false)
            },
        );
        assert_eq!(queues.blocking_key_counts(), (2, 1));
        queues.remove_waiter((NODE, 4));
        assert_eq!(ids(&next(&queues, "b", 0, 9)), [7, 3]);
        let first = next(&queues, "b", 0, 1);
        assert_eq!(ids(&first), [7]);
        assert_eq!(ids(&next(&queues, "b", first[0].position, 9)), [3]);
        queues.remove_waiter((NODE, 7));
        assert_eq!(queues.keys(), [(Db(0), "b".into())]);
        queues.remove_waiter((NODE, 3));
        assert!(!queues.has_waiters() && queues.keys().is_empty());
    }

    #[test]
    fn a_client_whose_retry_runs_elsewhere_is_woken_alone() {
        let queues = WaitQueues::default();
        for id in 1..=5 {
            let awaited = AwaitedKeys {
                retries_here: id != 3,
                ..awaited(&["a"], false)
            };
            drop(queues.enqueue_waiter((NODE, id), awaited));
        }
        let woken = [0, 2, 3].map(|after| ids(&next(&queues, "a", after, 9)));
        assert_eq!(woken, [vec![1, 2], vec![3], vec![4, 5]]);
    }

    #[test]
    fn only_the_clients_of_a_lost_node_are_removed() {
        let queues = WaitQueues::default();
        for (node, id) in [(1, 1), (2, 0), (2, u64::MAX), (3, 4)] {
            drop(queues.enqueue_waiter((NodeId(node), id), awaited(&["a"], false)));
        }
        queues.remove_waiters_of(|node| node == NodeId(2));
        assert_eq!(ids(&next(&queues, "a", 0, 9)), [1, 4]);
    }

    #[test]
    fn a_wake_up_during_a_retry_is_not_lost() {
        let queues = WaitQueues::default();
        let mut turn = queues.enqueue_waiter((NODE, 1), awaited(&["a"], false));
        let waiter = next(&queues, "a", 0, 1).remove(0);
        let is_back = || waiter.next_retry().now_or_never().is_some();
        waiter.wake(RETRY_NOW);
        waiter.wake(RETRY_IN_TURN);
        assert_eq!(turn.try_recv(), Ok(RETRY_NOW));
        let mut turn = queues.enqueue_waiter((NODE, 1), awaited(&["a"], true));
        assert_eq!(turn.try_recv(), Ok(RETRY_IN_TURN), "the second turn");
        assert!(!is_back());
        let mut turn = queues.enqueue_waiter((NODE, 1), awaited(&["a"], true));
        assert!(turn.try_recv().is_err() && is_back(), "and no third");
        assert_eq!(
            next(&queues, "a", 0, 1)[0].position,
            waiter.position,
            "it has kept its place"
        );
    }

    #[test]
    fn a_blocked_client_that_re_registers_is_woken_at_once_if_its_queue_entry_is_gone() {
        let queues = WaitQueues::default();
        assert_eq!(
            queues
                .enqueue_waiter((NODE, 1), awaited(&["a"], true))
                .try_recv(),
            Ok(RETRY_NOW)
        );
        assert!(
            queues
                .enqueue_waiter((NODE, 1), awaited(&["a"], true))
                .try_recv()
                .is_err()
        );
    }
}
