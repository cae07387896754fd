//! A runtime-agnostic list of tasks that wait for a counter to reach a value.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Waker;

use parking_lot::Mutex;

/// A monotonic counter and the wakers of the tasks that wait on it.
///
/// A cancelled waiter's entry remains until its value is reached, and then causes one spurious wakeup.
#[derive(Debug, Default)]
pub(super) struct Waiters {
    reached: AtomicU64,
    list: Mutex<BinaryHeap<WaitEntry>>,
}

impl Waiters {
    /// Returns the counter's current value.
    #[inline]
    pub(crate) fn reached(&self) -> u64 {
        self.reached.load(Ordering::Acquire)
    }

    /// Returns true if the counter has reached `number`; otherwise registers `waker`.
    pub(crate) fn register(&self, number: u64, waker: &Waker) -> bool {
        let mut list = self.list.lock();
        // Check under the lock: `advance` updates the counter before locking, so no wakeup is lost.
        if self.reached() >= number {
            return true;
        }
        list.push(WaitEntry {
            number: Reverse(number),
            waker: waker.clone(),
        });
        false
    }

    /// Advances the counter and wakes only the tasks that wait for `number` or less.
    pub(crate) fn advance(&self, number: u64) {
        self.reached.fetch_max(number, Ordering::AcqRel);
        self.wake_until(number);
    }

    /// Wakes all waiters, so that they can observe a failure.
    pub(crate) fn wake_all(&self) {
        self.wake_until(u64::MAX);
    }

    /// Wakes waiters in batches outside the lock, so that woken tasks do not contend for it.
    fn wake_until(&self, number: u64) {
        let mut due: smallvec::SmallVec<Waker, 32> = smallvec::SmallVec::new();
        loop {
            {
                let mut list = self.list.lock();
                while due.len() < 32 && list.peek().is_some_and(|w| w.number.0 <= number) {
                    due.extend(list.pop().map(|w| w.waker));
                }
            }
            if due.is_empty() {
                return;
            }
            due.drain(..).for_each(Waker::wake);
        }
    }
}

#[derive(Debug)]
struct WaitEntry {
    number: Reverse<u64>,
    waker: Waker,
}

impl PartialEq for WaitEntry {
    fn eq(&self, other: &Self) -> bool {
        self.number == other.number
    }
}

impl Eq for WaitEntry {}

impl PartialOrd for WaitEntry {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for WaitEntry {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.number.cmp(&other.number)
    }
}
