//! Counts the work that `tests/counts.rs` cannot see from outside. Nothing is counted until it asks.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};

#[derive(Clone, Copy)]
pub enum Tallied {
    /// The bytes of rows and row keys that are copied into [scratch buffers](super::scratch).
    CopiedBytes,
    EncodedRows,
    /// Those for tokens, the row cache and digests.
    Hashes,
}

static IS_COUNTING: AtomicBool = AtomicBool::new(false);
static COUNTS: [AtomicUsize; 3] = [const { AtomicUsize::new(0) }; 3];

impl Tallied {
    #[inline]
    pub fn add(self, count: usize) {
        if IS_COUNTING.load(Relaxed) {
            COUNTS[self as usize].fetch_add(count, Relaxed);
        }
    }
}

/// Returns the copied bytes, encoded rows and hashes since the first call.
pub fn counts() -> [usize; 3] {
    IS_COUNTING.store(true, Relaxed);
    COUNTS.each_ref().map(|it| it.load(Relaxed))
}
