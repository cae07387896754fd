//! Runs: elements in the order of their names, each without the bytes that it shares with those before it.
//!
//! ```text
//! element   2 × bytes shared with the former name, + 1 if hashed · length of the rest · rest of the name
//!           value length · mask 3 · the value without the bytes that the mask names         (numbers are varints)
//! ```
//!
//! A **hashed** name is stored without the hash that follows its tag. The mask says which of a value's first 24 bytes are those of
//! the former values: elements mostly share their actor, their stamp and most of their counter. A run refers to nothing before it,
//! so two can be joined.

use bytes::Bytes;
use smallvec::SmallVec;

use crate::memtable::Row;
use redynamo_base::codec::{DecodeError, Decoded, put_varint, split_varint};
use redynamo_model::name::{HASH_BYTES, compare_names, hash_of_member};

const MASKED_BYTES: usize = 24;

type Name = SmallVec<u8, 96>;

/// A run that this process has packed, or that has passed a checksum. Bytes that cannot be read end it.
#[derive(Debug, Clone, Copy, Default)]
pub struct PackedRun<'a>(&'a [u8]);

impl<'a> PackedRun<'a> {
    #[inline]
    pub fn new(packed: &'a [u8]) -> Self {
        PackedRun(packed)
    }

    #[inline]
    pub fn bytes(self) -> &'a [u8] {
        self.0
    }

    /// Calls `read` with the value of an element.
    #[inline]
    pub fn with_value<T>(self, name: &[u8], read: impl FnOnce(Option<&[u8]>) -> T) -> T {
        let mut element = Unpacker::new(self.0);
        read((element.find(name) == Ok(true)).then(|| element.name_and_value().1))
    }

    /// Returns whether the first element sorts after `name`.
    pub(crate) fn begins_after(self, name: &[u8]) -> bool {
        let mut first = Unpacker::new(self.0);
        first.advance() == Ok(true) && first.name() > name
    }

    /// Calls `each` with the elements of `[from, to)` until it returns false. Returns whether it never has.
    pub fn scan(
        self,
        (from, to): (&[u8], &[u8]),
        descends: bool,
        mut each: impl FnMut(&[u8], &[u8]) -> bool,
    ) -> bool {
        if !descends {
            return self.scan_ascending(from, Some(to), &mut each);
        }
        let (mut bytes, mut lengths) = (SmallVec::<u8, 2048>::new(), SmallVec::<_, 32>::new());
        self.scan_ascending(from, Some(to), &mut |name, value| {
            bytes.extend_from_slice_copy(name);
            bytes.extend_from_slice_copy(value);
            lengths.push((name.len(), value.len()));
            true
        });
        let mut end = bytes.len();
        lengths.iter().rev().all(|(name_len, value_len)| {
            end -= name_len + value_len;
            let (name, rest) = bytes[end..].split_at(*name_len);
            each(name, &rest[..*value_len])
        })
    }

    /// Calls `each` with all elements in order.
    pub fn for_each(self, mut each: impl FnMut(&[u8], &[u8])) {
        self.scan_ascending(b"", None, &mut |name, value| {
            each(name, value);
            true
        });
    }

    fn scan_ascending(
        self,
        from: &[u8],
        to: Option<&[u8]>,
        each: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> bool {
        let (mut element, mut has_begun) = (Unpacker::new(self.0), from.is_empty());
        while element.advance() == Ok(true) {
            has_begun = has_begun || !element.is_below(from);
            if to.is_some_and(|to| has_begun && !element.is_below(to)) {
                break;
            }
            if has_begun
                && let (name, value) = element.name_and_value()
                && !each(name, value)
            {
                return false;
            }
        }
        true
    }

    /// Appends the run with these edits, whose names must ascend. Only the elements next to an edit are packed again.
    pub fn put_edited<'e>(
        self,
        edits: impl Iterator<Item = (&'e [u8], Option<&'e [u8]>)>,
        out: &mut Vec<u8>,
    ) {
        let (mut old, mut edits) = (Unpacker::new(self.0), edits.peekable());
        let mut packer = Packer::appending_to(std::mem::take(out));
        // While this is set, the old elements from there on stay as they are.
        let mut unchanged = Some(self.0);
        while unchanged.is_none() || edits.peek().is_some() {
            let (unread, has_more) = (old.packed.len(), old.advance() == Ok(true));
            let mut is_replaced = false;
            while let Some((name, value)) = edits.next_if(|it| !has_more || !old.is_below(it.0)) {
                if let Some(first) = unchanged.take() {
                    packer.append_copy(&first[..first.len() - unread], &old);
                }
                is_replaced = has_more && old.name() == name;
                value.inspect(|value| packer.push(name, value));
            }
            if !has_more {
                break;
            }
            if unchanged.is_none() && !is_replaced {
                let (name, value) = old.name_and_value();
                packer.push(name, value);
                unchanged = packer.is_level_with(&old).then_some(old.packed);
            }
        }
        *out = packer.out;
        out.extend_from_slice(unchanged.unwrap_or_default());
    }
}

/// Packs elements that come in the order of their names.
#[derive(Default)]
pub struct Packer {
    out: Vec<u8>,
    /// Without its hash.
    former_name: Name,
    former_value: [u8; MASKED_BYTES],
    /// The bits of the bytes of `former_value` that this run has set.
    known: u32,
}

impl Packer {
    pub fn appending_to(out: Vec<u8>) -> Packer {
        Packer {
            out,
            ..Packer::default()
        }
    }

    pub fn push(&mut self, name: &[u8], value: &[u8]) {
        let out = &mut self.out;
        out.reserve((name.len() + value.len() + 16).max(1024_usize.saturating_sub(out.len())));
        let (is_hashed, (tag, member)) = without_hash(name);
        let shared = match self.former_name.strip_prefix(tag) {
            Some(former) => tag.len() + common_prefix_len(member, former),
            None => 0,
        };
        self.former_name.truncate(shared);
        if shared == 0 {
            self.former_name.extend(tag.first().copied());
        }
        (self.former_name).extend_from_slice_copy(&member[shared.saturating_sub(1)..]);
        put_number(out, 2 * shared + usize::from(is_hashed));
        put_number(out, self.former_name.len() - shared);
        out.extend_from_slice(&self.former_name[shared..]);

        put_number(out, value.len());
        let (first, rest) = value.split_at(value.len().min(MASKED_BYTES));
        let mut begin = self.former_value;
        begin[..first.len()].copy_from_slice(first);
        let is_same = |at: usize| u32::from(begin[at] == self.former_value[at]) << at;
        let used = (1 << first.len()) - 1;
        let mask = (0..MASKED_BYTES).map(is_same).sum::<u32>() & used & self.known;
        out.extend_from_slice(&mask.to_le_bytes()[..3]);
        out.extend(set_bits(!mask & used).map(|at| begin[at]));
        (self.former_value, self.known) = (begin, self.known | used);
        out.extend_from_slice(rest);
    }

    pub(crate) fn size_bytes(&self) -> usize {
        self.out.len()
    }

    /// Returns the run so far, and starts another.
    pub fn take(&mut self) -> Vec<u8> {
        self.former_name.clear();
        self.known = 0;
        std::mem::take(&mut self.out)
    }

    /// Appends the packed elements that come before `next`. What that shares with them is all that later elements may refer to.
    fn append_copy(&mut self, packed: &[u8], next: &Unpacker) {
        self.out.extend_from_slice(packed);
        self.former_name.clear();
        let name = next.name_without_hash();
        self.former_name.extend(name.take(next.shared));
        (self.former_value, self.known) = (next.masked(), next.mask);
    }

    /// Returns whether the elements after `old`, which was pushed last, find here all the bytes that they may refer to.
    fn is_level_with(&self, old: &Unpacker) -> bool {
        let masked = old.masked();
        let mut beyond = set_bits(old.known & !used_bits(old.value_len));
        old.known & !self.known == 0 && beyond.all(|at| self.former_value[at] == masked[at])
    }
}

#[inline(always)]
fn put_number(out: &mut Vec<u8>, number: usize) {
    match u8::try_from(number) {
        Ok(byte @ ..0x80) => out.push(byte),
        _ => put_varint(out, number as u64),
    }
}

/// Returns the bits of the masked bytes that a value of this length has.
#[inline]
fn used_bits(value_len: usize) -> u32 {
    (1 << value_len.min(MASKED_BYTES)) - 1
}

#[inline]
fn set_bits(mut bits: u32) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let lowest = (bits != 0).then(|| bits.trailing_zeros() as usize);
        bits &= bits.wrapping_sub(1);
        lowest
    })
}

#[inline]
pub(crate) fn common_prefix_len(a: &[u8], b: &[u8]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

/// Returns whether a name is hashed, and the two parts that are stored of it: its first byte, and the rest without a hash.
#[inline]
fn without_hash(name: &[u8]) -> (bool, (&[u8], &[u8])) {
    let (tag, rest) = name.split_at(name.len().min(1));
    match rest.split_first_chunk::<HASH_BYTES>() {
        Some((hash, member)) if u64::from_be_bytes(*hash) == hash_of_member(member) => {
            (true, (tag, member))
        }
        _ => (false, (tag, rest)),
    }
}

/// Reads packed elements in order.
struct Unpacker<'a> {
    packed: &'a [u8],
    /// Room for a hash, and then the stored name. The hash, once it is needed, moves the tag to the first byte.
    name: Name,
    is_hashed: bool,
    has_hash: bool,
    /// The masked bytes, and then the rest of the value once it is needed.
    value: SmallVec<u8, 256>,
    value_len: usize,
    rest_of_value: &'a [u8],
    /// What the element shares with those before it. At the end of the run, all that they have.
    shared: usize,
    mask: u32,
    /// The bits of the masked bytes that the run has set so far.
    known: u32,
}

impl<'a> Unpacker<'a> {
    #[inline]
    fn new(packed: &'a [u8]) -> Self {
        Unpacker {
            packed,
            name: SmallVec::from([0; HASH_BYTES]),
            is_hashed: false,
            has_hash: false,
            value: SmallVec::from([0; MASKED_BYTES]),
            value_len: 0,
            rest_of_value: &[],
            shared: 0,
            mask: 0,
            known: 0,
        }
    }

    /// Moves to the next element. Returns false at the end.
    #[inline]
    fn advance(&mut self) -> Decoded<bool> {
        if std::mem::take(&mut self.has_hash) {
            self.name[HASH_BYTES] = self.name[0];
        }
        let packed = &mut self.packed;
        if packed.is_empty() {
            (self.shared, self.mask) = (self.name.len() - HASH_BYTES, self.known);
            return Ok(false);
        }
        let (shared, len) = (take_number(packed)?, take_number(packed)?);
        self.shared = shared / 2;
        self.name.truncate(HASH_BYTES + self.shared);
        self.name.extend_from_slice_copy(take(packed, len)?);
        self.is_hashed = shared % 2 == 1 && self.name.len() > HASH_BYTES;

        self.value_len = take_number(packed)?;
        let (mask, used) = (take(packed, 3)?, used_bits(self.value_len));
        self.mask = u32::from_le_bytes([mask[0], mask[1], mask[2], 0]) & used;
        self.known |= used;
        let (differing, masked) = (!self.mask & used, &mut self.value[..MASKED_BYTES]);
        let bytes = take(packed, differing.count_ones() as usize)?;
        for (at, byte) in set_bits(differing).zip(bytes) {
            masked[at] = *byte;
        }
        self.rest_of_value = take(packed, self.value_len.saturating_sub(MASKED_BYTES))?;
        Ok(true)
    }

    /// Moves to the element with this name, and returns whether there is one.
    fn find(&mut self, name: &[u8]) -> Decoded<bool> {
        let (is_hashed, (tag, member)) = without_hash(name);
        while self.advance()? {
            let stored = &self.name[HASH_BYTES..];
            if stored.last() == member.last().or(tag.last())
                && self.is_hashed == is_hashed
                && stored.strip_prefix(tag) == Some(member)
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn name_without_hash(&self) -> impl Iterator<Item = u8> {
        let (room, stored) = self.name.split_at(HASH_BYTES);
        let tag = stored
            .first()
            .map(|it| if self.has_hash { room[0] } else { *it });
        tag.into_iter().chain(stored.iter().skip(1).copied())
    }

    #[inline]
    fn name(&mut self) -> &[u8] {
        if self.is_hashed && !self.has_hash {
            let hash = hash_of_member(&self.name[HASH_BYTES + 1..]);
            (self.name[0], self.has_hash) = (self.name[HASH_BYTES], true);
            self.name[1..=HASH_BYTES].copy_from_slice(&hash.to_be_bytes());
        }
        &self.name[if self.is_hashed { 0 } else { HASH_BYTES }..]
    }

    /// Returns whether the element sorts before `bound`. The tags often decide that, which needs no hash.
    #[inline]
    fn is_below(&mut self, bound: &[u8]) -> bool {
        let tag = self.name.get(if self.has_hash { 0 } else { HASH_BYTES });
        match tag.zip(bound.first()) {
            Some((tag, first)) if tag != first => tag < first,
            _ => compare_names(self.name(), bound).is_lt(),
        }
    }

    #[inline]
    fn name_and_value(&mut self) -> (&[u8], &[u8]) {
        let start = self.name.len() - self.name().len();
        if !self.rest_of_value.is_empty() {
            self.value.truncate(MASKED_BYTES);
            self.value.extend_from_slice_copy(self.rest_of_value);
        }
        (&self.name[start..], &self.value[..self.value_len])
    }

    fn masked(&self) -> [u8; MASKED_BYTES] {
        self.value.first_chunk().copied().unwrap_or_default()
    }
}

/// Returns the packed elements in order, each with `key` before its name.
pub(crate) fn unpack(key: &[u8], packed: &[u8]) -> Decoded<Vec<Row>> {
    // One buffer holds all rows.
    let (mut out, mut lengths) = (Vec::with_capacity(4 * packed.len()), Vec::new());
    let mut element = Unpacker::new(packed);
    while element.advance()? {
        let (name, value) = element.name_and_value();
        let key_len = key.len() + name.len();
        for part in [key, name, value] {
            out.extend_from_slice(part);
        }
        let short_len = u16::try_from(key_len).map_err(|_| DecodeError::Invalid("name"))?;
        lengths.push((key_len + value.len(), short_len));
    }
    let mut out = Bytes::from(out);
    let row = |(len, key_len)| Row::new(out.split_to(len), key_len, false);
    Ok(lengths.into_iter().map(row).collect())
}

/// Returns the value of one packed element.
pub(crate) fn find_packed(packed: &[u8], name: &[u8]) -> Decoded<Option<Bytes>> {
    let mut element = Unpacker::new(packed);
    Ok((element.find(name)?).then(|| Bytes::copy_from_slice(element.name_and_value().1)))
}

#[inline]
pub(crate) fn take_number(rest: &mut &[u8]) -> Decoded<usize> {
    let number;
    (number, *rest) = split_varint(rest).ok_or(DecodeError::Truncated)?;
    usize::try_from(number).map_err(|_| DecodeError::Truncated)
}

#[inline]
pub(crate) fn take<'a>(rest: &mut &'a [u8], len: usize) -> Decoded<&'a [u8]> {
    rest.split_off(..len).ok_or(DecodeError::Truncated)
}
