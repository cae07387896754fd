//! Counts the bytes of one use of memory, such as large values in flight or commands in progress, against a limit.
//!
//! A [`Share`] is a reservation that is released on drop. When attached to a buffer, it lives exactly as long as that buffer,
//! across tasks.

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicUsize};

use bytes::Bytes;
use tokio::sync::Notify;

use super::headroom::HEADROOM;

/// Redis' error reply for insufficient memory.
pub const NO_MEMORY: &str = "OOM command not allowed when used memory > 'maxmemory'.";

/// Values below this size are not counted against the memory budget, because queue limits already bound them.
pub const COUNTED_FROM: usize = 1 << 20;
/// The estimated memory overhead of one changed row until it is stored and replicated. Each small argument of a command may
/// become a row.
pub const CHANGED_ROW_BYTES: usize = 768;

/// A count of bytes in use, with a limit.
#[derive(Debug)]
pub struct Budget {
    limit: AtomicUsize,
    used: AtomicUsize,
    shares: AtomicUsize,
    /// The maximum number of [`Share`]s that may exist at once. Only [`Budget::enter`] checks this limit.
    max_shares: usize,
    /// Set by the first [`Budget::until_unused`]. Before that, dropping a share does not touch `unused`.
    is_awaited: AtomicBool,
    unused: Notify,
}

/// Bytes reserved from a [`Budget`], released on drop.
#[derive(Debug)]
pub struct Share<B: Deref<Target = Budget> = Arc<Budget>> {
    budget: B,
    bytes: usize,
}

struct Attached<T> {
    data: T,
    _share: Share,
}

impl Default for Budget {
    /// Returns an unlimited budget.
    fn default() -> Self {
        Budget::new(usize::MAX, usize::MAX)
    }
}

impl Budget {
    #[inline]
    pub(super) const fn new(max_shares: usize, max_bytes: usize) -> Budget {
        Budget {
            limit: AtomicUsize::new(max_bytes),
            used: AtomicUsize::new(0),
            shares: AtomicUsize::new(0),
            max_shares,
            is_awaited: AtomicBool::new(false),
            unused: Notify::const_new(),
        }
    }

    /// A budget that also limits the number of entries.
    pub fn for_queue(max_shares: usize, max_bytes: usize) -> Arc<Budget> {
        Arc::new(Budget::new(max_shares, max_bytes))
    }

    /// Returns the number of active reservations.
    #[inline]
    pub fn shares(&self) -> usize {
        self.shares.load(Relaxed)
    }

    /// Waits until there is no reservation.
    pub async fn until_unused(&self) {
        // `SeqCst` here and in `Share::drop`: either this task reads zero, or the last share reads the flag.
        self.is_awaited.store(true, SeqCst);
        loop {
            let unused = self.unused.notified();
            if self.shares.load(SeqCst) == 0 {
                return;
            }
            unused.await;
        }
    }

    #[inline]
    pub(super) fn limit(&self) -> usize {
        self.limit.load(Relaxed)
    }

    /// Changes the limit. Existing reservations remain valid.
    pub fn set_limit(&self, bytes: usize) {
        self.limit.store(bytes, Relaxed);
    }

    #[inline]
    pub fn used(&self) -> usize {
        self.used.load(Relaxed)
    }

    /// Returns whether `bytes` more fit within the limit.
    #[inline]
    pub fn has_capacity(&self, bytes: usize) -> bool {
        self.used().saturating_add(bytes) <= self.limit()
    }

    /// Whether more than half of the limit is taken.
    pub fn is_half_used(&self) -> bool {
        self.used() > self.limit() / 2
    }

    /// Reserves `bytes` if they fit both this budget and the process's memory limit.
    pub fn take(self: &Arc<Self>, bytes: usize) -> Option<Share> {
        let mut share = self.force(0);
        (HEADROOM.fits(bytes) && share.grow(bytes)).then_some(share)
    }

    /// Reserves `bytes` for one queue entry, or returns `None` if that would exceed the limit on bytes or entries. An entry
    /// larger than the byte limit is accepted if nothing else is reserved.
    #[inline]
    pub fn enter(self: &Arc<Self>, bytes: usize) -> Option<Share> {
        let fits =
            self.shares() < self.max_shares && (self.has_capacity(bytes) || self.used() == 0);
        fits.then(|| self.force(bytes))
    }

    /// Reserves `bytes` even beyond the limit, for work that cannot be refused.
    #[inline]
    pub fn force(self: &Arc<Self>, bytes: usize) -> Share {
        Share::new(self.clone(), bytes)
    }
}

impl<B: Deref<Target = Budget>> Share<B> {
    /// Reserves `bytes` without checking the limit.
    pub(super) fn new(budget: B, bytes: usize) -> Self {
        budget.shares.fetch_add(1, Relaxed);
        let mut share = Share { budget, bytes: 0 };
        share.force(bytes);
        share
    }

    /// Reserves more bytes without checking the limit.
    pub(super) fn force(&mut self, bytes: usize) {
        self.budget.used.fetch_add(bytes, Relaxed);
        self.bytes += bytes;
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }
}

impl Share {
    /// Reserves more bytes. Returns false if they exceed the limit.
    pub fn grow(&mut self, bytes: usize) -> bool {
        let limit = self.budget.limit();
        let grown = |used: usize| used.checked_add(bytes).filter(|used| *used <= limit);
        let used = &self.budget.used;
        let fits = used.try_update(Relaxed, Relaxed, grown).is_ok();
        if fits {
            self.bytes += bytes;
        }
        fits
    }

    /// Wraps `data` so that the reservation is released when the data is dropped.
    pub fn attach(self, data: impl AsRef<[u8]> + Send + 'static) -> Bytes {
        Bytes::from_owner(Attached { data, _share: self })
    }
}

impl<B: Deref<Target = Budget>> Drop for Share<B> {
    fn drop(&mut self) {
        let budget = &*self.budget;
        budget.used.fetch_sub(self.bytes, Relaxed);
        let was_last = budget.shares.fetch_sub(1, SeqCst) == 1;
        if was_last && budget.is_awaited.load(SeqCst) {
            budget.unused.notify_waiters();
        }
    }
}

impl<T: AsRef<[u8]>> AsRef<[u8]> for Attached<T> {
    fn as_ref(&self) -> &[u8] {
        self.data.as_ref()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn a_buffer_counts_against_the_budget_until_its_last_slice_is_dropped() {
        let budget = Arc::new(Budget::default());
        budget.set_limit(10);
        let bytes = budget.take(8).unwrap().attach(vec![0; 8]);
        let slice = bytes.slice(..1);
        drop(bytes);
        assert!(budget.take(3).is_none());
        assert_eq!(budget.force(3).bytes(), 3);
        assert_eq!(budget.used(), 8);
        drop(slice);
        assert!(budget.has_capacity(10) && !budget.has_capacity(11));
    }

    #[test]
    fn a_full_queue_refuses_entries_until_one_is_released() {
        let load = Budget::for_queue(2, 100);
        let one = load.enter(10).unwrap();
        let other = load.enter(10).unwrap();
        assert!(load.enter(1).is_none(), "too many");
        drop(one);
        assert!(load.enter(91).is_none(), "too much");
        let third = load.enter(90).unwrap();
        assert_eq!((load.shares(), load.used()), (2, 100));
        drop((other, third));
        assert!(load.enter(1_000).is_some(), "alone anything may enter");
        assert_eq!((load.shares(), load.used()), (0, 0));
    }

    #[test]
    fn waiting_for_an_unused_budget_ends_when_the_last_share_is_dropped() {
        let budget = Arc::new(Budget::default());
        let (first, last) = (budget.force(1), budget.force(0));
        let mut unused = Box::pin(budget.until_unused());
        drop(first);
        assert!(unused.as_mut().now_or_never().is_none());
        drop(last);
        assert!(unused.now_or_never().is_some());
    }
}
