//! Decides how much of a pipeline runs before its replies are flushed, and when a connection must wait to be served.
//!
//! The size of a reply from another node is unknown until it arrives. So under `maxmemory` only a few replies may be pending at
//! first, and the limit doubles after each flush of small replies.

use std::time::Instant;

use super::{Connection, FLUSH_BYTES};
use redynamo_base::memory::{HEADROOM, NoHeadroom, STEP};
use redynamo_base::timeouts::server::LONGEST_TURN;
use redynamo_commands::Spec;
use redynamo_commands::core::spec::Flags;
use redynamo_replication::CommandResult;

/// After this many requests the connection lets others run: about one socket read of small requests.
const REQUESTS: usize = 1_000;
/// Under `maxmemory`, a connection adapts its limit of pending pipelined replies to their size. The first number is the initial
/// limit. The second caps the limit after each read, whose replies may be larger than those before.
const FIRST_WAITING: (usize, usize) = (4, 32);
/// Under memory pressure, replies are flushed at this size.
const FRUGAL_FLUSH_BYTES: usize = 16 * 1024;

/// A connection's requests between two flushes of their replies.
pub(super) struct PipelineTurn {
    served: usize,
    /// When the first of them started.
    began: Instant,
    /// How many requests may await their results at once, and how many did when the turn stopped.
    most_waiting: usize,
    waited: usize,
    has_more: bool,
}

impl PipelineTurn {
    pub(super) fn new(now: Instant) -> PipelineTurn {
        PipelineTurn {
            served: 0,
            began: now,
            most_waiting: FIRST_WAITING.0,
            waited: 0,
            has_more: false,
        }
    }

    /// Resets the limit for newly read requests.
    #[inline]
    pub(super) fn reset_limit(&mut self) {
        self.most_waiting = if HEADROOM.is_limited() {
            self.most_waiting.min(FIRST_WAITING.1)
        } else {
            REQUESTS
        };
    }

    #[inline]
    pub(super) fn count_request(&mut self, now: Instant) {
        if self.served == 0 {
            self.began = now;
        }
        self.served += 1;
    }

    /// Records that no further request starts, although some may be buffered.
    #[inline]
    pub(super) fn stop(&mut self, waiting: usize, has_more: bool) {
        (self.waited, self.has_more) = (waiting, has_more);
    }

    #[inline]
    pub(super) fn has_more(&self) -> bool {
        self.has_more
    }

    /// Adjusts the limit to replies of `bytes`. Under `maxmemory`, large ones lower it; otherwise it grows if it was reached.
    #[inline]
    pub(super) fn end(&mut self, bytes: usize) {
        let waited = std::mem::take(&mut self.waited);
        self.served = 0;
        if bytes > FLUSH_BYTES && waited > 0 && HEADROOM.is_limited() {
            self.most_waiting = (waited * FLUSH_BYTES / bytes).max(1);
        } else if waited >= self.most_waiting {
            self.most_waiting = REQUESTS.min(self.most_waiting * 2);
        }
    }
}

/// Returns whether the replies must be sent before another request starts.
#[inline]
pub(super) fn must_flush(connection: &Connection) -> bool {
    let (turn, bytes) = (&connection.turn, connection.replies.encoded_bytes());
    turn.served > 0
        && (turn.served >= REQUESTS
            || connection.waiting.len() >= turn.most_waiting
            || bytes >= FLUSH_BYTES
            || bytes >= FRUGAL_FLUSH_BYTES && connection.server.clients.must_be_frugal()
            || turn.served > 1 && connection.now > turn.began + LONGEST_TURN)
}

/// Returns whether the buffered requests are subject to the concurrency limits under `maxmemory`.
#[inline]
pub(super) fn must_queue(connection: &Connection) -> bool {
    HEADROOM.is_limited()
        && (connection.requests.pending_bytes() >= STEP || connection.server.clients.is_crowded())
}

/// Replaces the reply of a read with an OOM error if there is no memory to buffer it.
#[inline]
pub(super) fn unless_too_large(finished: CommandResult, spec: Option<&Spec>) -> CommandResult {
    if HEADROOM.is_limited()
        && spec.is_some_and(|spec| spec.flags.has(Flags::READONLY))
        && HEADROOM.refuses_buffer(finished.reply.weight())
    {
        return NoHeadroom.into();
    }
    finished
}
