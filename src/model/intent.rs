//! Intents and fences: the records that owners store to commit a step atomically. See rule 17 (intents) and rule 18 (fences).
//!
//! Intents and fences use the same encoding on disk and on the wire.

use bytes::{BufMut, Bytes, BytesMut};

use super::text::load_without_memory_budget;
use super::{Delta, Fault, RowKey};
use redynamo_base::codec::{DecodeError, Reader, put_bytes};
use redynamo_base::id::{Db, Partition, Region, Term};
use redynamo_base::wire::wire;
use redynamo_causality::cell::value_data_by_dot;
use redynamo_causality::text::{LargeString, Loan};
use redynamo_causality::{Clock, Dot, StringData};
use redynamo_ring::Token;
use redynamo_ring::partition::Partitions;

/// Identifies a key's lock by database and key hash. Keys with equal hashes share a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyId(pub Db, pub Token);

wire!(KeyId, |it, out| (it.0, it.1.raw()).encode(out), |reader| {
    KeyId(
        Db::decode(reader)?,
        Token::from_raw(u64::decode(reader)?).ok_or(DecodeError::Invalid("token"))?,
    )
});

impl KeyId {
    /// Returns the lock id of the key that `row` belongs to.
    #[inline]
    pub fn of_row(row: &[u8]) -> Option<KeyId> {
        Some(KeyId(Db(*row.first()?), RowKey::token_of(row)?))
    }

    #[inline]
    pub fn region(self, partitions: Partitions) -> Region {
        Region {
            db: self.0,
            partition: partitions.of_token(self.1),
        }
    }
}

/// The part of an atomic step that falls in one region. The step commits if and only if every part is chosen, that is, stored by
/// a majority of its owners.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct IntentPart {
    pub region: Region,
    /// The term in which the coordinator proposes this part.
    pub term: Term,
    /// The last dot of this part's delta. It is added to a clock only if the step has committed.
    pub dot: Dot,
}

impl IntentPart {
    /// Returns whether this part needs a majority of its region's owners to commit. A part written to a sloppy quorum does not,
    /// and has no term: see rule 20 (sloppy parts).
    #[inline]
    pub fn needs_majority(&self) -> bool {
        self.term != Term::NONE
    }
}

/// A prepared write: the parts of an atomic step that have the same owners, with their deltas.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Intent {
    /// The first part, which identifies the intent.
    pub id: IntentPart,
    /// The intent's parts after the first.
    pub further: Vec<IntentPart>,
    /// If the step has several intents, the parts that the others contain. The step's outcome depends on those parts too.
    pub elsewhere: Vec<IntentPart>,
    /// The replies to forwarded commands, each stored as an attempt id followed by the encoded reply. The step's
    /// [messages](put_pubsub_messages) may precede them.
    pub replies: Bytes,
    /// The deltas' large values, followed by the encoded deltas, which refer to those values by index. Without large values,
    /// the parts may be edit lists instead (`replica/intent_payload.rs`).
    pub pieces: Vec<StringData>,
}

impl Intent {
    /// Returns the parts stored in this intent.
    #[inline]
    pub fn parts(&self) -> impl Iterator<Item = &IntentPart> {
        std::iter::once(&self.id).chain(&self.further)
    }

    /// Returns the partition and term of each part in this intent that has a term.
    #[inline]
    pub fn terms(&self) -> impl Iterator<Item = (Partition, Term)> {
        self.parts()
            .filter(|part| part.needs_majority())
            .map(|part| (part.region.partition, part.term))
    }

    /// Returns the parts of this intent's step that a majority must store for the step to commit, including parts in the step's
    /// other intents.
    pub fn parts_needing_majority(&self) -> Vec<IntentPart> {
        self.parts()
            .chain(&self.elsewhere)
            .copied()
            .filter(IntentPart::needs_majority)
            .collect()
    }

    /// Returns whether other nodes store or apply other parts of the step, so that losing this intent alone would split it. See
    /// rule 23 (power cuts).
    pub fn needs_fsync(&self) -> bool {
        !self.elsewhere.is_empty() || !self.id.needs_majority()
    }

    #[inline]
    pub fn has_pubsub_messages(&self) -> bool {
        self.replies.starts_with(&MESSAGES_MARKER.to_be_bytes())
    }

    /// Splits [`Intent::replies`] into the step's messages and the replies proper.
    pub fn pubsub_messages_and_replies(&self) -> (Option<Bytes>, Bytes) {
        let mut reader = Reader::new(self.replies.clone());
        match (reader.u64(), reader.bytes()) {
            (Ok(MESSAGES_MARKER), Ok(messages)) => (Some(messages), reader.rest()),
            _ => (None, self.replies.clone()),
        }
    }

    /// Returns whether any of the intent's data is in a local or remote blob.
    #[inline]
    pub fn is_large(&self) -> bool {
        self.pieces.iter().any(|piece| piece.as_large().is_some())
    }

    /// Encodes `deltas` for an intent: first their large values, then the deltas, which refer to those values by index.
    pub fn encode_deltas(deltas: &[Delta]) -> Result<Vec<StringData>, Fault> {
        let mut pieces = Vec::new();
        let mut body = BytesMut::with_capacity(deltas.iter().map(Delta::approx_bytes).sum());
        for delta in deltas {
            if delta.large_values().next().is_none() {
                delta.put(&mut body);
                continue;
            }
            let mut delta = delta.clone();
            replace_value_data(&mut delta, |_, piece| {
                Ok(piece.as_large().map(|_| {
                    pieces.push(piece.clone());
                    value_placeholder(pieces.len() as u64 - 1, piece.len())
                }))
            })?;
            delta.put(&mut body);
        }
        pieces.push(body.freeze().into());
        Ok(pieces)
    }

    /// Decodes the output of [`Intent::encode_deltas`], and fails for a payload with edit lists. May block on disk for a large intent.
    pub fn decode_plain_deltas(&self) -> Result<Vec<Delta>, Fault> {
        let invalid =
            || Fault::Store("a stored transaction record (intent) cannot be decoded".into());
        let (body, values) = self.pieces.split_last().ok_or_else(invalid)?;
        let mut reader = Reader::new(load_without_memory_budget(body)?);
        let lent = |loan: &Loan| values.get(loan.number as usize).ok_or_else(invalid);
        let value = |_: &Bytes, piece: &StringData| match piece.as_large() {
            Some(LargeString::Lent(loan)) => Ok(Some(lent(loan)?.clone())),
            _ => Ok(None),
        };
        let read = |part: &IntentPart| {
            let delta = Delta::read(&mut reader)
                .ok()
                .filter(|it| it.region == part.region);
            let mut delta = delta.ok_or_else(invalid)?;
            replace_value_data(&mut delta, value).map(|()| delta)
        };
        self.parts().map(read).collect()
    }
}

/// Stands in the place of an attempt's id before a step's messages.
const MESSAGES_MARKER: u64 = u64::MAX;

/// Begins [`Intent::replies`] with the encoded messages that the step publishes.
pub fn put_pubsub_messages(replies: &mut BytesMut, messages: &[u8]) {
    replies.put_u64(MESSAGES_MARKER);
    put_bytes(replies, messages);
}

/// Returns the reply that an intent stores for one attempt of a forwarded write.
pub fn reply_for_attempt(replies: &Bytes, attempt_id: u64) -> Option<Bytes> {
    replies_by_attempt(replies).find_map(|(number, reply)| (number == attempt_id).then_some(reply))
}

/// Returns the replies that an intent stores, each with the number of its attempt.
pub fn replies_by_attempt(replies: &Bytes) -> impl Iterator<Item = (u64, Bytes)> + use<> {
    let mut reader = Reader::new(replies.clone());
    std::iter::from_fn(move || Some((reader.u64().ok()?, reader.bytes().ok()?)))
}

/// Creates a placeholder for a large value of `len` bytes that is kept outside the delta under the id `loan_id`.
pub fn value_placeholder(loan_id: u64, len: usize) -> StringData {
    LargeString::Lent(Loan {
        number: loan_id,
        len,
    })
    .into()
}

/// Changes how a delta's new values are represented. Calls `replacement_for` with the row key and each value (for a patch, each
/// written range), and replaces that data if `replacement_for` returns `Some`.
pub fn replace_value_data(
    delta: &mut Delta,
    mut replacement_for: impl FnMut(&Bytes, &StringData) -> Result<Option<StringData>, Fault>,
) -> Result<(), Fault> {
    for (row, change) in &mut delta.rows {
        for (_, text) in value_data_by_dot(&mut change.new) {
            text.replace_data_pieces(&mut |piece| replacement_for(row, piece))?;
        }
    }
    Ok(())
}

/// A new coordinator's decision to keep or reject each write proposed in a region in earlier terms.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fence {
    pub term: Term,
    /// The dots of the writes proposed in earlier terms that the new coordinator accepts. All other such writes are rejected.
    pub kept: Clock,
}

impl Fence {
    /// Returns whether this fence rejects `part`: it was proposed in an earlier term, and is not among the parts that the new
    /// coordinator accepted.
    pub fn rejects(&self, part: &IntentPart) -> bool {
        part.term < self.term && !self.kept.contains(part.dot)
    }
}

/// The state that a draft needs to issue dots on behalf of a region's coordinator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DotSource {
    /// The last dot already issued. The draft continues after it.
    pub last: Dot,
    /// The draft must not add to counter shares that the coordinator started up to this dot counter, because peers may hold later
    /// totals that the coordinator has lost.
    pub forgot: u64,
    pub clock: Clock,
}

wire!(struct IntentPart { region, term, dot });
wire!(struct Intent { id, further, elsewhere, replies, pieces });
wire!(struct Fence { term, kept });
wire!(struct DotSource { last, forgot, clock });
