//! Whether the client that sent a command still waits for its reply. See rule 22 (order of a connection).
//!
//! A client that times out closes its connection and goes on with a new one. A command that was sent again after that could undo
//! the client's later writes. A client that closes right behind its requests, as `nc` does, never waited for a reply, and its
//! commands run as in Redis.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

const CONNECTED: u8 = 0;
/// The connection has closed, but not during the wait for the present commands.
const CLOSED: u8 = 1;
const GAVE_UP: u8 = 2;
const ABANDONED: u8 = 3;

/// The state of a client's connection, shared with its commands.
#[derive(Debug, Clone, Default)]
pub struct Requester(Arc<AtomicU8>);

impl Requester {
    /// Records that the client closed its connection without waiting for the present commands.
    pub fn note_closed(&self) {
        self.change(CONNECTED, CLOSED);
    }

    /// Records that the client waited for the present commands, and then closed its connection.
    pub fn note_gave_up(&self) {
        self.change(CONNECTED, GAVE_UP);
    }

    /// Records that the commands for which the client waited have ended.
    #[inline]
    pub fn end_wait(&self) {
        self.change(GAVE_UP, CLOSED);
    }

    /// Returns whether a command that had no effect may be tried again. `after_failure` is set if a node failed to take it. A
    /// refusal is final, and holds for the connection's later commands too.
    pub fn allows_retry(&self, after_failure: bool) -> bool {
        self.change(GAVE_UP, ABANDONED);
        if after_failure {
            self.change(CLOSED, ABANDONED);
        }
        !self.is_abandoned()
    }

    /// Returns whether a retry was refused, so that no further command of the connection may start.
    #[inline]
    pub fn is_abandoned(&self) -> bool {
        self.0.load(Ordering::SeqCst) == ABANDONED
    }

    #[inline]
    fn change(&self, from: u8, to: u8) {
        let _ = (self.0).compare_exchange(from, to, Ordering::SeqCst, Ordering::SeqCst);
    }
}
