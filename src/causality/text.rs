//! [`StringData`] holds the bytes of a value. Large values have several representations.
//!
//! A version has the same bytes in every representation, so causality does not depend on the representation.
//!
//! | representation | used in | content |
//! |---|---|---|
//! | whole | anywhere | the bytes, inline |
//! | [`PagedString`] | this replica's rows | the location of the pages; read under the region's lock |
//! | [`EditedString`] | a draft | uncommitted writes on top of a base value |
//! | [`Patch`] | a delta | the same writes, with the dot of the base version |
//! | open | memory, outside the lock | a [`TextSource`], which is an immutable snapshot |
//! | [`Loan`] | a message | an id with which to fetch the bytes from the sender |

use std::any::Any;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use bytes::{BufMut, Bytes};
use rpds::RedBlackTreeMapSync;

use super::dot::Dot;
use redynamo_base::codec::{DecodeError, Decoded, Reader, put_bytes, put_varint};
use redynamo_base::wire::wire;

/// The bytes of a value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StringData {
    /// The bytes are held inline.
    Whole(Bytes),
    /// The bytes are not inline, and must be read or fetched.
    Large(Arc<LargeString>),
}

/// The location of a large value's bytes.
#[derive(Debug, PartialEq, Eq)]
pub enum LargeString {
    /// The bytes are in this replica's store.
    Paged(PagedString),
    /// Uncommitted writes on top of a base value.
    Edited(EditedString),
    /// A difference from the superseded version, as sent to replicas.
    Patch(Patch),
    /// An immutable snapshot that can be read without a lock.
    Open(Arc<dyn TextSource>),
    /// The bytes must be fetched from the sender of the message.
    Lent(Loan),
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StringReadError {
    /// The value is large, and was neither loaded into memory nor opened for reading.
    #[error("the contents of a large value are not loaded")]
    NotAtHand,
    /// The store failed with this message.
    #[error("{0}")]
    Store(String),
}

/// Bytes that never change, read a range at a time by any thread. Reading may block on a disk.
pub trait TextSource: Any + Send + Sync {
    /// Returns the length in bytes.
    fn size(&self) -> usize;

    /// Reads `range`, which must be within bounds.
    fn read(&self, range: Range<usize>) -> Result<Bytes, StringReadError>;
}

/// A large value in the store. Its layers are, from lowest to highest precedence: zeros, blob extents, pages and sectors.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PagedString {
    /// The id under which the value's pages are stored.
    pub id: u64,
    pub len: usize,
    /// Whether any of the value may be stored in page rows.
    pub has_pages: bool,
    /// Whether any of the value may be stored in sector rows, which hold small writes.
    pub has_sectors: bool,
    /// Whether every byte of the value was explicitly written. If so, a missing range means corruption; otherwise it reads as
    /// zeros. Version 0.2 ignores and resets this flag.
    pub is_dense: bool,
    /// The ranges that are stored in blob files, sorted by offset.
    pub extents: Vec<Extent>,
}

/// A byte range of a large value that is stored as one blob file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Extent {
    /// The offset within the value.
    pub offset: usize,
    pub len: usize,
    pub blob: u64,
}

/// A value with uncommitted partial writes. Cloning is cheap, so a script can take a savepoint before each command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EditedString {
    /// The stored version to which the writes apply. If `None`, all bytes that were not written are zero.
    pub base: Option<(Dot, StringData)>,
    len: usize,
    /// Non-overlapping writes, keyed by offset.
    writes: RedBlackTreeMapSync<usize, Bytes>,
}

/// A value expressed as its difference from a version that the same change supersedes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Patch {
    /// The version to which the patch applies. With `None`, all bytes that the patch does not write are 0.
    pub base: Option<Dot>,
    /// The length of the patched value.
    pub len: usize,
    /// Non-overlapping writes, sorted by offset. Patches do not nest.
    pub writes: Vec<(usize, StringData)>,
}

/// Bytes that a node keeps for a peer to fetch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Loan {
    /// The id with which the peer requests the bytes.
    pub number: u64,
    pub len: usize,
}

impl StringData {
    pub fn from_source(source: Arc<dyn TextSource>) -> StringData {
        LargeString::Open(source).into()
    }

    #[inline]
    pub fn len(&self) -> usize {
        match self {
            StringData::Whole(bytes) => bytes.len(),
            StringData::Large(large) => match &**large {
                LargeString::Paged(PagedString { len, .. })
                | LargeString::Edited(EditedString { len, .. })
                | LargeString::Patch(Patch { len, .. })
                | LargeString::Lent(Loan { len, .. }) => *len,
                LargeString::Open(source) => source.size(),
            },
        }
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the approximate size of this representation in memory, in a row or in a message.
    #[inline]
    pub fn approx_bytes(&self) -> usize {
        let write = |(_, text): &(usize, StringData)| 16 + text.approx_bytes();
        match self {
            StringData::Whole(bytes) => bytes.len(),
            StringData::Large(large) => match &**large {
                LargeString::Patch(patch) => 32 + patch.writes.iter().map(write).sum::<usize>(),
                LargeString::Paged(paged) => 96 + size_of_val(&paged.extents[..]),
                _ => 32,
            },
        }
    }

    #[inline]
    pub fn as_large(&self) -> Option<&LargeString> {
        match self {
            StringData::Whole(_) => None,
            StringData::Large(large) => Some(large),
        }
    }

    pub fn as_paged(&self) -> Option<&PagedString> {
        match self.as_large()? {
            LargeString::Paged(paged) => Some(paged),
            _ => None,
        }
    }

    /// Returns whether [`StringData::read`] can read the value: it is inline or opened for reading.
    pub fn is_directly_readable(&self) -> bool {
        matches!(self.as_large(), None | Some(LargeString::Open(_)))
    }

    pub fn as_patch(&self) -> Option<&Patch> {
        match self.as_large()? {
            LargeString::Patch(patch) => Some(patch),
            _ => None,
        }
    }

    /// Returns the bytes of a value that is known to be inline: a number, a score, or the value of a loaded cell. A large value
    /// yields empty bytes, which are not a valid number or score.
    pub fn inline_bytes(&self) -> &Bytes {
        static NONE: Bytes = Bytes::new();
        match self {
            StringData::Whole(bytes) => bytes,
            StringData::Large(_) => &NONE,
        }
    }

    /// Reads `range`, clamped to the length, from a value that is inline or opened for reading.
    pub fn read(&self, range: Range<usize>) -> Result<Bytes, StringReadError> {
        let range = range.start.min(self.len())..range.end.min(self.len());
        match (self, self.as_large()) {
            _ if range.is_empty() => Ok(Bytes::new()),
            (StringData::Whole(bytes), _) => Ok(bytes.slice(range)),
            (_, Some(LargeString::Open(source))) => source.read(range),
            _ => Err(StringReadError::NotAtHand),
        }
    }

    /// Returns the data of each write if this value is a patch, and otherwise the value itself.
    pub fn data_pieces(&self) -> impl Iterator<Item = &StringData> {
        let writes = self.as_patch().map(|patch| &patch.writes[..]);
        let itself = writes.is_none().then_some(self);
        let writes = writes.unwrap_or_default().iter();
        writes.map(|(_, text)| text).chain(itself)
    }

    /// Changes how the bytes are represented. The callback `replacement_for` receives the whole value or, for a patch, each of
    /// its writes, and returns a replacement, or `None` to keep that piece.
    pub fn replace_data_pieces<E>(
        &mut self,
        replacement_for: &mut impl FnMut(&StringData) -> Result<Option<StringData>, E>,
    ) -> Result<(), E> {
        let Some(patch) = self.as_patch() else {
            if let Some(replacement) = replacement_for(self)? {
                *self = replacement;
            }
            return Ok(());
        };
        let mut copy: Option<Patch> = None;
        for (at, (_, text)) in patch.writes.iter().enumerate() {
            if let Some(replacement) = replacement_for(text)? {
                copy.get_or_insert_with(|| patch.clone()).writes[at].1 = replacement;
            }
        }
        if let Some(copy) = copy {
            *self = LargeString::Patch(copy).into();
        }
        Ok(())
    }

    /// Encodes a representation tag and the content. `Edited` and `Open` values exist only in memory and cannot be decoded.
    pub fn put(&self, out: &mut impl BufMut) {
        match self.as_large() {
            None => {
                out.put_u8(WHOLE);
                put_bytes(out, self.inline_bytes());
            }
            Some(LargeString::Paged(paged)) => {
                out.put_u8(PAGED);
                paged.put(out);
            }
            Some(LargeString::Patch(patch)) => {
                out.put_u8(PATCH);
                patch.put(out);
            }
            Some(LargeString::Lent(loan)) => {
                out.put_u8(LENT);
                loan.put(out);
            }
            Some(LargeString::Edited(_) | LargeString::Open(_)) => out.put_u8(IN_MEMORY),
        }
    }

    /// Decodes the output of [`StringData::put`].
    pub fn decode(reader: &mut Reader) -> Decoded<StringData> {
        match reader.u8()? {
            PAGED => Ok(LargeString::Paged(PagedString::read(reader)?).into()),
            PATCH => Ok(LargeString::Patch(Patch::read(reader)?).into()),
            form => StringData::decode_inline_or_loan(form, reader),
        }
    }

    fn decode_inline_or_loan(encoding: u8, reader: &mut Reader) -> Decoded<StringData> {
        match encoding {
            WHOLE => Ok(StringData::Whole(reader.bytes()?)),
            LENT => Ok(LargeString::Lent(Loan::read(reader)?).into()),
            _ => Err(DecodeError::Unknown("value encoding")),
        }
    }
}

const IN_MEMORY: u8 = 0;
const WHOLE: u8 = 1;
const PAGED: u8 = 2;
const PATCH: u8 = 3;
const LENT: u8 = 4;

impl From<Bytes> for StringData {
    fn from(bytes: Bytes) -> StringData {
        StringData::Whole(bytes)
    }
}

impl From<LargeString> for StringData {
    fn from(large: LargeString) -> StringData {
        StringData::Large(Arc::new(large))
    }
}

impl Default for StringData {
    fn default() -> StringData {
        StringData::Whole(Bytes::new())
    }
}

impl fmt::Debug for dyn TextSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.size())
    }
}

/// Compares by address, without reading the bytes.
impl PartialEq for dyn TextSource {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::addr_eq(self, other)
    }
}

impl Eq for dyn TextSource {}

impl EditedString {
    /// Starts an edit of `base` with no writes.
    pub fn from_base(base: Option<(Dot, StringData)>) -> EditedString {
        EditedString {
            len: base.as_ref().map_or(0, |(_, text)| text.len()),
            base,
            writes: RedBlackTreeMapSync::new_sync(),
        }
    }

    /// Writes `bytes` at `offset`, padding with zeros if the value is shorter.
    pub fn write(&mut self, offset: usize, bytes: Bytes) {
        if bytes.is_empty() {
            return;
        }
        let end = offset + bytes.len();
        let hit = self
            .writes_in(offset..end)
            .map(|(at, old)| (at, old.clone()));
        for (at, old) in hit.collect::<Vec<_>>() {
            self.writes.remove_mut(&at);
            if at < offset {
                self.writes.insert_mut(at, old.slice(..offset - at));
            }
            if at + old.len() > end {
                self.writes.insert_mut(end, old.slice(end - at..));
            }
        }
        self.writes.insert_mut(offset, bytes);
        self.len = self.len.max(end);
    }

    /// Returns the writes that overlap `range`, sorted by offset.
    pub fn writes_in(&self, range: Range<usize>) -> impl Iterator<Item = (usize, &Bytes)> {
        let before = self.writes.range(..range.start).next_back();
        let before = before.filter(|(at, bytes)| *at + bytes.len() > range.start);
        before
            .into_iter()
            .chain(self.writes.range(range))
            .map(|(at, bytes)| (*at, bytes))
    }

    /// Converts the writes to a patch for other replicas.
    pub fn to_patch(&self) -> Patch {
        let write = |(at, bytes): (&usize, &Bytes)| (*at, bytes.clone().into());
        Patch {
            base: self.base.as_ref().map(|(dot, _)| *dot),
            len: self.len,
            writes: self.writes.iter().map(write).collect(),
        }
    }
}

/// Copies the overlapping part of the write `(offset, bytes)` into `out`, which holds the value's bytes from `start` on.
pub fn copy_overlap(out: &mut [u8], start: usize, (offset, bytes): (usize, &[u8])) {
    let from = start.max(offset);
    let to = (start + out.len()).min(offset + bytes.len());
    if from < to {
        out[from - start..to - start].copy_from_slice(&bytes[from - offset..to - offset]);
    }
}

impl PagedString {
    pub fn new(id: u64) -> PagedString {
        PagedString {
            id,
            len: 0,
            has_pages: false,
            has_sectors: false,
            is_dense: true,
            extents: Vec::new(),
        }
    }

    fn put(&self, out: &mut impl BufMut) {
        out.put_u64(self.id);
        put_varint(out, self.len as u64);
        out.put_u8(
            u8::from(self.has_pages)
                | u8::from(self.has_sectors) << 1
                | u8::from(self.is_dense) << 2,
        );
        put_varint(out, self.extents.len() as u64);
        for Extent { offset, len, blob } in &self.extents {
            put_varint(out, *offset as u64);
            put_varint(out, *len as u64);
            out.put_u64(*blob);
        }
    }

    fn read(reader: &mut Reader) -> Decoded<PagedString> {
        let (id, len, rows) = (reader.u64()?, read_len(reader)?, reader.u8()?);
        let extents = (0..reader.count()?).map(|_| {
            Ok(Extent {
                offset: read_len(reader)?,
                len: read_len(reader)?,
                blob: reader.u64()?,
            })
        });
        Ok(PagedString {
            id,
            len,
            has_pages: rows & 1 != 0,
            has_sectors: rows & 2 != 0,
            is_dense: rows & 4 != 0,
            extents: extents.collect::<Decoded<_>>()?,
        })
    }
}

impl Patch {
    fn put(&self, out: &mut impl BufMut) {
        out.put_u8(self.base.is_some().into());
        self.base.iter().for_each(|base| base.put(out));
        put_varint(out, self.len as u64);
        put_varint(out, self.writes.len() as u64);
        for (offset, text) in &self.writes {
            put_varint(out, *offset as u64);
            text.put(out);
        }
    }

    fn read(reader: &mut Reader) -> Decoded<Patch> {
        let base = (reader.u8()? != 0).then(|| Dot::read(reader)).transpose()?;
        let len = read_len(reader)?;
        let (mut writes, mut end) = (Vec::new(), 0);
        for _ in 0..reader.count()? {
            let offset = read_len(reader)?;
            let text = StringData::decode_inline_or_loan(reader.u8()?, reader)?;
            if offset < end || offset + text.len() > len {
                return Err(DecodeError::Invalid("patch"));
            }
            end = offset + text.len();
            writes.push((offset, text));
        }
        Ok(Patch { base, len, writes })
    }
}

impl Loan {
    pub fn put(&self, out: &mut impl BufMut) {
        out.put_u64(self.number);
        put_varint(out, self.len as u64);
    }

    /// Decodes the output of [`Loan::put`].
    pub fn read(reader: &mut Reader) -> Decoded<Loan> {
        Ok(Loan {
            number: reader.u64()?,
            len: read_len(reader)?,
        })
    }
}

/// Decodes a length or offset. Like a row's length it is limited to 4 GiB, so that sums cannot overflow.
fn read_len(reader: &mut Reader) -> Decoded<usize> {
    let len = u32::try_from(reader.varint()?).map_err(|_| DecodeError::Invalid("length"))?;
    Ok(len as usize)
}

wire!(StringData, |it, out| it.put(out), |reader| {
    let piece = StringData::decode(reader)?;
    let is_piece = matches!(piece.as_large(), None | Some(LargeString::Lent(_)));
    is_piece
        .then_some(piece)
        .ok_or(DecodeError::Invalid("piece"))?
});

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn writes() -> impl Strategy<Value = Vec<(usize, Vec<u8>)>> {
        let bytes = prop::collection::vec(1u8.., 1..12);
        prop::collection::vec((0usize..40, bytes), 0..12)
    }

    proptest! {
        #[test]
        fn overlapping_writes_keep_the_last_value_of_each_byte(writes in writes(), start in 0usize..50, len in 1usize..50) {
            let (mut edited, mut plain) = (EditedString::from_base(None), vec![0; 100]);
            for (offset, bytes) in writes {
                copy_overlap(&mut plain, 0, (offset, &bytes));
                edited.write(offset, bytes.into());
            }
            let mut read = vec![0; len];
            // `writes_in` must return disjoint writes. Apply them in reverse order, so that an overlap would make the test fail.
            let found: Vec<_> = edited.writes_in(start..start + len).collect();
            found.into_iter().rev().for_each(|(at, bytes)| copy_overlap(&mut read, start, (at, bytes)));
            prop_assert_eq!(read, &plain[start..start + len]);
        }

        #[test]
        fn patch_encoding_round_trips(writes in writes()) {
            let mut edited = EditedString::from_base(None);
            writes.into_iter().for_each(|(offset, bytes)| edited.write(offset, bytes.into()));
            let (text, mut out) = (StringData::from(LargeString::Patch(edited.to_patch())), Vec::new());
            text.put(&mut out);
            prop_assert_eq!(StringData::decode(&mut Reader::new(out.into())), Ok(text));
        }

        #[test]
        fn decoding_random_bytes_as_a_string_value_does_not_panic(form in 0u8..6, raw: Vec<u8>) {
            let _ = StringData::decode(&mut Reader::new([&[form], &raw[..]].concat().into()));
        }
    }
}
