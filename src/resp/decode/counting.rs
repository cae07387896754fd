//! Charges large requests to the memory budget as they arrive, and rejects them as soon as they do not fit.
//!
//! Only received bytes are charged, so a declared length takes no memory from other clients. The rest of a rejected request is
//! skipped, and the connection stays open.

use std::sync::Arc;

use bytes::{Buf, Bytes, BytesMut};

use super::ProtocolError;
use redynamo_base::memory::{Budget, CHANGED_ROW_BYTES, COUNTED_FROM, HEADROOM, Share};

/// A partly received request of at least this size is rejected only when memory is exhausted, not when it is merely low.
/// `max-in-flight` already limits the number of such requests.
const FAR_BYTES: usize = 4 << 20;
/// Bytes of a large argument that are read at once.
const READ_BYTES: usize = 256 << 10;

/// Memory accounting for the request being received.
#[derive(Debug, Default)]
pub(super) struct Counting {
    pub(crate) budget: Arc<Budget>,
    /// The memory used by the request's small arguments, which is reserved from the budget in batches.
    cost: usize,
    share: Option<Share>,
    /// A partly received large argument, with its budget reservation.
    large: Option<(Vec<u8>, Share)>,
    /// While a rejected request is being discarded: how many bytes of its current argument were skipped. `None` if the request is
    /// not rejected.
    skipped: Option<usize>,
}

impl Counting {
    #[inline]
    pub(crate) fn is_refused(&self) -> bool {
        self.skipped.is_some()
    }

    /// Returns the number of bytes received of the current large argument.
    #[inline]
    pub(crate) fn held(&self) -> usize {
        self.large.as_ref().map_or(0, |(bytes, _)| bytes.len())
    }

    /// Adds a small argument of `length` bytes to the request's memory cost. Fails if the request no longer fits the memory
    /// budget.
    #[inline]
    pub(crate) fn count(&mut self, length: usize) -> Result<(), ProtocolError> {
        self.cost = self.cost.saturating_add(length + CHANGED_ROW_BYTES);
        let uncounted = self.cost - self.share.as_ref().map_or(0, Share::bytes);
        if uncounted < COUNTED_FROM {
            return Ok(());
        }
        let share = self.share.get_or_insert_with(|| self.budget.force(0));
        if share.grow(uncounted) {
            Ok(())
        } else {
            Err(self.refuse(0))
        }
    }

    /// Rejects an incomplete request of `bytes` so far if the process is short of memory. Requests that are too small to count
    /// against `max-in-flight` can still add up.
    pub(crate) fn check_partial(&mut self, bytes: usize) -> Result<(), ProtocolError> {
        if HEADROOM.refuses_buffer(bytes) && (bytes < FAR_BYTES || HEADROOM.is_exhausted()) {
            return Err(self.refuse(self.held()));
        }
        Ok(())
    }

    /// Consumes the available bytes of a large argument. Returns the argument once it and its line end are complete.
    pub(crate) fn take(
        &mut self,
        buffer: &mut BytesMut,
        length: usize,
    ) -> Result<Option<Bytes>, ProtocolError> {
        let (mut bytes, mut share) = match self.large.take() {
            Some(large) => large,
            None if self.budget.has_capacity(length) && HEADROOM.fits(length) => {
                (Vec::new(), self.budget.force(0))
            }
            None => return Err(self.refuse(0)),
        };
        let come = buffer.len().min(length - bytes.len());
        let room = room_for(bytes.len() + come, length) - bytes.len();
        if !share.grow(come) || bytes.try_reserve_exact(room).is_err() {
            return Err(self.refuse(bytes.len()));
        }
        bytes.extend_from_slice(&buffer[..come]);
        buffer.advance(come);
        if bytes.len() < length || buffer.len() < 2 {
            buffer.reserve(READ_BYTES.min(bytes.len()));
            self.large = Some((bytes, share));
            return Ok(None);
        }
        buffer.advance(2);
        Ok(Some(share.attach(bytes)))
    }

    /// Discards the available bytes of an argument of a rejected request. Returns whether the argument is complete.
    pub(crate) fn skip(&mut self, buffer: &mut BytesMut, length: usize) -> bool {
        let skipped = self.skipped.get_or_insert(0);
        let come = buffer.len().min(length + 2 - *skipped);
        buffer.advance(come);
        *skipped += come;
        let is_all = *skipped == length + 2;
        if is_all {
            *skipped = 0;
        } else if !HEADROOM.is_tight() {
            buffer.reserve(READ_BYTES.min(*skipped));
        }
        is_all
    }

    /// Ends the memory accounting of a fully decoded request. The memory reserved for it stays charged to the budget until its
    /// first argument, `name`, is dropped.
    pub(crate) fn finish(&mut self, name: Option<&mut Bytes>) {
        (self.cost, self.skipped) = (0, None);
        if let Some((share, name)) = self.share.take().zip(name) {
            *name = share.attach(name.clone());
        }
    }

    fn refuse(&mut self, taken: usize) -> ProtocolError {
        (self.share, self.large, self.skipped) = (None, None, Some(taken));
        ProtocolError::NoMemory
    }
}

/// Returns the buffer capacity for an argument of the declared `length`, of which `come` bytes have arrived: the smallest of
/// `length`, `length / 16`, `length / 256` and so on that holds them. Growing the buffer thus copies at most a sixteenth of the
/// argument, and a client cannot cause a large allocation just by declaring a length.
fn room_for(come: usize, length: usize) -> usize {
    let steps = std::iter::successors(Some(length), |room| (*room > 0).then_some(room / 16));
    steps
        .take_while(|room| *room >= come)
        .last()
        .unwrap_or(length)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Decoder, Limits, encode_command};

    const MIB: usize = 1 << 20;

    /// Decodes `commands`. For each, returns its argument lengths (`None` if rejected) and the number of bytes received by then.
    fn decoded(
        commands: &[&[&[u8]]],
        limit: usize,
        cut: usize,
    ) -> Vec<(Option<Vec<usize>>, usize)> {
        let budget = Arc::new(Budget::default());
        budget.set_limit(limit);
        let mut decoder = Decoder::new(Limits::default());
        decoder.set_budget(budget.clone());
        let (mut wire, mut buffer) = (BytesMut::new(), BytesMut::new());
        commands
            .iter()
            .for_each(|words| encode_command(words, &mut wire));
        let (mut seen, mut come) = (Vec::new(), 0);
        for piece in wire.chunks(cut) {
            buffer.extend_from_slice(piece);
            come += piece.len();
            while let Some(next) = decoder.decode(&mut buffer).transpose() {
                assert!(
                    next.as_ref()
                        .err()
                        .is_none_or(|it| *it == ProtocolError::NoMemory)
                );
                seen.push((
                    next.ok().map(|args| args.iter().map(Bytes::len).collect()),
                    come,
                ));
            }
        }
        assert_eq!(budget.used(), 0);
        seen
    }

    #[test]
    fn the_argument_vector_grows_sixteenfold_as_the_arguments_of_a_request_arrive() {
        let room = [0, 1, 2, 17, 256, 257, 4_096].map(|come| room_for(come, 4_096));
        assert_eq!(room, [0, 1, 16, 256, 256, 4_096, 4_096]);
    }

    #[test]
    fn a_request_over_the_memory_budget_is_rejected_early_and_the_next_is_decoded() {
        let (fits, half, many) = (
            vec![1; 3 * MIB],
            vec![2; 2 * MIB + 1],
            vec![&b"x"[..]; 10_000],
        );
        let commands: [&[&[u8]]; 5] = [
            &[b"SET", &fits],
            &[b"MSET", &half, &half, b"more"],
            &many,
            &[b"SET", &half],
            &[b"PING"],
        ];
        for cut in [1_000, 65_537] {
            let seen = decoded(&commands, 4 * MIB, cut);
            let lengths: Vec<_> = seen.iter().map(|(lengths, _)| lengths.clone()).collect();
            let (first, fourth) = (vec![3, fits.len()], vec![3, half.len()]);
            assert_eq!(
                lengths,
                [Some(first), None, None, Some(fourth), Some(vec![4])]
            );
            assert!(seen[1].1 < fits.len() + half.len() + 2 * cut);
        }
    }
}
