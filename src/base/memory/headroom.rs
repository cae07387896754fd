//! Headroom: the memory that the process may still take under `maxmemory`, and what running work has claimed of it.
//!
//! Caches and queues have fixed shares of `maxmemory`. A command or script is instead limited by the free memory, since its needs
//! are not known in advance. For each byte that it allocates, it reserves another for its result or commit, and it is refused if
//! that does not fit. Work that only scans rows accumulates no memory, and is never refused.
//!
//! Memory belongs to the process and not to a node, so there is one [`HEADROOM`]. Until a server gives it a limit
//! everything fits. A thread that simulates a cluster [has its own](Headroom::separate_this_thread).

use std::cell::Cell;
use std::ops::Deref;
use std::sync::OnceLock;

use super::budget::{Budget, NO_MEMORY, Share};

/// Memory growth below this size is neither counted nor refused.
pub const STEP: usize = 64 << 10;

/// The headroom of this process.
pub static HEADROOM: CurrentHeadroom = CurrentHeadroom;

static OF_PROCESS: Headroom = Headroom::new();

thread_local! {
    static CURRENT: Cell<&'static Headroom> = const { Cell::new(&OF_PROCESS) };
}

/// Dereferences to the [`Headroom`] that applies to the calling thread.
#[derive(Debug)]
pub struct CurrentHeadroom;

impl Deref for CurrentHeadroom {
    type Target = Headroom;

    #[inline]
    fn deref(&self) -> &Headroom {
        CURRENT.get()
    }
}

/// Functions that read memory usage from the kernel and the allocator.
#[derive(Debug, Clone, Copy)]
pub struct MemoryGauge {
    /// Returns the process's resident memory in bytes. The argument is a threshold in bytes: above it, the function first tries
    /// to release unused memory.
    pub resident: fn(usize) -> usize,
    /// Returns the bytes that this thread has allocated minus those that it has freed. The value wraps.
    pub taken_by_thread: fn() -> u64,
}

/// The [`Budget`] of the whole process. Resident memory counts against its limit in addition to the reservations.
#[derive(Debug)]
pub struct Headroom {
    gauge: OnceLock<MemoryGauge>,
    budget: Budget,
}

/// The error for work that needs more memory than is free.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{NO_MEMORY}")]
pub struct NoHeadroom;

/// Tracks the memory growth of one operation. Dropping it releases the operation's reservation.
#[derive(Debug)]
pub struct Growth {
    headroom: &'static Headroom,
    /// The total bytes that the operation has reported as retained.
    kept: usize,
    /// The thread's net allocated bytes when the operation began.
    began: u64,
    /// `None` until the operation has grown by [`STEP`], so that small operations write to no shared counter.
    share: Option<Share<&'static Budget>>,
}

impl Headroom {
    const fn new() -> Headroom {
        Headroom {
            gauge: OnceLock::new(),
            budget: Budget::new(usize::MAX, usize::MAX),
        }
    }

    /// Permanently gives the calling thread its own, initially unlimited [`Headroom`]. Idempotent.
    pub fn separate_this_thread() {
        if std::ptr::eq(CURRENT.get(), &OF_PROCESS) {
            CURRENT.set(Box::leak(Box::new(Headroom::new())));
        }
    }

    /// Sets the memory limit; `usize::MAX` means none. `gauge` measures memory usage, and is ignored after the first call.
    pub fn set_limit(&self, bytes: usize, gauge: MemoryGauge) {
        self.gauge.get_or_init(|| gauge);
        self.budget.set_limit(bytes);
    }

    #[inline]
    pub fn limit(&self) -> usize {
        self.budget.limit()
    }

    /// Returns how many bytes one queue of messages, `MONITOR` lines or invalidated keys may hold.
    pub fn queue_limit(&self) -> usize {
        (self.limit() / 64).min(8 << 20)
    }

    #[inline]
    pub fn is_limited(&self) -> bool {
        self.limit() != usize::MAX
    }

    /// Returns the bytes that are neither resident nor reserved.
    #[inline]
    pub fn free(&self) -> usize {
        self.free_for(None)
    }

    /// Returns whether `bytes` more fit within the limit.
    #[inline]
    pub fn fits(&self, bytes: usize) -> bool {
        self.free_for(Some(bytes)) >= bytes
    }

    /// Fails if allocating `bytes` would exceed the memory limit. Less than [`STEP`] bytes always fit.
    #[inline]
    pub fn check(&self, bytes: usize) -> Result<(), NoHeadroom> {
        (bytes < STEP || self.fits(bytes))
            .then_some(())
            .ok_or(NoHeadroom)
    }

    /// Checks that free memory allows a long-lived structure to grow to `bytes`, including the temporary copies needed to list it
    /// or send it to a peer.
    pub fn check_kept(&self, bytes: usize) -> Result<(), NoHeadroom> {
        self.check(bytes.saturating_mul(8))
    }

    /// Returns whether the process uses over 90 % of its limit. Buffers are then kept small, and large ones are refused.
    #[inline]
    pub fn is_tight(&self) -> bool {
        self.is_beyond(self.limit() / 10 * 9)
    }

    /// Returns whether the process has exceeded its limit. Further buffering for clients is then refused.
    #[inline]
    pub fn is_exhausted(&self) -> bool {
        self.is_beyond(self.limit())
    }

    /// Returns whether resident memory exceeds `bytes`. Memory that is only reserved does not count, or one large command's
    /// reservation would make small commands fail.
    #[inline]
    fn is_beyond(&self, bytes: usize) -> bool {
        let is_beyond = |gauge: &MemoryGauge| (gauge.resident)(bytes) > bytes;
        self.active_gauge().is_some_and(is_beyond)
    }

    /// Returns whether a request or reply of this size must be refused under the current memory pressure.
    #[inline]
    pub fn refuses_buffer(&self, bytes: usize) -> bool {
        bytes >= STEP / 4 && self.is_exhausted() || bytes >= STEP && self.is_tight()
    }

    /// Starts tracking the memory growth of an operation on the calling thread.
    pub fn growth(&'static self) -> Growth {
        Growth {
            headroom: self,
            kept: 0,
            began: self.taken_by_thread(),
            share: None,
        }
    }

    #[inline]
    fn free_for(&self, wanted: Option<usize>) -> usize {
        let Some(gauge) = self.active_gauge() else {
            return usize::MAX;
        };
        let unclaimed = self.limit().saturating_sub(self.budget.used());
        let enough = wanted.map_or(usize::MAX, |wanted| unclaimed.saturating_sub(wanted));
        unclaimed.saturating_sub((gauge.resident)(enough))
    }

    fn taken_by_thread(&self) -> u64 {
        self.gauge
            .get()
            .map_or(0, |gauge| (gauge.taken_by_thread)())
    }

    #[inline]
    fn active_gauge(&self) -> Option<&MemoryGauge> {
        self.is_limited().then(|| self.gauge.get()).flatten()
    }
}

impl Growth {
    /// Records that the operation retains `bytes` more, and raises its reservation accordingly.
    pub fn keep(&mut self, bytes: usize) -> Result<(), NoHeadroom> {
        self.kept = self.kept.saturating_add(bytes);
        self.claim(self.kept)
    }

    /// Raises the reservation to the thread's net allocation since the operation began. The operation must stay on one thread.
    pub fn measure(&mut self) -> Result<(), NoHeadroom> {
        let grown = self.headroom.taken_by_thread().wrapping_sub(self.began);
        self.claim(usize::try_from(grown.cast_signed()).unwrap_or(0))
    }

    /// Raises the reservation to `bytes`.
    pub fn claim(&mut self, bytes: usize) -> Result<(), NoHeadroom> {
        let more = bytes.saturating_sub(self.share.as_ref().map_or(0, Share::bytes));
        if more < STEP || !self.headroom.is_limited() {
            return Ok(());
        }
        self.headroom.check(more)?;
        let empty = || Share::new(&self.headroom.budget, 0);
        self.share.get_or_insert_with(empty).force(more);
        Ok(())
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    const MIB: usize = 1 << 20;

    thread_local! {
        static TAKEN: Cell<usize> = const { Cell::new(0) };
    }

    /// Returns a test headroom with a 100 MiB limit. It reports 60 MiB plus the test's simulated allocations as resident.
    fn limited() -> &'static Headroom {
        let headroom = Box::leak(Box::new(Headroom::new()));
        let gauge = MemoryGauge {
            resident: |_| 60 * MIB + TAKEN.get(),
            taken_by_thread: || TAKEN.get() as u64,
        };
        headroom.set_limit(100 * MIB, gauge);
        TAKEN.set(0);
        headroom
    }

    #[test]
    fn an_operation_may_use_half_the_free_memory_and_releases_it_on_drop() {
        let headroom = limited();
        let mut growth = headroom.growth();
        let steps = (1..100).take_while(|step| {
            TAKEN.set(step * MIB);
            growth.measure().is_ok()
        });
        assert_eq!(steps.count(), 20);
        assert!(!headroom.is_tight(), "claims do not count for that");
        assert_eq!(headroom.growth().keep(STEP), Err(NoHeadroom));
        assert_eq!(headroom.growth().keep(STEP - 1), Ok(()), "small work");
        drop(growth);
        TAKEN.set(0);
        assert_eq!((headroom.free(), headroom.is_tight()), (40 * MIB, false));
    }

    #[test]
    fn an_operation_that_needs_no_more_memory_continues_when_memory_is_exhausted() {
        let headroom = limited();
        TAKEN.set(50 * MIB);
        let mut growth = headroom.growth();
        TAKEN.set(45 * MIB);
        assert!(headroom.is_exhausted() && growth.measure().is_ok());
    }

    #[test]
    fn as_memory_fills_up_large_buffers_are_refused_before_small_ones() {
        let headroom = limited();
        let refused = |taken| {
            TAKEN.set(taken * MIB);
            [STEP / 8, STEP / 4, STEP].map(|bytes| headroom.refuses_buffer(bytes))
        };
        let expected = [[false; 3], [false, false, true], [false, true, true]];
        assert_eq!([29, 31, 41].map(refused), expected);
    }

    #[test]
    fn without_a_memory_limit_allocations_of_any_size_are_allowed() {
        let headroom = Box::leak(Box::new(Headroom::new()));
        assert!(headroom.fits(usize::MAX) && !headroom.is_tight());
        assert_eq!(headroom.growth().keep(usize::MAX), Ok(()));
    }
}
