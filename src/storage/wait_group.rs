//! Lets a thread wait, with a time limit, until other threads have dropped their tokens.

use std::convert::Infallible;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::Duration;

use parking_lot::Mutex;

/// Keeps a [`WaitGroup`] waiting until it and all its clones are dropped.
pub type WaitToken = Sender<Infallible>;

/// The receiving end of a channel that carries no messages, and closes with its last [`WaitToken`].
pub struct WaitGroup(Mutex<Receiver<Infallible>>);

impl WaitGroup {
    pub fn new() -> (WaitGroup, WaitToken) {
        let (token, closed) = channel();
        (WaitGroup(Mutex::new(closed)), token)
    }

    /// Blocks until all tokens are dropped. Returns false if that takes longer than `timeout`.
    pub fn wait(&self, timeout: Duration) -> bool {
        self.0.lock().recv_timeout(timeout) == Err(RecvTimeoutError::Disconnected)
    }
}
