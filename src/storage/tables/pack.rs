//! Packed keys: a key's head row and all its elements, stored as the value of the head row.
//!
//! ```text
//! packed   0x80 0x00 · state 1 · head length · head · element…
//! element  2 × bytes shared with the former name, + 1 if hashed · length of the rest · rest of the name
//!          value length · mask 3 · the value without the bytes that the mask names         (numbers are varints)
//! ```
//!
//! No cell begins like this, since the two bytes are a needlessly long zero. Elements are sorted by name. A **hashed** name is stored
//! without the hash that follows its tag. The mask says which of a value's first 24 bytes are those of the former value: elements
//! mostly share their actor, their stamp and most of their counter.
//!
//! The tables hold a key either packed, or with a row for each element ("loose"), and never both.

use bytes::{BufMut, Bytes};

use crate::memtable::Row;
use redynamo_base::codec::{DecodeError, Decoded, put_bytes, put_varint, split_varint};
use redynamo_model::name::{HASH_BYTES, hash_of_member};

const MAGIC: [u8; 2] = [0x80, 0];
const LOOSE: u8 = 0;
const PACKED: u8 = 1;
const LOST: u8 = 2;
const MASKED_BYTES: usize = 24;

/// The stored value of a head row.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct StoredHead {
    pub(super) head: Bytes,
    pub(super) elements: StoredElements,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum StoredElements {
    /// The elements, if any, are rows of their own.
    Loose,
    Packed(Bytes),
    /// Like `Loose`, but a flush could not read the former head row, so any element without a row may have been packed in it.
    Lost,
}

impl StoredHead {
    /// Returns whether `stored` is no plain value.
    #[inline]
    pub(super) fn has_magic(stored: &[u8]) -> bool {
        stored.starts_with(&MAGIC)
    }

    pub(super) fn decode(stored: Bytes) -> Decoded<StoredHead> {
        let Some(rest) = stored.strip_prefix(&MAGIC) else {
            return Ok(StoredHead {
                head: stored,
                elements: StoredElements::Loose,
            });
        };
        let (state, mut rest) = rest.split_first().ok_or(DecodeError::Truncated)?;
        let len = take_number(&mut rest)?;
        let head = stored.slice_ref(take(&mut rest, len)?);
        let elements = match *state {
            LOOSE => StoredElements::Loose,
            PACKED => StoredElements::Packed(stored.slice_ref(rest)),
            LOST => StoredElements::Lost,
            _ => return Err(DecodeError::Unknown("state of a packed key")),
        };
        Ok(StoredHead { head, elements })
    }

    pub(super) fn encode(self) -> Bytes {
        let (state, elements) = match &self.elements {
            StoredElements::Loose if !StoredHead::has_magic(&self.head) => return self.head,
            StoredElements::Loose => (LOOSE, &[][..]),
            StoredElements::Packed(elements) => (PACKED, &elements[..]),
            StoredElements::Lost => (LOST, &[][..]),
        };
        let mut out = Vec::with_capacity(self.head.len() + elements.len() + 8);
        out.put_slice(&MAGIC);
        out.put_u8(state);
        put_bytes(&mut out, &self.head);
        out.put_slice(elements);
        out.into()
    }
}

/// Packs the elements that sorted `rows` write. Returns `None` as soon as they need more than `max_bytes`.
pub(super) fn pack(rows: impl Iterator<Item = Row>, max_bytes: usize) -> Option<Bytes> {
    let [mut out, mut name, mut former_name] = [1024, 64, 64].map(Vec::with_capacity);
    let mut former_value = [0; MASKED_BYTES];
    for row in rows {
        let Some(value) = row.value_slice() else {
            continue;
        };
        if out.len() + row.key().len() + value.len() > max_bytes {
            return None;
        }
        let member = member_of_hashed_name(row.key());
        name.clear();
        name.extend_from_slice(member.map_or(row.key(), |_| &row.key()[..1]));
        name.extend_from_slice(member.unwrap_or_default());
        let shared = name
            .iter()
            .zip(&former_name)
            .take_while(|(a, b)| a == b)
            .count();
        put_varint(&mut out, 2 * shared as u64 + u64::from(member.is_some()));
        put_bytes(&mut out, &name[shared..]);
        std::mem::swap(&mut name, &mut former_name);

        put_varint(&mut out, value.len() as u64);
        let (first, rest) = value.split_at(value.len().min(MASKED_BYTES));
        let mut begin = former_value;
        begin[..first.len()].copy_from_slice(first);
        let is_same = |at: usize| u32::from(begin[at] == former_value[at]) << at;
        let used = (1 << first.len()) - 1;
        let mask = (0..MASKED_BYTES).map(is_same).sum::<u32>() & used;
        out.extend_from_slice(&mask.to_le_bytes()[..3]);
        let mut differing = !mask & used;
        while differing != 0 {
            out.push(begin[differing.trailing_zeros() as usize]);
            differing &= differing - 1;
        }
        former_value = begin;
        out.extend_from_slice(rest);
    }
    Some(out.into())
}

fn member_of_hashed_name(name: &[u8]) -> Option<&[u8]> {
    let (hash, member) = name.get(1..)?.split_first_chunk::<HASH_BYTES>()?;
    (u64::from_be_bytes(*hash) == hash_of_member(member)).then_some(member)
}

/// Returns the packed elements in order, each with `key` before its name.
pub(super) fn unpack(key: &[u8], mut packed: &[u8]) -> Decoded<Vec<Row>> {
    // One buffer holds all rows.
    let (mut out, mut lengths) = (Vec::with_capacity(4 * packed.len()), Vec::new());
    let (mut name, mut former_value) = (Vec::new(), [0; MASKED_BYTES]);
    while !packed.is_empty() {
        let start = out.len();
        let (shared, len) = (take_number(&mut packed)?, take_number(&mut packed)?);
        name.truncate(shared / 2);
        name.extend_from_slice(take(&mut packed, len)?);
        out.extend_from_slice(key);
        match name.split_first().filter(|_| shared % 2 == 1) {
            Some((tag, member)) => {
                out.push(*tag);
                out.put_u64(hash_of_member(member));
                out.extend_from_slice(member);
            }
            None => out.extend_from_slice(&name),
        }
        let key_len = u16::try_from(out.len() - start).map_err(|_| DecodeError::Invalid("name"))?;

        let len = take_number(&mut packed)?;
        let mask = take(&mut packed, 3)?;
        let mask = u32::from_le_bytes([mask[0], mask[1], mask[2], 0]);
        let masked = len.min(MASKED_BYTES);
        let mut differing = !mask & ((1 << masked) - 1);
        for byte in take(&mut packed, differing.count_ones() as usize)? {
            former_value[differing.trailing_zeros() as usize] = *byte;
            differing &= differing - 1;
        }
        out.extend_from_slice(&former_value[..masked]);
        out.extend_from_slice(take(&mut packed, len - masked)?);
        lengths.push((out.len() - start, key_len));
    }
    let mut out = Bytes::from(out);
    let row = |(len, key_len)| Row::new(out.split_to(len), key_len, false);
    Ok(lengths.into_iter().map(row).collect())
}

fn take_number(rest: &mut &[u8]) -> Decoded<usize> {
    let number;
    (number, *rest) = split_varint(rest).ok_or(DecodeError::Truncated)?;
    usize::try_from(number).map_err(|_| DecodeError::Truncated)
}

fn take<'a>(rest: &mut &'a [u8], len: usize) -> Decoded<&'a [u8]> {
    rest.split_off(..len).ok_or(DecodeError::Truncated)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;
    use redynamo_model::name::with_hash_prefix;

    fn row(name: &[u8], value: &[u8]) -> Row {
        Row::new([name, value].concat().into(), name.len() as u16, false)
    }

    fn hashed(member: &[u8]) -> Vec<u8> {
        [&[1], &with_hash_prefix(member)[..]].concat()
    }

    proptest! {
        #[test]
        fn packed_elements_unpack_unchanged(
            elements in prop::collection::vec(
                (any::<bool>(), prop::collection::vec(0..3u8, 0..12), prop::collection::vec(0..2u8, 0..40)),
                0..30,
            ),
            head: Vec<u8>,
        ) {
            let named = |(is_hashed, name, value): (bool, Vec<u8>, _)| (if is_hashed { hashed(&name) } else { name }, value);
            let elements: BTreeMap<Vec<u8>, Vec<u8>> = elements.into_iter().map(named).collect();
            let packed = pack(elements.iter().map(|(name, value)| row(name, value)), usize::MAX).unwrap();
            let rows = unpack(b"key", &packed).unwrap();
            let read = rows.iter().map(|row| (row.key()[3..].to_vec(), row.value().unwrap().to_vec()));
            prop_assert_eq!(Vec::from_iter(read), Vec::from_iter(elements));
            for head in [[&MAGIC, &head[..]].concat(), head] {
                for elements in [StoredElements::Loose, StoredElements::Lost, StoredElements::Packed(packed.clone())] {
                    let stored = StoredHead { head: head.clone().into(), elements };
                    prop_assert_eq!(StoredHead::decode(stored.clone().encode()), Ok(stored));
                }
            }
        }

        #[test]
        fn random_bytes_do_not_panic(raw in prop::collection::vec(prop_oneof![0..6u8, any::<u8>()], 0..60)) {
            let _ = unpack(b"key", &raw);
            let _ = StoredHead::decode([&MAGIC, &raw[..]].concat().into());
        }
    }

    #[test]
    fn the_format_is_stable() {
        let rows = [row(&hashed(b"ab"), b"xyz"), row(b"\x01ac", b"xYz!")];
        let elements = StoredElements::Packed(pack(rows.into_iter(), 100).unwrap());
        let stored = StoredHead {
            head: "head".into(),
            elements,
        }
        .encode();
        assert_eq!(
            stored[..],
            *b"\x80\0\x01\x04head\x01\x03\x01ab\x03\0\0\0xyz\x04\x01c\x04\x05\0\0Y!"
        );
    }
}
