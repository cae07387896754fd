//! Tests of the committer over an in-memory store: batching, waking of waiters, and write failures.

use std::future::Future;
use std::pin::pin;
use std::sync::atomic::AtomicUsize;
use std::task::{Context, Poll, Wake, Waker};
use std::thread;
use std::time::Duration;

use super::*;
use crate::{MemoryStore, Space, replay_notes};

fn setup(policy: SyncPolicy) -> (Arc<MemoryStore>, Committer) {
    let store = Arc::new(MemoryStore::new());
    let committer = Committer::new(store.clone(), policy).unwrap();
    (store, committer)
}

fn put(key: &str, value: &str) -> [Change; 1] {
    [Change::put(Space::Data, key.to_owned(), value.to_owned())]
}

fn logged(store: &dyn Store) -> Vec<(u64, String)> {
    let mut found = Vec::new();
    replay_notes(store, |batch, notes| {
        found.push((batch, String::from_utf8(notes.to_vec()).unwrap()))
    })
    .unwrap();
    found
}

#[derive(Default)]
struct Count(AtomicUsize);

impl Wake for Count {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

fn poll<F: Future>(future: std::pin::Pin<&mut F>, count: &Arc<Count>) -> Poll<F::Output> {
    future.poll(&mut Context::from_waker(&Waker::from(count.clone())))
}

/// An in-memory store that runs a hook before each write and can report that it is not ready.
struct Gated {
    rows: MemoryStore,
    before: Box<dyn Fn() + Send + Sync>,
    ready: AtomicBool,
}

impl Gated {
    fn new(before: impl Fn() + Send + Sync + 'static) -> Gated {
        Gated {
            rows: MemoryStore::new(),
            before: Box::new(before),
            ready: AtomicBool::new(true),
        }
    }
}

impl Store for Gated {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.rows.get(space, key)
    }
    fn visit(
        &self,
        s: Space,
        from: &[u8],
        to: &[u8],
        v: &mut crate::Visitor<'_>,
    ) -> Result<(), StoreError> {
        self.rows.visit(s, from, to, v)
    }
    fn range(
        &self,
        s: Space,
        from: &[u8],
        to: &[u8],
        n: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        self.rows.range(s, from, to, n)
    }
    fn range_back(
        &self,
        s: Space,
        from: &[u8],
        to: &[u8],
        n: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        self.rows.range_back(s, from, to, n)
    }
    fn write(&self, batch: Batch, durability: Durability) -> Result<(), StoreError> {
        (self.before)();
        self.rows.write(batch, durability)
    }
    fn blobs(&self) -> Arc<dyn crate::Blobs> {
        self.rows.blobs()
    }
    fn can_write_without_stall(&self) -> bool {
        self.ready.load(Ordering::Relaxed)
    }
    fn sync(&self) -> Result<(), StoreError> {
        self.rows.sync()
    }
    fn mark(&self) -> Result<Option<Bytes>, StoreError> {
        self.rows.mark()
    }
    fn set_mark(&self, value: &[u8]) -> Result<(), StoreError> {
        self.rows.set_mark(value)
    }
    fn fingerprint(&self) -> crate::Fingerprint {
        self.rows.fingerprint()
    }
    fn usage(&self) -> crate::StoreUsage {
        self.rows.usage()
    }
    fn run_maintenance(&self) -> Result<(), StoreError> {
        self.rows.run_maintenance()
    }
}

#[test]
fn queued_submissions_are_committed_in_one_write() {
    let (store, committer) = setup(SyncPolicy::No);
    for i in 0..10 {
        assert_eq!(
            committer.submit(put(&i.to_string(), "v"), b""),
            Ok(CommitTicket(i + 1))
        );
    }
    assert_eq!(committer.committed(), CommitTicket(0));
    assert_eq!(committer.commit_pending(), 10);
    assert_eq!(committer.committed(), CommitTicket(10));
    assert_eq!(committer.commit_pending(), 0);
    assert_eq!(store.write_and_sync_counts(), (1, 0));
    assert_eq!(
        committer.totals(),
        Totals {
            batches: 1,
            changes: 10,
            syncs: 0
        }
    );
}

#[test]
fn only_the_last_change_to_a_row_in_a_batch_is_written() {
    let (store, committer) = setup(SyncPolicy::No);
    committer.submit(put("a", "1"), b"").unwrap();
    committer
        .submit(
            [
                Change::put(Space::Hints, "a", "h"),
                Change::remove(Space::Data, "a"),
            ],
            b"",
        )
        .unwrap();
    committer.submit(put("b", "1"), b"").unwrap();
    committer.submit(put("a", "3"), b"").unwrap();
    committer.commit_pending();
    assert_eq!(committer.totals().changes, 3);
    assert_eq!(store.get(Space::Data, b"a"), Ok(Some("3".into())));
    assert_eq!(store.get(Space::Hints, b"a"), Ok(Some("h".into())));
}

#[test]
fn submitting_no_changes_does_not_advance_the_commit_queue_ticket() {
    let (_, committer) = setup(SyncPolicy::No);
    assert_eq!(committer.submit([], b""), Ok(CommitTicket(0)));
    committer.submit(put("a", "1"), b"").unwrap();
    assert_eq!(committer.submit([], b""), Ok(committer.last_submitted()));
}

#[test]
fn clock_updates_of_a_batch_are_logged_as_one_row_in_submission_order() {
    let (store, committer) = setup(SyncPolicy::No);
    committer.submit(put("a", "1"), b"one,").unwrap();
    committer.submit(put("b", "1"), b"").unwrap();
    committer.submit([], b"two").unwrap();
    committer.commit_pending();
    committer.submit(put("c", "1"), b"").unwrap();
    committer.commit_pending();
    committer.submit(put("c", "1"), b"three").unwrap();
    committer.commit_pending();
    assert_eq!(
        logged(&*store),
        [(0, "one,two".into()), (1, "three".into())]
    );
}

#[test]
fn batch_numbers_continue_after_a_restart_with_an_empty_clock_log() {
    let (store, committer) = setup(SyncPolicy::No);
    for _ in 0..3 {
        committer.submit([], b"n").unwrap();
        committer.commit_pending();
    }
    let committer = Committer::new(store.clone(), SyncPolicy::No).unwrap();
    assert_eq!(committer.current_batch(), 3);
    committer
        .checkpoint([Change::put(Space::Clocks, "c", "whole")], 3)
        .unwrap();
    committer.commit_pending();
    assert_eq!(logged(&*store), []);
    let committer = Committer::new(store.clone(), SyncPolicy::No).unwrap();
    assert_eq!(committer.current_batch(), 3);
    committer.submit([], b"n").unwrap();
    committer.commit_pending();
    assert_eq!(logged(&*store), [(3, "n".into())]);
}

#[test]
fn checkpoint_deletes_only_earlier_clock_log_records() {
    let (store, committer) = setup(SyncPolicy::No);
    for i in 0..5 {
        committer.submit([], i.to_string().as_bytes()).unwrap();
        committer.commit_pending();
    }
    committer.checkpoint([], 2).unwrap();
    committer.checkpoint([], 1).unwrap();
    committer.submit([], b"5").unwrap();
    committer.checkpoint([], 3).unwrap();
    committer.checkpoint([], 3).unwrap();
    committer.commit_pending();
    let expected = [3, 4, 5].map(|i| (i, i.to_string()));
    assert_eq!(logged(&*store), expected);
}

/// A minute at full load produces a million clock log records. Deleting them in one batch would stall all writes, because the
/// deletions are queued under the commit queue's lock.
#[test]
fn checkpoint_truncates_a_long_clock_log_in_bounded_batches() {
    let (store, committer) = setup(SyncPolicy::No);
    for _ in 0..3 * MAX_NOTES_DROPPED_PER_BATCH {
        committer.submit([], b"n").unwrap();
        committer.commit_pending();
    }
    let (mut calls, mut most) = (1, 0);
    while committer
        .checkpoint([], 3 * MAX_NOTES_DROPPED_PER_BATCH - 500)
        .unwrap()
        .1
    {
        most = most.max(committer.commit_pending());
        calls += 1;
    }
    committer.commit_pending();
    assert_eq!(
        (calls, most),
        (3, MAX_NOTES_DROPPED_PER_BATCH as usize + 1),
        "those, and where the log begins now"
    );
    assert_eq!(logged(&*store).len(), 500);
}

#[test]
fn checkpoint_keeps_clock_log_records_that_are_still_queued() {
    let (store, committer) = setup(SyncPolicy::No);
    committer.submit([], b"queued").unwrap();
    committer.checkpoint([], u64::MAX).unwrap();
    committer.commit_pending();
    assert_eq!(logged(&*store), [(0, "queued".into())]);
}

#[test]
fn waiter_is_woken_only_when_its_submission_commits() {
    let (_, committer) = setup(SyncPolicy::No);
    let first = committer.submit(put("a", "1"), b"").unwrap();
    let count = Arc::new(Count::default());
    let later = Arc::new(Count::default());
    let mut wait = pin!(committer.wait(first));
    let mut wait_later = pin!(committer.wait(CommitTicket(first.0 + 1)));
    assert!(poll(wait.as_mut(), &count).is_pending());
    assert!(poll(wait.as_mut(), &count).is_pending());
    assert!(poll(wait_later.as_mut(), &later).is_pending());
    committer.commit_pending();
    assert_eq!(
        (
            count.0.load(Ordering::Relaxed),
            later.0.load(Ordering::Relaxed)
        ),
        (1, 0)
    );
    assert_eq!(poll(wait.as_mut(), &count), Poll::Ready(Ok(())));
    assert!(poll(wait_later.as_mut(), &later).is_pending());
    committer.submit(put("a", "1"), b"").unwrap();
    committer.commit_pending();
    assert_eq!(later.0.load(Ordering::Relaxed), 1);
}

#[test]
fn waiting_for_a_committed_ticket_returns_immediately() {
    let (_, committer) = setup(SyncPolicy::No);
    let ticket = committer.submit(put("a", "1"), b"").unwrap();
    committer.commit_pending();
    assert_eq!(
        poll(pin!(committer.wait(ticket)), &Arc::default()),
        Poll::Ready(Ok(()))
    );
}

#[test]
fn only_sync_policy_always_makes_a_commit_survive_an_immediate_power_cut() {
    for (policy, left) in [
        (SyncPolicy::Always, 1),
        (SyncPolicy::EverySec, 0),
        (SyncPolicy::No, 0),
    ] {
        let (store, committer) = setup(policy);
        let ticket = committer.submit(put("a", "1"), b"").unwrap();
        committer.commit_pending();
        assert_eq!(committer.synced() >= ticket, left == 1);
        store.crash(0);
        assert_eq!(store.range(Space::Data, b"", b"", 9).unwrap().len(), left);
    }
}

#[test]
fn sync_policy_can_change_at_run_time() {
    let (store, committer) = setup(SyncPolicy::No);
    committer.set_policy(SyncPolicy::Always);
    committer.submit(put("a", "1"), b"").unwrap();
    committer.commit_pending();
    assert_eq!(
        (committer.policy(), store.unsynced_batches()),
        (SyncPolicy::Always, 0)
    );
}

#[test]
fn sync_covers_committed_writes_and_a_redundant_sync_is_skipped() {
    let (store, committer) = setup(SyncPolicy::EverySec);
    let ticket = committer.submit(put("a", "1"), b"").unwrap();
    let mut wait = pin!(committer.wait_synced(ticket));
    let count = Arc::new(Count::default());
    committer.commit_pending();
    assert!(poll(wait.as_mut(), &count).is_pending());
    committer.sync().unwrap();
    committer.sync().unwrap();
    assert_eq!(poll(wait.as_mut(), &count), Poll::Ready(Ok(())));
    assert_eq!(count.0.load(Ordering::Relaxed), 1);
    assert_eq!(
        (store.write_and_sync_counts(), store.unsynced_batches()),
        ((1, 1), 0)
    );
}

#[test]
fn failed_write_makes_all_later_submissions_and_syncs_fail() {
    let (store, committer) = setup(SyncPolicy::No);
    let good = committer.submit(put("a", "1"), b"").unwrap();
    committer.commit_pending();
    store.fail_writes("no space left");
    let bad = committer.submit(put("b", "1"), b"").unwrap();
    let count = Arc::new(Count::default());
    let mut wait = pin!(committer.wait(bad));
    assert!(poll(wait.as_mut(), &count).is_pending());
    committer.commit_pending();
    let failed = StoreError::Failed("no space left".into());
    assert_eq!(count.0.load(Ordering::Relaxed), 1);
    assert_eq!(
        poll(wait.as_mut(), &count),
        Poll::Ready(Err(failed.clone()))
    );
    store.stop_failing_writes();
    assert_eq!(committer.submit(put("c", "1"), b""), Err(failed.clone()));
    assert_eq!(committer.sync(), Err(failed.clone()));
    assert_eq!(committer.failure(), Some(failed));
    assert_eq!(
        poll(pin!(committer.wait(good)), &count),
        Poll::Ready(Ok(()))
    );
}

#[test]
fn oversized_key_fails_only_its_own_submission() {
    let (store, committer) = setup(SyncPolicy::No);
    committer.submit(put("a", "1"), b"a").unwrap();
    let long = Change::put(Space::Data, vec![0; 70_000], "v");
    let both = [put("half", "1"), [long]].concat();
    assert_eq!(
        committer.submit(both, b"half"),
        Err(StoreError::KeyLength(70_000))
    );
    assert_eq!(committer.submit(put("b", "1"), b"b"), Ok(CommitTicket(2)));
    committer.commit_pending();
    let keys: Vec<Bytes> = store
        .range(Space::Data, b"", b"", 9)
        .unwrap()
        .into_iter()
        .map(|(k, _)| k)
        .collect();
    assert_eq!(keys, ["a", "b"]);
    assert_eq!(logged(&*store), [(0, "ab".into())]);
}

#[test]
fn commit_queue_reports_exceeding_its_byte_limit_until_its_writes_are_committed() {
    let (_, committer) = setup(SyncPolicy::No);
    committer.set_queue_limit(100);
    committer
        .submit([Change::put(Space::Data, "key", vec![0; 90])], b"")
        .unwrap();
    assert_eq!(
        (committer.bytes_pending(), committer.is_queue_over_limit()),
        (93, false)
    );
    committer
        .submit([Change::remove(Space::Data, "key")], b"12345")
        .unwrap();
    assert_eq!(
        (committer.bytes_pending(), committer.is_queue_over_limit()),
        (101, true)
    );
    committer.commit_pending();
    assert_eq!(
        (committer.bytes_pending(), committer.is_queue_over_limit()),
        (0, false)
    );
}

#[test]
fn submission_wakes_the_task_that_waits_for_pending_work() {
    let (_, committer) = setup(SyncPolicy::No);
    let count = Arc::new(Count::default());
    let mut pending = pin!(committer.wait_for_pending());
    assert!(poll(pending.as_mut(), &count).is_pending());
    committer.submit(put("a", "1"), b"").unwrap();
    committer.submit(put("b", "1"), b"").unwrap();
    assert_eq!(count.0.load(Ordering::Relaxed), 1);
    assert!(poll(pending.as_mut(), &count).is_ready());
}

#[test]
fn panic_during_a_write_returns_an_error_to_waiters() {
    let committer = Committer::new(
        Arc::new(Gated::new(|| panic!("as planned"))),
        SyncPolicy::No,
    )
    .unwrap();
    let ticket = committer.submit(put("a", "1"), b"").unwrap();
    assert!(running(&committer).join().is_err());
    let failed = StoreError::Failed("a write panicked".into());
    assert_eq!(
        poll(pin!(committer.wait(ticket)), &Arc::default()),
        Poll::Ready(Err(failed))
    );
}

#[test]
fn first_task_to_wait_for_a_commit_writes_all_queued_changes_in_one_batch() {
    let (store, committer) = setup(SyncPolicy::EverySec);
    committer.enable_commit_by_waiters();
    let first = committer.submit(put("a", "1"), b"").unwrap();
    let second = committer.submit(put("b", "1"), b"").unwrap();
    let count = Arc::new(Count::default());
    let mut wait = pin!(committer.wait(first));
    assert!(poll(wait.as_mut(), &count).is_pending(), "others go first");
    assert_eq!(
        (
            store.write_and_sync_counts(),
            count.0.load(Ordering::Relaxed)
        ),
        ((0, 0), 1)
    );
    assert_eq!(poll(wait, &count), Poll::Ready(Ok(())));
    assert_eq!(
        poll(pin!(committer.wait(second)), &count),
        Poll::Ready(Ok(()))
    );
    assert_eq!(
        (
            store.write_and_sync_counts(),
            count.0.load(Ordering::Relaxed)
        ),
        ((1, 0), 1)
    );
    committer.stop();
    let late = committer.submit(put("c", "1"), b"").unwrap();
    let mut wait = pin!(committer.wait(late));
    assert!(poll(wait.as_mut(), &count).is_pending() && poll(wait, &count).is_pending());
}

#[test]
fn waiting_task_leaves_large_blocking_or_fsynced_commits_to_the_commit_thread() {
    let store = Arc::new(Gated::new(|| {}));
    let committer = Committer::new(store.clone(), SyncPolicy::Always).unwrap();
    committer.enable_commit_by_waiters();
    let ticket = committer.submit(put("a", "1"), b"").unwrap();
    let count = Arc::new(Count::default());
    let mut wait = pin!(committer.wait(ticket));
    assert!(
        poll(wait.as_mut(), &count).is_pending() && poll(wait.as_mut(), &count).is_pending(),
        "a sync"
    );
    committer.set_policy(SyncPolicy::No);
    store.ready.store(false, Ordering::Relaxed);
    assert!(
        poll(wait.as_mut(), &count).is_pending() && poll(wait.as_mut(), &count).is_pending(),
        "no room"
    );
    store.ready.store(true, Ordering::Relaxed);
    let ticket = committer
        .submit(
            [Change::put(Space::Data, "b", vec![0; MAX_LEADER_BYTES])],
            b"",
        )
        .unwrap();
    let mut wait = pin!(committer.wait(ticket));
    assert!(
        poll(wait.as_mut(), &count).is_pending() && poll(wait.as_mut(), &count).is_pending(),
        "too much"
    );
    // The waiter has handed the batch over to the commit thread.
    let thread = running(&committer);
    until(|| committer.committed() == ticket);
    committer.stop();
    thread.join().unwrap();
}

#[test]
fn group_commit_leader_also_commits_submissions_that_arrive_during_its_write() {
    let (enter, entered) = std::sync::mpsc::channel();
    let (leave, left) = std::sync::mpsc::channel();
    let left = Mutex::new(left);
    let store = Gated::new(move || {
        enter.send(()).unwrap();
        left.lock().recv().unwrap();
    });
    let committer = Committer::new(Arc::new(store), SyncPolicy::No).unwrap();
    committer.enable_commit_by_waiters();
    let first = committer.submit(put("a", "1"), b"").unwrap();
    thread::scope(|scope| {
        let leader = scope.spawn(|| {
            let mut wait = pin!(committer.wait(first));
            assert!(poll(wait.as_mut(), &Arc::default()).is_pending());
            poll(wait, &Arc::default())
        });
        entered.recv().unwrap();
        let second = committer.submit(put("b", "1"), b"").unwrap();
        let count = Arc::new(Count::default());
        let mut wait = pin!(committer.wait(second));
        assert!(
            poll(wait.as_mut(), &count).is_pending() && poll(wait.as_mut(), &count).is_pending()
        );
        leave.send(()).unwrap();
        entered.recv().unwrap();
        leave.send(()).unwrap();
        assert_eq!(leader.join().unwrap(), Poll::Ready(Ok(())));
        // The waiter is woken twice: once when it yields, and once when its batch commits.
        assert_eq!(
            (committer.committed(), count.0.load(Ordering::Relaxed)),
            (second, 2)
        );
    });
}

#[test]
fn commit_thread_commits_submissions_that_have_no_waiter() {
    let (_, committer) = setup(SyncPolicy::EverySec);
    committer.enable_commit_by_waiters();
    let thread = running(&committer);
    for round in 0..20 {
        let ticket = committer.submit(put("a", &round.to_string()), b"").unwrap();
        until(|| committer.committed() == ticket);
    }
    committer.stop();
    thread.join().unwrap();
}

fn running(committer: &Committer) -> thread::JoinHandle<()> {
    let committer = committer.clone();
    thread::spawn(move || committer.run_commit_loop())
}

fn until(done: impl Fn() -> bool) {
    while !done() {
        thread::sleep(Duration::from_millis(1));
    }
}

#[test]
fn stopping_the_committer_drains_the_queue_and_syncs() {
    let (store, committer) = setup(SyncPolicy::No);
    let bodies: [fn(&Committer); 2] = [Committer::run_commit_loop, Committer::run_sync_loop];
    let threads = bodies.map(|body| {
        let committer = committer.clone();
        thread::spawn(move || body(&committer))
    });
    let mut last = CommitTicket::default();
    for i in 0..1000 {
        last = committer.submit(put(&i.to_string(), "v"), b"n").unwrap();
    }
    committer.stop();
    threads
        .into_iter()
        .for_each(|thread| thread.join().unwrap());
    assert_eq!((committer.committed(), committer.synced()), (last, last));
    store.crash(0);
    assert_eq!(
        store
            .range(Space::Data, b"", b"", usize::MAX)
            .unwrap()
            .len(),
        1000
    );
}

/// Each task's submissions commit in order, every wait completes, and the write is then visible in the store.
#[test]
fn concurrent_tasks_see_their_writes_after_waiting_for_the_commit_thread() {
    many_tasks(false);
}

#[test]
fn concurrent_tasks_see_their_writes_when_they_run_group_commits_themselves() {
    many_tasks(true);
}

fn many_tasks(lead_group_commit: bool) {
    const TASKS: usize = 16;
    const ROUNDS: usize = 200;
    let (store, committer) = setup(SyncPolicy::EverySec);
    if lead_group_commit {
        committer.enable_commit_by_waiters();
    }
    let thread = running(&committer);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .build()
        .unwrap();
    runtime.block_on(async {
        let tasks = (0..TASKS).map(|task| {
            let (committer, store) = (committer.clone(), store.clone());
            tokio::spawn(async move {
                for round in 0..ROUNDS {
                    let (key, value) = (format!("t{task}"), round.to_string());
                    let ticket = committer.submit(put(&key, &value), b"x").unwrap();
                    committer.wait(ticket).await.unwrap();
                    assert_eq!(
                        store.get(Space::Data, key.as_bytes()),
                        Ok(Some(value.into()))
                    );
                }
            })
        });
        for task in tasks.collect::<Vec<_>>() {
            task.await.unwrap();
        }
    });
    committer.stop();
    thread.join().unwrap();
    assert_eq!(committer.bytes_pending(), 0);
    let notes: usize = logged(&*store).iter().map(|(_, notes)| notes.len()).sum();
    assert_eq!(notes, TASKS * ROUNDS);
}
