//! Counts the bytes of one use of memory, such as large values in flight or commands in progress, against a limit.
//!
//! A [`Share`] is given back when it is dropped. Attached to the bytes that it stands for, it lasts exactly as long as they
//! do, in whichever task holds them last.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;

use super::headroom::HEADROOM;

/// What a client is told when something does not fit: Redis' words.
pub const NO_MEMORY: &str = "OOM command not allowed when used memory > 'maxmemory'.";

/// Smaller things are not counted: the bounds of their queues keep them few enough.
pub const COUNTED_FROM: usize = 1 << 20;
/// What a changed row takes on its way to the store and the peers, beside its payload: a version, the row and its place in
/// a delta. Each small argument of a command may become one.
pub const CHANGED_ROW_BYTES: usize = 768;

/// The bytes in flight on one node, and how many there may be.
#[derive(Debug)]
pub struct Budget {
    limit: AtomicUsize,
    used: AtomicUsize,
    shares: AtomicUsize,
    /// Only [`Budget::enter`] checks this limit.
    max_shares: usize,
}

/// Bytes taken from a [`Budget`].
#[derive(Debug)]
pub struct Share {
    budget: Arc<Budget>,
    bytes: usize,
}

struct Attached<T> {
    data: T,
    _share: Share,
}

impl Default for Budget {
    /// Without a limit.
    fn default() -> Self {
        Budget {
            limit: AtomicUsize::new(usize::MAX),
            used: AtomicUsize::new(0),
            shares: AtomicUsize::new(0),
            max_shares: usize::MAX,
        }
    }
}

impl Budget {
    /// A budget that also limits the number of entries.
    pub fn for_queue(max_shares: usize, max_bytes: usize) -> Arc<Budget> {
        Arc::new(Budget {
            limit: max_bytes.into(),
            max_shares,
            ..Budget::default()
        })
    }

    /// The number of shares that are held.
    pub fn shares(&self) -> usize {
        self.shares.load(Ordering::Relaxed)
    }

    /// Changes the limit. What is in flight stays.
    pub fn set_limit(&self, bytes: usize) {
        self.limit.store(bytes, Ordering::Relaxed);
    }

    /// The bytes that are taken.
    pub fn used(&self) -> usize {
        self.used.load(Ordering::Relaxed)
    }

    /// Whether so many bytes could be taken now.
    pub fn has_capacity(&self, bytes: usize) -> bool {
        self.used().saturating_add(bytes) <= self.limit.load(Ordering::Relaxed)
    }

    /// Whether more than half of the limit is taken.
    pub fn is_half_used(&self) -> bool {
        self.used() > self.limit.load(Ordering::Relaxed) / 2
    }

    /// Takes bytes, if there is room for them here and in the process.
    pub fn take(self: &Arc<Self>, bytes: usize) -> Option<Share> {
        let mut share = self.force(0);
        (HEADROOM.fits(bytes) && share.grow(bytes)).then_some(share)
    }

    /// Admits an entry to a queue, unless the queue is full. An entry that exceeds the whole limit is admitted alone.
    pub fn enter(self: &Arc<Self>, bytes: usize) -> Option<Share> {
        let fits =
            self.shares() < self.max_shares && (self.has_capacity(bytes) || self.used() == 0);
        fits.then(|| self.force(bytes))
    }

    /// Takes bytes beyond the limit too, for what cannot be refused any more.
    pub fn force(self: &Arc<Self>, bytes: usize) -> Share {
        self.shares.fetch_add(1, Ordering::Relaxed);
        self.used.fetch_add(bytes, Ordering::Relaxed);
        Share {
            budget: self.clone(),
            bytes,
        }
    }
}

impl Share {
    /// Takes more bytes; false if there is no room for them.
    pub fn grow(&mut self, bytes: usize) -> bool {
        let limit = self.budget.limit.load(Ordering::Relaxed);
        let grown = |used: usize| used.checked_add(bytes).filter(|used| *used <= limit);
        let used = &self.budget.used;
        let fits = used
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, grown)
            .is_ok();
        if fits {
            self.bytes += bytes;
        }
        fits
    }

    /// The bytes that it has taken.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Lets the share last as long as `data` does.
    pub fn attach(self, data: impl AsRef<[u8]> + Send + 'static) -> Bytes {
        Bytes::from_owner(Attached { data, _share: self })
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.budget.shares.fetch_sub(1, Ordering::Relaxed);
        self.budget.used.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl<T: AsRef<[u8]>> AsRef<[u8]> for Attached<T> {
    fn as_ref(&self) -> &[u8] {
        self.data.as_ref()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_count_until_their_last_slice_is_dropped() {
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
    fn what_is_too_much_is_refused_until_something_has_left() {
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
}
