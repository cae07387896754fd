//! How a participant gets its key locks, and how long it waits for them.

use std::sync::Arc;

use bytes::Bytes;
use tokio::time::{Instant, timeout, timeout_at};

use super::Participant;
use crate::step::consensus::stuck_locks::RegionsWithStuckLocks;
use crate::step::locks::{KeyIds, KeyLockGuard, KeyLockMode};
use crate::step::predictions::shared_runners;
use crate::step::rounds::lock_requests;
use crate::step::two_phase::TwoPhase;
use redynamo_model::RowKey;
use redynamo_model::intent::KeyId;
use redynamo_peer::{Found, LockWait, Query, StepResponse};

/// How many round trips a step waits for its first locks before it releases those at higher nodes, and for further ones before it
/// starts anew.
const FIRST_LOCK_ROUND_TRIPS: u32 = 3;
const FURTHER_LOCK_ROUND_TRIPS: u32 = 4;

impl Participant {
    /// Locks keys, or returns the refusal. Only the step's first request may wait until `deadline`.
    pub(super) async fn lock_keys_or_return_refusal(
        &mut self,
        keys: &KeyIds,
        wait: LockWait,
        mut deadline: Instant,
    ) -> Option<StepResponse> {
        let (two_phase, locks) = (&self.two_phase, &self.two_phase.locks);
        if let Some(guard) = &mut self.guard {
            let has_all = guard.try_add_keys(keys)
                || wait == LockWait::Briefly
                    && try_await_further_keys(two_phase, guard, keys, self.mode).await;
            return (!has_all).then_some(StepResponse::Contended);
        }
        if self.place.is_none() {
            self.guard = locks.try_lock(keys, self.mode);
        }
        if wait != LockWait::Never && self.guard.is_none() {
            if wait == LockWait::Briefly {
                deadline = Instant::now()
                    + two_phase
                        .participants
                        .round_trips(&two_phase.core, FIRST_LOCK_ROUND_TRIPS);
            }
            let turns = locks.grant_count();
            let place = self.place.get_or_insert_with(|| {
                lock_requests::queue_lock_request(&two_phase.rounds, keys.clone(), self.mode, false)
            });
            match timeout_at(deadline, place).await {
                Ok(granted) => self.guard = granted.ok(),
                Err(_) if wait == LockWait::Briefly => return Some(StepResponse::Queued),
                // Keep waiting only while the lock queue advances. The step may hold locks on other nodes, so it must not wait
                // behind an intent whose outcome cannot be determined.
                Err(_)
                    if locks.grant_count() > turns && !self.has_undecided_intent_locks()
                        || RegionsWithStuckLocks::snapshot(&two_phase.consensus)
                            .may_extend_lock_wait(self.terms.keys().copied()) =>
                {
                    return Some(StepResponse::Queued);
                }
                Err(_) => {}
            }
        }
        self.guard.is_none().then_some(StepResponse::Contended)
    }

    /// Lets reads pass the new locks, and tells the runner which clients and runners want the same keys.
    pub(super) fn note_new_keys(&self, queries: &[Query], found: &mut Vec<Found>) {
        let Some(guard) = self
            .guard
            .as_ref()
            .filter(|_| self.mode == KeyLockMode::Exclusive)
        else {
            return;
        };
        let heads = || {
            queries
                .iter()
                .map(Query::row)
                .filter(|row| RowKey::is_head(row))
        };
        let (rows, keys): (Vec<_>, Vec<_>) = heads()
            .filter_map(|head| Some((head, KeyId::of_row(head)?)))
            .unzip();
        guard.let_reads_pass(&keys);
        for at in guard.record_runner(&keys, self.id.0) {
            let runner = shared_runners::runner_of_key(&self.two_phase.core, rows[at]);
            found.extend(runner.map(|runner| Found::Contended {
                key: keys[at],
                runner,
            }));
        }
        let waiters = &self.two_phase.rounds.waiters;
        if waiters.has_blocked_clients() {
            let is_awaited = |head: &&Bytes| {
                RowKey::decode((*head).clone()).is_ok_and(|it| waiters.is_awaited(it.db, &it.key))
            };
            found.extend(
                heads()
                    .filter(is_awaited)
                    .map(|head| Found::Awaited { head: head.clone() }),
            );
        }
    }
}

/// Adds keys to a guard as soon as their holders release them. Returns false if that takes too long.
async fn try_await_further_keys(
    two_phase: &Arc<TwoPhase>,
    guard: &mut KeyLockGuard,
    keys: &KeyIds,
    mode: KeyLockMode,
) -> bool {
    let further = keys.iter().filter(|key| !guard.may_write(key)).copied();
    // The step goes first, since those before it may be waiting for the keys that it holds.
    let granted =
        lock_requests::queue_lock_request(&two_phase.rounds, further.collect(), mode, true);
    // The limit is random, so that only one step of a deadlock gives up.
    let longest = two_phase
        .participants
        .round_trips(&two_phase.core, FURTHER_LOCK_ROUND_TRIPS);
    let granted = timeout(
        longest / 64 * (32 + two_phase.core.env.random() as u32 % 32),
        granted,
    )
    .await;
    granted
        .ok()
        .and_then(Result::ok)
        .map(|it| guard.merge(it))
        .is_some()
}
