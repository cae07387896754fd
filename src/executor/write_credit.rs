//! Backpressure that keeps clients from writing faster than keys are evicted.
//!
//! Each time the eviction loop measures the data size, it grants a credit: the number of bytes that clients may write. A write
//! deducts its size on the node to which its client is connected, and waits if no credit is left. This happens before the write
//! takes locks or its timeout starts.

use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicI64};
use std::sync::{Arc, OnceLock};

use redynamo_base::id::Db;
use redynamo_base::timeouts::replication::CREDIT_WAIT;

use bytes::Bytes;
use parking_lot::Mutex;
use redynamo_commands::core::errors::{DATA_FULL, DATABASE_FULL};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

/// The estimated storage overhead per argument.
const ARGUMENT_BYTES: usize = 24;

/// The credits under the node's limit, and under the limits of single databases.
pub struct WriteCredits {
    node: Arc<WriteCredit>,
    databases: [OnceLock<Arc<WriteCredit>>; 256],
}

impl Default for WriteCredits {
    fn default() -> Self {
        WriteCredits {
            node: Arc::default(),
            databases: [const { OnceLock::new() }; 256],
        }
    }
}

impl WriteCredits {
    /// Returns the credit under the node's limit. It throttles whenever that of a database does.
    #[inline]
    pub fn of_node(&self) -> &Arc<WriteCredit> {
        &self.node
    }

    /// Returns the credit of a database, if it has had a limit of its own.
    pub fn of_database(&self, db: Db) -> Option<&Arc<WriteCredit>> {
        self.databases[usize::from(db.0)].get()
    }

    pub fn open_for_database(&self, db: Db) -> &Arc<WriteCredit> {
        self.databases[usize::from(db.0)].get_or_init(Arc::default)
    }

    /// Returns the refusal for a command that adds data to `db`, if a limit was reached when last measured.
    pub fn refusal(&self, db: Db) -> Option<&'static str> {
        if self.node.is_data_limit_reached() {
            return Some(DATA_FULL);
        }
        self.refusal_of_database(db)
    }

    /// Like [`Self::refusal`], but only for the database's own limit.
    pub fn refusal_of_database(&self, db: Db) -> Option<&'static str> {
        let is_full = self.of_database(db)?.is_data_limit_reached();
        is_full.then_some(DATABASE_FULL)
    }
}

/// The number of bytes that this node's clients may write under one limit before they must wait for eviction.
#[derive(Default)]
pub struct WriteCredit {
    is_on: AtomicBool,
    is_full: AtomicBool,
    left: AtomicI64,
    /// When the bytes that clients may still write (`left`) fall to this level, a write wakes the evictor to grant more.
    low: AtomicI64,
    is_wanted: AtomicBool,
    /// When a write first had to wait for the evictor to allow more bytes. All waiting writes time out relative to this moment.
    empty_since: Mutex<Option<Instant>>,
    granted: Notify,
    /// Wakes the evictor.
    turn_due: Notify,
}

impl WriteCredit {
    /// Returns whether writes are throttled to the pace of eviction.
    #[inline]
    pub fn is_throttling_writes(&self) -> bool {
        self.is_on.load(Relaxed)
    }

    /// Returns whether a node was above `max-data` when last measured, and no key could be evicted.
    pub fn is_data_limit_reached(&self) -> bool {
        self.is_full.load(SeqCst)
    }

    /// Records that no node is above `max-data` any more.
    pub fn clear_data_limit_reached(&self) {
        self.is_full.store(false, SeqCst);
        self.turn_due.notify_one();
    }

    /// Resets how many bytes clients may write, after a configuration change. If `is_throttling`, the credit is zero, so writes
    /// wait until the eviction loop has measured the data and granted more. Otherwise it is unlimited.
    pub fn reset(&self, is_throttling: bool) {
        self.is_on.store(is_throttling, SeqCst);
        self.grant(if is_throttling { 0 } else { u64::MAX }, false);
        self.turn_due.notify_one();
    }

    /// Sets how many bytes clients may write before they must wait for eviction. `is_data_limit_reached` means that a node
    /// exceeds `max-data` and can evict nothing, so commands that add data are refused.
    pub fn grant(&self, bytes: u64, is_data_limit_reached: bool) {
        let bytes = i64::try_from(bytes).unwrap_or(i64::MAX);
        self.is_full.store(is_data_limit_reached, SeqCst);
        self.low.store(bytes / 2, SeqCst);
        self.left.store(bytes, SeqCst);
        if bytes > 0 {
            *self.empty_since.lock() = None;
        }
        self.granted.notify_waiters();
    }

    /// Returns whether writers have requested more write credit since the last call.
    pub fn take_refill_requested_flag(&self) -> bool {
        self.is_wanted.swap(false, SeqCst)
    }

    /// Deducts a command's size from the write credit, the bytes that clients may write before they must wait for eviction.
    /// Returns false if the credit was already used up.
    pub fn try_spend(&self, args: &[Bytes]) -> bool {
        let bytes: usize = args.iter().map(|arg| arg.len() + ARGUMENT_BYTES).sum();
        let before = self.left.fetch_sub(bytes as i64, SeqCst);
        if before <= self.low.load(SeqCst) && !self.is_wanted.swap(true, SeqCst) {
            self.turn_due.notify_one();
        }
        before > 0
    }

    /// Waits for credit and deducts a command's size. Gives up waiting once the credit has been empty for `CREDIT_WAIT`.
    pub async fn spend(&self, args: &[Bytes]) {
        loop {
            let granted = self.granted.notified();
            if self.try_spend(args) {
                return;
            }
            let deadline = *self.empty_since.lock().get_or_insert_with(Instant::now) + CREDIT_WAIT;
            if deadline <= Instant::now() || timeout_at(deadline, granted).await.is_err() {
                return;
            }
        }
    }

    /// Returns the notification that wakes the eviction task.
    pub fn eviction_task_notifier(&self) -> &Notify {
        &self.turn_due
    }
}
