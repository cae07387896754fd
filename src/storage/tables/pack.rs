//! Packed keys: a key's elements as one run of bytes, in its head row or cut into [blocks](super::blocks).
//!
//! ```text
//! head row  0x80 0x00 · state 1 · head length · head · element…, or the directory of the blocks
//! element   2 × bytes shared with the former name, + 1 if hashed · length of the rest · rest of the name
//!           value length · mask 3 · the value without the bytes that the mask names         (numbers are varints)
//! ```
//!
//! No cell begins like this, since the two bytes are a needlessly long zero. Elements are sorted by name. A **hashed** name is stored
//! without the hash that follows its tag. The mask says which of a value's first 24 bytes are those of the former values: elements
//! mostly share their actor, their stamp and most of their counter. A run refers to nothing before it, so two can be joined.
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
const BLOCKS: u8 = 3;
const MASKED_BYTES: usize = 24;

/// The stored value of a head row.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct StoredHead {
    pub(super) head: Bytes,
    pub(super) elements: StoredElements,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) enum StoredElements {
    /// The elements, if any, are rows of their own.
    #[default]
    Loose,
    Packed(Bytes),
    /// Holds the directory.
    Blocks(Bytes),
    /// Like `Loose`, but a flush could not read all of the packed key, so any element without a row may have been in it.
    Lost,
}

impl StoredElements {
    /// Returns whether the head row leads to all elements.
    pub(super) fn is_packed(&self) -> bool {
        matches!(self, StoredElements::Packed(_) | StoredElements::Blocks(_))
    }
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
            BLOCKS => StoredElements::Blocks(stored.slice_ref(rest)),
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
            StoredElements::Blocks(directory) => (BLOCKS, &directory[..]),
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

/// Packs elements that come in the order of their names.
#[derive(Default)]
pub(super) struct Packer {
    out: Vec<u8>,
    /// Without their hashes.
    name: Vec<u8>,
    former_name: Vec<u8>,
    former_value: [u8; MASKED_BYTES],
    /// The bits of the bytes of `former_value` that this run has set.
    known: u32,
}

impl Packer {
    pub(super) fn push(&mut self, full_name: &[u8], value: &[u8]) {
        let (out, name) = (&mut self.out, &mut self.name);
        out.reserve((full_name.len() + value.len() + 16).max(1024_usize.saturating_sub(out.len())));
        let is_hashed = put_without_hash(full_name, name);
        let shared = common_prefix_len(name, &self.former_name);
        put_varint(out, 2 * shared as u64 + u64::from(is_hashed));
        put_bytes(out, &name[shared..]);
        std::mem::swap(name, &mut self.former_name);

        put_varint(out, value.len() as u64);
        let (first, rest) = value.split_at(value.len().min(MASKED_BYTES));
        let mut begin = self.former_value;
        begin[..first.len()].copy_from_slice(first);
        let is_same = |at: usize| u32::from(begin[at] == self.former_value[at]) << at;
        let used = (1 << first.len()) - 1;
        let mask = (0..MASKED_BYTES).map(is_same).sum::<u32>() & used & self.known;
        out.extend_from_slice(&mask.to_le_bytes()[..3]);
        let mut differing = !mask & used;
        while differing != 0 {
            out.push(begin[differing.trailing_zeros() as usize]);
            differing &= differing - 1;
        }
        (self.former_value, self.known) = (begin, self.known | used);
        out.extend_from_slice(rest);
    }

    pub(super) fn size_bytes(&self) -> usize {
        self.out.len()
    }

    /// Returns the run so far, and starts another.
    pub(super) fn take(&mut self) -> Vec<u8> {
        self.former_name.clear();
        self.known = 0;
        std::mem::take(&mut self.out)
    }
}

pub(super) fn common_prefix_len(a: &[u8], b: &[u8]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

/// Replaces `out` with `name` as it is stored. Returns whether it is hashed.
fn put_without_hash(name: &[u8], out: &mut Vec<u8>) -> bool {
    let member = name
        .get(1..)
        .and_then(<[u8]>::split_first_chunk::<HASH_BYTES>)
        .filter(|(hash, member)| u64::from_be_bytes(**hash) == hash_of_member(member));
    out.clear();
    out.extend_from_slice(member.map_or(name, |_| &name[..1]));
    out.extend_from_slice(member.map_or(&[], |(_, member)| member));
    member.is_some()
}

/// Reads packed elements in order.
#[derive(Default)]
struct Unpacker<'a> {
    packed: &'a [u8],
    is_hashed: bool,
    /// Without its hash.
    name: Vec<u8>,
    masked: [u8; MASKED_BYTES],
    masked_len: usize,
    rest_of_value: &'a [u8],
}

impl<'a> Unpacker<'a> {
    fn new(packed: &'a [u8]) -> Self {
        Unpacker {
            packed,
            ..Unpacker::default()
        }
    }

    /// Moves to the next element. Returns false at the end.
    #[inline]
    fn advance(&mut self) -> Decoded<bool> {
        let packed = &mut self.packed;
        if packed.is_empty() {
            return Ok(false);
        }
        let (shared, len) = (take_number(packed)?, take_number(packed)?);
        self.is_hashed = shared % 2 == 1;
        self.name.truncate(shared / 2);
        self.name.extend_from_slice(take(packed, len)?);

        let len = take_number(packed)?;
        let mask = take(packed, 3)?;
        let mask = u32::from_le_bytes([mask[0], mask[1], mask[2], 0]);
        self.masked_len = len.min(MASKED_BYTES);
        let mut differing = !mask & ((1 << self.masked_len) - 1);
        for byte in take(packed, differing.count_ones() as usize)? {
            self.masked[differing.trailing_zeros() as usize] = *byte;
            differing &= differing - 1;
        }
        self.rest_of_value = take(packed, len - self.masked_len)?;
        Ok(true)
    }

    fn put_name(&self, out: &mut Vec<u8>) {
        match self.name.split_first().filter(|_| self.is_hashed) {
            Some((tag, member)) => {
                out.push(*tag);
                out.put_u64(hash_of_member(member));
                out.extend_from_slice(member);
            }
            None => out.extend_from_slice(&self.name),
        }
    }

    fn value_parts(&self) -> [&[u8]; 2] {
        [&self.masked[..self.masked_len], self.rest_of_value]
    }
}

/// Returns the packed elements in order, each with `key` before its name.
pub(super) fn unpack(key: &[u8], packed: &[u8]) -> Decoded<Vec<Row>> {
    // One buffer holds all rows.
    let (mut out, mut lengths) = (Vec::with_capacity(4 * packed.len()), Vec::new());
    let mut element = Unpacker::new(packed);
    while element.advance()? {
        let start = out.len();
        out.extend_from_slice(key);
        element.put_name(&mut out);
        let key_len = u16::try_from(out.len() - start).map_err(|_| DecodeError::Invalid("name"))?;
        for part in element.value_parts() {
            out.extend_from_slice(part);
        }
        lengths.push((out.len() - start, key_len));
    }
    let mut out = Bytes::from(out);
    let row = |(len, key_len)| Row::new(out.split_to(len), key_len, false);
    Ok(lengths.into_iter().map(row).collect())
}

/// Returns the value of one packed element.
pub(super) fn find_packed(packed: &[u8], name: &[u8]) -> Decoded<Option<Bytes>> {
    let (mut element, mut wanted) = (Unpacker::new(packed), Vec::new());
    let is_hashed = put_without_hash(name, &mut wanted);
    while element.advance()? {
        if element.is_hashed == is_hashed && element.name == wanted {
            return Ok(Some(element.value_parts().concat().into()));
        }
    }
    Ok(None)
}

#[inline]
pub(super) fn take_number(rest: &mut &[u8]) -> Decoded<usize> {
    let number;
    (number, *rest) = split_varint(rest).ok_or(DecodeError::Truncated)?;
    usize::try_from(number).map_err(|_| DecodeError::Truncated)
}

#[inline]
pub(super) fn take<'a>(rest: &mut &'a [u8], len: usize) -> Decoded<&'a [u8]> {
    rest.split_off(..len).ok_or(DecodeError::Truncated)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;
    use redynamo_model::name::with_hash_prefix;

    fn pack<'a>(elements: impl IntoIterator<Item = (&'a [u8], &'a [u8])>) -> Vec<u8> {
        let mut packer = Packer::default();
        for (name, value) in elements {
            packer.push(name, value);
        }
        packer.take()
    }

    fn hashed(member: &[u8]) -> Vec<u8> {
        [&[1], &with_hash_prefix(member)[..]].concat()
    }

    proptest! {
        #[test]
        fn joined_runs_unpack_unchanged(
            elements in prop::collection::vec(
                (any::<bool>(), prop::collection::vec(0..3u8, 0..12), prop::collection::vec(0..2u8, 0..40)),
                0..30,
            ),
            head: Vec<u8>,
            cut in 0..30usize,
        ) {
            let named = |(is_hashed, name, value): (bool, Vec<u8>, _)| (if is_hashed { hashed(&name) } else { name }, value);
            let elements: BTreeMap<Vec<u8>, Vec<u8>> = elements.into_iter().map(named).collect();
            let all = || elements.iter().map(|(name, value)| (&name[..], &value[..]));
            let packed = Bytes::from([pack(all().take(cut)), pack(all().skip(cut))].concat());
            for (name, value) in all() {
                prop_assert_eq!(find_packed(&packed, name), Ok(Some(value.to_vec().into())));
                prop_assert_eq!(find_packed(&packed, &[name, &[9]].concat()), Ok(None));
            }
            let rows = unpack(b"key", &packed).unwrap();
            let read = rows.iter().map(|row| (row.key()[3..].to_vec(), row.value().unwrap().to_vec()));
            prop_assert_eq!(Vec::from_iter(read), Vec::from_iter(elements));
            for head in [[&MAGIC, &head[..]].concat(), head] {
                let packed = [StoredElements::Packed, StoredElements::Blocks].map(|state| state(packed.clone()));
                for elements in [StoredElements::Loose, StoredElements::Lost].into_iter().chain(packed) {
                    let stored = StoredHead { head: head.clone().into(), elements };
                    prop_assert_eq!(StoredHead::decode(stored.clone().encode()), Ok(stored));
                }
            }
        }

        #[test]
        fn random_bytes_do_not_panic(raw in prop::collection::vec(prop_oneof![0..6u8, any::<u8>()], 0..60)) {
            let _ = unpack(b"key", &raw);
            let _ = find_packed(&raw, &[1]);
            let _ = StoredHead::decode([&MAGIC, &raw[..]].concat().into());
        }
    }

    #[test]
    fn the_format_is_stable() {
        let packed = pack([(&hashed(b"ab")[..], &b"xyz"[..]), (b"\x01ac", b"xYz!")]);
        let elements = StoredElements::Packed(packed.into());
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
