//! Packed keys: a key's elements as one [run](PackedRun) of bytes. The log, the row cache and the tables all hold a small key in
//! this form. The log and the tables cut a larger one into blocks (`edits.rs`, `tables/blocks.rs`).
//!
//! ```text
//! head row  0x80 0x00 · state 1 · head length · head · the run, or the directory of the blocks
//! ```
//!
//! No cell begins like this, since the two bytes are a needlessly long zero.
//!
//! The tables hold a key either packed, or with a row for each element ("loose"), and never both.

mod run;

use bytes::{BufMut, Bytes};

pub use self::run::{PackedRun, Packer};
pub(crate) use self::run::{common_prefix_len, find_packed, take, take_number, unpack};
use redynamo_base::codec::{DecodeError, Decoded, put_bytes};

const MAGIC: [u8; 2] = [0x80, 0];
const LOOSE: u8 = 0;
const PACKED: u8 = 1;
const LOST: u8 = 2;
const BLOCKS: u8 = 3;

/// The limit of a head row's elements, or of its directory. Every read of the head reads them too.
pub(crate) const MAX_HEAD_BYTES: usize = if cfg!(test) { 600 } else { 16 << 10 };
/// A block ends once it has this size.
pub(crate) const BLOCK_BYTES: usize = if cfg!(test) { 200 } else { 4 << 10 };

/// Begins the row of a packed key, whose run the caller appends.
#[inline]
pub fn begin_packed_row(out: &mut Vec<u8>, head: &[u8]) {
    put_head(out, PACKED, head);
}

/// Splits a head row into the head's own value and, if the key is packed in it, the elements.
#[inline]
pub fn split_packed_row(stored: &[u8]) -> (&[u8], Option<PackedRun<'_>>) {
    match split_stored(stored) {
        Ok((PACKED, head, run)) => (head, Some(PackedRun::new(run))),
        _ => (stored, None),
    }
}

#[inline]
fn put_head(out: &mut Vec<u8>, state: u8, head: &[u8]) {
    out.put_slice(&MAGIC);
    out.put_u8(state);
    put_bytes(out, head);
}

/// Returns the state, the head, and what follows it.
#[inline]
fn split_stored(stored: &[u8]) -> Decoded<(u8, &[u8], &[u8])> {
    let Some(rest) = stored.strip_prefix(&MAGIC) else {
        return Ok((LOOSE, stored, &[]));
    };
    let (state, mut rest) = rest.split_first().ok_or(DecodeError::Truncated)?;
    let len = take_number(&mut rest)?;
    Ok((*state, take(&mut rest, len)?, rest))
}

/// The stored value of a head row.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StoredHead {
    pub(crate) head: Bytes,
    pub(crate) elements: StoredElements,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) enum StoredElements {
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
    pub(crate) fn is_packed(&self) -> bool {
        matches!(self, StoredElements::Packed(_) | StoredElements::Blocks(_))
    }
}

impl StoredHead {
    /// Returns whether `stored` is no plain value.
    #[inline]
    pub(crate) fn has_magic(stored: &[u8]) -> bool {
        stored.starts_with(&MAGIC)
    }

    pub(crate) fn decode(stored: Bytes) -> Decoded<StoredHead> {
        let (state, head, rest) = split_stored(&stored)?;
        let head = stored.slice_ref(head);
        let elements = match state {
            LOOSE => StoredElements::Loose,
            PACKED => StoredElements::Packed(stored.slice_ref(rest)),
            BLOCKS => StoredElements::Blocks(stored.slice_ref(rest)),
            LOST => StoredElements::Lost,
            _ => return Err(DecodeError::Unknown("state of a packed key")),
        };
        Ok(StoredHead { head, elements })
    }

    pub(crate) fn encode(self) -> Bytes {
        let (state, elements) = match &self.elements {
            StoredElements::Loose if !StoredHead::has_magic(&self.head) => return self.head,
            StoredElements::Loose => (LOOSE, &[][..]),
            StoredElements::Packed(elements) => (PACKED, &elements[..]),
            StoredElements::Blocks(directory) => (BLOCKS, &directory[..]),
            StoredElements::Lost => (LOST, &[][..]),
        };
        let mut out = Vec::with_capacity(self.head.len() + elements.len() + 8);
        put_head(&mut out, state, &self.head);
        out.put_slice(elements);
        out.into()
    }
}

#[cfg(test)]
mod tests;
