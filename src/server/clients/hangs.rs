//! Notices that this process has hung. See rule 22 (order of a connection).
//!
//! Requests wait in the kernel's buffers during a hang. Meanwhile their clients time out, and go on at other nodes. A request that ran
//! afterwards could undo their later writes.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::{Duration, Instant};

use tokio::time::sleep;

const TICK: Duration = Duration::from_millis(200);
/// A shorter gap between two ticks may only show a busy machine.
const SHORTEST_HANG: Duration = Duration::from_secs(1);
/// The time in which the connections read what has waited through a hang.
const AFTERMATH: Duration = Duration::from_secs(2);

/// Times are milliseconds since `epoch`.
pub(crate) struct HangWatch {
    epoch: Instant,
    /// If the next tick has not come by this time, the process has hung.
    tick_due_ms: AtomicU64,
    /// When the tick was due that the latest hang has delayed.
    missed_ms: AtomicU64,
    aftermath_ends_ms: AtomicU64,
}

impl HangWatch {
    pub(crate) fn new() -> HangWatch {
        HangWatch {
            epoch: Instant::now(),
            tick_due_ms: AtomicU64::new(u64::MAX),
            missed_ms: AtomicU64::new(0),
            aftermath_ends_ms: AtomicU64::new(0),
        }
    }

    /// Looks for hangs that are long enough for the other nodes to take this one as failed.
    pub(crate) async fn run(self: Arc<Self>, failure_timeout: Duration) {
        loop {
            self.tick(Instant::now(), failure_timeout.max(SHORTEST_HANG));
            sleep(TICK).await;
        }
    }

    fn tick(&self, now: Instant, limit: Duration) {
        let due = self.tick_due_ms.load(SeqCst);
        if self.ms(now) > due {
            self.missed_ms.store(due, SeqCst);
            self.aftermath_ends_ms
                .store(self.ms(now + AFTERMATH), SeqCst);
        }
        self.tick_due_ms.store(self.ms(now + limit), SeqCst);
    }

    /// Returns a moment during a hang through which requests that are read at `now` may have waited.
    #[inline]
    pub(crate) fn recent_hang(&self, now: Instant) -> Option<Instant> {
        let (now, due) = (self.ms(now), self.tick_due_ms.load(SeqCst));
        // After a hang, a connection may run before the tick does.
        let missed = if now > due {
            due
        } else if now < self.aftermath_ends_ms.load(SeqCst) {
            self.missed_ms.load(SeqCst)
        } else {
            return None;
        };
        Some(self.epoch + Duration::from_millis(missed))
    }

    #[inline]
    fn ms(&self, at: Instant) -> u64 {
        at.saturating_duration_since(self.epoch).as_millis() as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hang_shows_before_the_next_tick_and_for_a_while_after_it() {
        let watch = HangWatch::new();
        let at = |ms| watch.epoch + Duration::from_millis(ms);
        let hung_at = |times: [u64; 2]| times.map(|ms| watch.recent_hang(at(ms)));
        assert_eq!(hung_at([0, 60_000]), [None, None]);
        for ms in [100, 2000] {
            watch.tick(at(ms), Duration::from_secs(2));
        }
        assert_eq!(hung_at([3900, 4100]), [None, Some(at(4000))]);
        watch.tick(at(9000), Duration::from_secs(5));
        assert_eq!(hung_at([10_900, 11_100]), [Some(at(4000)), None]);
    }
}
