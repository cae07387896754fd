//! Keeps a command that holds its thread from holding up the others of its batch.
//!
//! Tokio moves a blocked thread's other tasks to another thread, but a batch is one task. So it says beforehand how its remaining
//! work is handed over.

use std::cell::Cell;

thread_local! {
    static HAND_OVER: Cell<Option<fn()>> = const { Cell::new(None) };
}

/// Runs `work`, and calls `hand_over` if that is about to [block](block_in_place) for the first time.
pub fn with_hand_over(hand_over: fn(), work: impl FnOnce()) {
    HAND_OVER.set(Some(hand_over));
    work();
    HAND_OVER.set(None);
}

/// Like tokio's function of this name, which nothing else may call.
pub fn block_in_place<T>(wait: impl FnOnce() -> T) -> T {
    if let Some(hand_over) = HAND_OVER.take() {
        hand_over();
    }
    #[allow(clippy::disallowed_methods, reason = "the work is handed over")]
    tokio::task::block_in_place(wait)
}
