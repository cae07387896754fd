//! Replies with large values or very many items. Such a value is not copied into the output buffer: it leaves a part at a
//! time, as the client takes it.

use super::Connection;
use crate::base::headroom::HEADROOM;
use crate::replication::MANY_ARGUMENTS;
use crate::resp::{Long, Reply, ReplyShape, encode};

/// A value from this size on is written in parts of [`FLUSH_BYTES`](super::FLUSH_BYTES).
const LARGE_BYTES: usize = 4 << 20;

impl Connection {
    pub(super) fn put_one(&mut self, reply: Reply) {
        let protocol = self.session.protocol;
        match reply {
            Reply::Long(long) => self.long.push((self.output.len(), protocol, long)),
            Reply::Bulk(bytes) if bytes.len() >= LARGE_BYTES => {
                self.put_one(Reply::Long(Long::of_bytes(bytes, super::FLUSH_BYTES)));
            }
            Reply::Array(items) if self.has_large(&items) => {
                ReplyShape::Array.put_head(items.len() as u64, protocol, &mut self.output);
                items.into_iter().for_each(|item| self.put_one(item));
            }
            Reply::Array(items) if lacks_room(&items) => {
                let count = items.len() as u64;
                let long = Long::new(ReplyShape::Array, count, items.into_iter());
                self.put_one(Reply::Long(long));
            }
            reply => encode(&reply, protocol, &mut self.output),
        }
    }

    /// Writes named replies, some of which are streamed.
    pub(super) fn put_named(&mut self, pairs: Vec<(Reply, Reply)>) {
        let (protocol, count) = (self.session.protocol, pairs.len() as u64 * 2);
        ReplyShape::Named.put_head(count, protocol, &mut self.output);
        for (name, value) in pairs {
            ReplyShape::Named.put_item(&name, 2, protocol, &mut self.output);
            self.put_one(value);
        }
    }

    /// Bytes of the values that are still to be written in parts.
    pub(super) fn large_bytes(&self) -> usize {
        let values = self.long.iter().map(|(.., long)| long);
        let values = values.filter(|long| long.shape() == ReplyShape::Bulk);
        values.map(|long| long.left() as usize).sum()
    }

    /// Whether a large value is among the items. Very many items make this thread step aside first.
    fn has_large(&self, items: &[Reply]) -> bool {
        if items.len() >= MANY_ARGUMENTS {
            self.server.node().coordinator.env.step_aside();
        }
        items.iter().any(|item| match item {
            Reply::Bulk(bytes) => bytes.len() >= LARGE_BYTES,
            Reply::Long(long) => long.shape() == ReplyShape::Bulk,
            _ => false,
        })
    }
}

/// Whether a copy of these items does not fit, and they can leave in parts. They may share their bytes with the row cache.
fn lacks_room(items: &[Reply]) -> bool {
    HEADROOM.is_limited()
        && HEADROOM
            .check(2 * items.iter().map(Reply::weight).sum::<usize>())
            .is_err()
        && !items.iter().any(Reply::is_error)
}
