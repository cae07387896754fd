//! Tells lookups that the kernel's cache answers from those that wait for the disk, by their average time.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Below this, passing a lookup to another thread and back would cost about as much as it saves.
const SLOW: Duration = Duration::from_micros(40);
/// No lookup counts as longer, because the thread may have been preempted.
const LONGEST: Duration = Duration::from_micros(500);
const AVERAGED_LOOKUPS: u64 = 64;

/// A moving average, in nanoseconds.
#[derive(Default)]
pub(super) struct LookupTime(AtomicU64);

impl LookupTime {
    pub(super) fn measure<T>(&self, lookup: impl FnOnce() -> T) -> T {
        let began = Instant::now();
        let found = lookup();
        self.record(began.elapsed());
        found
    }

    pub(super) fn is_slow(&self) -> bool {
        Duration::from_nanos(self.0.load(Ordering::Relaxed)) > SLOW
    }

    fn record(&self, took: Duration) {
        let (former, took) = (
            self.0.load(Ordering::Relaxed),
            took.min(LONGEST).as_nanos() as u64,
        );
        self.0.store(
            (former * (AVERAGED_LOOKUPS - 1) + took) / AVERAGED_LOOKUPS,
            Ordering::Relaxed,
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_counts_as_slow_but_one_pause_does_not() {
        let time = LookupTime::default();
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
