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
    /// The requests and responses that are sent to peers.
    Messages,
    /// Those that are spawned through an `Env`, for clients, or for a peer's request.
    Tasks,
    /// How often a connection or link sets its timer.
    Timers,
}

static IS_COUNTING: AtomicBool = AtomicBool::new(false);
static COUNTS: [AtomicUsize; 6] = [const { AtomicUsize::new(0) }; 6];

impl Tallied {
    #[inline]
    pub fn add(self, count: usize) {
        if IS_COUNTING.load(Relaxed) {
            COUNTS[self as usize].fetch_add(count, Relaxed);
        }
    }
}

/// Returns the counts since the first call, in the order of [`Tallied`].
pub fn counts() -> [usize; 6] {
    IS_COUNTING.store(true, Relaxed);
    COUNTS.each_ref().map(|it| it.load(Relaxed))
}
