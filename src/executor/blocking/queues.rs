//! FIFO queues of blocked clients, kept at the coordinator of their keys. When a key changes, the first client is woken and
//! retries its command (a **turn**). It then leaves the queue, or waits again at the same position.
//!
//! This module has only the data structures. [`waiting`](super::waiting) wakes the clients and retries their commands.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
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

/// The database and key on which a client blocks, and the type that the key must hold to wake it. With `None` as the type, any
/// change wakes it.
pub(crate) type WaitQueueKey = (Db, Bytes, Option<Kind>);

/// A special key index in a wake-up, which makes the blocked client retry all its keys.
pub(crate) const ALL_KEYS_INDEX: u64 = u64::MAX;

#[derive(Default)]
pub struct WaitQueues {
    state: Mutex<State>,
    /// Whether any client is blocked. Usually none is, and a write then costs only one atomic load here.
    any: AtomicBool,
    /// Notified when keys may have changed coordinator.
    pub(crate) moved: Notify,
}

#[derive(Default)]
struct State {
    queues: BTreeMap<WaitQueueKey, Queue>,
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
    /// A fingerprint of the key's contents when its blocked clients were last woken, if ever.
    seen: Option<Bytes>,
}

/// A blocked client and its position in the queues of its keys.
pub(crate) struct Waiter {
    who: WaiterId,
    place: u64,
    db: Db,
    keys: Vec<Bytes>,
    kind: Option<Kind>,
    question: Option<u128>,
    turn: Mutex<WakeState>,
    /// Notified when the woken client has retried its command.
    back: Notify,
}

enum WakeState {
    /// The client waits to be woken.
    Awaited(oneshot::Sender<u64>),
    /// The client was woken, and is retrying its command.
    Taken,
    /// The client was woken again during its retry, and must then retry the key with this index.
    Owed(u64),
}

impl WaitQueues {
    /// Queues a client for its keys, keeping its position if it has one. The receiver yields the index of the key to retry, or
    /// closes if the client is removed from the queue.
    pub fn enqueue_waiter(
        &self,
        waiter_id: WaiterId,
        awaited: AwaitedKeys,
    ) -> oneshot::Receiver<u64> {
        let (sender, receiver) = oneshot::channel();
        let mut state = self.state.lock();
        if let Some(waiter) = state.waiters.get(&waiter_id) {
            waiter.register_wake_up(sender);
            return receiver;
        }
        let AwaitedKeys { db, kind, .. } = awaited;
        state.last += 1;
        // A client that lost its queue position may have missed a wake-up, so it retries immediately.
        let turn = if awaited.again {
            wake(sender, ALL_KEYS_INDEX)
        } else {
            WakeState::Awaited(sender)
        };
        let place = state.last;
        let waiter = Arc::new(Waiter {
            who: waiter_id,
            place,
            db,
            keys: awaited.keys,
            kind,
            question: awaited.question,
            turn: Mutex::new(turn),
            back: Notify::new(),
        });
        for key in &waiter.keys {
            let queue = state.queues.entry((db, key.clone(), kind)).or_default();
            queue.waiters.insert(place, waiter.clone());
        }
        state.waiters.insert(waiter_id, waiter);
        self.any.store(true, Ordering::SeqCst);
        receiver
    }

    /// Takes a client out of all queues.
    pub fn remove_waiter(&self, waiter_id: WaiterId) {
        let mut state = self.state.lock();
        let Some(waiter) = state.waiters.remove(&waiter_id) else {
            return;
        };
        for key in &waiter.keys {
            let wanted = (waiter.db, key.clone(), waiter.kind);
            if let Some(queue) = state.queues.get_mut(&wanted) {
                queue.waiters.remove(&waiter.place);
                if queue.waiters.is_empty() {
                    state.queues.remove(&wanted);
                }
            }
        }
        self.any.store(!state.waiters.is_empty(), Ordering::SeqCst);
        // Wake the tasks that wait for this client (one per key), and leave a permit for a task that is about to wait.
        waiter.back.notify_waiters();
        waiter.back.notify_one();
    }

    /// Empties all queues, which notifies every blocked client that it must queue again.
    pub(crate) fn close(&self) {
        *self.state.lock() = State::default();
        self.any.store(false, Ordering::SeqCst);
        self.moved.notify_waiters();
    }

    /// Notifies blocked clients that keys may have changed coordinator.
    pub fn notify_coordinator_change(&self) {
        self.moved.notify_waiters();
    }

    pub(crate) fn has_waiters(&self) -> bool {
        self.any.load(Ordering::SeqCst)
    }

    /// Returns the ids of a key's queues of blocked clients: one per data type that clients wait for.
    pub(crate) fn queues_of_key(&self, db: Db, key: &Bytes) -> Vec<WaitQueueKey> {
        let state = self.state.lock();
        let queues = state.queues.range((db, key.clone(), None)..);
        let of_key = queues.take_while(|((of, name, _), _)| *of == db && name == key);
        of_key.map(|(wanted, _)| wanted.clone()).collect()
    }

    /// Returns the id of each queue of blocked clients, with a fingerprint of its key's contents at the last wake-up.
    pub(crate) fn keys_with_fingerprints(&self) -> Vec<(WaitQueueKey, Option<Bytes>)> {
        let state = self.state.lock();
        let queues = state.queues.iter();
        Vec::from_iter(queues.map(|(wanted, queue)| (wanted.clone(), queue.seen.clone())))
    }

    /// Returns the number of keys with blocked clients, and how many of those have a client that is also unblocked if the key is
    /// deleted, as in `XREADGROUP`.
    pub fn blocking_key_counts(&self) -> (u64, u64) {
        let state = self.state.lock();
        let keys = set_of(state.queues.keys().map(|(db, key, _)| (*db, key)));
        let going = state.queues.keys().filter(|(_, _, kind)| kind.is_none());
        (keys.len() as u64, going.count() as u64)
    }

    pub(crate) fn waiters(&self) -> Vec<WaiterId> {
        self.state.lock().waiters.keys().copied().collect()
    }

    /// Marks a key as changed. Returns the lock to hold while waking its clients.
    pub(super) fn mark_changed_and_get_wake_lock(
        &self,
        queue_key: &WaitQueueKey,
    ) -> Option<Arc<tokio::sync::Mutex<()>>> {
        let mut state = self.state.lock();
        let queue = state.queues.get_mut(queue_key)?;
        queue.stirred = true;
        Some(queue.serving.clone())
    }

    /// Returns whether a key has changed since its blocked clients were last woken, and resets that flag. Also stores the
    /// `fingerprint` of the key's current contents.
    pub(super) fn take_changed_flag(&self, queue_key: &WaitQueueKey, fingerprint: Bytes) -> bool {
        let mut state = self.state.lock();
        state.queues.get_mut(queue_key).is_some_and(|queue| {
            queue.seen = Some(fingerprint);
            std::mem::take(&mut queue.stirred)
        })
    }

    /// Returns whether the key was marked as changed since its blocked clients were last woken.
    pub(super) fn is_changed(&self, queue_key: &WaitQueueKey) -> bool {
        let state = self.state.lock();
        state
            .queues
            .get(queue_key)
            .is_some_and(|queue| queue.stirred)
    }

    /// Returns the next blocked client after queue position `after_position`. Skips clients whose command has just found no data
    /// for another client; `unmet_condition_hashes` holds the hashes of those commands.
    pub(crate) fn next_waiter(
        &self,
        queue_key: &WaitQueueKey,
        after_position: u64,
        unmet_condition_hashes: &BTreeSet<u128>,
    ) -> Option<Arc<Waiter>> {
        let state = self.state.lock();
        let waiters = &state.queues.get(queue_key)?.waiters;
        waiters
            .range((Bound::Excluded(after_position), Bound::Unbounded))
            .find(|(_, it)| {
                it.question
                    .is_none_or(|hash| !unmet_condition_hashes.contains(&hash))
            })
            .map(|(_, waiter)| waiter.clone())
    }
}

impl Waiter {
    /// Returns the queue position; later clients have greater numbers.
    pub(super) fn position(&self) -> u64 {
        self.place
    }

    pub(super) fn id(&self) -> WaiterId {
        self.who
    }

    /// Wakes the client to retry its command on `key`.
    pub(crate) fn wake_for_key(&self, key: &Bytes) {
        let at = self.keys.iter().position(|known| known == key).unwrap_or(0) as u64;
        let mut turn = self.turn.lock();
        *turn = match std::mem::replace(&mut *turn, WakeState::Taken) {
            WakeState::Awaited(sender) => wake(sender, at),
            WakeState::Owed(other) if other != at => WakeState::Owed(ALL_KEYS_INDEX),
            WakeState::Taken | WakeState::Owed(_) => WakeState::Owed(at),
        };
    }

    /// Returns the hash of the client's wait condition if its retry found no data and it is blocked again. Other clients with the
    /// same hash would find none either, and need not be woken.
    pub(super) fn condition_hash_if_blocked(&self) -> Option<u128> {
        self.question
            .filter(|_| matches!(*self.turn.lock(), WakeState::Awaited(_)))
    }

    /// Waits until the woken client has retried its command.
    pub(super) async fn await_command_retried(&self) {
        self.back.notified().await;
    }

    fn register_wake_up(&self, sender: oneshot::Sender<u64>) {
        let mut turn = self.turn.lock();
        *turn = match *turn {
            WakeState::Owed(at) => wake(sender, at),
            _ => WakeState::Awaited(sender),
        };
        self.back.notify_one();
    }
}

fn wake(sender: oneshot::Sender<u64>, key_index: u64) -> WakeState {
    // Sending fails if the client has stopped waiting. It then never retries its command, and is dequeued after a timeout.
    let _ = sender.send(key_index);
    WakeState::Taken
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId(1);

    fn awaited(keys: &[&'static str], again: bool) -> AwaitedKeys {
        let keys = keys
            .iter()
            .map(|key| Bytes::from_static(key.as_bytes()))
            .collect();
        AwaitedKeys {
            waiter: 0,
            db: Db(0),
            keys,
            kind: Some(Kind::List),
            again,
            question: None,
        }
    }

    fn wanted(key: &'static str) -> WaitQueueKey {
        (Db(0), key.into(), Some(Kind::List))
    }

    #[test]
    fn blocked_clients_are_queued_in_arrival_order() {
        let queues = WaitQueues::default();
        let mut first = queues.enqueue_waiter((NODE, 7), awaited(&["a", "b"], false));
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
        let next = queues
            .next_waiter(&wanted("b"), 0, &BTreeSet::new())
            .unwrap();
        assert_eq!(next.id(), (NODE, 7));
        next.wake_for_key(&"b".into());
        assert_eq!(first.try_recv(), Ok(1), "the turn of its second key");
        assert_eq!(
            queues
                .next_waiter(&wanted("b"), next.position(), &BTreeSet::new())
                .unwrap()
                .id(),
            (NODE, 3)
        );
        queues.remove_waiter((NODE, 7));
        assert!(
            queues
                .next_waiter(&wanted("a"), 0, &BTreeSet::new())
                .is_none()
                && queues.queues_of_key(Db(0), &"a".into()).is_empty()
        );
        queues.remove_waiter((NODE, 3));
        assert!(!queues.has_waiters() && queues.keys_with_fingerprints().is_empty());
    }

    #[test]
    fn a_wake_up_during_a_retry_is_not_lost() {
        let queues = WaitQueues::default();
        let mut turn = queues.enqueue_waiter((NODE, 1), awaited(&["a"], false));
        let waiter = queues
            .next_waiter(&wanted("a"), 0, &BTreeSet::new())
            .unwrap();
        waiter.wake_for_key(&"a".into());
        waiter.wake_for_key(&"a".into());
        assert_eq!(turn.try_recv(), Ok(0));
        let mut turn = queues.enqueue_waiter((NODE, 1), awaited(&["a"], true));
        assert_eq!(turn.try_recv(), Ok(0), "the second turn");
        let mut turn = queues.enqueue_waiter((NODE, 1), awaited(&["a"], true));
        assert!(turn.try_recv().is_err(), "and no third");
        assert_eq!(
            queues
                .next_waiter(&wanted("a"), 0, &BTreeSet::new())
                .unwrap()
                .position(),
            waiter.position(),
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
            Ok(ALL_KEYS_INDEX)
        );
        assert!(
            queues
                .enqueue_waiter((NODE, 1), awaited(&["a"], true))
                .try_recv()
                .is_err()
        );
    }
}
