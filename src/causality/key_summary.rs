//! Key summaries: what this replica knows of a key's collections without looking at their rows. They ride with the head row
//! in memory and in the store, are made in the apply path, and are neither sent nor merged nor
//! digested: two replicas with the same rows may well differ in the bounds.
//!
//! They make HLEN and SCARD one lookup, and an absent element as cheap as an absent key. A key's digest is the XOR of
//! its rows' hashes, so the Merkle tree is updated from the head row alone. Checks that replicas are equal must leave
//! key summaries out.

use std::sync::Arc;

use bytes::{BufMut, Bytes};
use smallvec::SmallVec;

use super::clock::Clock;
use super::dot::Dot;
use crate::base::codec::{DecodeError, Decoded, Reader, put_bytes, put_varint};
use crate::base::id::ActorId;
use crate::base::kind::Kind;

/// What a replica knows of a key's collections.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KeySummary {
    /// Of each kind of which there are rows, ascending by kind.
    pub parts: SmallVec<[KindSummary; 1]>,
    /// Versions that a clearing of the key superseded may still be stored: those that this contains.
    pub hidden: Option<Clock>,
    /// This replica has ended collections in which others had counted, and keeps what it has seen of that.
    pub remembers: bool,
    /// Which clear of the region these facts were made under, as a number; 0 for none.
    pub under: u64,
}

/// What there is of one kind under a key. Rows hidden by a clear are not there; those hidden by a deadline are.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KindSummary {
    /// Of which kind.
    pub kind: Kind,
    /// Rows, whatever they say.
    pub rows: u64,
    /// Elements to be seen.
    pub count: u64,
    /// Side rows to be seen.
    pub side: u64,
    /// Rows in which a counter has share.
    pub shares: u64,
    /// Elements that end by themselves.
    pub ending: u64,
    /// None of those ends before this time, in milliseconds since the epoch.
    pub next_end: u64,
    /// No version was written after this time, in milliseconds since the epoch.
    pub latest: u64,
    /// The hashes of all rows, each combined with the others by exclusive or.
    pub digest: u128,
    /// No dot of a version is higher, for each actor.
    pub highest: SmallVec<[(ActorId, u64); 1]>,
    /// Of a list with elements: names between which all of them lie.
    pub bounds: Option<Arc<Bounds>>,
}

/// Inclusive bounds on the names of a list's elements. They may be loose. They let a pop find an
/// end without skipping over rows removed earlier.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Bounds {
    /// None is before it.
    pub first: Bytes,
    /// None is behind it.
    pub last: Bytes,
}

/// What is said before the parts.
const HIDDEN: u8 = 1;
const REMEMBERS: u8 = 2;

impl KeySummary {
    /// The summary of `kind`, if there is one.
    pub fn part(&self, kind: Kind) -> Option<&KindSummary> {
        self.parts.iter().find(|part| part.kind == kind)
    }

    /// The summary of `kind`, created if it is missing.
    pub fn part_mut(&mut self, kind: Kind) -> &mut KindSummary {
        let at = self
            .parts
            .iter()
            .position(|part| part.kind >= kind)
            .unwrap_or(self.parts.len());
        if self.parts.get(at).is_none_or(|part| part.kind != kind) {
            self.parts.insert(at, KindSummary::new(kind));
        }
        &mut self.parts[at]
    }

    /// True when there is nothing to remember.
    pub fn is_empty(&self) -> bool {
        self.parts.is_empty() && self.hidden.is_none() && !self.remembers
    }

    /// The digest of all rows of the key but the head.
    pub fn digest(&self) -> u128 {
        self.parts
            .iter()
            .fold(0, |digest, part| digest ^ part.digest)
    }

    /// Appends the summary.
    pub fn put(&self, out: &mut impl BufMut) {
        put_varint(out, self.under);
        let is = |yes: bool, bit: u8| if yes { bit } else { 0 };
        out.put_u8(is(self.hidden.is_some(), HIDDEN) | is(self.remembers, REMEMBERS));
        if let Some(hidden) = &self.hidden {
            hidden.put(out);
        }
        put_varint(out, self.parts.len() as u64);
        self.parts.iter().for_each(|part| part.put(out));
    }

    /// Reads what [`KeySummary::put`] wrote.
    pub fn read(reader: &mut Reader) -> Decoded<KeySummary> {
        let under = reader.varint()?;
        let is = reader.u8()?;
        let hidden = if is & HIDDEN == 0 {
            None
        } else {
            Some(Clock::read(reader)?)
        };
        let parts = (0..reader.count()?)
            .map(|_| KindSummary::read(reader))
            .collect::<Decoded<_>>()?;
        Ok(KeySummary {
            parts,
            hidden,
            remembers: is & REMEMBERS != 0,
            under,
        })
    }
}

impl KindSummary {
    /// An empty summary of `kind`.
    pub fn new(kind: Kind) -> KindSummary {
        KindSummary {
            kind,
            rows: 0,
            count: 0,
            side: 0,
            shares: 0,
            ending: 0,
            next_end: u64::MAX,
            latest: 0,
            digest: 0,
            highest: SmallVec::new(),
            bounds: None,
        }
    }

    /// Whether this kind is absent, and its remaining rows only remember removed counter shares.
    pub fn is_spent(&self) -> bool {
        !self.is_there() && self.rows == self.shares
    }

    /// Whether others than `actor` may have counted there, or a life of its own that was lost and had given dots up to `forgot`:
    /// what turns up of it later must not bring back what is removed now. The highest dot does not tell when the first share began.
    pub fn has_foreign_shares(&self, actor: Option<ActorId>, forgot: u64) -> bool {
        self.shares > 0
            && (forgot > 0 || self.highest.iter().any(|(other, _)| Some(*other) != actor))
    }

    /// Whether this kind makes the key exist, ignoring deadlines.
    pub fn is_there(&self) -> bool {
        self.count > 0 || self.side > 0
    }

    /// Records the dot and time of a written version.
    pub fn note(&mut self, dot: Dot, ms: u64) {
        self.latest = self.latest.max(ms);
        match self
            .highest
            .iter_mut()
            .find(|(actor, _)| *actor == dot.actor)
        {
            Some((_, highest)) => *highest = dot.counter.max(*highest),
            None => self.highest.push((dot.actor, dot.counter)),
        }
    }

    /// Widens a list's bounds to include an element.
    pub fn reach(&mut self, name: &[u8]) {
        let Some(bounds) = &mut self.bounds else {
            let name = Bytes::copy_from_slice(name);
            self.bounds = Some(Arc::new(Bounds {
                first: name.clone(),
                last: name,
            }));
            return;
        };
        if name >= &bounds.first[..] && name <= &bounds.last[..] {
            return;
        }
        let bounds = Arc::make_mut(bounds);
        if name < &bounds.first[..] {
            bounds.first = Bytes::copy_from_slice(name);
        } else if name > &bounds.last[..] {
            bounds.last = Bytes::copy_from_slice(name);
        }
    }

    /// Whether `clear` names all that may be there, given all that is known here.
    pub fn lies_within(&self, clear: &Clock, clock: &Clock) -> bool {
        self.highest
            .iter()
            .all(|(actor, highest)| clear.covers_until(clock, *actor, *highest))
    }

    fn put(&self, out: &mut impl BufMut) {
        out.put_u8(self.kind as u8);
        for number in [
            self.rows,
            self.count,
            self.side,
            self.shares,
            self.ending,
            self.latest,
        ] {
            put_varint(out, number);
        }
        if self.ending > 0 {
            put_varint(out, self.next_end);
        }
        out.put_u128(self.digest);
        put_varint(out, self.highest.len() as u64);
        for (actor, highest) in &self.highest {
            out.put_u64(actor.0);
            put_varint(out, *highest);
        }
        if self.kind == Kind::List {
            let Bounds { first, last } = self.bounds.as_deref().cloned().unwrap_or(Bounds::NONE);
            put_bytes(out, &first);
            put_bytes(out, &last);
        }
    }

    fn read(reader: &mut Reader) -> Decoded<KindSummary> {
        let kind = Kind::of_number(reader.u8()?).ok_or(DecodeError::Unknown("kind"))?;
        let mut part = KindSummary::new(kind);
        part.rows = reader.varint()?;
        part.count = reader.varint()?;
        part.side = reader.varint()?;
        part.shares = reader.varint()?;
        part.ending = reader.varint()?;
        part.latest = reader.varint()?;
        if part.ending > 0 {
            part.next_end = reader.varint()?;
        }
        part.digest = reader.u128()?;
        for _ in 0..reader.count()? {
            part.highest
                .push((ActorId(reader.u64()?), reader.varint()?));
        }
        if kind == Kind::List {
            let bounds = Bounds {
                first: reader.bytes()?,
                last: reader.bytes()?,
            };
            part.bounds = (bounds != Bounds::NONE).then(|| Arc::new(bounds));
        }
        Ok(part)
    }
}

impl Bounds {
    /// How it is written that there are none: no element has an empty name.
    const NONE: Bounds = Bounds {
        first: Bytes::new(),
        last: Bytes::new(),
    };
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn any_part() -> impl Strategy<Value = KindSummary> {
        let numbers = proptest::array::uniform6(0u64..1 << 40);
        let dots = proptest::collection::vec((0u64..9, 0u64..99), 0..3);
        (
            numbers,
            any::<u128>(),
            1u64..99,
            dots,
            proptest::collection::vec(1u8.., 0..4),
        )
            .prop_map(
                |([rows, count, side, shares, ending, latest], digest, end, dots, names)| {
                    let next_end = if ending > 0 { end } else { u64::MAX };
                    let kind = if names.is_empty() {
                        Kind::Hash
                    } else {
                        Kind::List
                    };
                    let mut part = KindSummary {
                        rows,
                        count,
                        side,
                        shares,
                        ending,
                        next_end,
                        latest,
                        digest,
                        ..KindSummary::new(kind)
                    };
                    dots.into_iter().for_each(|(actor, counter)| {
                        part.note(Dot::new(ActorId(actor), counter), 0)
                    });
                    names.into_iter().for_each(|name| part.reach(&[name]));
                    part
                },
            )
    }

    proptest! {
        #[test]
        fn key_summaries_survive_their_encoding(part in any_part(), hidden: bool, under: u64) {
            let hidden = hidden.then(|| [Dot::new(ActorId(1), 2)].into_iter().collect());
            let summary = KeySummary { parts: [part].into_iter().collect(), hidden, remembers: under % 2 == 1, under };
            let mut out = Vec::new();
            summary.put(&mut out);
            let mut reader = Reader::new(out.into());
            prop_assert_eq!(KeySummary::read(&mut reader), Ok(summary));
            prop_assert_eq!(reader.finish(), Ok(()));
        }

        #[test]
        fn any_bytes_decode_to_key_summaries_or_an_error(raw: Vec<u8>) {
            let _ = KeySummary::read(&mut Reader::new(raw.into()));
        }
    }

    #[test]
    fn parts_stand_in_the_order_of_their_kinds() {
        let mut summary = KeySummary::default();
        for kind in [Kind::Set, Kind::Stream, Kind::Hash, Kind::Set] {
            summary.part_mut(kind).rows += 1;
        }
        let kinds: Vec<_> = summary
            .parts
            .iter()
            .map(|part| (part.kind, part.rows))
            .collect();
        assert_eq!(kinds, [(Kind::Hash, 1), (Kind::Set, 2), (Kind::Stream, 1)]);
    }
}
