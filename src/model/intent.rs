//! Intents and fences: what owners store of a step before it is committed. See rule 17 (intents) and rule 18 (fences).
//!
//! Both have one encoding for the disk and for peers.

use bytes::{Bytes, BytesMut};

use super::draft::RegionChanges;
use super::text::load_open;
use super::{Changed, Delta, Fault, RowKey};
use crate::base::codec::{DecodeError, Reader};
use crate::base::id::{ActorId, Db, Partition, Region, Term};
use crate::base::wire::wire;
use crate::causality::cell::texts_of;
use crate::causality::text::{LargeText, Loan};
use crate::causality::{Clock, Dot, Text};
use crate::ring::Token;
use crate::ring::partition::Partitions;

/// The name of a key's lock. Keys with equal tokens share one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyId(pub Db, pub Token);

impl KeyId {
    /// Of the key that a row belongs to.
    pub fn of_row(row: &[u8]) -> Option<KeyId> {
        Some(KeyId(Db(*row.first()?), RowKey::token_of(row)?))
    }

    /// The region of the key.
    pub fn region(self, partitions: Partitions) -> Region {
        Region {
            db: self.0,
            partition: partitions.of_token(self.1),
        }
    }
}

/// A step's share of one region. The step commits if and only if each of its parts is chosen.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Part {
    /// The region.
    pub region: Region,
    /// The term under which its coordinator proposes it.
    pub term: Term,
    /// The last dot of its delta. It enters a clock only if the step has committed.
    pub dot: Dot,
}

impl Part {
    /// Whether a majority of owners decides on it. Otherwise it has no term: see rule 20 (sloppy parts).
    pub fn is_fenced(&self) -> bool {
        self.term != Term::NONE
    }
}

/// The parts of a step that have the same owners, with their deltas.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Intent {
    /// The first part, which identifies the intent.
    pub id: Part,
    /// Its other parts.
    pub further: Vec<Part>,
    /// The parts in the step's other intents.
    pub elsewhere: Vec<Part>,
    /// The replies to forwarded commands: for each the number of its attempt, then the encoded reply.
    pub replies: Bytes,
    /// The large values of the deltas, and last the encoded deltas, in which a loan stands for the piece of its number.
    pub pieces: Vec<Text>,
}

impl Intent {
    /// Its own parts.
    pub fn parts(&self) -> impl Iterator<Item = &Part> {
        std::iter::once(&self.id).chain(&self.further)
    }

    /// The terms of its own parts.
    pub fn terms(&self) -> impl Iterator<Item = (Partition, Term)> {
        self.parts()
            .filter(|part| part.is_fenced())
            .map(|part| (part.region.partition, part.term))
    }

    /// All parts that decide on its step.
    pub fn step(&self) -> Vec<Part> {
        self.parts()
            .chain(&self.elsewhere)
            .copied()
            .filter(Part::is_fenced)
            .collect()
    }

    /// Whether a piece is in a blob, here or at a peer.
    pub fn is_large(&self) -> bool {
        self.pieces.iter().any(|piece| piece.large().is_some())
    }

    /// The pieces for these deltas.
    pub fn pieces_of(deltas: &[Delta]) -> Result<Vec<Text>, Fault> {
        let mut pieces = Vec::new();
        let mut body = BytesMut::with_capacity(deltas.iter().map(Delta::weight).sum());
        for delta in deltas {
            if delta.large_texts().next().is_none() {
                delta.put(&mut body);
                continue;
            }
            let mut delta = delta.clone();
            replace_pieces(&mut delta, |_, piece| {
                Ok(piece.large().map(|_| {
                    pieces.push(piece.clone());
                    reference(pieces.len() as u64 - 1, piece.len())
                }))
            })?;
            delta.put(&mut body);
        }
        pieces.push(body.freeze().into());
        Ok(pieces)
    }

    /// The delta of each part. Blocks if it is large.
    pub fn deltas(&self) -> Result<Vec<Delta>, Fault> {
        let invalid = || Fault::Store("an intent cannot be decoded".into());
        let (body, values) = self.pieces.split_last().ok_or_else(invalid)?;
        let mut reader = Reader::new(load_open(body)?);
        let value = |_: &Bytes, piece: &Text| match piece.large() {
            Some(LargeText::Lent(loan)) => values
                .get(loan.number as usize)
                .cloned()
                .map(Some)
                .ok_or_else(invalid),
            _ => Ok(None),
        };
        let read = |part: &Part| {
            let delta = Delta::read(&mut reader)
                .ok()
                .filter(|it| it.region == part.region);
            let mut delta = delta.ok_or_else(invalid)?;
            replace_pieces(&mut delta, value).map(|()| delta)
        };
        self.parts().map(read).collect()
    }
}

/// Finds the reply to an attempt in [`Intent::replies`].
pub fn reply_to(replies: &Bytes, attempt: u64) -> Option<Bytes> {
    let mut reader = Reader::new(replies.clone());
    std::iter::from_fn(|| Some((reader.u64().ok()?, reader.bytes().ok()?)))
        .find_map(|(number, reply)| (number == attempt).then_some(reply))
}

/// A text that stands for `len` bytes which are found by `number`.
pub fn reference(number: u64, len: usize) -> Text {
    LargeText::Lent(Loan { number, len }).into()
}

/// Gives the pieces of a delta's new values another form. `other` also gets the row of each.
pub fn replace_pieces(
    delta: &mut Delta,
    mut other: impl FnMut(&Bytes, &Text) -> Result<Option<Text>, Fault>,
) -> Result<(), Fault> {
    for (row, change) in &mut delta.rows {
        for (_, text) in texts_of(&mut change.new) {
            text.replace_pieces(&mut |piece| other(row, piece))?;
        }
    }
    Ok(())
}

/// Gives the changes of a region one more dot if there are none, or if a row only loses versions. So every part has a dot, and
/// a clock shows `WAIT` whether its replica has a removal.
pub fn mark(actor: ActorId, (changed, counter): &mut RegionChanges) {
    *counter += u64::from(changed.is_empty());
    if let Some(row) = changed.iter_mut().find(|row| row.made.is_empty()) {
        *counter += 1;
        row.made.push(Dot::new(actor, *counter));
        row.superseded.push(Dot::new(actor, *counter));
    }
}

/// The delta of [marked](mark) changes whose dots begin at `first`.
pub fn delta_of(region: Region, first: Dot, changed: &[Changed]) -> Delta {
    let is_own = |dot: &Dot| dot.actor == first.actor && dot.counter >= first.counter;
    let has_unused =
        changed.is_empty() || changed.iter().any(|it| it.superseded.iter().any(is_own));
    Delta {
        rows: changed
            .iter()
            .map(|it| (it.row.clone(), it.change()))
            .collect(),
        first: has_unused.then_some(first),
        ..Delta::new(region)
    }
}

/// A coordinator's decision on all parts that were proposed in a region before its term.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fence {
    /// Its term.
    pub term: Term,
    /// Has the dots of the parts that are chosen.
    pub kept: Clock,
}

impl Fence {
    /// Whether it rules out that a part is chosen.
    pub fn rejects(&self, part: &Part) -> bool {
        part.term < self.term && !self.kept.contains(part.dot)
    }
}

/// What a draft needs to issue dots for a region's coordinator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DotSource {
    /// The dot before the first that it may issue.
    pub last: Dot,
    /// See [`DraftContext::forgot`](super::DraftContext::forgot).
    pub forgot: u64,
    /// The region's clock.
    pub clock: Clock,
}

wire!(struct Dot { actor, counter });
wire!(Clock, |it, out| it.put(out), |reader| Clock::read(reader)?);
wire!(struct Part { region, term, dot });
wire!(struct Intent { id, further, elsewhere, replies, pieces });
wire!(struct Fence { term, kept });
wire!(struct DotSource { last, forgot, clock });
wire!(Text, |it, out| it.put(out), |reader| {
    let piece = Text::decode(reader)?;
    let is_piece = matches!(piece.large(), None | Some(LargeText::Lent(_)));
    is_piece
        .then_some(piece)
        .ok_or(DecodeError::Invalid("piece"))?
});
