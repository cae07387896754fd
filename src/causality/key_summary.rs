//! Key summaries hold the counts and digests of a key's collections, so that the rows need not be read. A summary is stored with
//! the head row and updated when changes are applied. It is never merged or hashed: replicas with equal rows may have different
//! bounds. Any of those hold for all of them, so a replica takes the summary that comes with a coordinator's edit lists.
//!
//! Summaries make HLEN and SCARD one lookup, and an absent element as cheap as an absent key. A key's digest is the XOR of its
//! rows' hashes, so the Merkle tree is updated from the head row alone. Comparisons of replicas must ignore key summaries.

use std::sync::Arc;

use bytes::BufMut;
use smallvec::SmallVec;

use super::clock::Clock;
use super::dot::Dot;
use super::position::EncodedPosition;
use redynamo_base::codec::{DecodeError, Decoded, Reader, put_bytes, put_varint};
use redynamo_base::id::ActorId;
use redynamo_base::kind::Kind;

/// A replica's counts and digests for the collections under one key.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KeySummary {
    /// One summary for each data type that has rows, sorted by type.
    pub parts: SmallVec<KindSummary, 1>,
    /// The dots of versions that a range tombstone deleted but that may not be purged yet.
    pub hidden: Option<Clock>,
    /// Whether this replica has saved the sums of other actors' counter shares from a deleted collection of this key. If such an
    /// actor incremented concurrently, the saved sum shows how much the deletion cancelled.
    pub remembers: bool,
    /// Identifies the region's range tombstone at the time this summary was computed; 0 if there was none.
    pub under: u64,
}

/// Statistics for a key's rows of one data type. Excludes rows hidden by a range tombstone, and includes expired rows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KindSummary {
    pub kind: Kind,
    /// The number of rows, including those that hold only tombstones.
    pub rows: u64,
    /// The number of elements, ignoring expiry.
    pub count: u64,
    /// The number of metadata rows, such as a stream's consumer groups.
    pub side: u64,
    /// The number of rows that hold a counter share, or that record the total of a share which was overwritten or deleted.
    pub shares: u64,
    /// The number of elements that have their own expiry time.
    pub ending: u64,
    /// A lower bound on the elements' expiry times, in milliseconds since the epoch.
    pub next_end: u64,
    /// No version but a tombstone was written after this time, in milliseconds since the epoch.
    pub latest: u64,
    /// The XOR of the hashes of all rows.
    pub digest: u128,
    /// For each actor, an upper bound on the dot counters in these rows.
    pub(crate) highest: SmallVec<(ActorId, u64), 1>,
    /// For a non-empty list, bounds on the positions of its elements.
    pub bounds: Option<Arc<Bounds>>,
}

/// Inclusive, possibly loose bounds on the positions of a list's elements. They let a pop find the head or tail without scanning
/// deleted rows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Bounds {
    pub first: EncodedPosition,
    pub last: EncodedPosition,
}

/// Flag bits in the header of an encoded summary.
const HAS_HIDDEN_DOTS: u8 = 1;
const HAS_CANCELLED_SUMS: u8 = 2;

impl KeySummary {
    #[inline]
    pub fn kind_summary(&self, kind: Kind) -> Option<&KindSummary> {
        self.parts.iter().find(|part| part.kind == kind)
    }

    /// Returns the summary of `kind`, creating it if necessary.
    #[inline]
    pub fn kind_summary_mut(&mut self, kind: Kind) -> &mut KindSummary {
        let at = self.parts.iter().take_while(|it| it.kind < kind).count();
        if self.parts.get(at).is_none_or(|part| part.kind != kind) {
            self.parts.insert(at, KindSummary::new(kind));
        }
        &mut self.parts[at]
    }

    pub fn is_empty(&self) -> bool {
        self.parts.is_empty() && self.hidden.is_none() && !self.remembers
    }

    /// Returns whether the replica still stores hidden rows of the key, or the totals of its deleted counters.
    #[inline]
    pub fn awaits_cleanup(&self) -> bool {
        self.hidden.is_some() || self.remembers
    }

    /// Returns the digest of all rows of the key except the head row.
    #[inline]
    pub fn digest(&self) -> u128 {
        self.parts
            .iter()
            .fold(0, |digest, part| digest ^ part.digest)
    }

    pub fn put(&self, out: &mut impl BufMut) {
        put_varint(out, self.under);
        let is = |yes: bool, bit: u8| if yes { bit } else { 0 };
        out.put_u8(
            is(self.hidden.is_some(), HAS_HIDDEN_DOTS) | is(self.remembers, HAS_CANCELLED_SUMS),
        );
        if let Some(hidden) = &self.hidden {
            hidden.put(out);
        }
        put_varint(out, self.parts.len() as u64);
        self.parts.iter().for_each(|part| part.put(out));
    }

    /// Decodes the output of [`KeySummary::put`].
    pub fn read(reader: &mut Reader) -> Decoded<KeySummary> {
        let under = reader.varint()?;
        let is = reader.u8()?;
        let hidden = if is & HAS_HIDDEN_DOTS == 0 {
            None
        } else {
            Some(Clock::read(reader)?)
        };
        Ok(KeySummary {
            parts: reader.list(KindSummary::read)?,
            hidden,
            remembers: is & HAS_CANCELLED_SUMS != 0,
            under,
        })
    }
}

impl KindSummary {
    #[inline]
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

    /// Returns whether the collection is absent and its remaining rows are only counter tombstones.
    pub fn has_only_tombstones(&self) -> bool {
        !self.collection_exists() && self.rows == self.shares
    }

    /// Returns whether the collection may contain counters whose latest totals this node does not know: an actor other than
    /// `actor` wrote to it, or this node has lost data (`lost_dot_counter > 0`). A deletion must then record the amounts that it
    /// deletes, or a delayed increment, which carries its actor's running total, would restore them.
    pub fn may_have_unseen_increments(
        &self,
        actor: Option<ActorId>,
        lost_dot_counter: u64,
    ) -> bool {
        self.shares > 0
            && (lost_dot_counter > 0 || self.highest.iter().any(|(other, _)| Some(*other) != actor))
    }

    /// Returns whether the collection exists, ignoring expiry.
    pub fn collection_exists(&self) -> bool {
        self.count > 0 || self.side > 0
    }

    /// Raises the collection's highest dot and last write time to include a new version.
    #[inline]
    pub fn record_write(&mut self, dot: Dot, ms: u64) {
        self.latest = self.latest.max(ms);
        match self.highest.iter_mut().find(|(id, _)| *id == dot.actor) {
            Some((_, highest)) => *highest = dot.counter.max(*highest),
            None => self.highest.push((dot.actor, dot.counter)),
        }
    }

    /// Widens a list's bounds to include an element.
    pub fn widen_list_bounds(&mut self, name: &[u8]) {
        let Some(bounds) = &mut self.bounds else {
            let (first, last) = (name.into(), name.into());
            self.bounds = Some(Arc::new(Bounds { first, last }));
            return;
        };
        if name > &bounds.last[..] {
            Arc::make_mut(bounds).last = name.into();
        } else if name < &bounds.first[..] {
            Arc::make_mut(bounds).first = name.into();
        }
    }

    /// Returns whether `range_tombstone` covers every version that these rows can hold, given the region's `clock`.
    pub fn is_covered_by(&self, range_tombstone: &Clock, clock: &Clock) -> bool {
        self.highest
            .iter()
            .all(|(actor, highest)| range_tombstone.covers_actor_up_to(clock, *actor, *highest))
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
            // No element has an empty name, so those stand for no bounds.
            let bounds = self.bounds.as_deref();
            put_bytes(out, bounds.map_or(&[], |it| &it.first));
            put_bytes(out, bounds.map_or(&[], |it| &it.last));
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
        part.highest = reader.list(|it| Ok((ActorId(it.u64()?), it.varint()?)))?;
        if kind == Kind::List {
            let (first, last) = (reader.bytes()?[..].into(), reader.bytes()?[..].into());
            let bounds = Some(Bounds { first, last }).filter(|it| !it.last.is_empty());
            part.bounds = bounds.map(Arc::new);
        }
        Ok(part)
    }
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
                        part.record_write(Dot::new(ActorId(actor), counter), 0)
                    });
                    names
                        .into_iter()
                        .for_each(|name| part.widen_list_bounds(&[name]));
                    part
                },
            )
    }

    proptest! {
        #[test]
        fn key_summary_encoding_round_trips(part in any_part(), hidden: bool, under: u64) {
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
    fn collection_summaries_are_sorted_by_data_type() {
        let mut summary = KeySummary::default();
        for kind in [Kind::Set, Kind::Stream, Kind::Hash, Kind::Set] {
            summary.kind_summary_mut(kind).rows += 1;
        }
        let kinds: Vec<_> = summary
            .parts
            .iter()
            .map(|part| (part.kind, part.rows))
            .collect();
        assert_eq!(kinds, [(Kind::Hash, 1), (Kind::Set, 2), (Kind::Stream, 1)]);
    }
}
