//! The packed form of a long array of floats, such as an embedding: two rows, instead of one for each number.
//!
//! ```text
//! numbers = id (type value:8)*       never changed; the id is a dot of the write
//! mask    = count (id length bits)*  for each id, the slots that are still part of the array
//! ```
//!
//! Slot n stands for the row of the nth [initial element](super::stored_form::Address::initial_element). Removing an element clears
//! its bit, and so does changing it, which also gives it a row. Rewriting the numbers would undo concurrent changes to the others.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use bytes::{BufMut, Bytes};

use super::json_value::Json;
use crate::base::codec::{DecodeError, Decoded, Reader, put_bytes, put_varint};
use crate::causality::Dot;

/// Reading one element reads all numbers, so longer arrays are not packed.
pub(super) const PACKED_LENGTHS: RangeInclusive<usize> = 64..=4_096;
pub(super) const SLOT_BYTES: usize = 9;

/// Arrays of integers are usually lists or counters, which change one element at a time.
pub(super) fn should_pack(items: &[Json]) -> bool {
    let floats = items.iter().filter(|it| matches!(it, Json::Float(_)));
    PACKED_LENGTHS.contains(&items.len())
        && items.iter().all(|it| it.as_f64().is_some())
        && floats.count() > items.len() / 2
}

/// Returns the rows of the numbers and of the mask.
pub(super) fn pack(id: Dot, numbers: &[Json]) -> [Bytes; 2] {
    let mut out = Vec::with_capacity((numbers.len() + 2) * SLOT_BYTES);
    let mut bits = vec![0; numbers.len().div_ceil(8)];
    id.put(&mut out);
    for (slot, number) in numbers.iter().enumerate() {
        let (tag, value) = match *number {
            Json::Int(number) => (b'i', number.cast_unsigned()),
            Json::Unsigned(number) => (b'u', number),
            _ => (b'd', number.as_f64().unwrap_or_default().to_bits()),
        };
        out.push(tag);
        out.put_u64(value);
        bits[slot / 8] |= 1 << (slot % 8);
    }
    [out.into(), SlotMask([(id, bits)].into()).encode()]
}

#[derive(Default)]
pub(super) struct SlotMask(BTreeMap<Dot, Vec<u8>>);

impl SlotMask {
    /// A slot that any of the siblings has cleared stays cleared.
    pub(super) fn decode(siblings: &[Bytes]) -> Decoded<SlotMask> {
        let mut all = BTreeMap::new();
        for sibling in siblings {
            let mut reader = Reader::new(sibling.clone());
            for _ in 0..reader.varint()? {
                let (id, bits) = (Dot::read(&mut reader)?, reader.bytes()?);
                let merged = all.entry(id).or_insert_with(|| bits.to_vec());
                merged
                    .iter_mut()
                    .zip(bits)
                    .for_each(|(byte, other)| *byte &= other);
            }
        }
        Ok(SlotMask(all))
    }

    pub(super) fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        put_varint(&mut out, self.0.len() as u64);
        for (id, bits) in &self.0 {
            id.put(&mut out);
            put_bytes(&mut out, bits);
        }
        out.into()
    }

    /// Returns whether the slot was set.
    pub(super) fn clear(&mut self, slot: usize) -> bool {
        let was_set = self.0.values().any(|bits| is_set(bits, slot));
        let bytes = self
            .0
            .values_mut()
            .filter_map(|bits| bits.get_mut(slot / 8));
        bytes.for_each(|byte| *byte &= !(1 << (slot % 8)));
        was_set
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.values().flatten().all(|byte| *byte == 0)
    }
}

fn is_set(bits: &[u8], slot: usize) -> bool {
    bits.get(slot / 8)
        .is_some_and(|byte| byte >> (slot % 8) & 1 == 1)
}

/// The numbers and the mask of each concurrent write of an array, the latest first.
pub(super) struct PackedArray(Vec<(Bytes, Vec<u8>)>);

impl PackedArray {
    /// `siblings` are the versions of the numbers' row, the latest first.
    pub(super) fn decode(siblings: &[Bytes], mut mask: SlotMask) -> Decoded<PackedArray> {
        let mut writes = Vec::new();
        for sibling in siblings {
            let mut reader = Reader::new(sibling.clone());
            let (id, numbers) = (Dot::read(&mut reader)?, reader.rest());
            if numbers.len() % SLOT_BYTES != 0 {
                return Err(DecodeError::Invalid("packed numbers"));
            }
            writes.extend(mask.0.remove(&id).map(|bits| (numbers, bits)));
        }
        Ok(PackedArray(writes))
    }

    /// The number of slots, including cleared ones.
    pub(super) fn capacity(&self) -> usize {
        self.0
            .iter()
            .map(|it| it.0.len() / SLOT_BYTES)
            .max()
            .unwrap_or(0)
    }

    pub(super) fn get(&self, slot: usize) -> Option<Json> {
        let (numbers, _) = self.0.iter().find(|it| is_set(&it.1, slot))?;
        let [tag, value @ ..] = *numbers.as_chunks::<SLOT_BYTES>().0.get(slot)?;
        Some(match tag {
            b'i' => Json::Int(i64::from_be_bytes(value)),
            b'u' => Json::Unsigned(u64::from_be_bytes(value)),
            _ => Json::Float(f64::from_be_bytes(value)),
        })
    }

    /// Yields the slots that are set, with their numbers.
    pub(super) fn slots(&self) -> impl DoubleEndedIterator<Item = (usize, Json)> {
        (0..self.capacity()).filter_map(|slot| Some((slot, self.get(slot)?)))
    }
}
