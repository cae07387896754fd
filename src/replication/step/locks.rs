//! A coordinator's key locks, held from before a step reads until its deltas are applied.
//!
//! A step acquires all its locks at once, and each key is granted in order of arrival. A step that holds locks never waits for
//! more: it gets an additional key only if that key is free. Steps therefore cannot deadlock on one node. Waiting commands are
//! granted their keys together, as a [round](super::round), so that all those on a hot key share one replication round trip.

use std::collections::{BTreeMap, HashMap, VecDeque, hash_map};
use std::hash::{BuildHasherDefault, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use smallvec::SmallVec;
use tokio::sync::futures::Notified;
use tokio::sync::{Notify, oneshot};
use tokio::time::timeout;

use super::round::{Job, Round};
use crate::base::id::Region;
use crate::base::invariant::enforce;
use crate::base::timeouts::replication::STEP_POLL;
use crate::model::KeySet;
use crate::model::intent::{KeyId, Part};
use crate::ring::partition::Partitions;

pub type KeyIds = SmallVec<[KeyId; 2]>;

type InDoubtKeys = BTreeMap<Region, BTreeMap<Part, KeySet>>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    /// Excludes writers of the keys.
    Shared,
    /// Excludes readers and writers of the keys.
    Exclusive,
    /// Locks all keys of this coordinator exclusively.
    Everything,
}

pub(in crate::replication) struct Locks {
    table: Mutex<Table>,
    /// Lets reads skip the table's mutex while no lock is held or requested.
    is_in_use: AtomicBool,
    /// Notified when a waiter may be able to get its locks.
    changed: Notify,
    /// Notified when the keys of an undecided intent may have been released.
    doubt_ended: Notify,
}

struct Table {
    partitions: Partitions,
    entries: HashMap<KeyId, Entry, BuildHasherDefault<TokenHasher>>,
    queue: VecDeque<Waiter>,
    /// The keys of intents whose outcome this node does not know, by region and intent.
    doubts: InDoubtKeys,
    /// The keys of undecided intents that were [released](Locks::release_in_doubt_early). Only strict commands wait for these.
    released: InDoubtKeys,
    guards: usize,
    /// How many requests hold or await the lock on all keys ([`Mode::Everything`]), and whether one holds it now.
    everything: (usize, bool),
    /// The last id issued. Lock guards and scans of the lock queue take their ids from this one sequence.
    last: u64,
    /// The number of queued lock requests granted so far, by which waiters detect progress. Commands that run in rounds are not
    /// counted.
    turns: u64,
    has_dispatcher: bool,
}

#[derive(Default)]
struct Entry {
    /// The id of the guard that holds the key exclusively, or 0.
    owner: u64,
    readers: u32,
    waiters: u32,
    /// The number of the last pass over the lock queue in which a request for this key had to keep waiting. In that pass,
    /// requests further back in the queue must not lock the key.
    blocked_in: u64,
}

/// A cheap hasher, sufficient because key ids already contain a hash of the key.
#[derive(Default)]
struct TokenHasher(u64);

/// An entry in the lock queue: a command to batch into a round, or a plain lock request.
pub(super) enum Waiter {
    Job(Box<Job>),
    Turn(KeyIds, Mode, oneshot::Sender<Guard>),
}

/// The result of one scan of the lock queue: the requests that were granted their locks, and the commands that gave up waiting.
#[derive(Default)]
pub(super) struct QueueScan {
    pub(crate) rounds: Vec<Round>,
    pub(crate) turns: Vec<(Guard, oneshot::Sender<Guard>)>,
    pub(crate) expelled: Vec<Job>,
    /// Whether any lock request is still waiting. If none is, the task that grants locks exits; it is started again when a
    /// request next has to wait.
    pub(crate) goes_on: bool,
}

/// Locks that are held until this is dropped.
pub struct Guard {
    locks: Arc<Locks>,
    number: u64,
    mode: Mode,
    keys: Vec<KeyId>,
}

impl Locks {
    pub(crate) fn new(partitions: Partitions) -> Arc<Locks> {
        let table = Table {
            partitions,
            entries: HashMap::default(),
            queue: VecDeque::new(),
            doubts: BTreeMap::new(),
            released: BTreeMap::new(),
            guards: 0,
            everything: (0, false),
            last: 0,
            turns: 0,
            has_dispatcher: false,
        };
        Arc::new(Locks {
            table: Mutex::new(table),
            is_in_use: false.into(),
            changed: Notify::new(),
            doubt_ended: Notify::new(),
        })
    }

    /// Returns whether a read of these keys has to queue.
    #[inline]
    pub(crate) fn must_read_wait(&self, keys: impl FnOnce() -> KeyIds) -> bool {
        self.is_in_use.load(Ordering::SeqCst) && {
            let keys = keys();
            !self.table.lock().is_free(&keys, Mode::Shared)
        }
    }

    /// Returns whether any key is locked, requested, or held by an undecided intent.
    pub(crate) fn is_in_use(&self) -> bool {
        self.is_in_use.load(Ordering::SeqCst)
    }

    /// Returns whether any key is held.
    pub(crate) fn has_holders(&self) -> bool {
        self.table.lock().guards > 0
    }

    /// Locks keys if they have no conflicting holder and no waiter.
    pub(crate) fn try_lock(self: &Arc<Self>, keys: &[KeyId], mode: Mode) -> Option<Guard> {
        self.with_table(|table| {
            table.is_free(keys, mode).then(|| {
                let mut guard = table.new_guard(self, mode);
                table.grant(&mut guard, keys);
                guard
            })
        })
    }

    /// Queues a lock request, at the front if `first` is set. Returns whether the caller must start the task that grants locks.
    pub(super) fn enqueue(&self, waiter: Waiter, first: bool) -> bool {
        let has_dispatcher = self.with_table(|table| {
            let (keys, mode) = waiter.requested_locks();
            keys.iter()
                .for_each(|key| table.entries.entry(*key).or_default().waiters += 1);
            table.everything.0 += usize::from(mode == Mode::Everything);
            if first {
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

    /// Scans the lock queue once: grants every request that can be granted, and removes the commands for which `gives_up` is
    /// true. Commands for which `is_urgent` is true move ahead of multi-coordinator steps, which hold locks longer and can wait
    /// longer.
    pub(super) fn grant_waiting(
        self: &Arc<Self>,
        is_urgent: impl Fn(&Job) -> bool,
        gives_up: impl Fn(&Job) -> bool,
    ) -> QueueScan {
        self.with_table(|table| {
            let goes_first = |waiter: &Waiter| matches!(waiter, Waiter::Job(job) if is_urgent(job));
            // Move urgent commands ahead of the multi-coordinator steps. All commands queued before them move too, so that
            // commands keep their order of arrival.
            if let Some(last) = table.queue.iter().rposition(goes_first) {
                table.queue.make_contiguous()[..=last]
                    .sort_by_key(|waiter| matches!(waiter, Waiter::Turn(..)));
            }

            let (mut pass, mut is_closed) = (QueueScan::default(), table.everything.1);
            table.last += 1;
            let number = table.last;
            for _ in 0..table.queue.len() {
                let Some(waiter) = table.queue.pop_front() else {
                    break;
                };
                let is_barrier = waiter.requested_locks().1 == Mode::Everything;
                let left = if is_closed {
                    Some(waiter)
                } else {
                    table.try_grant(self, waiter, number, &mut pass)
                };
                match left {
                    Some(Waiter::Job(job)) if gives_up(&job) => {
                        table.uncount_waiter(&job.keys, Mode::Exclusive);
                        pass.expelled.push(*job);
                    }
                    Some(Waiter::Turn(keys, mode, turn)) if turn.is_closed() => {
                        table.uncount_waiter(&keys, mode)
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
            QueueScan {
                goes_on: table.has_dispatcher,
                ..pass
            }
        })
    }

    /// Returns the number of queued lock requests granted so far. Waiters use it to detect progress.
    pub(crate) fn grant_count(&self) -> u64 {
        self.table.lock().turns
    }

    /// Keeps `keys` locked while it is unknown whether the intent that writes them has committed. [`Locks::resolve_in_doubt`] releases
    /// them.
    pub(crate) fn lock_in_doubt(&self, id: Part, region: Region, keys: KeySet) {
        self.with_table(|table| table.doubts.entry(region).or_default().insert(id, keys));
    }

    pub(crate) fn resolve_in_doubt(&self, id: &Part) {
        self.unlock_in_doubt(id, false);
    }

    /// Lets sloppy commands use the keys of an intent whose outcome is still unknown. See rule 20 (sloppy parts).
    pub(super) fn release_in_doubt_early(&self, id: &Part) {
        self.unlock_in_doubt(id, true);
    }

    fn unlock_in_doubt(&self, id: &Part, is_open: bool) {
        let had_doubts = self.with_table(|table| {
            let had_doubts = !table.doubts.is_empty();
            table.doubts.retain(|region, doubts| {
                if let Some(keys) = doubts.remove(id) {
                    table.released.entry(*region).or_default().insert(*id, keys);
                }
                !doubts.is_empty()
            });
            table.released.retain(|_, doubts| {
                doubts.retain(|other, _| is_open || other != id);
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
    pub(in crate::replication) fn was_released_in_doubt(&self, keys: &[KeyId]) -> bool {
        let table = self.table.lock();
        keys.iter().any(|key| table.has_key(&table.released, *key))
    }

    /// Returns whether the keys of an intent are locked or were released.
    pub(super) fn is_in_doubt(&self, id: &Part) -> bool {
        let table = self.table.lock();
        let mut all = table.doubts.values().chain(table.released.values());
        all.any(|doubts| doubts.contains_key(id))
    }

    /// Resolves when a waiter may be able to get its locks. Only the task that grants locks may await this.
    pub(super) fn changed(&self) -> Notified<'_> {
        self.changed.notified()
    }

    /// Waits while `is_blocked` is true; returns false once `gives_up` is true. Checks both whenever an undecided intent is
    /// resolved, and otherwise polls, because a notification at the end of each step would slow down every write.
    pub(super) async fn wait_while(
        &self,
        is_blocked: impl Fn() -> bool,
        gives_up: impl Fn() -> bool,
    ) -> bool {
        loop {
            let ended = self.doubt_ended.notified();
            if !is_blocked() {
                return true;
            }
            if gives_up() {
                return false;
            }
            let _ = timeout(STEP_POLL, ended).await;
        }
    }

    pub(crate) fn is_locked_in_doubt(&self, id: &Part) -> bool {
        let table = self.table.lock();
        table.doubts.values().any(|doubts| doubts.contains_key(id))
    }

    pub(crate) fn has_in_doubt_keys(&self, region: Region) -> bool {
        self.table.lock().doubts.contains_key(&region)
    }

    /// Returns the regions with keys that are locked until the outcome of an intent is known.
    pub(crate) fn in_doubt_regions(&self) -> Vec<Region> {
        self.table.lock().doubts.keys().copied().collect()
    }

    /// Runs `change` under the table's mutex. Dropping a guard inside `change` would deadlock.
    fn with_table<T>(&self, change: impl FnOnce(&mut Table) -> T) -> T {
        let mut table = self.table.lock();
        let changed = change(&mut table);
        let is_in_use = table.guards > 0 || !table.queue.is_empty() || !table.doubts.is_empty();
        if self.is_in_use.load(Ordering::Relaxed) != is_in_use {
            self.is_in_use.store(is_in_use, Ordering::SeqCst);
        }
        changed
    }
}

impl Table {
    fn is_key_in_doubt(&self, key: KeyId) -> bool {
        self.has_key(&self.doubts, key)
    }

    fn has_key(&self, doubts: &InDoubtKeys, key: KeyId) -> bool {
        !doubts.is_empty()
            && doubts
                .get(&key.region(self.partitions))
                .is_some_and(|doubts| {
                    let key = KeySet::from_iter([key.1]);
                    doubts.values().any(|keys| keys.overlaps(&key))
                })
    }

    /// Returns whether the keys can be locked: no undecided intent holds one, and `admits` accepts each key's entry.
    fn can_lock(&self, keys: &[KeyId], mode: Mode, mut admits: impl FnMut(&Entry) -> bool) -> bool {
        let mut admits =
            |entry: &Entry| (mode == Mode::Shared || entry.readers == 0) && admits(entry);
        (mode != Mode::Everything || self.guards == 0)
            && keys.iter().all(|key| {
                !self.is_key_in_doubt(*key) && self.entries.get(key).is_none_or(&mut admits)
            })
    }

    fn is_free(&self, keys: &[KeyId], mode: Mode) -> bool {
        self.everything.0 == 0
            && self.can_lock(keys, mode, |entry| entry.owner == 0 && entry.waiters == 0)
    }

    /// Tries to grant a queued request its key locks. `number` identifies the current pass over the queue. Returns the request if
    /// it must keep waiting.
    fn try_grant(
        &mut self,
        locks: &Arc<Locks>,
        waiter: Waiter,
        number: u64,
        pass: &mut QueueScan,
    ) -> Option<Waiter> {
        let (keys, mode) = waiter.requested_locks();
        // A command whose keys are locked may join the round that holds them, if there is only one such round and it has not
        // started. Only rounds created in the current pass over the queue have not started; their ids are greater than `number`.
        let mut holder = None;
        let may_go = self.can_lock(keys, mode, |entry| {
            entry.blocked_in != number
                && (entry.owner == 0
                    || entry.owner > number && *holder.get_or_insert(entry.owner) == entry.owner)
        });
        match waiter {
            Waiter::Turn(keys, mode, turn) if may_go && holder.is_none() => {
                let mut guard = self.new_guard(locks, mode);
                self.grant(&mut guard, &keys);
                self.uncount_waiter(&keys, mode);
                self.turns += 1;
                pass.turns.push((guard, turn));
                None
            }
            Waiter::Job(job) if may_go => {
                let fits = |round: &Round| {
                    holder.is_none_or(|it| it == round.guard.number)
                        && round.accepts(&job, holder.is_some())
                };
                let at = match pass.rounds.iter().rposition(fits) {
                    Some(at) => at,
                    None if holder.is_some() => return Some(Waiter::Job(job)),
                    None => {
                        pass.rounds.push(Round::new(self.new_guard(locks, mode)));
                        pass.rounds.len() - 1
                    }
                };
                self.grant(&mut pass.rounds[at].guard, &job.keys);
                self.uncount_waiter(&job.keys, mode);
                pass.rounds[at].push(job);
                None
            }
            waiter => Some(waiter),
        }
    }

    fn new_guard(&mut self, locks: &Arc<Locks>, mode: Mode) -> Guard {
        enforce!(
            !self.everything.1 && (mode != Mode::Everything || self.guards == 0),
            "a lock is granted beside the lock on all keys"
        );
        (self.guards, self.last) = (self.guards + 1, self.last + 1);
        if mode == Mode::Everything {
            self.everything = (self.everything.0 + 1, true);
        }
        Guard {
            locks: locks.clone(),
            number: self.last,
            mode,
            keys: Vec::new(),
        }
    }

    fn grant(&mut self, guard: &mut Guard, keys: &[KeyId]) {
        for key in keys {
            let entry = self.entries.entry(*key).or_default();
            enforce!(
                [0, guard.number].contains(&entry.owner)
                    && (guard.mode == Mode::Shared || entry.readers == 0),
                "two steps hold conflicting locks on one key"
            );
            if guard.mode == Mode::Shared {
                entry.readers += 1;
            } else if std::mem::replace(&mut entry.owner, guard.number) == guard.number {
                continue;
            }
            guard.keys.push(*key);
        }
    }

    /// Updates the waiter counts after a waiter has left the queue.
    fn uncount_waiter(&mut self, keys: &[KeyId], mode: Mode) {
        self.everything.0 -= usize::from(mode == Mode::Everything);
        keys.iter()
            .for_each(|key| self.update(*key, |entry| entry.waiters -= 1));
    }

    fn update(&mut self, key: KeyId, change: impl FnOnce(&mut Entry)) {
        if let hash_map::Entry::Occupied(mut entry) = self.entries.entry(key) {
            change(entry.get_mut());
            let left = entry.get();
            if left.owner == 0 && left.readers == 0 && left.waiters == 0 {
                entry.remove();
            }
        }
    }
}

impl Waiter {
    fn requested_locks(&self) -> (&[KeyId], Mode) {
        match self {
            Waiter::Job(job) => (&job.keys, Mode::Exclusive),
            Waiter::Turn(keys, mode, _) => (keys, *mode),
        }
    }
}

impl Guard {
    /// Returns whether this guard lets its step change `key`.
    pub(super) fn may_write(&self, key: &KeyId) -> bool {
        let table = self.locks.table.lock();
        table.entries.get(key).map(|it| it.owner) == Some(self.number)
    }

    /// Adds keys to this guard, ahead of their waiters. Returns false if another guard or an undecided intent holds one.
    pub fn extend(&mut self, keys: &[KeyId]) -> bool {
        if self.mode == Mode::Everything {
            return self
                .locks
                .with_table(|table| !keys.iter().any(|key| table.is_key_in_doubt(*key)));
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

impl Drop for Guard {
    fn drop(&mut self) {
        /// The capacity to which the table shrinks after a large step.
        const KEPT_CAPACITY: usize = 4_096;
        let has_waiters = self.locks.with_table(|table| {
            for key in &self.keys {
                table.update(*key, |entry| match self.mode {
                    Mode::Shared => entry.readers -= 1,
                    _ => entry.owner = 0,
                });
            }
            if self.keys.len() > KEPT_CAPACITY {
                table.entries.shrink_to(KEPT_CAPACITY);
            }
            if self.mode == Mode::Everything {
                table.everything = (table.everything.0 - 1, false);
            }
            table.guards -= 1;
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
