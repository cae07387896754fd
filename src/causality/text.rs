//! The bytes of a value, in the forms that large ones take.
//!
//! A version means the same bytes in whichever form it is found, so nothing about causality depends on the form.
//!
//! | form | where | what it has |
//! |---|---|---|
//! | whole | anywhere | the bytes |
//! | [`Paged`] | in this replica's rows | where its pages lie; read under the region's lock |
//! | [`Edited`] | in a draft | what the draft wrote over another text |
//! | [`Patch`] | in a delta | the same, naming the other text by its version |
//! | open | in memory, outside the lock | a [`TextSource`], which keeps what it shows |
//! | [`Loan`] | in a message | the number under which the sender hands out the bytes |

use std::any::Any;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use bytes::{BufMut, Bytes};
use rpds::RedBlackTreeMapSync;

use super::dot::Dot;
use crate::base::codec::{DecodeError, Decoded, Reader, put_bytes, put_varint};

/// The bytes of a value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Text {
    /// They are here.
    Whole(Bytes),
    /// They are elsewhere.
    Large(Arc<LargeText>),
}

/// Where the bytes of a large value are.
#[derive(Debug, PartialEq, Eq)]
pub enum LargeText {
    /// In this replica's store.
    Paged(Paged),
    /// In a draft, and below it.
    Edited(Edited),
    /// In a delta, and in the version that it supersedes.
    Patch(Patch),
    /// In a source.
    Open(Arc<dyn TextSource>),
    /// With the sender of a message.
    Lent(Loan),
}

/// Why the bytes of a text cannot be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TextError {
    /// The text is neither whole nor open.
    #[error("the bytes of a large value are not at hand")]
    NotAtHand,
    /// The store failed, in its own words.
    #[error("{0}")]
    Store(String),
}

/// Bytes that never change, read a range at a time by any thread. Reading may block on a disk.
pub trait TextSource: Any + Send + Sync {
    /// How many there are.
    fn size(&self) -> usize;

    /// The bytes of a range that lies within them, or why they cannot be read.
    fn read(&self, range: Range<usize>) -> Result<Bytes, TextError>;
}

/// A text in the store: zeros, over them its extents, over those its pages, and over those its sectors.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Paged {
    /// What its rows are found by.
    pub id: u64,
    /// Its length.
    pub len: usize,
    /// Whether it may have rows of pages.
    pub has_pages: bool,
    /// Whether it may have rows of sectors.
    pub has_sectors: bool,
    /// Whether all its bytes were written, so that a gap is damage and not zeros. Version 0.2 ignores this, and clears it.
    pub is_dense: bool,
    /// Its parts that lie in blobs, ascending.
    pub extents: Vec<Extent>,
}

/// A part of a text that is a whole blob.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Extent {
    /// Where in the text it begins.
    pub offset: usize,
    /// Its length.
    pub len: usize,
    /// The blob's id.
    pub blob: u64,
}

/// A text that a draft has written into. A copy costs nothing, so a script may take one before each of its commands.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Edited {
    /// The stored version that shows between the writes; zeros if there is none.
    pub base: Option<(Dot, Text)>,
    len: usize,
    /// By offset; none overlaps another.
    writes: RedBlackTreeMapSync<usize, Bytes>,
}

/// A text as its difference to a version that the same change supersedes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Patch {
    /// That version; zeros if there is none.
    pub base: Option<Dot>,
    /// The length of the result.
    pub len: usize,
    /// Ascending by offset, and none overlaps another. None is a patch itself.
    pub writes: Vec<(usize, Text)>,
}

/// Bytes that a node keeps for a peer to fetch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Loan {
    /// What they are asked for by.
    pub number: u64,
    /// How many there are.
    pub len: usize,
}

impl Text {
    /// A text that is read from `source`.
    pub fn open(source: Arc<dyn TextSource>) -> Text {
        LargeText::Open(source).into()
    }

    /// How many bytes it has.
    pub fn len(&self) -> usize {
        match self {
            Text::Whole(bytes) => bytes.len(),
            Text::Large(large) => match &**large {
                LargeText::Paged(Paged { len, .. })
                | LargeText::Edited(Edited { len, .. })
                | LargeText::Patch(Patch { len, .. })
                | LargeText::Lent(Loan { len, .. }) => *len,
                LargeText::Open(source) => source.size(),
            },
        }
    }

    /// Whether it has no bytes.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// About how many bytes it takes in memory, in a row or in a message.
    #[inline]
    pub fn weight(&self) -> usize {
        let write = |(_, text): &(usize, Text)| 16 + text.weight();
        match self {
            Text::Whole(bytes) => bytes.len(),
            Text::Large(large) => match &**large {
                LargeText::Patch(patch) => 32 + patch.writes.iter().map(write).sum::<usize>(),
                LargeText::Paged(paged) => 96 + size_of_val(&paged.extents[..]),
                _ => 32,
            },
        }
    }

    /// Its form, unless it is whole.
    pub fn large(&self) -> Option<&LargeText> {
        match self {
            Text::Whole(_) => None,
            Text::Large(large) => Some(large),
        }
    }

    /// Where it lies in the store, if it does.
    pub fn paged(&self) -> Option<&Paged> {
        match self.large()? {
            LargeText::Paged(paged) => Some(paged),
            _ => None,
        }
    }

    /// Whether it is whole or open.
    pub fn is_at_hand(&self) -> bool {
        matches!(self.large(), None | Some(LargeText::Open(_)))
    }

    /// The patch that it is, if it is one.
    pub fn patch(&self) -> Option<&Patch> {
        match self.large()? {
            LargeText::Patch(patch) => Some(patch),
            _ => None,
        }
    }

    /// The bytes of a text that is known to be whole: a number, a score, or the text of a cell that was loaded. A large one
    /// reads as empty, which is none of the first two.
    pub fn whole(&self) -> &Bytes {
        static NONE: Bytes = Bytes::new();
        match self {
            Text::Whole(bytes) => bytes,
            Text::Large(_) => &NONE,
        }
    }

    /// Some bytes of a text that is whole or open; those that it has of `range`.
    pub fn read(&self, range: Range<usize>) -> Result<Bytes, TextError> {
        let range = range.start.min(self.len())..range.end.min(self.len());
        match (self, self.large()) {
            _ if range.is_empty() => Ok(Bytes::new()),
            (Text::Whole(bytes), _) => Ok(bytes.slice(range)),
            (_, Some(LargeText::Open(source))) => source.read(range),
            _ => Err(TextError::NotAtHand),
        }
    }

    /// The texts that it is made of: the writes of a patch, or else itself.
    pub fn pieces(&self) -> impl Iterator<Item = &Text> {
        let writes = self.patch().map(|patch| &patch.writes[..]);
        let itself = writes.is_none().then_some(self);
        let writes = writes.unwrap_or_default().iter();
        writes.map(|(_, text)| text).chain(itself)
    }

    /// Replaces those of its [pieces](Text::pieces) for which `other` has another form.
    pub fn replace_pieces<E>(
        &mut self,
        other: &mut impl FnMut(&Text) -> Result<Option<Text>, E>,
    ) -> Result<(), E> {
        let Some(patch) = self.patch() else {
            if let Some(other) = other(self)? {
                *self = other;
            }
            return Ok(());
        };
        let mut copy: Option<Patch> = None;
        for (at, (_, text)) in patch.writes.iter().enumerate() {
            if let Some(other) = other(text)? {
                copy.get_or_insert_with(|| patch.clone()).writes[at].1 = other;
            }
        }
        if let Some(copy) = copy {
            *self = LargeText::Patch(copy).into();
        }
        Ok(())
    }

    /// Appends the form and its content. What lives in memory alone cannot be read back.
    pub fn put(&self, out: &mut impl BufMut) {
        match self.large() {
            None => {
                out.put_u8(WHOLE);
                put_bytes(out, self.whole());
            }
            Some(LargeText::Paged(paged)) => {
                out.put_u8(PAGED);
                paged.put(out);
            }
            Some(LargeText::Patch(patch)) => {
                out.put_u8(PATCH);
                patch.put(out);
            }
            Some(LargeText::Lent(loan)) => {
                out.put_u8(LENT);
                loan.put(out);
            }
            Some(LargeText::Edited(_) | LargeText::Open(_)) => out.put_u8(IN_MEMORY),
        }
    }

    /// Reads what [`Text::put`] wrote.
    pub fn decode(reader: &mut Reader) -> Decoded<Text> {
        match reader.u8()? {
            PAGED => Ok(LargeText::Paged(Paged::read(reader)?).into()),
            PATCH => Ok(LargeText::Patch(Patch::read(reader)?).into()),
            form => Text::decode_piece(form, reader),
        }
    }

    fn decode_piece(form: u8, reader: &mut Reader) -> Decoded<Text> {
        match form {
            WHOLE => Ok(Text::Whole(reader.bytes()?)),
            LENT => Ok(LargeText::Lent(Loan::read(reader)?).into()),
            _ => Err(DecodeError::Unknown("form of a value")),
        }
    }
}

const IN_MEMORY: u8 = 0;
const WHOLE: u8 = 1;
const PAGED: u8 = 2;
const PATCH: u8 = 3;
const LENT: u8 = 4;

impl From<Bytes> for Text {
    fn from(bytes: Bytes) -> Text {
        Text::Whole(bytes)
    }
}

impl From<LargeText> for Text {
    fn from(large: LargeText) -> Text {
        Text::Large(Arc::new(large))
    }
}

impl Default for Text {
    fn default() -> Text {
        Text::Whole(Bytes::new())
    }
}

impl fmt::Debug for dyn TextSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.size())
    }
}

/// Sources are not read to be compared.
impl PartialEq for dyn TextSource {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::addr_eq(self, other)
    }
}

impl Eq for dyn TextSource {}

impl Edited {
    /// `base` without any write.
    pub fn over(base: Option<(Dot, Text)>) -> Edited {
        Edited {
            len: base.as_ref().map_or(0, |(_, text)| text.len()),
            base,
            writes: RedBlackTreeMapSync::new_sync(),
        }
    }

    /// Writes bytes at an offset, with zeros up to there.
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

    /// The writes that reach into a range, ascending.
    pub fn writes_in(&self, range: Range<usize>) -> impl Iterator<Item = (usize, &Bytes)> {
        let before = self.writes.range(..range.start).next_back();
        let before = before.filter(|(at, bytes)| *at + bytes.len() > range.start);
        before
            .into_iter()
            .chain(self.writes.range(range))
            .map(|(at, bytes)| (*at, bytes))
    }

    /// What other replicas are told.
    pub fn to_patch(&self) -> Patch {
        let write = |(at, bytes): (&usize, &Bytes)| (*at, bytes.clone().into());
        Patch {
            base: self.base.as_ref().map(|(dot, _)| *dot),
            len: self.len,
            writes: self.writes.iter().map(write).collect(),
        }
    }
}

/// Copies into `out`, which holds the bytes of a text from `start` on, what it has of `bytes` at `offset`.
pub fn lay_over(out: &mut [u8], start: usize, (offset, bytes): (usize, &[u8])) {
    let (from, to) = (
        start.max(offset),
        (start + out.len()).min(offset + bytes.len()),
    );
    if from < to {
        out[from - start..to - start].copy_from_slice(&bytes[from - offset..to - offset]);
    }
}

impl Paged {
    /// An empty text.
    pub fn new(id: u64) -> Paged {
        Paged {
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

    fn read(reader: &mut Reader) -> Decoded<Paged> {
        let (id, len, rows) = (reader.u64()?, read_len(reader)?, reader.u8()?);
        let extents = (0..reader.count()?).map(|_| {
            Ok(Extent {
                offset: read_len(reader)?,
                len: read_len(reader)?,
                blob: reader.u64()?,
            })
        });
        Ok(Paged {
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
            let text = Text::decode_piece(reader.u8()?, reader)?;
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
    /// Appends number and length.
    pub fn put(&self, out: &mut impl BufMut) {
        out.put_u64(self.number);
        put_varint(out, self.len as u64);
    }

    /// Reads what [`Loan::put`] wrote.
    pub fn read(reader: &mut Reader) -> Decoded<Loan> {
        Ok(Loan {
            number: reader.u64()?,
            len: read_len(reader)?,
        })
    }
}

/// A length or an offset: at most 4 GiB, as that of a row, so that sums of them cannot overflow.
fn read_len(reader: &mut Reader) -> Decoded<usize> {
    let len = u32::try_from(reader.varint()?).map_err(|_| DecodeError::Invalid("length"))?;
    Ok(len as usize)
}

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
        fn writes_over_each_other_leave_the_last_of_each_byte(writes in writes(), start in 0usize..50, len in 1usize..50) {
            let (mut edited, mut plain) = (Edited::over(None), vec![0; 100]);
            for (offset, bytes) in writes {
                lay_over(&mut plain, 0, (offset, &bytes));
                edited.write(offset, bytes.into());
            }
            let mut read = vec![0; len];
            // Backwards, so that writes that overlapped would show.
            let found: Vec<_> = edited.writes_in(start..start + len).collect();
            found.into_iter().rev().for_each(|(at, bytes)| lay_over(&mut read, start, (at, bytes)));
            prop_assert_eq!(read, &plain[start..start + len]);
        }

        #[test]
        fn a_patch_survives_its_encoding(writes in writes()) {
            let mut edited = Edited::over(None);
            writes.into_iter().for_each(|(offset, bytes)| edited.write(offset, bytes.into()));
            let (text, mut out) = (Text::from(LargeText::Patch(edited.to_patch())), Vec::new());
            text.put(&mut out);
            prop_assert_eq!(Text::decode(&mut Reader::new(out.into())), Ok(text));
        }

        #[test]
        fn any_bytes_decode_to_a_text_or_an_error(form in 0u8..6, raw: Vec<u8>) {
            let _ = Text::decode(&mut Reader::new([&[form], &raw[..]].concat().into()));
        }
    }
}
