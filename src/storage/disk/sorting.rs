//! Sorting rows into the memtable, off the writer's thread.
//!
//! A writer only queues the frame that it has appended to the log. The sort thread inserts the rows of many frames at a time. A reader
//! inserts what is still queued before it reads, so it sees every write that has returned.

use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::{Condvar, Mutex, RwLockReadGuard, RwLockWriteGuard};

use super::Shared;
use super::layers::Layers;
use crate::segment::AppendedRows;

/// The size of queued WAL frames at which the background thread is woken to insert their rows into the memtable.
const WAKE_THRESHOLD_BYTES: usize = 128 << 10;
/// Above this many bytes of queued WAL frames, the writer inserts them into the memtable itself. This limits the backlog that a
/// read has to process first.
const MAX_QUEUED_BYTES: usize = 1 << 20;

/// The WAL frames that have been appended, but whose rows are not yet inserted into the memtable.
#[derive(Default)]
pub(super) struct UnsortedFrames {
    frames: Mutex<Vec<AppendedRows>>,
    /// The total size of `frames`, changed only under its lock.
    bytes: AtomicUsize,
    /// Signalled when the queue reaches `WAKE_THRESHOLD_BYTES`. Used with the store's `stopping` mutex.
    pub(crate) enough: Condvar,
}

impl Shared {
    /// Queues a frame's rows for insertion into the memtable. The caller holds the WAL writer lock.
    pub(super) fn queue_for_memtable(&self, rows: AppendedRows) {
        let (added, mut frames) = (rows.size_bytes(), self.unsorted.frames.lock());
        let before = self.unsorted.bytes.fetch_add(added, Ordering::SeqCst);
        let bytes = before + added;
        frames.push(rows);
        drop(frames);
        if bytes > MAX_QUEUED_BYTES {
            drop(self.current_memtables_mut());
        } else if before < WAKE_THRESHOLD_BYTES && bytes >= WAKE_THRESHOLD_BYTES {
            drop(self.stopping.lock());
            self.unsorted.enough.notify_one();
        }
    }

    /// Inserts any queued rows and returns the memtables, locked for reading.
    pub(super) fn current_memtables(&self) -> RwLockReadGuard<'_, Layers> {
        // If the queue is empty, a read lock suffices to see every write: a thread that takes WAL frames from the queue holds the
        // write lock until it has inserted their rows.
        match self.unsorted.bytes.load(Ordering::SeqCst) {
            0 => self.rows.read(),
            _ => RwLockWriteGuard::downgrade(self.current_memtables_mut()),
        }
    }

    pub(super) fn current_memtables_mut(&self) -> RwLockWriteGuard<'_, Layers> {
        let mut layers = self.rows.write();
        let mut queued = self.unsorted.frames.lock();
        let frames = std::mem::take(&mut *queued);
        self.unsorted.bytes.store(0, Ordering::SeqCst);
        drop(queued);
        let mut rows = Vec::new();
        for frame in frames {
            if let Err(error) = frame.read(|space, row| rows.push((space, row))) {
                self.fail(format!("cannot read the journal's rows: {error}"));
            }
        }
        layers.active.put_all(rows);
        layers
    }

    /// Runs the background thread that inserts the rows of queued WAL frames into the memtable.
    pub(super) fn memtable_insert_loop(&self) {
        loop {
            let mut stopping = self.stopping.lock();
            self.unsorted.enough.wait_while(&mut stopping, |stopping| {
                !*stopping && self.unsorted.bytes.load(Ordering::SeqCst) < WAKE_THRESHOLD_BYTES
            });
            if *stopping {
                return;
            }
            drop(stopping);
            drop(self.current_memtables_mut());
        }
    }
}
