//! The messages with which a coordinator sends a batch of changes to a peer, and the peer acknowledges it.

use bytes::{BufMut, Bytes, BytesMut};

use super::codec::{Codec, codec, messages};
use super::services::APPLY;
use super::{Request, Response};
use redynamo_base::codec::{DecodeError, Decoded, Reader};
use redynamo_base::id::Term;
use redynamo_cluster::FEATURES;

/// A sequence of encoded [`DeltaRequest::Apply`](super::DeltaRequest::Apply) requests, each prefixed with its length and indexed
/// from 0.
#[derive(Debug, Clone)]
pub struct ChangeBatch(pub(super) Bytes);

/// A [`ChangeBatch`] that is being filled.
#[derive(Debug, Default)]
pub struct BatchWriter {
    encoded: BytesMut,
    count: u32,
}

/// The response to a batch: the first `count` changes are stored, except as listed in `exceptions`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Acknowledgement {
    /// The number of changes that the receiver decoded from the batch.
    pub count: u32,
    /// The changes whose result is not a plain acknowledgement, sorted by their index in the batch.
    pub exceptions: Vec<(u32, AckException)>,
}

messages! {
    /// The result of a batched change, if it is not a plain acknowledgement.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub enum AckException: "exception" {
        /// The change is stored, but the receiver knows this later term.
        1 => Deposed(term: Term),
        /// The change is stored, but the row has live versions that the writer did not see.
        2 => Conflict,
        /// The change is stored, but must not count towards a quorum.
        3 => NonVoting,
        /// The change was not applied.
        4 => Refused,
        /// The change did not complete with its batch. The sender asks for its result by sending
        /// [`DeltaRequest::Delayed`](super::DeltaRequest::Delayed) with this id.
        5 => Delayed(number: u64),
    }
}

impl BatchWriter {
    /// Appends a change, and returns its index in the batch.
    pub fn push(&mut self, change: &Request) -> u32 {
        let out = &mut self.encoded;
        if out.is_empty() {
            out.reserve(4096);
        }
        let start = out.len();
        out.put_u32(0);
        change.put(FEATURES, out);
        let len = (out.len() - start - 4) as u32;
        out[start..start + 4].copy_from_slice(&len.to_be_bytes());
        self.count += 1;
        self.count - 1
    }

    /// Returns the encoded size of the batch.
    pub fn bytes(&self) -> usize {
        self.encoded.len()
    }

    pub fn finish(self) -> ChangeBatch {
        ChangeBatch(self.encoded.freeze())
    }
}

impl ChangeBatch {
    /// Decodes the changes in order, and stops at the first invalid one.
    pub fn changes(&self) -> impl Iterator<Item = Request> + use<> {
        let mut rest = self.0.clone();
        std::iter::from_fn(move || {
            let len = u32::from_be_bytes(*rest.first_chunk()?) as usize;
            let end = len.checked_add(4).filter(|end| *end <= rest.len())?;
            let change = rest.split_to(end).split_off(4);
            (change.first() == Some(&APPLY)).then(|| Request::read(change).ok())?
        })
        .fuse()
    }
}

impl Acknowledgement {
    /// Returns the result of the batched change at this index, or `None` if it was stored normally.
    pub fn exception_at(&self, number: u32) -> Option<AckException> {
        if number >= self.count {
            return Some(AckException::Refused);
        }
        let found = self.exceptions.binary_search_by_key(&number, |it| it.0);
        Some(self.exceptions.get(found.ok()?)?.1)
    }
}

codec! { ChangeBatch, |it, out| it.0.put(out), |reader| ChangeBatch(reader.bytes()?) }

impl Codec for Acknowledgement {
    fn put(&self, out: &mut BytesMut) {
        self.count.put(out);
        self.exceptions.put(out);
    }

    fn read(reader: &mut Reader) -> Decoded<Acknowledgement> {
        let (count, exceptions): (u32, Vec<(u32, AckException)>) = Codec::read(reader)?;
        // `exceptions` is binary-searched. If it were unsorted, a failed change could be missed and count as stored.
        if !exceptions.is_sorted_by(|a, b| a.0 < b.0) {
            return Err(DecodeError::Invalid("order of exceptions"));
        }
        Ok(Acknowledgement { count, exceptions })
    }
}

impl AckException {
    /// Converts a replica's response to one delta into an entry of the batch's acknowledgement. Returns `None` for plain success,
    /// which the acknowledgement does not list.
    pub fn from_response(response: &Response) -> Option<AckException> {
        match response {
            Response::Done => None,
            Response::Deposed(term) => Some(AckException::Deposed(*term)),
            Response::Conflict => Some(AckException::Conflict),
            Response::NonVoting => Some(AckException::NonVoting),
            _ => Some(AckException::Refused),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::DeltaRequest;
    use redynamo_base::id::{Db, NodeId, Partition, Region};
    use redynamo_model::Delta;

    fn batch(count: u16) -> ChangeBatch {
        let mut writer = BatchWriter::default();
        for at in 0..count {
            let (db, partition) = (Db(0), Partition(at));
            let change = Request::Delta(DeltaRequest::Apply {
                delta: Delta::new(Region { db, partition }),
                term: None,
                conditional: false,
            });
            assert_eq!(writer.push(&change), u32::from(at));
        }
        writer.finish()
    }

    fn partitions(batch: &ChangeBatch) -> Vec<u16> {
        let regions = batch.changes().filter_map(|change| change.region());
        regions.map(|region| region.partition.0).collect()
    }

    #[test]
    fn truncated_batch_yields_its_complete_changes_in_order() {
        let whole = batch(3);
        let each = whole.0.len() / 3;
        for len in 0..=whole.0.len() {
            let cut = ChangeBatch(whole.0.slice(..len));
            assert_eq!(partitions(&cut), [0, 1, 2][..len / each]);
        }
    }

    #[test]
    fn batch_nested_in_a_batch_is_not_decoded() {
        let mut writer = BatchWriter::default();
        writer.push(&Request::Delta(DeltaRequest::Changes(batch(1))));
        assert_eq!(writer.finish().changes().count(), 0);
    }

    #[test]
    fn batch_acknowledgement_reports_the_result_of_each_change() {
        let term = Term::NONE.next(NodeId(7));
        let named = [
            AckException::Deposed(term),
            AckException::Conflict,
            AckException::NonVoting,
            AckException::Refused,
            AckException::Delayed(9),
        ];
        let mut sent = Acknowledgement {
            count: 7,
            exceptions: (1..).zip(named).collect(),
        };
        let read = |sent: &Acknowledgement| {
            let mut wire = BytesMut::new();
            sent.put(&mut wire);
            Acknowledgement::read(&mut Reader::new(wire.freeze()))
        };
        let decoded = read(&sent).unwrap();
        assert_eq!(decoded, sent);
        let stored = (0..9).filter(|number| decoded.exception_at(*number).is_none());
        assert_eq!(stored.collect::<Vec<_>>(), [0, 6]);
        sent.exceptions.reverse();
        assert!(read(&sent).is_err());
    }

    proptest! {
        #[test]
        fn a_damaged_batch_is_read_without_a_panic(damage: Vec<(usize, u8)>) {
            let mut wire = batch(4).0.to_vec();
            let len = wire.len();
            damage.iter().take(3).for_each(|(at, byte)| wire[at % len] = *byte);
            prop_assert!(ChangeBatch(wire.into()).changes().count() <= 4);
        }
    }
}
