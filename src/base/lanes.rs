//! Per-thread counters. A shared counter would bounce its cache line between cores, which costs more than the counting.

use std::cell::Cell;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The number of per-thread slots. Further threads share slots.
const LANES: usize = 8;

/// One `T` per thread slot (lane). A reader combines all of them.
#[derive(Debug, Default)]
pub struct Lanes<T>([Lane<T>; LANES]);

/// One thread's slot, aligned to two cache lines because processors fetch them in pairs.
#[derive(Debug, Default)]
#[repr(align(128))]
struct Lane<T>(T);

static NEXT: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    /// This thread's slot index; `LANES` until one is assigned. A constant initializer makes access cheapest.
    static MINE: Cell<usize> = const { Cell::new(LANES) };
}

impl<T> Lanes<T> {
    /// Returns the current thread's instance.
    pub fn mine(&self) -> &T {
        let lane = MINE.get();
        &self.0.get(lane).unwrap_or_else(|| &self.0[choose()]).0
    }

    pub fn all(&self) -> impl Iterator<Item = &T> {
        self.0.iter().map(|lane| &lane.0)
    }
}

#[cold]
fn choose() -> usize {
    let lane = NEXT.fetch_add(1, Ordering::Relaxed) % LANES;
    MINE.set(lane);
    lane
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU64;

    use super::*;

    #[test]
    fn per_thread_counters_lose_no_increments() {
        let counts = Lanes::<AtomicU64>::default();
        std::thread::scope(|scope| {
            for _ in 0..LANES * 2 {
                scope.spawn(|| {
                    for _ in 0..100 {
                        counts.mine().fetch_add(1, Ordering::Relaxed);
                    }
                });
            }
        });
        let each: Vec<u64> = counts
            .all()
            .map(|count| count.load(Ordering::Relaxed))
            .collect();
        assert_eq!(each.iter().sum::<u64>(), 100 * 2 * LANES as u64);
        assert!(
            each.iter().filter(|count| **count > 0).count() > 1,
            "{each:?}"
        );
    }
}
