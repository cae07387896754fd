//! LZF decompression that can pause, so that a long string never has to be in memory as a whole.

use std::io::Read;

use super::{RdbError, Result};

/// How far back a reference can point.
const WINDOW: usize = 8192;

const DAMAGED: RdbError = RdbError::Damaged("compressed string");

/// An incremental decompressor for one LZF-compressed string.
pub(super) struct Decoder {
    /// Compressed bytes that are still to be read.
    packed: u64,
    /// The most recent output, kept for back references.
    window: Vec<u8>,
}

impl Decoder {
    pub(super) fn new(packed: u64) -> Decoder {
        Decoder {
            packed,
            window: Vec::new(),
        }
    }

    /// Decompresses at least `wanted` more bytes. The last back-reference is expanded in full, which can add up to 263 bytes.
    /// `left` is the remaining uncompressed length.
    pub(super) fn part(
        &mut self,
        input: &mut impl Read,
        wanted: u64,
        left: u64,
    ) -> Result<Vec<u8>> {
        let mut out = std::mem::take(&mut self.window);
        let start = out.len();
        while ((out.len() - start) as u64) < wanted {
            self.step(input, &mut out)?;
        }
        let made = (out.len() - start) as u64;
        if made > left || (made == left && self.packed > 0) {
            return Err(DAMAGED);
        }
        if made < left {
            self.window = out[out.len().saturating_sub(WINDOW)..].to_vec();
        }
        out.drain(..start);
        Ok(out)
    }

    /// Appends one run of literals or one back reference.
    fn step(&mut self, input: &mut impl Read, out: &mut Vec<u8>) -> Result<()> {
        let control = self.byte(input)?;
        let end = out.len();
        if control < 32 {
            out.resize(end + control + 1, 0);
            return self.fill(input, &mut out[end..]);
        }
        let more = if control >> 5 == 7 {
            self.byte(input)?
        } else {
            0
        };
        let back = (control & 31) << 8 | self.byte(input)?;
        let from = end.checked_sub(back + 1).ok_or(DAMAGED)?;
        let goal = end + (control >> 5) + more + 2;
        // A back reference may be longer than its distance, and then includes bytes that it produces itself. So copy it in
        // several passes.
        while out.len() < goal {
            out.extend_from_within(from..out.len().min(from + goal - out.len()));
        }
        Ok(())
    }

    fn byte(&mut self, input: &mut impl Read) -> Result<usize> {
        let mut byte = [0];
        self.fill(input, &mut byte)?;
        Ok(byte[0].into())
    }

    fn fill(&mut self, input: &mut impl Read, bytes: &mut [u8]) -> Result<()> {
        self.packed = self.packed.checked_sub(bytes.len() as u64).ok_or(DAMAGED)?;
        Ok(input.read_exact(bytes)?)
    }
}
