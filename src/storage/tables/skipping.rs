//! Measures the time that range reads spend skipping tombstones, so that compaction can remove the tombstones that reads meet.
//!
//! fjall skips them inside its iterator and does not count them, so the sign is a single row that takes much CPU time to reach.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::disk_waits::{thread_cpu_time, thread_cpu_time_at};

/// Reaching the next row takes less time than this unless several hundred tombstones come before it.
const SLOW_ADVANCE_TIME: Duration = Duration::from_micros(250);

/// An iterator over rows that adds the CPU time of its slow calls, in microseconds, to a counter.
pub(super) struct SlowScanTimer<I> {
    rows: I,
    micros: Arc<AtomicU64>,
    /// The thread's CPU time when the iterator was created or last found slow.
    cpu: Duration,
}

impl<I> SlowScanTimer<I> {
    pub(super) fn new(rows: I, micros: Arc<AtomicU64>) -> Self {
        SlowScanTimer {
            rows,
            micros,
            cpu: thread_cpu_time_at(Instant::now()),
        }
    }

    fn time<T>(&mut self, advance: impl FnOnce(&mut I) -> T) -> T {
        let began = Instant::now();
        let (row, took) = (advance(&mut self.rows), began.elapsed());
        if took >= SLOW_ADVANCE_TIME {
            // Ignore waits for the disk. Reading the CPU clock is a system call, which is too costly for every row.
            let before = std::mem::replace(&mut self.cpu, thread_cpu_time());
            let busy = took.min(self.cpu.saturating_sub(before));
            if busy >= SLOW_ADVANCE_TIME {
                self.micros
                    .fetch_add(busy.as_micros() as u64, Ordering::Relaxed);
            }
        }
        row
    }
}

impl<I: Iterator> Iterator for SlowScanTimer<I> {
    type Item = I::Item;

    fn next(&mut self) -> Option<I::Item> {
        self.time(I::next)
    }
}
