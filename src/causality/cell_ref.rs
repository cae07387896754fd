//! Borrowed cells. Nearly every element is **plain**: one inline value that has no deadline and has replaced no counter. Such a cell
//! is read and written in its stored form, without a [`Cell`] on the heap.

use std::sync::Arc;

use bytes::Bytes;

use super::payload::{VALUE, VALUE_WITH_METADATA};
use super::{Cell, Dot, Payload, Stamp, StringData, Value, Version};
use redynamo_base::codec::{put_varint, split_varint};
use redynamo_base::id::ActorId;
use redynamo_base::scratch;

/// The parts of a plain cell.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PlainCell<'a> {
    pub dot: Dot,
    pub stamp: Stamp,
    /// See [`Value::generation`].
    pub generation: Option<Dot>,
    pub value: &'a [u8],
}

impl<'a> PlainCell<'a> {
    /// Returns `None` unless `stored` is the stored form of a plain cell.
    #[inline(always)]
    pub fn read(stored: &'a [u8]) -> Option<PlainCell<'a>> {
        let (dot, rest) = split_dot(stored.strip_prefix(&[1])?)?;
        let (stamp, rest) = rest.split_first_chunk()?;
        let (tag, rest) = rest.split_first()?;
        let (len, rest) = split_varint(rest)?;
        let (value, rest) = rest.split_at_checked(usize::try_from(len).ok()?)?;
        let generation = match (*tag, rest) {
            (VALUE, []) => None,
            // No deadline, a generation, and no cancelled increments.
            (VALUE_WITH_METADATA, [0, 1, generation @ .., 0]) => Some(read_generation(generation)?),
            _ => return None,
        };
        Some(PlainCell {
            dot,
            stamp: Stamp(u64::from_be_bytes(*stamp)),
            generation,
            value,
        })
    }

    /// Returns `None` unless `cell` is plain.
    #[inline]
    pub fn of(cell: &'a Cell) -> Option<PlainCell<'a>> {
        let ([version], None) = (cell.versions(), cell.summary()) else {
            return None;
        };
        match &version.payload {
            Payload::Value(Value {
                data: StringData::Whole(value),
                deadline: None,
                generation,
                seen,
            }) if seen.is_empty() => Some(PlainCell {
                dot: version.dot,
                stamp: version.stamp,
                generation: *generation,
                value,
            }),
            _ => None,
        }
    }

    /// Appends what [`Cell::put_stored`] would.
    #[inline]
    pub fn put(&self, out: &mut Vec<u8>) {
        out.push(1);
        out.extend_from_slice(&self.dot.actor.0.to_be_bytes());
        push_varint(out, self.dot.counter);
        out.extend_from_slice(&self.stamp.0.to_be_bytes());
        out.push(self.generation.map_or(VALUE, |_| VALUE_WITH_METADATA));
        push_varint(out, self.value.len() as u64);
        out.extend_from_slice(self.value);
        if let Some(generation) = self.generation {
            out.extend_from_slice(&[0, 1]);
            generation.put(out);
            out.push(0);
        }
    }

    /// Builds the cell. `to_bytes` copies or shares the value.
    #[inline(always)]
    pub fn to_cell(self, to_bytes: impl FnOnce(&[u8]) -> Bytes) -> Cell {
        Cell::of_version(Version {
            dot: self.dot,
            stamp: self.stamp,
            payload: Payload::Value(Value {
                generation: self.generation,
                ..Value::without_expiry(to_bytes(self.value))
            }),
        })
    }
}

/// Like [`put_varint`], without its call to copy a few bytes.
#[inline(always)]
fn push_varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

#[inline(always)]
fn split_dot(bytes: &[u8]) -> Option<(Dot, &[u8])> {
    let (actor, rest) = bytes.split_first_chunk()?;
    let (counter, rest) = split_varint(rest)?;
    Some((Dot::new(ActorId(u64::from_be_bytes(*actor)), counter), rest))
}

/// The counter of a synthetic generation has its highest bit set, and so a tenth byte, which [`split_varint`] does not read.
#[inline]
fn read_generation(bytes: &[u8]) -> Option<Dot> {
    match bytes.split_first_chunk()? {
        (actor, [low @ .., 1]) if low.len() == 9 && low.iter().all(|byte| *byte >= 0x80) => {
            let shift_in = |counter: u64, byte: &u8| counter << 7 | u64::from(byte & 0x7f);
            let counter = low.iter().rev().fold(1, shift_in);
            Some(Dot::new(ActorId(u64::from_be_bytes(*actor)), counter))
        }
        _ => split_dot(bytes).and_then(|(dot, rest)| rest.is_empty().then_some(dot)),
    }
}

/// A cell in the form in which it is at hand.
#[derive(Debug, Clone, Copy)]
pub enum CellRef<'a> {
    Empty,
    Plain(PlainCell<'a>),
    /// Any cell, also an empty or a plain one.
    Decoded(&'a Cell),
}

impl<'a> From<&'a Cell> for CellRef<'a> {
    #[inline]
    fn from(cell: &'a Cell) -> Self {
        CellRef::Decoded(cell)
    }
}

impl<'a> From<&'a Arc<Cell>> for CellRef<'a> {
    #[inline]
    fn from(cell: &'a Arc<Cell>) -> Self {
        CellRef::Decoded(cell)
    }
}

impl<'a> CellRef<'a> {
    /// Returns `None` if `stored` must be decoded.
    #[inline(always)]
    pub fn read(stored: &'a [u8]) -> Option<CellRef<'a>> {
        match stored {
            [] => Some(CellRef::Empty),
            _ => PlainCell::read(stored).map(CellRef::Plain),
        }
    }

    /// Returns the cell if it may hold more than a plain one can: siblings, deadlines, counters or large values.
    #[inline]
    pub fn decoded(self) -> Option<&'a Cell> {
        match self {
            CellRef::Decoded(cell) => Some(cell),
            _ => None,
        }
    }

    /// Returns the versions of a [decoded](Self::decoded) cell.
    #[inline]
    pub fn decoded_versions(self) -> &'a [Version] {
        self.decoded().map_or(&[], Cell::versions)
    }

    #[inline]
    pub fn version_count(self) -> usize {
        match self {
            CellRef::Plain(_) => 1,
            _ => self.decoded_versions().len(),
        }
    }

    #[inline]
    pub fn is_empty(self) -> bool {
        self.version_count() == 0
    }

    /// Returns the dot and the stamp of each version, sorted by dot.
    #[inline]
    pub fn writes(self) -> impl Iterator<Item = (Dot, Stamp)> + Clone + use<'a> {
        let plain = match self {
            CellRef::Plain(plain) => Some((plain.dot, plain.stamp)),
            _ => None,
        };
        let decoded = self.decoded_versions().iter();
        plain
            .into_iter()
            .chain(decoded.map(|it| (it.dot, it.stamp)))
    }

    #[inline]
    pub fn dots(self) -> impl Iterator<Item = Dot> + Clone + use<'a> {
        self.writes().map(|(dot, _)| dot)
    }

    #[inline]
    pub fn contains_dot(self, dot: Dot) -> bool {
        self.dots().any(|held| held == dot)
    }

    /// Returns the sum of [`Payload::data_len`].
    #[inline]
    pub fn data_len(self) -> usize {
        match self {
            CellRef::Plain(plain) => plain.value.len(),
            _ => (self.decoded_versions().iter())
                .map(|it| it.payload.data_len())
                .sum(),
        }
    }

    /// Returns whether a value is not inline, or is longer than `bytes`.
    #[inline]
    pub fn has_value_above(self, bytes: usize) -> bool {
        match self {
            CellRef::Empty => false,
            CellRef::Plain(plain) => plain.value.len() > bytes,
            CellRef::Decoded(cell) => cell
                .value_data()
                .any(|text| text.as_large().is_some() || text.len() > bytes),
        }
    }

    /// Appends what [`Cell::put`] would.
    #[inline]
    pub fn put(self, out: &mut Vec<u8>) {
        match self {
            CellRef::Empty => put_varint(out, 0),
            CellRef::Plain(plain) => plain.put(out),
            CellRef::Decoded(cell) => cell.put(out),
        }
    }

    /// Returns a copy whose values are [short-lived](scratch).
    #[inline]
    pub fn to_cell(self) -> Cell {
        match self {
            CellRef::Empty => Cell::default(),
            CellRef::Plain(plain) => plain.to_cell(scratch::copy),
            CellRef::Decoded(cell) => cell.clone(),
        }
    }

    /// Returns a copy without the versions that `is_removed` names, if there are any.
    #[inline]
    pub fn without(self, is_removed: impl Fn(Dot) -> bool) -> Option<Cell> {
        self.dots().any(&is_removed).then(|| {
            let mut left = self.decoded().cloned().unwrap_or_default();
            left.retain(|version| !is_removed(version.dot));
            left
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::payload::tests::{any_dot, any_payload};
    use redynamo_base::codec::Reader;

    fn any_cell() -> impl Strategy<Value = Cell> {
        let generation =
            (any::<u64>(), any::<u64>(), 0..64u32).prop_map(|(actor, counter, shift)| {
                Dot::new(ActorId(actor), counter >> shift.saturating_sub(20))
            });
        let plain =
            (any::<Vec<u8>>(), proptest::option::of(generation)).prop_map(|(value, generation)| {
                Payload::Value(Value {
                    generation,
                    ..Value::without_expiry(value.into())
                })
            });
        let version = (any_dot(), any::<u64>(), prop_oneof![plain, any_payload()]).prop_map(
            |(dot, stamp, payload)| Version {
                dot: Dot::new(dot.actor, dot.counter >> 1),
                stamp: Stamp(stamp),
                payload,
            },
        );
        prop::collection::vec(version, 1..3).prop_map(Cell::from_versions)
    }

    proptest! {
        #[test]
        fn exactly_the_plain_cells_are_read_in_place_and_written_alike(cell in any_cell()) {
            let mut stored = Vec::new();
            cell.put_stored(&mut stored);
            prop_assert_eq!(PlainCell::read(&stored), PlainCell::of(&cell));
            if let Some(plain) = CellRef::read(&stored) {
                let mut again = Vec::new();
                plain.put(&mut again);
                prop_assert_eq!(&again, &stored);
                prop_assert_eq!(&plain.to_cell(), &cell);
                prop_assert!(plain.writes().eq(CellRef::from(&cell).writes()));
                prop_assert_eq!(plain.data_len(), CellRef::from(&cell).data_len());
            }
        }

        #[test]
        fn changed_bytes_are_read_as_the_decoder_reads_them(cell in any_cell(), at: prop::sample::Index, byte in prop_oneof![0..3u8, any::<u8>()]) {
            let mut stored = Vec::new();
            cell.put_stored(&mut stored);
            *at.get_mut(&mut stored) = byte;
            if let Some(plain) = CellRef::read(&stored) {
                prop_assert_eq!(Cell::read_stored(&mut Reader::new(stored.clone().into())), Ok(plain.to_cell()));
            }
        }
    }
}
