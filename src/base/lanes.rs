//! Per-thread counters. A cache line that two processors write in turn moves between them each
//! time, which costs more than the counting itself.

use std::cell::Cell;
use std::sync::atomic::{AtomicUsize, Ordering};

/// How many threads have a lane of their own; further ones share.
const LANES: usize = 8;

/// A `T` for each lane. A reader combines them.
#[derive(Debug)]
pub struct Lanes<T>([Lane<T>; LANES]);

/// One lane, on cache lines of its own: processors fetch them in pairs.
#[derive(Debug, Default)]
#[repr(align(128))]
struct Lane<T>(T);

static NEXT: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    /// None of them until the thread counts for the first time. A constant to begin with is the cheapest to read.
    static MINE: Cell<usize> = const { Cell::new(LANES) };
}

impl<T: Default> Default for Lanes<T> {
    fn default() -> Self {
        Lanes(std::array::from_fn(|_| Lane::default()))
    }
}

impl<T> Lanes<T> {
    /// The current thread's lane.
    pub fn mine(&self) -> &T {
        let lane = MINE.get();
        &self.0.get(lane).unwrap_or_else(|| &self.0[choose()]).0
    }

    /// All lanes.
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
    fn nothing_that_any_thread_counts_is_lost() {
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
