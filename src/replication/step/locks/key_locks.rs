//! A coordinator's key locks, held from before a step reads until its deltas are applied.
//!
//! A step acquires all its locks at once, and each key is granted in order of arrival. A step that holds locks waits for more
//! only briefly, or not at all, and then starts anew. Steps therefore cannot stay deadlocked on one node. Waiting commands are
//! granted their keys together, as a [round](crate::step::rounds), so that all those on a hot key share one replication round trip.

use std::collections::{BTreeMap, HashMap, VecDeque, hash_map};
use std::hash::{BuildHasherDefault, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tokio::sync::futures::Notified;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Duration, Instant, timeout};

use super::queued_task::QueuedTask;
use super::write_times::WriteTimes;
use crate::shared::task::KeyIds;
use redynamo_base::id::{NodeId, Region};
use redynamo_base::invariant::enforce;
use redynamo_base::sort::IndirectSort;
use redynamo_base::timeouts::replication::{READS_PASS_LOCK, STEP_POLL};
use redynamo_model::KeySet;
use redynamo_model::intent::{IntentPart, KeyId};
use redynamo_ring::partition::Partitions;

/// The maximum number of commands and bytes in a round. Larger rounds would delay their first commands.
pub(crate) const MAX_ROUND_COMMANDS: usize = 128;
pub(crate) const MAX_ROUND_BYTES: usize = 256 << 10;

type UndecidedIntentKeys = BTreeMap<Region, BTreeMap<IntentPart, KeySet>>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyLockMode {
    /// Excludes writers of the keys.
    Shared,
    /// Excludes readers and writers of the keys.
    Exclusive,
    /// Locks all keys of this coordinator exclusively.
    Everything,
}

pub(crate) struct KeyLocks {
    table: Mutex<KeyLockTable>,
    /// Lets reads skip the table's mutex while no lock is held or requested.
    is_in_use: AtomicBool,
    /// Whether the table has keys that were released while their intent is undecided.
    has_released: AtomicBool,
    /// Notified when a waiter may be able to get its locks.
    changed: Notify,
    /// Notified when the keys of an undecided intent may have been released.
    doubt_ended: Notify,
}

struct KeyLockTable {
    partitions: Partitions,
    entries: HashMap<KeyId, KeyLockEntry, BuildHasherDefault<TokenHasher>>,
    queue: VecDeque<LockWaiter>,
    /// The keys of intents whose outcome this node does not know, by region and intent.
    doubts: UndecidedIntentKeys,
    /// The keys of undecided intents that were [released](KeyLocks::unlock_undecided_intent_keys). Only strict commands wait for these.
    released: UndecidedIntentKeys,
    write_times: WriteTimes,
    /// The id of each guard in ascending order, and since when it has let a step write.
    guards: Vec<(u64, Option<Instant>)>,
    /// How many requests hold or await the lock on all keys ([`KeyLockMode::Everything`]), and whether one holds it now.
    everything: (usize, bool),
    /// The last id issued. Lock guards and scans of the lock queue take their ids from this one sequence.
    last: u64,
    /// The number of queued lock requests granted so far, by which waiters detect progress. Commands that run in rounds are not
    /// counted.
    turns: u64,
    has_dispatcher: bool,
}

#[derive(Default)]
struct KeyLockEntry {
    /// The id of the guard that holds the key exclusively, or 0.
    owner: u64,
    readers: u32,
    waiters: u32,
    /// The number of the last pass over the lock queue in which a request for this key had to keep waiting. In that pass,
    /// requests further back in the queue must not lock the key.
    blocked_in: u64,
    /// The last runner that has held the key since it was last free of holders and waiters.
    runner: Option<NodeId>,
    /// Until when reads need not wait for the holder, which has proposed nothing. See rule 29 (unlocked reads).
    readable_until: Option<Instant>,
}

/// A cheap hasher, sufficient because key ids already contain a hash of the key.
#[derive(Default)]
struct TokenHasher(u64);

/// An entry in the lock queue: a command to batch into a round, or a plain lock request.
#[allow(
    clippy::large_enum_variant,
    reason = "nearly all are commands, which would each need a box"
)]
pub(crate) enum LockWaiter {
    Job(QueuedTask),
    Turn(KeyIds, KeyLockMode, oneshot::Sender<KeyLockGuard>),
}

/// The commands that one scan of the lock queue has granted their keys together. They run as one round.
pub(crate) struct TaskBatch {
    pub(crate) guard: KeyLockGuard,
    pub(crate) jobs: Vec<QueuedTask>,
    bytes: usize,
    pub(crate) has_script: bool,
}

/// The result of one scan of the lock queue: the requests that were granted their locks, and the commands that gave up waiting.
#[derive(Default)]
pub(crate) struct LockGrants {
    pub(crate) rounds: Vec<TaskBatch>,
    pub(crate) turns: Vec<(KeyLockGuard, oneshot::Sender<KeyLockGuard>)>,
    pub(crate) expelled: Vec<QueuedTask>,
    /// Whether any lock request is still waiting. If none is, the task that grants locks exits; it is started again when a
    /// request next has to wait.
    pub(crate) goes_on: bool,
}

/// Locks that are held until this is dropped.
pub struct KeyLockGuard {
    locks: Arc<KeyLocks>,
    number: u64,
    mode: KeyLockMode,
    keys: Vec<KeyId>,
}

impl KeyLocks {
    pub(crate) fn new(partitions: Partitions) -> Arc<KeyLocks> {
        let table = KeyLockTable {
            partitions,
            entries: HashMap::default(),
            queue: VecDeque::new(),
            doubts: BTreeMap::new(),
            released: BTreeMap::new(),
            write_times: WriteTimes::new(),
            guards: Vec::new(),
            everything: (0, false),
            last: 0,
            turns: 0,
            has_dispatcher: false,
        };
        Arc::new(KeyLocks {
            table: Mutex::new(table),
            is_in_use: false.into(),
            has_released: false.into(),
            changed: Notify::new(),
            doubt_ended: Notify::new(),
        })
    }

    /// Returns whether a read of these keys has to queue.
    #[inline]
    pub(crate) fn must_read_wait(&self, keys: &[KeyId]) -> bool {
        self.is_in_use.load(Ordering::SeqCst) && !self.table.lock().can_read_at_once(keys)
    }

    pub(crate) fn has_writer_or_waiter(&self, keys: &[KeyId]) -> bool {
        !self
            .table
            .lock()
            .can_lock_without_queueing(keys, KeyLockMode::Shared)
    }

    /// Returns for how long no step can have changed these keys; `None` if one may be doing so now.
    pub(crate) fn time_unchanged(&self, keys: &[KeyId]) -> Option<Duration> {
        let table = self.table.lock();
        let is_free = table.can_read_at_once(keys)
            && !keys
                .iter()
                .any(|key| table.any_intent_writes_key(&table.released, *key));
        is_free.then(|| table.write_times.time_since_last(keys))
    }

    /// Records that any key may have changed without a lock of this node, as under another coordinator.
    pub(crate) fn record_unknown_writes(&self) {
        self.table.lock().write_times.record_for_all_keys();
    }

    /// Returns whether any key is locked, requested, or held by an undecided intent.
    pub(crate) fn has_locks_or_waiters(&self) -> bool {
        self.is_in_use.load(Ordering::SeqCst)
    }

    /// Returns whether any key is held.
    pub(crate) fn has_holders(&self) -> bool {
        !self.table.lock().guards.is_empty()
    }

    /// Returns how long the oldest step that may write has held its locks.
    pub(crate) fn age_of_oldest_writer(&self) -> Duration {
        let oldest = self.table.lock().guards.iter().find_map(|it| it.1);
        oldest.map_or(Duration::ZERO, |it| it.elapsed())
    }

    /// Locks keys if they have no conflicting holder and no waiter.
    pub(crate) fn try_lock(
        self: &Arc<Self>,
        keys: &[KeyId],
        mode: KeyLockMode,
    ) -> Option<KeyLockGuard> {
        self.with_table(|table| {
            table.can_lock_without_queueing(keys, mode).then(|| {
                let mut guard = table.new_guard(self, mode);
                table.grant(&mut guard, keys);
                guard
            })
        })
    }

    /// Queues a lock request, at the front if `at_front` is set. Returns whether the caller must start the task that grants
    /// locks.
    pub(crate) fn enqueue_and_try_claim_dispatcher(
        &self,
        waiter: LockWaiter,
        at_front: bool,
    ) -> bool {
        let has_dispatcher = self.with_table(|table| {
            let (keys, mode) = waiter.requested_locks();
            keys.iter()
                .for_each(|key| table.entries.entry(*key).or_default().waiters += 1);
            table.everything.0 += usize::from(mode == KeyLockMode::Everything);
            if at_front {
                table.queue.push_front(waiter);
            } else {
                table.queue.push_back(waiter);
            }
            std::mem::replace(&mut table.has_dispatcher, true)
        });
        if has_dispatcher {
            self.changed.notify_one();
        }
        !has_dispatcher
    }

    /// Scans the lock queue once: grants every request that can be granted, and removes the commands for which `should_give_up`
    /// is true. Commands for which `is_urgent` is true move ahead of multi-coordinator steps, which hold locks longer and can
    /// wait longer.
    pub(crate) fn grant_queued_requests(
        self: &Arc<Self>,
        is_urgent: impl Fn(&QueuedTask) -> bool,
        should_give_up: impl Fn(&QueuedTask) -> bool,
    ) -> LockGrants {
        self.with_table(|table| {
            let goes_first =
                |waiter: &LockWaiter| matches!(waiter, LockWaiter::Job(job) if is_urgent(job));
            // Move urgent commands ahead of the multi-coordinator steps. All commands queued before them move too, so that
            // commands keep their order of arrival.
            if let Some(last) = table.queue.iter().rposition(goes_first) {
                table.queue.make_contiguous()[..=last]
                    .sort_indirect_by_key(|waiter| matches!(waiter, LockWaiter::Turn(..)));
            }

            let (mut pass, mut is_closed) = (LockGrants::default(), table.everything.1);
            table.last += 1;
            let number = table.last;
            for _ in 0..table.queue.len() {
                let Some(waiter) = table.queue.pop_front() else {
                    break;
                };
                let is_barrier = waiter.requested_locks().1 == KeyLockMode::Everything;
                let left = if is_closed {
                    Some(waiter)
                } else {
                    table.grant_or_return_waiter(self, waiter, number, &mut pass)
                };
                match left {
                    Some(LockWaiter::Job(job)) if should_give_up(&job) => {
                        table.decrement_waiter_counts(&job.keys, KeyLockMode::Exclusive);
                        pass.expelled.push(job);
                    }
                    Some(LockWaiter::Turn(keys, mode, turn)) if turn.is_closed() => {
                        table.decrement_waiter_counts(&keys, mode)
                    }
                    Some(waiter) => {
                        for key in waiter.requested_locks().0 {
                            table.update(*key, |entry| entry.blocked_in = number);
                        }
                        table.queue.push_back(waiter);
                    }
                    None => {}
                }
                is_closed |= is_barrier;
            }
            table.has_dispatcher = !table.queue.is_empty();
            LockGrants {
                goes_on: table.has_dispatcher,
                ..pass
            }
        })
    }

    /// Returns the number of queued lock requests granted so far. Waiters use it to detect progress.
    pub(crate) fn grant_count(&self) -> u64 {
        self.table.lock().turns
    }

    /// Keeps `keys` locked while it is unknown whether the intent that writes them has committed. [`KeyLocks::unlock_decided_intent_keys`] releases
    /// them.
    pub(crate) fn lock_undecided_intent_keys(
        &self,
        intent_id: IntentPart,
        region: Region,
        keys: KeySet,
    ) {
        self.with_table(|table| {
            table
                .doubts
                .entry(region)
                .or_default()
                .insert(intent_id, keys)
        });
    }

    pub(crate) fn unlock_decided_intent_keys(&self, intent_id: &IntentPart) {
        self.unlock_intent_keys(intent_id, false);
    }

    /// Lets sloppy commands use the keys of an intent whose outcome is still unknown. See rule 20 (sloppy parts).
    pub(crate) fn unlock_undecided_intent_keys(&self, intent_id: &IntentPart) {
        self.unlock_intent_keys(intent_id, true);
    }

    fn unlock_intent_keys(&self, intent_id: &IntentPart, is_still_undecided: bool) {
        let had_doubts = self.with_table(|table| {
            let had_doubts = !table.doubts.is_empty();
            if had_doubts || table.released.values().any(|it| it.contains_key(intent_id)) {
                table.write_times.record_for_all_keys();
            }
            table.doubts.retain(|region, doubts| {
                if let Some(keys) = doubts.remove(intent_id) {
                    table
                        .released
                        .entry(*region)
                        .or_default()
                        .insert(*intent_id, keys);
                }
                !doubts.is_empty()
            });
            table.released.retain(|_, doubts| {
                doubts.retain(|other, _| is_still_undecided || other != intent_id);
                !doubts.is_empty()
            });
            had_doubts
        });
        if had_doubts {
            self.changed.notify_one();
            self.doubt_ended.notify_waiters();
        }
    }

    /// Returns whether one of `keys` was released although the outcome of an intent that writes it is unknown.
    pub(crate) fn any_unlocked_while_undecided(&self, keys: &[KeyId]) -> bool {
        self.has_released.load(Ordering::SeqCst) && {
            let table = self.table.lock();
            keys.iter()
                .any(|key| table.any_intent_writes_key(&table.released, *key))
        }
    }

    /// Returns whether the keys of any undecided intent are locked or were released.
    pub(crate) fn has_undecided_intents(&self) -> bool {
        let table = self.table.lock();
        !(table.doubts.is_empty() && table.released.is_empty())
    }

    /// Returns whether the keys of an intent are locked or were released.
    pub(crate) fn is_intent_undecided(&self, intent_id: &IntentPart) -> bool {
        let table = self.table.lock();
        let mut all = table.doubts.values().chain(table.released.values());
        all.any(|doubts| doubts.contains_key(intent_id))
    }

    /// Lets the requests advance that were queued behind one whose receiver has been dropped.
    pub(crate) fn notify_request_withdrawn(&self) {
        self.changed.notify_one();
    }

    /// Resolves when a waiter may be able to get its locks. Only the task that grants locks may await this.
    pub(crate) fn locks_or_queue_changed(&self) -> Notified<'_> {
        self.changed.notified()
    }

    /// Waits while `is_blocked` is true; returns false once `should_give_up` is true. Checks both whenever an undecided intent is
    /// resolved, and otherwise polls, because a notification at the end of each step would slow down every write.
    pub(crate) async fn try_wait_until_unblocked(
        &self,
        is_blocked: impl Fn() -> bool,
        should_give_up: impl Fn() -> bool,
    ) -> bool {
        loop {
            let ended = self.doubt_ended.notified();
            if !is_blocked() {
                return true;
            }
            if should_give_up() {
                return false;
            }
            let _ = timeout(STEP_POLL, ended).await;
        }
    }

    pub(crate) fn has_keys_locked_by_intent(&self, intent_id: &IntentPart) -> bool {
        let table = self.table.lock();
        table
            .doubts
            .values()
            .any(|doubts| doubts.contains_key(intent_id))
    }

    #[inline]
    pub(crate) fn has_undecided_intent_locks(&self, region: Region) -> bool {
        self.table.lock().doubts.contains_key(&region)
    }

    /// Returns the regions with keys that are locked until the outcome of an intent is known.
    pub(crate) fn regions_locked_by_intents(&self) -> Vec<Region> {
        self.table.lock().doubts.keys().copied().collect()
    }

    /// Runs `change` under the table's mutex. Dropping a guard inside `change` would deadlock.
    fn with_table<T>(&self, change: impl FnOnce(&mut KeyLockTable) -> T) -> T {
        let mut table = self.table.lock();
        let changed = change(&mut table);
        if self.has_released.load(Ordering::Relaxed) == table.released.is_empty() {
            self.has_released
                .store(!table.released.is_empty(), Ordering::SeqCst);
        }
        let is_in_use =
            !table.guards.is_empty() || !table.queue.is_empty() || !table.doubts.is_empty();
        if self.is_in_use.load(Ordering::Relaxed) != is_in_use {
            self.is_in_use.store(is_in_use, Ordering::SeqCst);
        }
        changed
    }
}

impl KeyLockTable {
    fn is_locked_by_undecided_intent(&self, key: KeyId) -> bool {
        self.any_intent_writes_key(&self.doubts, key)
    }

    fn any_intent_writes_key(&self, doubts: &UndecidedIntentKeys, key: KeyId) -> bool {
        !doubts.is_empty()
            && doubts
                .get(&key.region(self.partitions))
                .is_some_and(|doubts| {
                    let key = KeySet::from_iter([key.1]);
                    doubts.values().any(|keys| keys.overlaps(&key))
                })
    }

    /// Returns whether the keys can be locked: no undecided intent holds one, and `is_entry_available` accepts each key's entry.
    fn can_lock(
        &self,
        keys: &[KeyId],
        mode: KeyLockMode,
        mut is_entry_available: impl FnMut(&KeyLockEntry) -> bool,
    ) -> bool {
        let mut is_entry_available = |entry: &KeyLockEntry| {
            (mode == KeyLockMode::Shared || entry.readers == 0) && is_entry_available(entry)
        };
        (mode != KeyLockMode::Everything || self.guards.is_empty())
            && keys.iter().all(|key| {
                !self.is_locked_by_undecided_intent(*key)
                    && self.entries.get(key).is_none_or(&mut is_entry_available)
            })
    }

    fn can_read_at_once(&self, keys: &[KeyId]) -> bool {
        let is_readable = |entry: &KeyLockEntry| {
            entry.owner == 0 && entry.waiters == 0
                || entry
                    .readable_until
                    .is_some_and(|until| Instant::now() < until)
        };
        self.everything.0 == 0 && self.can_lock(keys, KeyLockMode::Shared, is_readable)
    }

    fn can_lock_without_queueing(&self, keys: &[KeyId], mode: KeyLockMode) -> bool {
        self.everything.0 == 0
            && self.can_lock(keys, mode, |entry| entry.owner == 0 && entry.waiters == 0)
    }

    /// Tries to grant a queued request its key locks. `queue_scan_id` identifies the current pass over the queue. Returns the
    /// request if it must keep waiting.
    fn grant_or_return_waiter(
        &mut self,
        locks: &Arc<KeyLocks>,
        waiter: LockWaiter,
        queue_scan_id: u64,
        grants: &mut LockGrants,
    ) -> Option<LockWaiter> {
        let (keys, mode) = waiter.requested_locks();
        // A command whose keys are locked may join the round that holds them, if there is only one such round and it has not
        // started. Only rounds created in the current pass over the queue have not started; their ids are greater than
        // `queue_scan_id`.
        let mut holder = None;
        let may_go = self.can_lock(keys, mode, |entry| {
            entry.blocked_in != queue_scan_id
                && (entry.owner == 0
                    || entry.owner > queue_scan_id
                        && *holder.get_or_insert(entry.owner) == entry.owner)
        });
        match waiter {
            LockWaiter::Turn(keys, mode, turn) if may_go && holder.is_none() => {
                let mut guard = self.new_guard(locks, mode);
                self.grant(&mut guard, &keys);
                self.decrement_waiter_counts(&keys, mode);
                self.turns += 1;
                grants.turns.push((guard, turn));
                None
            }
            LockWaiter::Job(job) if may_go => {
                let fits = |round: &TaskBatch| {
                    holder.is_none_or(|it| it == round.guard.number)
                        && round.can_add_task(&job, holder.is_some())
                };
                let at = match grants.rounds.iter().rposition(fits) {
                    Some(at) => at,
                    None if holder.is_some() => return Some(LockWaiter::Job(job)),
                    None => {
                        grants
                            .rounds
                            .push(TaskBatch::new(self.new_guard(locks, mode)));
                        grants.rounds.len() - 1
                    }
                };
                self.grant(&mut grants.rounds[at].guard, &job.keys);
                self.decrement_waiter_counts(&job.keys, mode);
                grants.rounds[at].push(job);
                None
            }
            waiter => Some(waiter),
        }
    }

    fn new_guard(&mut self, locks: &Arc<KeyLocks>, mode: KeyLockMode) -> KeyLockGuard {
        enforce!(
            !self.everything.1 && (mode != KeyLockMode::Everything || self.guards.is_empty()),
            "a lock is granted beside the lock on all keys"
        );
        self.last += 1;
        let writes_since = (mode != KeyLockMode::Shared).then(Instant::now);
        self.guards.push((self.last, writes_since));
        if mode == KeyLockMode::Everything {
            self.everything = (self.everything.0 + 1, true);
        }
        KeyLockGuard {
            locks: locks.clone(),
            number: self.last,
            mode,
            keys: Vec::new(),
        }
    }

    fn grant(&mut self, guard: &mut KeyLockGuard, keys: &[KeyId]) {
        for key in keys {
            let entry = self.entries.entry(*key).or_default();
            enforce!(
                [0, guard.number].contains(&entry.owner)
                    && (guard.mode == KeyLockMode::Shared || entry.readers == 0),
                "two steps hold conflicting locks on one key"
            );
            if guard.mode == KeyLockMode::Shared {
                entry.readers += 1;
            } else if std::mem::replace(&mut entry.owner, guard.number) == guard.number {
                continue;
            }
            guard.keys.push(*key);
        }
    }

    /// Updates the waiter counts after a waiter has left the queue.
    fn decrement_waiter_counts(&mut self, keys: &[KeyId], mode: KeyLockMode) {
        self.everything.0 -= usize::from(mode == KeyLockMode::Everything);
        keys.iter()
            .for_each(|key| self.update(*key, |entry| entry.waiters -= 1));
    }

    fn update(&mut self, key: KeyId, change: impl FnOnce(&mut KeyLockEntry)) {
        if let hash_map::Entry::Occupied(mut entry) = self.entries.entry(key) {
            change(entry.get_mut());
            let left = entry.get();
            if left.owner == 0 && left.readers == 0 && left.waiters == 0 {
                entry.remove();
            }
        }
    }
}

impl TaskBatch {
    fn new(guard: KeyLockGuard) -> TaskBatch {
        TaskBatch {
            guard,
            jobs: Vec::new(),
            bytes: 0,
            has_script: false,
        }
    }

    /// Returns whether a job may join the round. Scripts may be slow, so they are batched with plain commands only if they share
    /// keys.
    fn can_add_task(&self, job: &QueuedTask, shares_keys: bool) -> bool {
        job.class.is_some()
            && self
                .jobs
                .first()
                .is_some_and(|first| first.class == job.class)
            && (self.jobs.len() < MAX_ROUND_COMMANDS && self.bytes + job.bytes <= MAX_ROUND_BYTES)
            && (shares_keys || self.has_script == job.has_script)
            && !(job.needs_stored_rows && (shares_keys || self.has_script))
    }

    fn push(&mut self, job: QueuedTask) {
        self.bytes += job.bytes;
        self.has_script |= job.has_script;
        self.jobs.push(job);
    }
}

impl LockWaiter {
    fn requested_locks(&self) -> (&[KeyId], KeyLockMode) {
        match self {
            LockWaiter::Job(job) => (&job.keys, KeyLockMode::Exclusive),
            LockWaiter::Turn(keys, mode, _) => (keys, *mode),
        }
    }
}

impl KeyLockGuard {
    /// Returns whether this guard lets its step change `key`.
    pub(crate) fn may_write(&self, key: &KeyId) -> bool {
        let table = self.locks.table.lock();
        table.entries.get(key).map(|it| it.owner) == Some(self.number)
    }

    /// Records that `runner` holds `keys`. Returns the indexes of those for which it had to wait behind another runner.
    pub(crate) fn record_runner(&self, keys: &[KeyId], runner: NodeId) -> Vec<usize> {
        let mut table = self.locks.table.lock();
        let mut former = |at: usize| table.entries.get_mut(&keys[at])?.runner.replace(runner);
        (0..keys.len())
            .filter(|at| former(*at).is_some_and(|it| it != runner))
            .collect()
    }

    /// Lets reads of `keys`, which were just locked, go before this step for a moment.
    pub(crate) fn let_reads_pass(&self, keys: &[KeyId]) {
        self.set_readable_until(keys, Some(Instant::now() + READS_PASS_LOCK));
    }

    /// Must be called before the step can commit.
    pub(crate) fn stop_reads(&self) {
        self.set_readable_until(&self.keys, None);
    }

    fn set_readable_until(&self, keys: &[KeyId], until: Option<Instant>) {
        let mut table = self.locks.table.lock();
        keys.iter()
            .for_each(|key| table.update(*key, |entry| entry.readable_until = until));
    }

    /// Takes over the keys of another guard of the same mode.
    pub(crate) fn merge(&mut self, mut other: KeyLockGuard) {
        if self.mode == KeyLockMode::Exclusive {
            let mut table = self.locks.table.lock();
            other
                .keys
                .iter()
                .for_each(|key| table.update(*key, |entry| entry.owner = self.number));
        }
        self.keys.append(&mut other.keys);
    }

    /// Adds keys to this guard, ahead of their waiters. Returns false if another guard or an undecided intent holds one.
    pub fn try_add_keys(&mut self, keys: &[KeyId]) -> bool {
        if self.mode == KeyLockMode::Everything {
            return self.locks.with_table(|table| {
                !keys
                    .iter()
                    .any(|key| table.is_locked_by_undecided_intent(*key))
            });
        }
        self.locks.clone().with_table(|table| {
            let may_go = table.can_lock(keys, self.mode, |entry| {
                [0, self.number].contains(&entry.owner)
            });
            if may_go {
                table.grant(self, keys);
            }
            may_go
        })
    }
}

impl Drop for KeyLockGuard {
    fn drop(&mut self) {
        /// The capacity to which the table shrinks after a large step.
        const KEPT_CAPACITY: usize = 4_096;
        let has_waiters = self.locks.with_table(|table| {
            for key in &self.keys {
                table.update(*key, |entry| match self.mode {
                    KeyLockMode::Shared => entry.readers -= 1,
                    _ => (entry.owner, entry.readable_until) = (0, None),
                });
            }
            if self.keys.len() > KEPT_CAPACITY {
                table.entries.shrink_to(KEPT_CAPACITY);
            }
            if self.mode == KeyLockMode::Everything {
                table.everything = (table.everything.0 - 1, false);
                table.write_times.record_for_all_keys();
            } else if self.mode == KeyLockMode::Exclusive {
                table.write_times.record(&self.keys);
            }
            if let Ok(at) = table.guards.binary_search_by_key(&self.number, |it| it.0) {
                table.guards.remove(at);
            }
            !table.queue.is_empty()
        });
        if has_waiters {
            self.locks.changed.notify_one();
        }
    }
}

impl Hasher for TokenHasher {
    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|byte| self.write_u64((*byte).into()));
    }

    fn write_u64(&mut self, word: u64) {
        self.0 = (self.0 ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }

    fn finish(&self) -> u64 {
        self.0
    }
}
