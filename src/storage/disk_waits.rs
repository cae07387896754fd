//! Keeps reads that wait for the disk from holding up a serving thread's other tasks.
//!
//! The average time of the latest reads tells whether the kernel's cache answers them. While it does not, a serving thread hands its
//! tasks to another thread before it reads. That works for any read, but the reader keeps its locks, and a pipeline reads one row at
//! a time. So replication reads the rows that it can foresee in advance.

use std::cell::Cell;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};
use tokio::runtime::{Handle, RuntimeFlavor};
use xxhash_rust::xxh3::xxh3_64;

use super::{RowIterator, RowResult};

/// Below this, passing a lookup to another thread and back would cost about as much as it saves.
const SLOW: Duration = Duration::from_micros(40);
/// No lookup counts as longer, because the thread may have been preempted.
const LONGEST: Duration = Duration::from_micros(500);
const AVERAGED_LOOKUPS: u64 = 64;
const RECENT_KEYS: usize = 1 << 14;
/// How far an iterator reads ahead, so that it does not hand over its thread's tasks for each row.
const BATCH_BYTES: usize = 16 << 10;

#[derive(Debug)]
pub(super) struct DiskWaits {
    /// A moving average, in nanoseconds.
    average: AtomicU64,
    waiting: AtomicUsize,
    /// Hashes of the latest keys that were looked up while reads were slow. Their blocks are cached now.
    recent: Box<[AtomicU32]>,
}

impl Default for DiskWaits {
    fn default() -> Self {
        DiskWaits {
            average: 0.into(),
            waiting: 0.into(),
            recent: (0..RECENT_KEYS).map(|_| 0.into()).collect(),
        }
    }
}

impl DiskWaits {
    pub(super) fn look_up<T>(&self, key: &[u8], lookup: impl FnOnce() -> T) -> T {
        self.run(self.is_slow() && !self.is_repeated(key), || {
            let began = Instant::now();
            (lookup(), began.elapsed())
        })
    }

    /// Runs a read of any length. Its CPU time does not count as waiting.
    pub(super) fn read<T>(&self, read: impl FnOnce() -> T) -> T {
        self.run(self.is_slow(), || {
            let began = Instant::now();
            let (cpu, found, took) = (thread_cpu_time_at(began), read(), began.elapsed());
            if took < SLOW / 2 {
                return (found, Duration::ZERO);
            }
            (
                found,
                took.saturating_sub(thread_cpu_time().saturating_sub(cpu)),
            )
        })
    }

    /// Opens an iterator, which reads in batches while reads are slow.
    pub(super) fn iterate<I>(self: &Arc<Self>, open: impl FnOnce() -> I) -> RowIterator
    where
        I: Iterator<Item = RowResult> + Send + 'static,
    {
        let (waits, mut rows, mut batch) = (self.clone(), self.read(open).fuse(), VecDeque::new());
        Box::new(std::iter::from_fn(move || {
            if batch.is_empty() && waits.is_slow() {
                waits.read(|| read_batch(&mut rows, &mut batch));
            }
            batch.pop_front().or_else(|| rows.next())
        }))
    }

    pub(super) fn is_slow(&self) -> bool {
        Duration::from_nanos(self.average.load(Ordering::Relaxed)) > SLOW
    }

    pub(super) fn has_waiting_read(&self) -> bool {
        self.waiting.load(Ordering::Relaxed) > 0
    }

    /// `read` also returns how long it has waited.
    fn run<T>(&self, may_wait: bool, read: impl FnOnce() -> (T, Duration)) -> T {
        let (found, waited) = if may_wait && has_other_threads() {
            self.waiting.fetch_add(1, Ordering::Relaxed);
            let done = redynamo_base::aside::block_in_place(read);
            self.waiting.fetch_sub(1, Ordering::Relaxed);
            done
        } else {
            read()
        };
        self.record(waited);
        found
    }

    fn is_repeated(&self, key: &[u8]) -> bool {
        let hash = xxh3_64(key);
        let (slot, mark) = (hash as usize % RECENT_KEYS, (hash >> 32) as u32);
        self.recent[slot].swap(mark, Ordering::Relaxed) == mark
    }

    fn record(&self, took: Duration) {
        let (former, took) = (
            self.average.load(Ordering::Relaxed),
            took.min(LONGEST).as_nanos() as u64,
        );
        self.average.store(
            (former * (AVERAGED_LOOKUPS - 1) + took) / AVERAGED_LOOKUPS,
            Ordering::Relaxed,
        );
    }
}

fn read_batch(rows: &mut impl Iterator<Item = RowResult>, batch: &mut VecDeque<RowResult>) {
    let mut bytes = 0;
    while bytes < BATCH_BYTES
        && let Some(row) = rows.next()
    {
        bytes += row
            .as_ref()
            .map_or(BATCH_BYTES, |(key, value)| key.len() + value.len());
        batch.push_back(row);
    }
}

fn has_other_threads() -> bool {
    Handle::try_current().is_ok_and(|it| it.runtime_flavor() == RuntimeFlavor::MultiThread)
}

thread_local! {
    /// When the thread's CPU clock was last read, and what it showed.
    static LAST_READING: Cell<Option<(Instant, Duration)>> = const { Cell::new(None) };
}

pub(super) fn thread_cpu_time() -> Duration {
    let used = clock_gettime(ClockId::ThreadCPUTime)
        .try_into()
        .unwrap_or_default();
    LAST_READING.set(Some((Instant::now(), used)));
    used
}

/// Reading the CPU clock is a system call that costs more than a short range read. So a thread that has just read it is taken to
/// have been busy since. A read that has waited ends with a new reading.
pub(super) fn thread_cpu_time_at(now: Instant) -> Duration {
    match LAST_READING.get() {
        Some((at, used)) if now - at < 2 * SLOW => used + (now - at),
        _ => thread_cpu_time(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_counts_as_slow_but_one_pause_does_not() {
        let time = DiskWaits::default();
        let is_slow_after = |micros: &[u64]| {
            micros
                .iter()
                .for_each(|it| time.record(Duration::from_micros(*it)));
            time.is_slow()
        };
        assert!(!is_slow_after(&[1_000_000]));
        // A lookup that was done ahead is then quick.
        assert!(is_slow_after(&[100, 3].repeat(100)));
        assert!(!is_slow_after(&[10; 100]));
    }
}
