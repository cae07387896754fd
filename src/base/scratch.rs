//! Short-lived bytes without an allocation each: pieces of a block that the thread fills.
//!
//! For what is gone within a commit or so, such as encoded rows on their way to the store. A piece keeps its whole block
//! alive: what lives long has to be copied.

use std::cell::RefCell;

use bytes::{Bytes, BytesMut};

/// Bytes of a block.
const BLOCK: usize = 64 * 1024;
/// Pieces that are expected to be larger get memory of their own.
const LARGE: usize = 4 * 1024;

thread_local! {
    /// What is being written, and the block of the pieces before. Written apart, since a vector takes a byte at a time for
    /// next to nothing.
    static SCRATCH: RefCell<(Vec<u8>, BytesMut)> = RefCell::new((Vec::new(), BytesMut::new()));
}

/// What `write` appends to an empty buffer; `expect` is about how many bytes that will be.
pub fn carve(expect: usize, write: impl FnOnce(&mut Vec<u8>)) -> Bytes {
    if expect > LARGE {
        let mut piece = Vec::with_capacity(expect);
        write(&mut piece);
        return piece.into();
    }
    SCRATCH.with_borrow_mut(|(piece, block)| {
        piece.clear();
        write(piece);
        append(block, piece)
    })
}

/// A short-lived copy of some bytes.
#[inline]
pub fn copy(bytes: &[u8]) -> Bytes {
    match bytes.len() {
        0 => Bytes::new(),
        1..=LARGE => SCRATCH.with_borrow_mut(|(_, block)| append(block, bytes)),
        _ => Bytes::copy_from_slice(bytes),
    }
}

#[inline]
fn append(block: &mut BytesMut, piece: &[u8]) -> Bytes {
    if block.capacity() < piece.len() {
        *block = BytesMut::with_capacity(piece.len().max(BLOCK));
    }
    block.extend_from_slice(piece);
    block.split().freeze()
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::BufMut;

    #[test]
    fn pieces_are_what_was_written_whatever_was_expected() {
        let pieces: Vec<Bytes> = (0..5_000usize)
            .map(|n| carve(n % 7 * 10, |out| out.put_bytes(n as u8, n % 300)))
            .collect();
        for (n, piece) in pieces.iter().enumerate() {
            assert_eq!(piece.len(), n % 300);
            assert!(piece.iter().all(|byte| *byte == n as u8));
        }
        assert_eq!(
            carve(1 << 20, |out| out.put_bytes(1, 1 << 20)).len(),
            1 << 20
        );
    }
}
