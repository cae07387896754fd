//! Headroom: the memory that the process may still take under `maxmemory`, and what running work has claimed of it.
//!
//! Caches and queues have fixed shares. What a command or a script takes is not known beforehand, so it is held to what is
//! free at that moment: work claims as much again as it has grown by, for its result or its commit, and is refused when
//! that is not there. Work that only passes over rows does not grow, and is never refused.
//!
//! Memory belongs to the process and not to a node, so there is one [`HEADROOM`]. Until a server gives it a limit
//! everything fits. A thread that simulates a cluster [has its own](Headroom::separate_this_thread).

use std::cell::Cell;
use std::ops::Deref;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::budget::NO_MEMORY;

/// Work that grows by less is neither counted nor refused.
pub const STEP: usize = 64 << 10;

/// The headroom of this process.
pub static HEADROOM: CurrentHeadroom = CurrentHeadroom;

static OF_PROCESS: Headroom = Headroom::new();

thread_local! {
    static CURRENT: Cell<&'static Headroom> = const { Cell::new(&OF_PROCESS) };
}

/// Leads to the headroom that the calling thread goes by.
#[derive(Debug)]
pub struct CurrentHeadroom;

impl Deref for CurrentHeadroom {
    type Target = Headroom;

    #[inline]
    fn deref(&self) -> &Headroom {
        CURRENT.get()
    }
}

/// What the system and the allocator say.
#[derive(Debug, Clone, Copy)]
pub struct MemoryGauge {
    /// The bytes of the process that are in memory. If they are more than its argument, it first tries to give some back.
    pub resident: fn(usize) -> usize,
    /// What this thread has allocated, less what it has freed; it wraps.
    pub taken_by_thread: fn() -> u64,
}

/// A limit, and the claims on it.
#[derive(Debug)]
pub struct Headroom {
    gauge: OnceLock<MemoryGauge>,
    limit: AtomicUsize,
    claimed: AtomicUsize,
}

/// The memory that some work needs is not there.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{NO_MEMORY}")]
pub struct NoHeadroom;

/// How far some work has grown. Its claim ends when this is dropped.
#[derive(Debug)]
pub struct Growth {
    headroom: &'static Headroom,
    /// What it has said that it keeps.
    kept: usize,
    /// What its thread had taken when it began.
    began: u64,
    claimed: usize,
}

impl Headroom {
    const fn new() -> Headroom {
        Headroom {
            gauge: OnceLock::new(),
            limit: AtomicUsize::new(usize::MAX),
            claimed: AtomicUsize::new(0),
        }
    }

    /// Gives the calling thread a headroom of its own for good, without a limit, unless it has one.
    pub fn separate_this_thread() {
        if std::ptr::eq(CURRENT.get(), &OF_PROCESS) {
            CURRENT.set(Box::leak(Box::new(Headroom::new())));
        }
    }

    /// Sets the most that the process may take; `usize::MAX` for no limit. The first gauge stays.
    pub fn set_limit(&self, bytes: usize, gauge: MemoryGauge) {
        self.gauge.get_or_init(|| gauge);
        self.limit.store(bytes, Ordering::Relaxed);
    }

    /// The most that the process may take.
    #[inline]
    pub fn limit(&self) -> usize {
        self.limit.load(Ordering::Relaxed)
    }

    /// Whether anything is ever refused.
    #[inline]
    pub fn is_limited(&self) -> bool {
        self.limit() != usize::MAX
    }

    /// The bytes that are neither taken nor claimed.
    #[inline]
    pub fn free(&self) -> usize {
        self.free_for(None)
    }

    /// Whether so many more bytes fit.
    #[inline]
    pub fn fits(&self, bytes: usize) -> bool {
        self.free_for(Some(bytes)) >= bytes
    }

    /// Like [`Headroom::fits`], for work that is about to take these bytes at once. A few always fit.
    pub fn check(&self, bytes: usize) -> Result<(), NoHeadroom> {
        (bytes < STEP || self.fits(bytes))
            .then_some(())
            .ok_or(NoHeadroom)
    }

    /// Whether something that is always in memory may grow to so many bytes: there must be room to list it, or send it to a peer,
    /// which takes several copies at once.
    pub fn check_kept(&self, bytes: usize) -> Result<(), NoHeadroom> {
        self.check(bytes.saturating_mul(8))
    }

    /// Whether the process is within a tenth of the limit: buffers are then kept small, and no larger ones are begun.
    #[inline]
    pub fn is_tight(&self) -> bool {
        self.is_beyond(self.limit() / 10 * 9)
    }

    /// Whether the process has reached the limit: what clients pile up is then refused.
    #[inline]
    pub fn is_exhausted(&self) -> bool {
        self.is_beyond(self.limit())
    }

    /// Claims do not count here, or one large command would make small ones fail.
    #[inline]
    fn is_beyond(&self, bytes: usize) -> bool {
        let is_beyond = |gauge: &MemoryGauge| (gauge.resident)(bytes) > bytes;
        self.active_gauge().is_some_and(is_beyond)
    }

    /// Whether a request or reply of so many bytes is to be refused, of which there may be any number.
    #[inline]
    pub fn refuses_buffer(&self, bytes: usize) -> bool {
        bytes >= STEP / 4 && self.is_exhausted() || bytes >= STEP && self.is_tight()
    }

    /// Begins to follow some work, in its thread.
    pub fn growth(&'static self) -> Growth {
        Growth {
            headroom: self,
            kept: 0,
            began: self.taken_by_thread(),
            claimed: 0,
        }
    }

    #[inline]
    fn free_for(&self, wanted: Option<usize>) -> usize {
        let Some(gauge) = self.active_gauge() else {
            return usize::MAX;
        };
        let unclaimed = self
            .limit()
            .saturating_sub(self.claimed.load(Ordering::Relaxed));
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
    /// Counts bytes that the work holds on to.
    pub fn keep(&mut self, bytes: usize) -> Result<(), NoHeadroom> {
        self.kept = self.kept.saturating_add(bytes);
        self.claim(self.kept)
    }

    /// Counts what the thread has taken since the work began. Only for work that stays on its thread.
    pub fn measure(&mut self) -> Result<(), NoHeadroom> {
        let grown = self.headroom.taken_by_thread().wrapping_sub(self.began);
        self.claim(usize::try_from(grown.cast_signed()).unwrap_or(0))
    }

    /// Raises the claim to so many bytes.
    pub fn claim(&mut self, bytes: usize) -> Result<(), NoHeadroom> {
        let more = bytes.saturating_sub(self.claimed);
        if more < STEP || !self.headroom.is_limited() {
            return Ok(());
        }
        self.headroom.check(more)?;
        self.headroom.claimed.fetch_add(more, Ordering::Relaxed);
        self.claimed = bytes;
        Ok(())
    }
}

impl Drop for Growth {
    fn drop(&mut self) {
        if self.claimed > 0 {
            let claimed = &self.headroom.claimed;
            claimed.fetch_sub(self.claimed, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    const MIB: usize = 1 << 20;

    thread_local! {
        static TAKEN: Cell<usize> = const { Cell::new(0) };
    }

    /// A process of 100 MiB that has taken 60, and what the test's thread takes.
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
    fn work_gets_half_of_what_is_free_and_gives_its_claim_back() {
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
    fn work_that_does_not_grow_goes_on_where_nothing_is_free() {
        let headroom = limited();
        TAKEN.set(50 * MIB);
        let mut growth = headroom.growth();
        TAKEN.set(45 * MIB);
        assert!(headroom.is_exhausted() && growth.measure().is_ok());
    }

    #[test]
    fn larger_buffers_are_refused_before_smaller_ones() {
        let headroom = limited();
        let refused = |taken| {
            TAKEN.set(taken * MIB);
            [STEP / 8, STEP / 4, STEP].map(|bytes| headroom.refuses_buffer(bytes))
        };
        let expected = [[false; 3], [false, false, true], [false, true, true]];
        assert_eq!([29, 31, 41].map(refused), expected);
    }

    #[test]
    fn without_a_limit_everything_fits() {
        let headroom = Box::leak(Box::new(Headroom::new()));
        assert!(headroom.fits(usize::MAX) && !headroom.is_tight());
        assert_eq!(headroom.growth().keep(usize::MAX), Ok(()));
    }
}
