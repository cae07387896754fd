//! The output queue of a peer connection. Frames are written in bounded batches. Pings and their responses skip the queue, so
//! that a busy node is not considered dead.

use std::collections::VecDeque;

use bytes::BytesMut;

use redynamo_base::tally::Tallied;
use redynamo_peer::frame::put_frame;

/// The size at which a batch of outgoing frames is full.
const BATCH_BYTES: usize = 128 << 10;

/// Room for most frames, so that a buffer does not grow field by field.
const RESERVED_BYTES: usize = 1 << 10;

/// Encoded frames, oldest first.
#[derive(Default)]
pub(super) struct Outbox {
    urgent: BytesMut,
    /// Full batches, each with the highest id of its frames.
    closed: VecDeque<(BytesMut, u64)>,
    closed_bytes: usize,
    open: (BytesMut, u64),
}

impl Outbox {
    /// Adds the frame whose body `write` appends.
    pub(crate) fn push(&mut self, id: u64, is_urgent: bool, write: impl FnOnce(&mut BytesMut)) {
        Tallied::Messages.add(1);
        if is_urgent && !self.closed.is_empty() {
            return put_frame(&mut self.urgent, id, write);
        }
        self.open.0.reserve(RESERVED_BYTES);
        put_frame(&mut self.open.0, id, write);
        self.open.1 = self.open.1.max(id);
        if self.open.0.len() >= BATCH_BYTES {
            self.closed_bytes += self.open.0.len();
            self.closed.push_back(std::mem::take(&mut self.open));
        }
    }

    /// Removes the next batch to write, with the highest id of its frames (0 for urgent frames).
    pub(crate) fn take(&mut self) -> (BytesMut, u64) {
        if !self.urgent.is_empty() {
            return (std::mem::take(&mut self.urgent), 0);
        }
        let closed = self.closed.pop_front();
        closed
            .inspect(|(batch, _)| self.closed_bytes -= batch.len())
            .unwrap_or_else(|| std::mem::take(&mut self.open))
    }

    pub(crate) fn len(&self) -> usize {
        self.urgent.len() + self.closed_bytes + self.open.0.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

#[cfg(test)]
mod tests {
    use bytes::BufMut;

    use super::*;
    use redynamo_peer::frame::take_frame;

    #[test]
    fn urgent_frame_is_sent_first_only_if_the_queued_frames_exceed_one_batch() {
        let order = |size: usize| {
            let (mut outbox, mut wire) = (Outbox::default(), BytesMut::new());
            (1..=4).for_each(|id| outbox.push(id, id == 3, |out| out.put_bytes(0, size)));
            while !outbox.is_empty() {
                wire.unsplit(outbox.take().0);
            }
            let frames = std::iter::from_fn(|| take_frame(&mut wire).unwrap());
            frames.map(|frame| frame.id).collect::<Vec<_>>()
        };
        assert_eq!(order(100), [1, 2, 3, 4]);
        assert_eq!(order(BATCH_BYTES), [3, 1, 2, 4]);
    }
}
