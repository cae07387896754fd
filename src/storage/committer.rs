//! Group commit: combines the writes of many callers into one batch.
//!
//! ```text
//! submit ──┐                                   ┌─ wakes the waiters of committed tickets
//! submit ──┼─ queue ── commit_pending ── Store::write
//! submit ──┘            (one at a time)        └─ committed, synced
//! ```
//!
//! Callers submit changes and receive a ticket. A leader writes the whole queue as one batch and publishes the last committed
//! ticket. The next batch accumulates meanwhile, so batches grow with load. Submissions commit in order and are never split, so a
//! caller's ordering (such as rows before the cursor that covers them) holds on disk.
//!
//! The group commit leader is the thread in [`Committer::run_commit_loop`] or, with [`Committer::enable_commit_by_waiters`], the first waiting caller
//! that finds no commit in progress, which avoids two thread switches. That caller first yields so that runnable tasks can submit
//! too, then commits the queue, and repeats for submissions that arrived meanwhile. The thread still commits slow batches (those
//! that sync, wait for the store or exceed 1 MiB) and submissions that no caller waits for within `COMMIT_DELAY`.
//!
//! A very large batch is [staged](Store::stage) and committed on its caller's thread: see [`Committer::commit_large`].
//!
//! A failed write is never retried. The outcome of its batch is unknown, and all later commits fail until the store is reopened
//! with a new committer. The committer does not interpret the changes.
//!
//! This module reads no clock and spawns no threads. The caller runs [`Committer::run_commit_loop`] and [`Committer::run_sync_loop`] on its own
//! threads. The simulator calls [`Committer::commit_pending`] and [`Committer::sync`] from tasks instead, and does not let
//! waiters lead.
//!
//! Committing every batch above 32 KB on the dedicated thread instead of the caller's is not worthwhile: pipelined SETs gain 20%,
//! but list pushes slow down and the tail latency of both grows.

use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker};

use bytes::{Bytes, BytesMut};
use parking_lot::{Condvar, Mutex, MutexGuard};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::waiters::Waiters;
use super::{Batch, Change, Durability, StagedBatch, Store, StoreError, notes};
use redynamo_base::invariant::{self, enforce};
use redynamo_base::timeouts::storage::{COMMIT_DELAY, SYNC_INTERVAL};

/// The queue size above which [`Committer::is_queue_over_limit`] is true: about two seconds of writes on a degraded 30 MB/s disk.
const DEFAULT_LIMIT_BYTES: usize = 64 * 1024 * 1024;

/// The number of polls without new writes after which the commit thread stops polling and sleeps until notified.
const IDLE_TICKS: u32 = 40;

/// The maximum number of batches that a caller commits as group commit leader before handing over to the commit thread.
const MAX_LEADER_BATCHES: u32 = 3;

/// The maximum number of logged clock updates that a checkpoint deletes per batch. A busy minute logs a million records, and
/// deleting them in one batch would stall all writers.
const MAX_NOTES_DROPPED_PER_BATCH: u64 = 1000;

/// The largest batch that a waiting caller commits itself. A larger one would stall the other connections on its thread.
const MAX_LEADER_BYTES: usize = 1024 * 1024;

/// When committed writes are synced to disk, like Redis' `appendfsync`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum SyncPolicy {
    /// Sync each batch before waking its waiters.
    Always = 0,
    /// Sync about once a second, in the background.
    EverySec = 1,
    /// Leave syncing to the kernel.
    No = 2,
}

/// A submission's sequence number in commit order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct CommitTicket(pub u64);

/// Cumulative commit counters, for metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Totals {
    /// Batches written.
    pub batches: u64,
    /// Changes written, excluding those overwritten within the same batch.
    pub changes: u64,
    /// The number of disk syncs, whether requested separately or as part of writing a batch.
    pub syncs: u64,
}

/// The group commit queue in front of a store. Cheap to clone; all clones share one queue.
#[derive(Clone)]
pub struct Committer(Arc<Inner>);

struct Inner {
    store: Arc<dyn Store>,
    queue: Mutex<Queue>,
    /// The queue's last ticket, for readers that must not take its lock.
    last: AtomicU64,
    /// Wakes the commit thread.
    bell: Condvar,
    /// Wakes the background sync thread at shutdown.
    sync_bell: Condvar,
    /// Serializes batch writes.
    writing: Mutex<()>,
    committed: Waiters,
    synced: Waiters,
    policy: AtomicU8,
    /// Whether callers that wait for a commit may write the batch themselves, instead of the commit thread.
    leads: AtomicBool,
    pending_bytes: AtomicUsize,
    limit_bytes: AtomicUsize,
    bulk_bytes: AtomicUsize,
    failure: OnceLock<StoreError>,
    committed_batch: AtomicU64,
    totals: [AtomicU64; 3],
}

/// The submissions that wait for the next batch.
#[derive(Default)]
struct Queue {
    changes: Batch,
    notes: BytesMut,
    last: u64,
    /// The ticket of the last submission that was dequeued for writing.
    taken: u64,
    bytes: usize,
    /// The sequence number of the next record in the log of region clock updates.
    next_batch: u64,
    /// The sequence number of the oldest record in the clock log that is not deleted or queued for deletion.
    first_batch: u64,
    sleeping: bool,
    /// The commit thread must write the queue at once, instead of leaving it to a waiting caller.
    urgent: bool,
    stopping: bool,
    waker: Option<Waker>,
}

/// A dequeued batch that is about to be written.
struct DequeuedBatch {
    changes: Batch,
    last: u64,
    bytes: usize,
    next_batch: u64,
}

impl Committer {
    /// Creates a committer, which continues the log of clock updates in `store`.
    pub fn new(store: Arc<dyn Store>, policy: SyncPolicy) -> Result<Self, StoreError> {
        let (first_batch, next_batch) = notes::batch_number_range(&*store)?;
        Ok(Committer(Arc::new(Inner {
            store,
            queue: Mutex::new(Queue {
                first_batch,
                next_batch,
                ..Queue::default()
            }),
            last: AtomicU64::new(0),
            bell: Condvar::new(),
            sync_bell: Condvar::new(),
            writing: Mutex::new(()),
            committed: Waiters::default(),
            synced: Waiters::default(),
            policy: AtomicU8::new(policy as u8),
            leads: AtomicBool::new(false),
            pending_bytes: AtomicUsize::new(0),
            limit_bytes: AtomicUsize::new(DEFAULT_LIMIT_BYTES),
            bulk_bytes: AtomicUsize::new(0),
            failure: OnceLock::new(),
            committed_batch: AtomicU64::new(next_batch),
            totals: Default::default(),
        })))
    }

    /// Atomically queues changes and a note (a clock update) for the next batch. Never blocks on the store, so callers can order
    /// their submissions by calling it under a partition lock.
    ///
    /// Fails if a key or value exceeds the store's limits, or if an earlier commit has failed.
    pub fn submit(
        &self,
        changes: impl IntoIterator<Item = Change>,
        note: &[u8],
    ) -> Result<CommitTicket, StoreError> {
        self.enqueue(|queue| {
            queue.notes.extend_from_slice(note);
            queue.extend(changes)
        })
    }

    /// Like [`submit`](Self::submit), for a batch large enough to stall other writers. Blocks until the batch is staged and
    /// committed after all earlier submissions. A commit error is returned when the caller waits for the ticket.
    pub fn commit_large(&self, mut batch: Batch, note: &[u8]) -> Result<CommitTicket, StoreError> {
        keep_last_change_per_row(&mut batch);
        // Memtable insertion is faster in key order.
        batch.sort_by(|a, b| a.key.cmp(&b.key));
        let bytes = batch.iter().map(Change::size_bytes).sum();
        self.add_bulk_bytes(bytes);
        let staged = self.0.store.stage(batch)?;
        // Staging and committing each take their time.
        self.add_bulk_bytes(bytes);
        let one_at_a_time = self.0.writing.lock();
        self.failure().map_or(Ok(()), Err)?;
        let mut queue = self.0.queue.lock();
        let before = queue.take();
        queue.notes.extend_from_slice(note);
        queue.last += 1;
        self.0.last.fetch_max(queue.last, Ordering::SeqCst);
        let own = queue.take();
        drop(queue);
        let ticket = CommitTicket(own.last);
        if !before.changes.is_empty() {
            self.0.commit(before, None);
        }
        self.0.commit(own, Some(staged));
        drop(one_at_a_time);
        // Wake the commit thread for the writes that were queued while this large batch held the write lock.
        self.0.wake_commit_thread();
        Ok(ticket)
    }

    /// Queues a checkpoint of region clocks (`changes`), and in the same batch deletes a bounded number of the logged clock
    /// updates numbered below `before`. Returns true with the ticket if more remain; call again after the next commit. `before`
    /// must be obtained from [`current_batch`](Self::current_batch) *before* the clocks are read.
    pub fn checkpoint(
        &self,
        changes: impl IntoIterator<Item = Change>,
        before: u64,
    ) -> Result<(CommitTicket, bool), StoreError> {
        let mut more = false;
        let ticket = self.enqueue(|queue| {
            queue.extend(changes)?;
            let until = before.min(queue.next_batch);
            let first = queue.first_batch;
            let now = until.min(first.saturating_add(MAX_NOTES_DROPPED_PER_BATCH));
            if now > first {
                queue.extend(notes::drop_rows(first, now))?;
                queue.first_batch = now;
            }
            more = now < until;
            Ok(())
        })?;
        Ok((ticket, more))
    }

    /// Returns the sequence number of the next record in the log of clock updates. Updates submitted earlier are logged under at
    /// most this number, and later ones under at least this number.
    pub fn current_batch(&self) -> u64 {
        self.0.queue.lock().next_batch
    }

    /// Returns the last ticket written to the store.
    #[inline]
    pub fn committed(&self) -> CommitTicket {
        CommitTicket(self.0.committed.reached())
    }

    /// Returns the last ticket synced to disk.
    #[inline]
    pub fn synced(&self) -> CommitTicket {
        CommitTicket(self.0.synced.reached())
    }

    /// Returns the ticket of the last submission.
    #[inline]
    pub fn last_submitted(&self) -> CommitTicket {
        CommitTicket(self.0.last.load(Ordering::SeqCst))
    }

    /// Waits until `ticket` is committed. After an error, the write may or may not exist when the store is reopened. Cancel-safe
    /// and independent of the async runtime.
    pub async fn wait(&self, ticket: CommitTicket) -> Result<(), StoreError> {
        self.wait_for(&self.0.committed, ticket).await
    }

    /// The polling form of [`wait`](Self::wait).
    pub fn poll_committed(
        &self,
        ticket: CommitTicket,
        wait: &mut CommitWait,
        context: &mut Context<'_>,
    ) -> Poll<Result<(), StoreError>> {
        self.poll_reached(&self.0.committed, ticket, wait, context)
    }

    /// Waits until `ticket` is synced to disk. Under [`SyncPolicy::No`] this requires a call to [`sync`](Self::sync).
    pub async fn wait_synced(&self, ticket: CommitTicket) -> Result<(), StoreError> {
        self.wait_for(&self.0.synced, ticket).await
    }

    /// Waits until the queue is not empty. Only one task may wait: the task that calls [`commit_pending`](Self::commit_pending).
    pub async fn wait_for_pending(&self) {
        poll_fn(|context| {
            let mut queue = self.0.queue.lock();
            if !queue.is_empty() {
                return Poll::Ready(());
            }
            queue.waker = Some(context.waker().clone());
            Poll::Pending
        })
        .await
    }

    /// Writes the queue as one batch and wakes its waiters. Returns the number of dequeued changes.
    pub fn commit_pending(&self) -> usize {
        let one_at_a_time = self.0.writing.lock();
        self.0.commit_queued(&one_at_a_time)
    }

    /// Syncs all committed writes to disk.
    pub fn sync(&self) -> Result<(), StoreError> {
        self.0.sync()
    }

    /// Commits batches until [`stop`](Self::stop), then drains the queue and syncs. Returns early after a failure. Needs a
    /// dedicated thread, since the store may block.
    pub fn run_commit_loop(&self) {
        while self.0.sleep_until_pending() {
            self.commit_pending();
            if self.failure().is_some() {
                return;
            }
        }
        // Drain the queue. This also waits for any batch that another thread is still writing.
        self.commit_pending();
        // The error can be ignored: the committer records it and returns it from later calls.
        let _ = self.sync();
    }

    /// Once a second, checks the store's health and, under [`SyncPolicy::EverySec`], syncs it. Returns after [`stop`](Self::stop)
    /// or a failure. Needs its own thread, so that commits continue during a sync.
    pub fn run_sync_loop(&self) {
        while self.0.sleep_an_interval() && self.failure().is_none() {
            if self.policy() == SyncPolicy::EverySec {
                let _ = self.sync();
            }
            if let Err(error) = self.0.store.run_maintenance() {
                self.0.fail(error);
            }
        }
    }

    /// Stops the commit thread and the background sync thread.
    pub fn stop(&self) {
        self.0.leads.store(false, Ordering::Relaxed);
        self.0.queue.lock().stopping = true;
        self.0.bell.notify_all();
        self.0.sync_bell.notify_all();
    }

    /// Returns the error that stopped the committer, if any.
    #[inline]
    pub fn failure(&self) -> Option<StoreError> {
        self.0.failure.get().cloned()
    }

    /// Whether a failure has ended all commits. Cheap enough for every read.
    #[inline]
    pub fn has_failed(&self) -> bool {
        self.0.failure.get().is_some()
    }

    /// Stops all commits as if a write had failed. Used when the caller detects a hung write.
    pub fn halt(&self, why: &str) {
        self.0.fail(StoreError::Failed(why.into()));
    }

    /// Returns the committed end position of the log of clock updates. If [`current_batch`](Self::current_batch) is lower after
    /// reopening, the store has lost committed data.
    pub fn committed_batch(&self) -> u64 {
        self.0.committed_batch.load(Ordering::Acquire)
    }

    /// Bytes submitted and not committed yet.
    #[inline]
    pub fn bytes_pending(&self) -> usize {
        self.0.pending_bytes.load(Ordering::Relaxed)
    }

    /// Notes that this node begins to receive or store a large value or batch, behind which other work may wait.
    pub fn add_bulk_bytes(&self, bytes: usize) {
        self.0.bulk_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Returns the size of the large values and batches begun since the last call.
    pub fn take_bulk_bytes(&self) -> usize {
        self.0.bulk_bytes.swap(0, Ordering::Relaxed)
    }

    /// Returns whether the queue is so large that callers should refuse new writes. The committer does not enforce this limit.
    #[inline]
    pub fn is_queue_over_limit(&self) -> bool {
        self.bytes_pending() > self.0.limit_bytes.load(Ordering::Relaxed)
    }

    /// Sets the queue size above which callers should refuse new writes.
    pub(crate) fn set_queue_limit(&self, bytes: usize) {
        self.0.limit_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Sets the queue size above which callers should refuse new writes, capped at the default.
    pub fn set_capped_queue_limit(&self, bytes: usize) {
        self.set_queue_limit(bytes.min(DEFAULT_LIMIT_BYTES));
    }

    #[inline]
    pub fn policy(&self) -> SyncPolicy {
        self.0.policy()
    }

    /// Changes the policy from the next batch on.
    pub fn set_policy(&self, policy: SyncPolicy) {
        self.0.policy.store(policy as u8, Ordering::Relaxed);
        // Wake the commit thread. The sync policy determines whether that thread or the waiting callers write the queued changes,
        // so after a switch they could be left unwritten.
        self.0.wake_commit_thread();
    }

    /// Lets a caller that waits for a commit write the pending batch on its own thread, as group commit leader. A dedicated
    /// thread must still call [`run_commit_loop`](Self::run_commit_loop).
    pub fn enable_commit_by_waiters(&self) {
        self.0.leads.store(true, Ordering::Relaxed);
    }

    pub fn totals(&self) -> Totals {
        let [batches, changes, syncs] = self.0.totals.each_ref().map(|n| n.load(Ordering::Relaxed));
        Totals {
            batches,
            changes,
            syncs,
        }
    }

    fn enqueue(
        &self,
        fill: impl FnOnce(&mut Queue) -> Result<(), StoreError>,
    ) -> Result<CommitTicket, StoreError> {
        self.failure().map_or(Ok(()), Err)?;
        let mut queue = self.0.queue.lock();
        let (ticket, added, waker) = queue.add(fill)?;
        self.0.last.fetch_max(ticket.0, Ordering::SeqCst);
        self.0.pending_bytes.fetch_add(added, Ordering::Relaxed);
        // Notify the commit thread only if it sleeps: a busy thread checks the queue before sleeping.
        if std::mem::take(&mut queue.sleeping) {
            self.0.bell.notify_one();
        }
        drop(queue);
        if let Some(waker) = waker {
            waker.wake();
        }
        Ok(ticket)
    }

    async fn wait_for(&self, number: &Waiters, ticket: CommitTicket) -> Result<(), StoreError> {
        let mut waiting = CommitWait::default();
        poll_fn(|context| self.poll_reached(number, ticket, &mut waiting, context)).await
    }

    fn poll_reached(
        &self,
        number: &Waiters,
        ticket: CommitTicket,
        waiting: &mut CommitWait,
        context: &mut Context<'_>,
    ) -> Poll<Result<(), StoreError>> {
        if number.reached() >= ticket.0 {
            return Poll::Ready(Ok(()));
        }
        if self.0.may_waiters_commit() {
            if !std::mem::replace(&mut waiting.let_others_go_first, true) {
                context.waker().wake_by_ref();
                return Poll::Pending;
            }
            self.0.lead_group_commit();
        }
        let registered = waiting.registered.as_ref();
        if !registered.is_some_and(|waker| waker.will_wake(context.waker())) {
            if number.register(ticket.0, context.waker()) {
                return Poll::Ready(Ok(()));
            }
            waiting.registered = Some(context.waker().clone());
        }
        // Check after registering the waker, so that a concurrent failure is not missed.
        match self.failure() {
            Some(error) => Poll::Ready(Err(error)),
            None => Poll::Pending,
        }
    }
}

/// The state that a task keeps between polls while it waits for a commit.
#[derive(Default)]
pub struct CommitWait {
    /// Whether the task has already yielded once, which lets other tasks add their writes to the same commit. With 50
    /// connections, four or five then share a commit.
    let_others_go_first: bool,
    registered: Option<Waker>,
}

impl CommitWait {
    /// For a caller that has already let others add their writes.
    pub fn without_yielding() -> CommitWait {
        CommitWait {
            let_others_go_first: true,
            registered: None,
        }
    }
}

impl Inner {
    fn policy(&self) -> SyncPolicy {
        match self.policy.load(Ordering::Relaxed) {
            0 => SyncPolicy::Always,
            1 => SyncPolicy::EverySec,
            _ => SyncPolicy::No,
        }
    }

    /// Returns whether callers that wait for a commit may write the batch on their own thread. Not if every commit syncs, since
    /// the fsync would block that thread.
    fn may_waiters_commit(&self) -> bool {
        self.leads.load(Ordering::Relaxed) && self.policy() != SyncPolicy::Always
    }

    /// Commits the queued writes on the calling thread. Returns at once if another thread is committing, since that thread checks
    /// the queue again when it finishes.
    fn lead_group_commit(&self) {
        for _ in 0..MAX_LEADER_BATCHES {
            if !self.store.can_write_without_stall()
                || self.pending_bytes.load(Ordering::Relaxed) > MAX_LEADER_BYTES
            {
                break;
            }
            let Some(one_at_a_time) = self.writing.try_lock() else {
                return;
            };
            self.commit_queued(&one_at_a_time);
            drop(one_at_a_time);
            // Check the queue again after unlocking: a writer that found the lock held has left its submission for this thread to
            // commit.
            if self.queue.lock().is_empty() {
                return;
            }
        }
        self.wake_commit_thread();
    }

    /// Wakes the thread in `run` to commit the queue.
    fn wake_commit_thread(&self) {
        self.queue.lock().urgent = true;
        self.bell.notify_one();
    }

    fn commit_queued(&self, _one_at_a_time: &MutexGuard<'_, ()>) -> usize {
        let taken = self.queue.lock().take();
        let count = taken.changes.len();
        if count > 0 {
            self.commit(taken, None);
        }
        count
    }

    fn commit(&self, mut taken: DequeuedBatch, staged: Option<StagedBatch>) {
        if self.failure.get().is_some() {
            return;
        }
        let (last, next_batch) = (taken.last, taken.next_batch);
        let ticket = self.committed.reached();
        let batch = self.committed_batch.load(Ordering::Acquire);
        enforce!(
            last > ticket,
            "write {last} was committed out of order, after {ticket}"
        );
        enforce!(
            matches!(next_batch.checked_sub(batch), Some(0 | 1)),
            "batch {next_batch} follows batch {batch}"
        );
        if invariant::has_failed() {
            return self.fail(StoreError::Failed("an assertion failed".into()));
        }
        keep_last_change_per_row(&mut taken.changes);
        let count = taken.changes.len() as u64;
        let always = self.policy() == SyncPolicy::Always;
        let durability = if always {
            Durability::Synced
        } else {
            Durability::Buffered
        };
        let guard = FailOnPanic(self);
        let written = match staged {
            Some(staged) => self.store.write_staged(staged, taken.changes, durability),
            None => self.store.write(taken.changes, durability),
        };
        std::mem::forget(guard);
        if let Err(error) = written {
            return self.fail(error);
        }
        self.pending_bytes.fetch_sub(taken.bytes, Ordering::Relaxed);
        self.add_to_totals([1, count, u64::from(always)]);
        self.committed_batch.store(next_batch, Ordering::Release);
        self.committed.advance(last);
        if always {
            self.synced.advance(last);
        }
    }

    fn sync(&self) -> Result<(), StoreError> {
        if let Some(error) = self.failure.get() {
            return Err(error.clone());
        }
        let upto = self.committed.reached();
        if upto > self.synced.reached() {
            self.store
                .sync()
                .inspect_err(|error| self.fail(error.clone()))?;
            self.add_to_totals([0, 0, 1]);
            self.synced.advance(upto);
        }
        Ok(())
    }

    fn fail(&self, error: StoreError) {
        let _ = self.failure.set(error);
        self.committed.wake_all();
        self.synced.wake_all();
    }

    /// Sleeps until the commit thread has work. Returns false once the committer is stopping and the queue is empty.
    fn sleep_until_pending(&self) -> bool {
        let mut queue = self.queue.lock();
        let mut seen = queue.last;
        let mut idle = 0;
        while !queue.stopping && (queue.is_empty() || !self.needs_commit_thread(&mut queue, seen)) {
            idle = if seen == queue.last { idle + 1 } else { 0 };
            seen = queue.last;
            if self.may_waiters_commit() && (idle < IDLE_TICKS || !queue.is_empty()) {
                self.bell.wait_for(&mut queue, COMMIT_DELAY);
            } else {
                queue.sleeping = true;
                self.bell.wait(&mut queue);
                queue.sleeping = false;
            }
        }
        queue.urgent = false;
        !queue.is_empty()
    }

    /// Returns whether the commit thread must write the queued changes instead of leaving that to a caller that waits for them.
    /// It must if callers may not write, the queue is urgent, or a change has been queued since before the previous poll. `seen`
    /// is the last ticket at that poll.
    fn needs_commit_thread(&self, queue: &mut Queue, seen: u64) -> bool {
        !self.may_waiters_commit() || queue.urgent || queue.taken < seen
    }

    /// Sleeps for one sync interval. Returns false if the committer is stopping.
    fn sleep_an_interval(&self) -> bool {
        let mut queue = self.queue.lock();
        if !queue.stopping {
            self.sync_bell.wait_for(&mut queue, SYNC_INTERVAL);
        }
        !queue.stopping
    }

    fn add_to_totals(&self, more: [u64; 3]) {
        for (total, more) in self.totals.iter().zip(more) {
            total.fetch_add(more, Ordering::Relaxed);
        }
    }
}

impl Queue {
    fn is_empty(&self) -> bool {
        self.changes.is_empty() && self.notes.is_empty()
    }

    /// Calls `fill` to add one submission, and rolls the queue back if it fails.
    fn add(
        &mut self,
        fill: impl FnOnce(&mut Queue) -> Result<(), StoreError>,
    ) -> Result<(CommitTicket, usize, Option<Waker>), StoreError> {
        let before = (self.changes.len(), self.notes.len(), self.bytes);
        if let Err(error) = fill(self) {
            self.changes.truncate(before.0);
            self.notes.truncate(before.1);
            self.bytes = before.2;
            return Err(error);
        }
        if (self.changes.len(), self.notes.len()) == (before.0, before.1) {
            return Ok((CommitTicket(self.last), 0, None));
        }
        let note_bytes = self.notes.len().saturating_sub(before.1);
        self.bytes = self.bytes.saturating_add(note_bytes);
        self.last = self.last.saturating_add(1);
        let added = self.bytes.saturating_sub(before.2);
        Ok((CommitTicket(self.last), added, self.waker.take()))
    }

    fn extend(&mut self, changes: impl IntoIterator<Item = Change>) -> Result<(), StoreError> {
        for change in changes {
            change.validate()?;
            self.bytes = self.bytes.saturating_add(change.size_bytes());
            self.changes.push(change);
        }
        Ok(())
    }

    fn take(&mut self) -> DequeuedBatch {
        let capacity = self.changes.len();
        if !self.notes.is_empty() {
            let notes: Bytes = self.notes.split().freeze();
            self.changes
                .push(notes::clock_log_row(self.next_batch, notes));
            self.next_batch = self.next_batch.saturating_add(1);
        }
        let changes = std::mem::replace(&mut self.changes, Vec::with_capacity(capacity));
        self.taken = self.last;
        DequeuedBatch {
            changes,
            last: self.last,
            bytes: std::mem::take(&mut self.bytes),
            next_batch: self.next_batch,
        }
    }
}

/// Fails the committer if a batch write panics, so that its waiters receive an error.
struct FailOnPanic<'a>(&'a Inner);

impl Drop for FailOnPanic<'_> {
    fn drop(&mut self) {
        self.0.fail(StoreError::Failed("a write panicked".into()));
    }
}

/// Keeps only the last change to each row, and all edit lists. Duplicates are found by hash, because sorting by key costs 5% of a pipelined `LPUSH`.
fn keep_last_change_per_row(batch: &mut Batch) {
    let rows = batch.iter().zip(0..).filter(|(it, _)| !it.is_edit_list);
    let hashes = rows.map(|(it, at)| (xxh3_64_with_seed(&it.key, it.space as u64), at));
    let mut order: Vec<(u64, usize)> = hashes.collect();
    order.sort_unstable();
    let mut is_replaced = vec![false; batch.len()];
    for ((hash, at), (next_hash, next)) in order.iter().zip(order.iter().skip(1)) {
        let row = |at: &usize| (batch[*at].space, &batch[*at].key);
        is_replaced[*at] = hash == next_hash && row(at) == row(next);
    }
    let mut is_replaced = is_replaced.into_iter();
    batch.retain(|_| is_replaced.next() == Some(false));
}

#[cfg(test)]
mod tests;
