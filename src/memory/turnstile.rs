//! Lets few pieces of work that take much memory run at once, in the order in which they came.
//!
//! Work may turn out to wait for something else, such as a slow client or a script. So its places are free again after a
//! while, also if it has not ended: a turnstile slows work down, and never stops it for good.

use std::pin::pin;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::HEADROOM;

/// The places of a turnstile.
const PLACES: usize = 128;
/// A value is copied about eight times on the way to three disks, so those on the way may be this part of the limit.
const BYTES_ONE_IN: usize = 64;

/// A number of places, each of which is taken for a limited time.
pub struct Turnstile {
    places: Semaphore,
    longest: Duration,
}

impl Turnstile {
    /// One whose places are taken for `longest` at most.
    pub fn new(longest: Duration) -> Turnstile {
        Turnstile {
            places: Semaphore::new(PLACES),
            longest,
        }
    }

    /// Does work in one place.
    pub async fn pass<T>(&self, work: impl Future<Output = T>) -> T {
        self.pass_taking(1, work).await
    }

    /// Does work on so many bytes, in as many places as that is of what `maxmemory` allows. What is larger runs alone.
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
    async fn work_begins_when_that_before_it_has_ended_or_had_its_time() {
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
