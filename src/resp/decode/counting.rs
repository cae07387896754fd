//! Large requests: counted as memory in flight while they come, and refused as soon as they do not fit.
//!
//! What is counted is what has come, so a length that was only announced takes nothing from others. The rest of a refused
//! request is skipped, and the connection goes on.

use std::sync::Arc;

use bytes::{Buf, Bytes, BytesMut};

use super::ProtocolError;
use crate::memory::{Budget, CHANGED_ROW_BYTES, COUNTED_FROM, HEADROOM, Share};

/// A request of which so much has come may take the last of the headroom: its share keeps such ones few.
const FAR_BYTES: usize = 4 << 20;
/// Bytes of a large argument that are read at once.
const READ_BYTES: usize = 256 << 10;

/// The memory of the request under way.
#[derive(Debug, Default)]
pub(super) struct Counting {
    pub budget: Arc<Budget>,
    /// What its small arguments cost, and the share that covers all but the last of that.
    cost: usize,
    share: Option<Share>,
    /// A large argument, as far as it has come.
    large: Option<(Vec<u8>, Share)>,
    /// Set once it was refused: the bytes that were taken of the argument under way.
    skipped: Option<usize>,
}

impl Counting {
    pub fn is_refused(&self) -> bool {
        self.skipped.is_some()
    }

    /// Bytes of a large argument that were taken off the buffer.
    pub fn held(&self) -> usize {
        self.large.as_ref().map_or(0, |(bytes, _)| bytes.len())
    }

    /// Counts a small argument that has come.
    #[inline]
    pub fn count(&mut self, length: usize) -> Result<(), ProtocolError> {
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

    /// Refuses a request of which so many bytes have come, if the process has no memory for more: many that are each
    /// too small to count add up.
    pub fn check_partial(&mut self, bytes: usize) -> Result<(), ProtocolError> {
        if HEADROOM.refuses_buffer(bytes) && (bytes < FAR_BYTES || HEADROOM.is_exhausted()) {
            return Err(self.refuse(self.held()));
        }
        Ok(())
    }

    /// Takes what has come of a large argument; answers it once it is all there, with its line end.
    pub fn take(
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

    /// Skips what has come of an argument of a refused request; says whether that was all of it.
    pub fn skip(&mut self, buffer: &mut BytesMut, length: usize) -> bool {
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

    /// The request has come. What it costs counts for as long as its name is held.
    pub fn finish(&mut self, name: Option<&mut Bytes>) {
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

/// The room for an argument of which `come` bytes are there: its length, a sixteenth of it, a sixteenth of that … Growing
/// then never copies more than a sixteenth, and a length that is a lie gets little.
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
    use crate::resp::{Decoder, Limits, encode_command};

    const MIB: usize = 1 << 20;

    /// The lengths of the arguments of each request, or none for a refusal, with how many bytes had come by then.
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
    fn an_argument_gets_room_in_few_steps_as_it_comes() {
        let room = [0, 1, 2, 17, 256, 257, 4_096].map(|come| room_for(come, 4_096));
        assert_eq!(room, [0, 1, 16, 256, 256, 4_096, 4_096]);
    }

    #[test]
    fn a_request_that_does_not_fit_is_refused_early_and_the_next_is_read() {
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
