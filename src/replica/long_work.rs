//! Work that holds a region's lock for long: a command with a million elements, a read of a large value.
//!
//! Nobody has to know beforehand that work will be long. Whatever holds the lock counts the rows that it touches, and past
//! a few milliseconds' worth the region is noted here until the lock is released. The thread then hands its other tasks to
//! the runtime, and requests for the region wait without a thread.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::fmt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::base::id::Region;

/// Rows after which work is long.
const LONG_ROWS: usize = 2_048;
/// Bytes that take as long as a row.
pub(super) const ROW_BYTES: usize = 1_024;
/// How soon a waiter looks again whether it has another reason to go on.
const LOOK: Duration = Duration::from_millis(100);

/// Called in the thread of work that has become long. What it answers is dropped when that work ends.
pub type OnLongWork = Box<dyn Fn(Region) -> Box<dyn Send> + Send + Sync>;

/// The regions that long work holds.
#[derive(Default)]
pub struct LongWork {
    held: Mutex<BTreeSet<Region>>,
    count: AtomicUsize,
    ended: Notify,
    on_begin: OnceLock<OnLongWork>,
}

/// What the holder of a region's lock has done so far.
#[derive(Default)]
pub(super) struct Effort {
    region: Option<Region>,
    rows: Cell<usize>,
    long: RefCell<Option<Held>>,
}

struct Held {
    all: Arc<LongWork>,
    region: Region,
    _told: Option<Box<dyn Send>>,
}

impl LongWork {
    /// Installs what is told of long work. Call it once.
    pub fn on_begin(&self, tell: OnLongWork) {
        let _ = self.on_begin.set(tell);
    }

    /// Whether long work holds a region.
    pub fn holds(&self, region: Region) -> bool {
        self.count.load(Ordering::Relaxed) > 0 && self.held.lock().contains(&region)
    }

    /// Waits until some long work has ended, a moment at most, unless the region is free.
    pub async fn wait(&self, region: Region) {
        let ended = self.ended.notified();
        if self.holds(region) {
            let _ = timeout(LOOK, ended).await;
        }
    }
}

impl Effort {
    /// The region's lock was taken.
    pub fn begin(&mut self, region: Region) {
        self.region = Some(region);
        self.rows.set(0);
    }

    /// It is about to be released.
    pub fn end(&mut self) {
        *self.long.get_mut() = None;
    }

    /// Counts rows that are about to be touched.
    #[inline]
    pub fn spend(&self, rows: usize, all: &Arc<LongWork>) {
        let before = self.rows.replace(self.rows.get().saturating_add(rows));
        if self.rows.get() >= LONG_ROWS && before < LONG_ROWS {
            self.become_long(all);
        }
    }

    #[cold]
    fn become_long(&self, all: &Arc<LongWork>) {
        let Some(region) = self.region else { return };
        all.held.lock().insert(region);
        all.count.fetch_add(1, Ordering::Relaxed);
        self.long.replace(Some(Held {
            all: all.clone(),
            region,
            _told: all.on_begin.get().map(|tell| tell(region)),
        }));
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.all.held.lock().remove(&self.region);
        self.all.count.fetch_sub(1, Ordering::Relaxed);
        self.all.ended.notify_waiters();
    }
}

impl fmt::Debug for Effort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} rows", self.rows.get())
    }
}
