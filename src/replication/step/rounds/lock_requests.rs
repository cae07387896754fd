//! Key locks for work that is not part of a round. Its requests wait in the same queue as commands.

use std::sync::Arc;

use tokio::sync::oneshot;
use tokio::time::Instant;

use super::{Rounds, round};
use crate::step::locks::{KeyIds, KeyLockGuard, KeyLockMode, LockWaiter};
use redynamo_base::id::Db;
use redynamo_base::metrics;
use redynamo_model::intent::KeyId;
use redynamo_ring::Token;

/// Locks `keys`, waiting for other holders if necessary. Returns `None` if `deadline` passes first.
pub(crate) async fn lock_keys_with_deadline(
    rounds: &Arc<Rounds>,
    keys: KeyIds,
    mode: KeyLockMode,
    deadline: Instant,
) -> Option<KeyLockGuard> {
    if let Some(guard) = rounds.locks.try_lock(&keys, mode) {
        return Some(guard);
    }
    let granted = queue_lock_request(rounds, keys, mode, false);
    let in_time = rounds.core.progress.timeout_at(None, deadline, granted);
    in_time.await.ok()?.ok()
}

/// Locks all keys ahead of the queue. Nothing that arrives later runs meanwhile, so waiting for the queue would prolong that pause.
pub async fn lock_everything_first(
    rounds: &Arc<Rounds>,
    deadline: Instant,
) -> Option<KeyLockGuard> {
    if let Some(guard) = rounds.locks.try_lock(&[], KeyLockMode::Everything) {
        return Some(guard);
    }
    let granted = queue_lock_request(rounds, KeyIds::new(), KeyLockMode::Everything, true);
    let in_time = rounds.core.progress.timeout_at(None, deadline, granted);
    (in_time.await)
        .inspect_err(|_| rounds.locks.notify_request_withdrawn())
        .ok()?
        .ok()
}

pub(crate) fn queue_lock_request(
    rounds: &Arc<Rounds>,
    keys: KeyIds,
    mode: KeyLockMode,
    at_front: bool,
) -> oneshot::Receiver<KeyLockGuard> {
    metrics::STEP_WAITS.increment();
    let (turn, granted) = oneshot::channel();
    round::enqueue_lock_waiter(rounds, LockWaiter::Turn(keys, mode, turn), at_front);
    granted
}

/// Locks a key if it is free.
pub(crate) fn try_lock(rounds: &Rounds, db: Db, key: &[u8]) -> Option<KeyLockGuard> {
    rounds
        .locks
        .try_lock(&[KeyId(db, Token::of(key))], KeyLockMode::Exclusive)
}
