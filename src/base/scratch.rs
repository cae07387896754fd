//! Allocates short-lived byte buffers as slices of a per-thread block.
//!
//! The buffers suit data that lives for about one commit, such as encoded rows. Each keeps its whole memory block alive, so
//! long-lived data must be copied.

use std::cell::RefCell;

use bytes::{Bytes, BytesMut};

use super::tally::Tallied;

/// Small, because each region keeps the block of its last write.
const BLOCK: usize = 8 * 1024;
/// A buffer that is expected to be larger than this gets its own allocation.
const LARGE: usize = 4 * 1024;

thread_local! {
    /// The buffer being written, and the block that finished buffers are copied into. A `Vec` is much faster for appending single
    /// bytes.
    static SCRATCH: RefCell<(Vec<u8>, BytesMut)> = RefCell::new((Vec::new(), BytesMut::new()));
}

/// Returns the bytes that `write` appends to an empty buffer. `expect` is an estimate of their size.
pub fn carve(expect: usize, write: impl FnOnce(&mut Vec<u8>)) -> Bytes {
    if expect > LARGE {
        let mut piece = Vec::with_capacity(expect);
        write(&mut piece);
        return piece.into();
    }
    SCRATCH.with_borrow_mut(|(piece, block)| {
        piece.clear();
        write(piece);
        if piece.len() > BLOCK {
            // Neither the thread nor the block should keep a buffer that has grown so large.
            return std::mem::take(piece).into();
        }
        append(block, piece)
    })
}

/// Copies `bytes` into a buffer that is meant for short-lived data.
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
    Tallied::CopiedBytes.add(piece.len());
    block.extend_from_slice(piece);
    block.split().freeze()
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::BufMut;

    #[test]
    fn buffers_hold_the_written_bytes_despite_a_wrong_size_estimate() {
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
