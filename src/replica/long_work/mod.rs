//! Long-running operations ("long work"), such as a command with a million elements or a read of a large value.
//!
//! ```text
//! lock the region ─▶ count rows (Effort) ─┬─ few ─────────────────────▶ commit, unlock
//!                                         ├─ too much memory ─────────▶ fail, with nothing changed
//!                                         ├─ many, cannot start over ─▶ keep the lock ─────────┐
//!                                         └─ many, can start over ────▶ unlock, reserve keys ──┤
//!                                                                                              ▼
//!           wake the waiters ◀─ commit (staged, if large) ◀─ evaluate ◀─ list the held keys (LongWork)
//! ```
//!
//! An operation need not know its length in advance: the holder of a region's lock counts the rows that it accesses. After a few
//! milliseconds of work, a restartable operation restarts with a [reservation](crate::long_work) of its keys. Any other
//! keeps the lock, and so holds all keys of the region. In both cases the keys are registered here, the thread hands its other
//! tasks to the runtime, and requests for those keys wait asynchronously.
//!
//! Under `maxmemory` a client's command is also stopped when it grows beyond the [headroom](redynamo_base::memory).

mod reservation;

use std::cell::{Cell, RefCell};
use std::fmt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::{Condvar, Mutex};
use tokio::sync::Notify;
use tokio::time::timeout;

pub(super) use self::reservation::RegionAccess;
pub use self::reservation::{AccessRequest, ExpectedDuration};
use redynamo_base::id::{Partition, Region};
use redynamo_base::memory::{CHANGED_ROW_BYTES, Growth, HEADROOM, NoHeadroom};
use redynamo_base::timeouts::storage::LONG_WORK_RECHECK;
use redynamo_model::{Fault, KeySet};

/// Processing this many bytes counts as the work of one row.
pub const ROW_BYTES: usize = 1_024;
/// An operation on fewer rows is never refused for lack of memory.
const MEMORY_CHECK_MIN_ROWS: usize = 32;

/// Called on the thread of an operation that has become long-running. The returned guard is dropped when the operation ends.
pub type OnLongWork = Box<dyn Fn(Region) -> Box<dyn Send> + Send + Sync>;

/// The registry of keys held by long-running operations.
pub struct LongWorkRegistry {
    /// The number of rows at which an operation counts as long-running.
    rows: usize,
    held: Mutex<Vec<(Region, Arc<KeySet>)>>,
    count: AtomicUsize,
    ended: Notify,
    ended_for_threads: Condvar,
    on_begin: OnceLock<OnLongWork>,
}

/// Tracks the rows and memory used by the operation that holds a region's lock or a reservation.
#[derive(Default)]
pub(super) struct WorkMeter {
    region: Option<Region>,
    rows: Cell<usize>,
    /// Whether to abort the operation once it becomes long-running, so that it can restart with a reservation of its keys instead
    /// of the region's lock.
    stops: bool,
    stopped: Cell<Option<InterruptReason>>,
    long: RefCell<Option<HeldKeysGuard>>,
    /// Whether to stop the operation if it needs too much memory.
    may_refuse: bool,
    growth: Option<RefCell<Growth>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum InterruptReason {
    /// The operation is long-running, and must restart with a reservation of its keys.
    Long,
    /// The operation accessed a key that it neither declared nor holds, and must restart with exclusive access to the whole
    /// region.
    Strayed,
    /// The operation needs more memory than is available, and fails without a restart.
    NoMemory,
}

/// A guard that keeps keys registered as held by a long-running operation.
pub(super) struct HeldKeysGuard {
    all: Arc<LongWorkRegistry>,
    region: Region,
    keys: Arc<KeySet>,
    announcement: Option<Box<dyn Send>>,
}

impl LongWorkRegistry {
    pub(super) fn new(min_long_rows: usize) -> Arc<LongWorkRegistry> {
        Arc::new(LongWorkRegistry {
            rows: min_long_rows,
            held: Mutex::default(),
            count: AtomicUsize::new(0),
            ended: Notify::new(),
            ended_for_threads: Condvar::new(),
            on_begin: OnceLock::new(),
        })
    }

    /// Installs the callback that runs when an operation becomes long-running. Call it once.
    pub fn set_begin_callback(&self, callback: OnLongWork) {
        let _ = self.on_begin.set(callback);
    }

    /// Returns whether an operation on this many rows counts as long-running.
    #[inline]
    pub fn reaches_long_work_threshold(&self, rows: usize) -> bool {
        rows >= self.rows
    }

    /// Returns whether a long-running operation holds any of these keys. `keys` is called only if the region has such an
    /// operation.
    #[inline]
    pub fn holds_keys(&self, region: Region, keys: impl FnOnce() -> KeySet) -> bool {
        self.count.load(Ordering::Relaxed) > 0 && self.holds_keys_slow_path(region, keys)
    }

    #[cold]
    fn holds_keys_slow_path(&self, region: Region, keys: impl FnOnce() -> KeySet) -> bool {
        let is_busy = self.held.lock().iter().any(|(at, _)| *at == region);
        // Compute the keys outside the lock, because that is slow for a large command.
        let keys = is_busy.then(keys);
        keys.is_some_and(|keys| overlaps_held_keys(&self.held.lock(), region, &keys))
    }

    /// Returns whether a long-running operation holds keys of a partition, in any database.
    pub fn holds_keys_in_partition(&self, partition: Partition) -> bool {
        let held = self.held.lock();
        held.iter().any(|(at, _)| at.partition == partition)
    }

    /// Returns whether a long-running operation holds all keys of a region.
    pub(super) fn holds_whole_region(&self, region: Region) -> bool {
        let is_whole =
            |(at, keys): &(Region, Arc<KeySet>)| *at == region && **keys == KeySet::all();
        self.count.load(Ordering::Relaxed) > 0 && self.held.lock().iter().any(is_whole)
    }

    /// Returns false immediately if the keys are free. Otherwise waits until any long-running operation ends or a short timeout
    /// passes, and returns true.
    pub async fn wait_if_keys_held(&self, region: Region, keys: &KeySet) -> bool {
        let ended = self.ended.notified();
        let is_held = overlaps_held_keys(&self.held.lock(), region, keys);
        if is_held {
            let _ = timeout(LONG_WORK_RECHECK, ended).await;
        }
        is_held
    }

    /// Blocks until the keys are free.
    pub(super) fn block_until_free(&self, region: Region, keys: &KeySet) {
        let mut held = self.held.lock();
        self.ended_for_threads
            .wait_while(&mut held, |held| overlaps_held_keys(held, region, keys));
    }

    /// Registers keys as held. The caller must hold their region's lock.
    pub(super) fn register_held_keys(
        self: &Arc<Self>,
        region: Region,
        keys: Arc<KeySet>,
    ) -> HeldKeysGuard {
        self.held.lock().push((region, keys.clone()));
        self.count.fetch_add(1, Ordering::Relaxed);
        HeldKeysGuard {
            all: self.clone(),
            region,
            keys,
            announcement: None,
        }
    }
}

fn overlaps_held_keys(held_keys: &[(Region, Arc<KeySet>)], region: Region, keys: &KeySet) -> bool {
    held_keys
        .iter()
        .any(|(at, held)| *at == region && held.overlaps(keys))
}

impl WorkMeter {
    /// Starts counting the rows that an operation accesses, to detect that it is long-running. Call it after locking the region.
    #[inline]
    pub(crate) fn begin(&mut self, region: Region) {
        self.region = Some(region);
        self.rows.set(0);
    }

    /// Clears the finished operation's stop reason and memory accounting, so that the next one does not inherit them. Call it
    /// before releasing the region's lock.
    #[inline]
    pub(crate) fn end(&mut self) {
        self.forbid_interrupts();
        self.stopped.set(None);
        self.growth = None;
        if self.long.get_mut().is_some() {
            *self.long.get_mut() = None;
        }
    }

    /// Allows the operation to be stopped for running long (`when_long_running`) or for lack of memory (`when_out_of_memory`). It must not have
    /// changed anything yet.
    #[inline]
    pub(crate) fn allow_interrupts(&mut self, when_long_running: bool, when_out_of_memory: bool) {
        self.stops = when_long_running;
        if when_out_of_memory && HEADROOM.is_limited() {
            (self.may_refuse, self.growth) = (true, Some(HEADROOM.growth().into()));
        }
    }

    /// Rules out a restart with a reservation unless the commit of `rows` is long by itself. Repeating a finished evaluation
    /// would cost more than a short commit holds up other commands.
    #[inline]
    pub(crate) fn end_evaluation(&mut self, rows: usize, registry: &LongWorkRegistry) {
        self.stops &= registry.reaches_long_work_threshold(rows);
    }

    /// Claims the memory needed to commit `rows` rows. Fails if the operation must stop.
    #[inline]
    pub(crate) fn claim_commit_memory(&self, rows: usize) -> Result<(), Fault> {
        self.claim_memory(|growth| growth.claim(rows.saturating_mul(CHANGED_ROW_BYTES)))
    }

    /// Marks the start of the commit. The operation is about to change rows, so it can no longer be aborted for running too long
    /// or using too much memory.
    #[inline]
    pub(crate) fn forbid_interrupts(&mut self) {
        (self.stops, self.may_refuse) = (false, false);
    }

    #[inline]
    fn claim_memory(
        &self,
        claim: impl FnOnce(&mut Growth) -> Result<(), NoHeadroom>,
    ) -> Result<(), Fault> {
        match &self.growth {
            Some(growth) if self.may_refuse && self.rows.get() >= MEMORY_CHECK_MIN_ROWS => {
                claim(&mut growth.borrow_mut())
                    .map_err(|_| self.interrupt(InterruptReason::NoMemory))
            }
            _ => Ok(()),
        }
    }

    /// Returns why the operation was stopped, if it was. Callers must check this, because a command may ignore the error.
    #[inline]
    pub(crate) fn interrupt_reason(&self) -> Option<InterruptReason> {
        self.stopped.get()
    }

    /// Marks the operation as stopped, and returns the error that aborts its command.
    #[cold]
    pub(crate) fn interrupt(&self, why: InterruptReason) -> Fault {
        self.stopped.set(self.stopped.get().or(Some(why)));
        Fault::Stopped
    }

    /// Adds `rows` to the number of rows that the operation has accessed. Fails if memory is exhausted, or if the operation has
    /// become long-running and must restart with a reservation of its keys.
    #[inline]
    pub(crate) fn add_processed_rows(
        &self,
        rows: usize,
        registry: &Arc<LongWorkRegistry>,
    ) -> Result<(), Fault> {
        self.rows.set(self.rows.get().saturating_add(rows));
        self.claim_memory(Growth::measure)?;
        if registry.reaches_long_work_threshold(self.rows.get()) {
            return self.become_long_running(registry);
        }
        Ok(())
    }

    #[cold]
    fn become_long_running(&self, registry: &Arc<LongWorkRegistry>) -> Result<(), Fault> {
        if self.stops {
            return Err(self.interrupt(InterruptReason::Long));
        }
        self.register_held_region(registry, true);
        Ok(())
    }

    /// Records in `registry` that this long-running operation holds every key of its locked region. If `report_long_running` is set, also runs
    /// the [`OnLongWork`] callback. Does nothing if the operation is already recorded.
    pub(crate) fn register_held_region(
        &self,
        registry: &Arc<LongWorkRegistry>,
        report_long_running: bool,
    ) {
        let mut long = self.long.borrow_mut();
        if let Some(region) = self.region.filter(|_| long.is_none()) {
            let held = long.insert(registry.register_held_keys(region, Arc::new(KeySet::all())));
            if report_long_running {
                held.report_long_running();
            }
        }
    }

    pub(crate) fn processed_rows(&self) -> usize {
        self.rows.get()
    }
}

impl HeldKeysGuard {
    /// Reports that the operation has become long-running, by calling [`OnLongWork`] on the operation's thread. May block
    /// briefly.
    pub(crate) fn report_long_running(&mut self) {
        let on_begin = self.all.on_begin.get();
        self.announcement = on_begin.map(|announce| announce(self.region));
    }
}

impl Drop for HeldKeysGuard {
    fn drop(&mut self) {
        let is_own = |(_, keys): &(Region, Arc<KeySet>)| Arc::ptr_eq(keys, &self.keys);
        self.all.held.lock().retain(|held| !is_own(held));
        self.all.count.fetch_sub(1, Ordering::Relaxed);
        self.all.ended.notify_waiters();
        self.all.ended_for_threads.notify_all();
    }
}

impl fmt::Debug for WorkMeter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} rows", self.rows.get())
    }
}
