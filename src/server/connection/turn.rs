//! Decides how much of a pipeline runs before its replies are flushed, and when a connection must wait to be served.
//!
//! The size of a reply from another node is unknown until it arrives. So under `maxmemory` only a few replies may be pending at
//! first, and the limit doubles after each flush of small replies.

use std::sync::Arc;

use super::{Connection, End, FLUSH_BYTES};
use redynamo_base::memory::{HEADROOM, NoHeadroom, STEP};
use redynamo_commands::Spec;
use redynamo_commands::core::spec::Flags;
use redynamo_node::Node;
use redynamo_replication::CommandResult;
use redynamo_tls::Stream;

/// After this many requests the connection yields to other tasks: about one socket read of small requests.
const REQUESTS: usize = 1_000;
/// Under `maxmemory`, a connection adapts its limit of pending pipelined replies to their size. The first number is the initial
/// limit. The second caps the limit at the start of each batch, whose replies may be larger than the previous batch's.
const FIRST_WAITING: (usize, usize) = (4, 32);
/// Under memory pressure, replies are flushed at this size.
const FRUGAL_FLUSH_BYTES: usize = 16 * 1024;

/// The counters that decide when a pipeline's replies are flushed: the requests served since the last flush, and the maximum
/// number of requests that may be awaiting their results.
pub(super) struct PipelineTurn {
    served: usize,
    most_waiting: usize,
}

impl PipelineTurn {
    pub(crate) fn new() -> PipelineTurn {
        PipelineTurn {
            served: 0,
            most_waiting: FIRST_WAITING.0,
        }
    }

    /// Resets the limits for a new batch, whose replies may be larger than those of the last.
    #[inline]
    pub(crate) fn begin_batch(&mut self) {
        self.served = 0;
        self.most_waiting = if HEADROOM.is_limited() {
            self.most_waiting.min(FIRST_WAITING.1)
        } else {
            REQUESTS
        };
    }

    /// Adjusts, after a flush, how many pipelined requests may await their results at once. The flush wrote `bytes` and waited
    /// for `waited` replies. Under `maxmemory`, large replies lower the limit; otherwise it grows if it was reached.
    #[inline]
    pub(crate) fn end(&mut self, waited: usize, bytes: usize) {
        self.served = 0;
        if bytes > FLUSH_BYTES && waited > 0 && HEADROOM.is_limited() {
            self.most_waiting = (waited * FLUSH_BYTES / bytes).max(1);
        } else if waited >= self.most_waiting {
            self.most_waiting = REQUESTS.min(self.most_waiting * 2);
        }
    }
}

impl Connection {
    /// Counts a request, and returns whether the replies must be flushed.
    #[inline]
    pub(super) fn ends_turn(&mut self) -> bool {
        self.turn.served += 1;
        self.turn.served == REQUESTS
            || self.waiting.len() >= self.turn.most_waiting
            || self.replies.encoded_bytes() >= FLUSH_BYTES
            || self.replies.encoded_bytes() >= FRUGAL_FLUSH_BYTES
                && self.server.clients.must_be_frugal()
    }

    /// Returns whether the batch is subject to the concurrency limits under `maxmemory`.
    #[inline]
    pub(super) fn must_queue(&self) -> bool {
        HEADROOM.is_limited()
            && (self.requests.pending_bytes() >= STEP || self.server.clients.is_crowded())
    }

    /// Serves a batch of requests once the throttle shared by all clients admits a batch of its size.
    pub(super) async fn queue_batch(
        &mut self,
        node: &Arc<Node>,
        stream: &mut Stream,
    ) -> Result<(), End> {
        let (server, bytes) = (self.server.clone(), self.requests.pending_bytes());
        // The future is allocated only when the batch starts, because thousands of connections may wait here.
        let batch = async { Box::pin(self.serve_batch(node, stream)).await };
        server.clients.throttle(bytes, batch).await
    }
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
