//! Work that takes long: a command with a million elements, a read of a large value.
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
//! Nobody has to know beforehand that work will be long. Whatever holds a region's lock counts the rows that it touches.
//! Past a few milliseconds' worth, work that can start over is stopped, and goes on with a [reservation](crate::replica::long_work)
//! of its keys. Other work keeps the lock, and so holds all keys of the region. Either is noted here. Its thread then hands
//! its other tasks to the runtime, and requests for these keys wait without a thread.
//!
//! Under `maxmemory` a client's command is also stopped when it grows beyond the [headroom](crate::memory).

mod reservation;

use std::cell::{Cell, RefCell};
use std::fmt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::{Condvar, Mutex};
use tokio::sync::Notify;
use tokio::time::timeout;

pub(super) use self::reservation::Access;
pub use self::reservation::{Demand, Length};
use crate::base::id::{Partition, Region};
use crate::base::timeouts::storage::LONG_WORK_RECHECK;
use crate::memory::{CHANGED_ROW_BYTES, Growth, HEADROOM, NoHeadroom};
use crate::model::{Fault, KeySet};

/// Bytes that take as long as a row.
pub const ROW_BYTES: usize = 1_024;
/// Work on fewer rows is never refused for memory.
const MEASURED_ROWS: usize = 32;

/// Called in the thread of work that has become long. What it answers is dropped when that work ends.
pub type OnLongWork = Box<dyn Fn(Region) -> Box<dyn Send> + Send + Sync>;

/// The keys that long work holds.
pub struct LongWork {
    /// Rows from which on work is long.
    rows: usize,
    held: Mutex<Vec<(Region, Arc<KeySet>)>>,
    count: AtomicUsize,
    ended: Notify,
    ended_for_threads: Condvar,
    on_begin: OnceLock<OnLongWork>,
}

/// What the holder of a region's lock, or of a reservation, has done so far.
#[derive(Default)]
pub(super) struct Effort {
    region: Option<Region>,
    rows: Cell<usize>,
    /// Whether the work is stopped once it is long.
    stops: bool,
    stopped: Cell<Option<Stop>>,
    long: RefCell<Option<Held>>,
    /// Whether the work is stopped when it grows too much.
    may_refuse: bool,
    growth: Option<RefCell<Growth>>,
}

/// Why work has to start over.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stop {
    /// It has turned out to be long.
    Long,
    /// It needs a key that it had not named, and does not hold.
    Strayed,
    /// It needs more memory than is free: it fails, and is not started over.
    NoMemory,
}

/// Keys that are noted as held until this is dropped.
pub(super) struct Held {
    all: Arc<LongWork>,
    region: Region,
    keys: Arc<KeySet>,
    announcement: Option<Box<dyn Send>>,
}

impl LongWork {
    pub(super) fn new(rows: usize) -> Arc<LongWork> {
        Arc::new(LongWork {
            rows,
            held: Mutex::default(),
            count: AtomicUsize::new(0),
            ended: Notify::new(),
            ended_for_threads: Condvar::new(),
            on_begin: OnceLock::new(),
        })
    }

    /// Installs what is told of long work. Call it once.
    pub fn on_begin(&self, announce: OnLongWork) {
        let _ = self.on_begin.set(announce);
    }

    /// Whether work on so many rows is long.
    #[inline]
    pub fn is_long(&self, rows: usize) -> bool {
        rows >= self.rows
    }

    /// Whether long work holds some of these keys of a region. Nearly always there is none, and `keys` is not called.
    #[inline]
    pub fn holds(&self, region: Region, keys: impl FnOnce() -> KeySet) -> bool {
        self.count.load(Ordering::Relaxed) > 0 && self.holds_any(region, keys)
    }

    #[cold]
    fn holds_any(&self, region: Region, keys: impl FnOnce() -> KeySet) -> bool {
        let is_busy = self.held.lock().iter().any(|(at, _)| *at == region);
        // Without the lock: finding the keys of a large command takes long.
        let keys = is_busy.then(keys);
        keys.is_some_and(|keys| overlaps(&self.held.lock(), region, &keys))
    }

    /// Whether long work holds keys of a partition, in any database.
    pub fn holds_in(&self, partition: Partition) -> bool {
        let held = self.held.lock();
        held.iter().any(|(at, _)| at.partition == partition)
    }

    /// Whether long work holds all keys of a region.
    pub(super) fn holds_whole(&self, region: Region) -> bool {
        let is_whole =
            |(at, keys): &(Region, Arc<KeySet>)| *at == region && **keys == KeySet::all();
        self.count.load(Ordering::Relaxed) > 0 && self.held.lock().iter().any(is_whole)
    }

    /// Waits until some long work has ended, a moment at most. Answers false, at once, if the keys are free.
    pub async fn wait(&self, region: Region, keys: &KeySet) -> bool {
        let ended = self.ended.notified();
        let is_held = overlaps(&self.held.lock(), region, keys);
        if is_held {
            let _ = timeout(LONG_WORK_RECHECK, ended).await;
        }
        is_held
    }

    /// Blocks until the keys are free.
    pub(super) fn block(&self, region: Region, keys: &KeySet) {
        let mut held = self.held.lock();
        self.ended_for_threads
            .wait_while(&mut held, |held| overlaps(held, region, keys));
    }

    /// Notes keys as held. The caller has their region's lock.
    pub(super) fn hold(self: &Arc<Self>, region: Region, keys: Arc<KeySet>) -> Held {
        self.held.lock().push((region, keys.clone()));
        self.count.fetch_add(1, Ordering::Relaxed);
        Held {
            all: self.clone(),
            region,
            keys,
            announcement: None,
        }
    }
}

fn overlaps(held: &[(Region, Arc<KeySet>)], region: Region, keys: &KeySet) -> bool {
    held.iter()
        .any(|(at, held)| *at == region && held.overlaps(keys))
}

impl Effort {
    /// The region's lock was taken.
    #[inline]
    pub fn begin(&mut self, region: Region) {
        self.region = Some(region);
        self.rows.set(0);
    }

    /// It is about to be released.
    #[inline]
    pub fn end(&mut self) {
        self.begin_commit();
        self.stopped.set(None);
        self.growth = None;
        if self.long.get_mut().is_some() {
            *self.long.get_mut() = None;
        }
    }

    /// Says what may stop the work, which has changed nothing yet: its length, and its memory.
    #[inline]
    pub fn allow_stops(&mut self, when_long: bool, may_refuse: bool) {
        self.stops = when_long;
        if may_refuse && HEADROOM.is_limited() {
            (self.may_refuse, self.growth) = (true, Some(HEADROOM.growth().into()));
        }
    }

    /// Claims the memory for the commit of so many rows. Fails if the work is to stop.
    #[inline]
    pub fn prepare_commit(&self, rows: usize) -> Result<(), Fault> {
        self.grow(|growth| growth.claim(rows.saturating_mul(CHANGED_ROW_BYTES)))
    }

    /// From here on the work changes rows, and nothing stops it.
    #[inline]
    pub fn begin_commit(&mut self) {
        (self.stops, self.may_refuse) = (false, false);
    }

    #[inline]
    fn grow(&self, by: impl FnOnce(&mut Growth) -> Result<(), NoHeadroom>) -> Result<(), Fault> {
        match &self.growth {
            Some(growth) if self.may_refuse && self.rows.get() >= MEASURED_ROWS => {
                by(&mut growth.borrow_mut()).map_err(|_| self.stop(Stop::NoMemory))
            }
            _ => Ok(()),
        }
    }

    /// Why the work has to start over, if it has to. A command may have ignored the error that told it.
    #[inline]
    pub fn stopped(&self) -> Option<Stop> {
        self.stopped.get()
    }

    /// Stops the work, and answers the error that ends its command.
    #[cold]
    pub fn stop(&self, why: Stop) -> Fault {
        self.stopped.set(self.stopped.get().or(Some(why)));
        Fault::Stopped
    }

    /// Counts rows that are about to be touched. Fails if the work is to stop.
    #[inline]
    pub fn spend(&self, rows: usize, all: &Arc<LongWork>) -> Result<(), Fault> {
        self.rows.set(self.rows.get().saturating_add(rows));
        self.grow(Growth::measure)?;
        if all.is_long(self.rows.get()) {
            return self.be_long(all);
        }
        Ok(())
    }

    #[cold]
    fn be_long(&self, all: &Arc<LongWork>) -> Result<(), Fault> {
        if self.stops {
            return Err(self.stop(Stop::Long));
        }
        self.hold_region(all, true);
        Ok(())
    }

    /// Notes all keys of the locked region as held. Work in several regions [announces](Held::announce) itself in one of them.
    pub fn hold_region(&self, all: &Arc<LongWork>, announces: bool) {
        let mut long = self.long.borrow_mut();
        if let Some(region) = self.region.filter(|_| long.is_none()) {
            let held = long.insert(all.hold(region, Arc::new(KeySet::all())));
            if announces {
                held.announce();
            }
        }
    }

    /// The rows that were counted so far.
    pub fn rows(&self) -> usize {
        self.rows.get()
    }
}

impl Held {
    /// Tells of the work, in its own thread. That may take a moment.
    pub fn announce(&mut self) {
        self.announcement = self
            .all
            .on_begin
            .get()
            .map(|announce| announce(self.region));
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        let is_own = |(_, keys): &(Region, Arc<KeySet>)| Arc::ptr_eq(keys, &self.keys);
        self.all.held.lock().retain(|held| !is_own(held));
        self.all.count.fetch_sub(1, Ordering::Relaxed);
        self.all.ended.notify_waiters();
        self.all.ended_for_threads.notify_all();
    }
}

impl fmt::Debug for Effort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} rows", self.rows.get())
    }
}
