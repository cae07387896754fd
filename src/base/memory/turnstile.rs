//! Limits the concurrency of memory-intensive work, in FIFO order.
//!
//! Work may block on a slow client or a script. So its permits are released after a timeout even if it has not finished: a
//! turnstile delays work, but never blocks it indefinitely.

use std::pin::pin;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::HEADROOM;

/// The number of permits of a [`Turnstile`].
const PLACES: usize = 128;
/// Concurrent requests may total 1/64 of the memory limit, because a value is copied about eight times before three replicas have
/// stored it.
const BYTES_ONE_IN: usize = 64;

/// A semaphore that limits concurrent work. A permit is released after `longest` even if its work is still running.
pub struct Turnstile {
    places: Semaphore,
    longest: Duration,
}

impl Turnstile {
    /// Creates a concurrency limiter. Work that runs for longer than `longest` continues, but no longer counts against the limit.
    pub fn new(longest: Duration) -> Turnstile {
        Turnstile {
            places: Semaphore::new(PLACES),
            longest,
        }
    }

    /// Runs `work` with one permit.
    pub async fn pass<T>(&self, work: impl Future<Output = T>) -> T {
        self.pass_taking(1, work).await
    }

    /// Runs `work` with permits in proportion to `bytes`, relative to `maxmemory`. Very large work runs alone.
    pub async fn pass_bytes<T>(&self, bytes: usize, work: impl Future<Output = T>) -> T {
        let place = (HEADROOM.limit() / BYTES_ONE_IN / PLACES).max(1);
        self.pass_taking((bytes / place).min(PLACES), work).await
    }

    async fn pass_taking<T>(&self, places: usize, work: impl Future<Output = T>) -> T {
        let taken = self.places.acquire_many(places as u32).await;
        let mut work = pin!(work);
        if let Ok(done) = timeout(self.longest, &mut work).await {
            return done;
        }
        drop(taken);
        work.await
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_queued_task_starts_when_earlier_tasks_finish_or_hold_their_permits_too_long() {
        let (turnstile, began) = (Turnstile::new(Duration::from_secs(5)), Instant::now());
        let work = |(places, seconds)| {
            turnstile.pass_taking(places, async move {
                let waited = began.elapsed().as_secs();
                sleep(Duration::from_secs(seconds)).await;
                waited
            })
        };
        let all = [(PLACES - 1, 2), (1, 1), (PLACES, 60), (1, 1)];
        assert_eq!(join_all(all.map(work)).await, [0, 0, 2, 7]);
    }
}
