//! The reply buffer of a connection. Large values and long collections are not copied into it, but streamed in parts as the
//! client reads.

use bytes::BytesMut;

use redynamo_base::memory::HEADROOM;
use redynamo_node::CurrentNode;
use redynamo_replication::MANY_ARGUMENTS;
use redynamo_resp::{Long, Protocol, Reply, ReplyShape, encode};
use redynamo_storage::CommitTicket;

/// Values of at least this size are streamed to the client in parts of [`FLUSH_BYTES`](super::FLUSH_BYTES).
const LARGE_BYTES: usize = 4 << 20;

/// The replies of the current turn.
#[derive(Default)]
pub(super) struct ReplyBuffer {
    output: BytesMut,
    /// Streamed replies, each with its offset in the output buffer.
    long: Vec<(usize, Protocol, Long)>,
    /// The commit that replies in the buffer wait for, and where in the buffer the first of them begins.
    commit: Option<(CommitTicket, usize)>,
    /// Where in the buffer the replies begin that are never sent.
    end: Option<usize>,
}

impl ReplyBuffer {
    /// The encoded replies.
    #[inline]
    pub(super) fn buffer(&mut self) -> &mut BytesMut {
        &mut self.output
    }

    #[inline]
    pub(super) fn encoded_bytes(&self) -> usize {
        self.output.len()
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.output.is_empty() && self.long.is_empty()
    }

    #[inline]
    pub(super) fn has_streamed(&self) -> bool {
        !self.long.is_empty()
    }

    pub(super) fn take_streamed(&mut self) -> Vec<(usize, Protocol, Long)> {
        std::mem::take(&mut self.long)
    }

    /// Records that the replies buffered from now on must not be sent until the write with `ticket` is committed.
    #[inline]
    pub(super) fn depend_on(&mut self, ticket: CommitTicket) {
        let (last, _) = self.commit.get_or_insert((ticket, self.output.len()));
        *last = ticket.max(*last);
    }

    pub(super) fn awaits_commit(&self) -> bool {
        self.commit.is_some()
    }

    /// Returns the ticket of the commit that must finish before the buffered replies are sent, and the buffer offset of the first
    /// reply that waits for it.
    #[inline]
    pub(super) fn commit(&self) -> Option<(CommitTicket, usize)> {
        self.commit
    }

    #[inline]
    pub(super) fn forget_commit(&mut self) {
        self.commit = None;
    }

    /// Marks all replies that are buffered from now on as never to be sent.
    pub(super) fn end_here(&mut self) {
        self.end.get_or_insert(self.output.len());
    }

    #[inline]
    pub(super) fn has_end(&self) -> bool {
        self.end.is_some()
    }

    pub(super) fn cancel_end(&mut self) {
        self.end = None;
    }

    /// Discards the replies after [`ReplyBuffer::end_here`]. Call it before the buffer is sent.
    #[inline]
    pub(super) fn discard_after_end(&mut self) {
        if let Some(end) = self.end.as_mut().map(std::mem::take) {
            self.truncate(end);
        }
    }

    /// Discards the replies from this offset on.
    pub(super) fn truncate(&mut self, at: usize) {
        self.output.truncate(at);
        self.long.retain(|(place, ..)| *place < at);
    }

    #[inline(always)]
    pub(super) fn push(&mut self, reply: Reply, protocol: Protocol, current: &CurrentNode) {
        let has_long = reply.has_long();
        match reply {
            Reply::Named(pairs) if has_long => self.push_named(pairs, protocol, current),
            reply => self.push_one(reply, protocol, current),
        }
    }

    fn push_one(&mut self, reply: Reply, protocol: Protocol, current: &CurrentNode) {
        match reply {
            Reply::Long(long) => self.long.push((self.output.len(), protocol, long)),
            Reply::Bulk(bytes) if bytes.len() >= LARGE_BYTES => {
                let long = Long::of_bytes(bytes, super::FLUSH_BYTES);
                self.push_one(Reply::Long(long), protocol, current);
            }
            Reply::Array(items) if has_large(current, &items) => {
                ReplyShape::Array.put_head(items.len() as u64, protocol, &mut self.output);
                items
                    .into_iter()
                    .for_each(|item| self.push_one(item, protocol, current));
            }
            Reply::Array(items) if lacks_memory(&items) => {
                let count = items.len() as u64;
                let long = Long::new(ReplyShape::Array, count, items.into_iter());
                self.push_one(Reply::Long(long), protocol, current);
            }
            reply => encode(&reply, protocol, &mut self.output),
        }
    }

    /// Writes name-value pairs, some of whose values are streamed.
    fn push_named(
        &mut self,
        pairs: Vec<(Reply, Reply)>,
        protocol: Protocol,
        current: &CurrentNode,
    ) {
        let count = pairs.len() as u64 * 2;
        ReplyShape::Named.put_head(count, protocol, &mut self.output);
        for (name, value) in pairs {
            ReplyShape::Named.put_item(&name, 2, protocol, &mut self.output);
            self.push_one(value, protocol, current);
        }
    }

    /// Returns the size of the buffered replies in bytes, including large strings that are still to be streamed.
    pub(super) fn total_bytes(&self) -> usize {
        let values = self.long.iter().map(|(.., long)| long);
        let values = values.filter(|long| long.shape() == ReplyShape::Bulk);
        self.output.len() + values.map(|long| long.left() as usize).sum::<usize>()
    }
}

/// Returns whether an encoded copy of these reply items would not fit under `maxmemory`, so that the reply must be streamed. The
/// items themselves may take little memory, since they can share bytes with the row cache.
fn lacks_memory(items: &[Reply]) -> bool {
    HEADROOM.is_limited()
        && HEADROOM
            .check(2 * items.iter().map(Reply::weight).sum::<usize>())
            .is_err()
        && !items.iter().any(Reply::is_error)
}

/// Returns whether any item is a large or streamed bulk string. Before scanning a very long list, tells the async runtime that
/// this thread will be busy.
fn has_large(current: &CurrentNode, items: &[Reply]) -> bool {
    if items.len() >= MANY_ARGUMENTS {
        current.get().executor.env().step_aside();
    }
    items.iter().any(|item| match item {
        Reply::Bulk(bytes) => bytes.len() >= LARGE_BYTES,
        Reply::Long(long) => long.shape() == ReplyShape::Bulk,
        _ => false,
    })
}
