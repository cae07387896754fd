//! How much of a pipeline is run before its replies are written, and when it is a connection's turn.
//!
//! The size of a reply that waits for other nodes is not known until it comes. Under `maxmemory` few of them may wait at
//! first, and twice as many after each turn whose replies were small.

use std::sync::Arc;

use super::{Connection, End, FLUSH_BYTES};
use crate::commands::Spec;
use crate::commands::core::spec::Flags;
use crate::memory::{HEADROOM, NoHeadroom, STEP};
use crate::node::Node;
use crate::replication::Finished;
use crate::tls::Stream;

/// After this many requests the connection yields to other tasks: about one socket read of small requests.
const REQUESTS: usize = 1_000;
/// Replies that may wait in the first turn of a connection, and at most in that of a later batch.
const FIRST_WAITING: (usize, usize) = (4, 32);
/// Bytes of replies that end a turn while buffers are to be small.
const FRUGAL_FLUSH_BYTES: usize = 16 * 1024;

/// The bounds of a connection's turn, and how far it is.
pub(super) struct PipelineTurn {
    served: usize,
    most_waiting: usize,
}

impl PipelineTurn {
    pub fn new() -> PipelineTurn {
        PipelineTurn {
            served: 0,
            most_waiting: FIRST_WAITING.0,
        }
    }

    /// A batch begins, which may be of other commands than the last.
    #[inline]
    pub fn begin_batch(&mut self) {
        self.served = 0;
        self.most_waiting = if HEADROOM.is_limited() {
            self.most_waiting.min(FIRST_WAITING.1)
        } else {
            REQUESTS
        };
    }

    /// A turn has ended in which so many replies had to wait, and all had so many bytes.
    #[inline]
    pub fn end(&mut self, waited: usize, bytes: usize) {
        self.served = 0;
        if bytes > FLUSH_BYTES && waited > 0 && HEADROOM.is_limited() {
            self.most_waiting = (waited * FLUSH_BYTES / bytes).max(1);
        } else if waited >= self.most_waiting {
            self.most_waiting = REQUESTS.min(self.most_waiting * 2);
        }
    }
}

impl Connection {
    /// Counts a request, and says whether the turn is over.
    #[inline]
    pub(super) fn ends_turn(&mut self) -> bool {
        self.turn.served += 1;
        self.turn.served == REQUESTS
            || self.waiting.len() >= self.turn.most_waiting
            || self.replies.encoded_bytes() >= FLUSH_BYTES
            || self.replies.encoded_bytes() >= FRUGAL_FLUSH_BYTES
                && self.server.clients.must_be_frugal()
    }

    /// Whether the batch has to pass a turnstile.
    #[inline]
    pub(super) fn must_queue(&self) -> bool {
        HEADROOM.is_limited()
            && (self.requests.pending_bytes() >= STEP || self.server.clients.is_crowded())
    }

    /// Serves a batch once few others are served that are large, or of a crowd.
    pub(super) async fn queue_batch(
        &mut self,
        node: &Arc<Node>,
        stream: &mut Stream,
    ) -> Result<(), End> {
        let (server, bytes) = (self.server.clone(), self.requests.pending_bytes());
        // Boxed when it begins: thousands may wait here.
        let batch = async { Box::pin(self.serve_batch(node, stream)).await };
        server.clients.throttle(bytes, batch).await
    }
}

/// A reply that has waited, or a refusal if it is that of a read and there is no memory for it.
#[inline]
pub(super) fn unless_too_large(finished: Finished, spec: Option<&Spec>) -> Finished {
    if HEADROOM.is_limited()
        && spec.is_some_and(|spec| spec.flags.has(Flags::READONLY))
        && HEADROOM.refuses_buffer(finished.reply.weight())
    {
        return NoHeadroom.into();
    }
    finished
}
