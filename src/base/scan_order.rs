//! The cursors of `SCAN`, `HSCAN`, `SSCAN` and `ZSCAN`.
//!
//! A scan is stateless. It visits keys or elements by their *position*, a hash of 62 or 63 bits. Redis' cursors are smaller than
//! its hash tables, so programs keep them in a double or a 32-bit integer, and scripts print them with 14 digits. A cursor
//! therefore has only the upper 31 bits of a position, its *bucket*, and a page ends only between buckets.
//!
//! Up to version 0.3.0 a cursor was the whole position. Such *long* cursors are still accepted, and are told apart by their size;
//! that fails only for a page that ended inside the very first bucket.

use super::num::parse_u64;

const BUCKET_BITS: u32 = 31;

/// The positions that a kind of scan visits.
#[derive(Debug, Clone, Copy)]
pub struct ScanOrder {
    /// The number of bits that a position has below its bucket.
    low_bits: u32,
}

impl ScanOrder {
    /// Returns the order of positions that have this many bits.
    pub const fn of_bits(bits: u32) -> ScanOrder {
        ScanOrder {
            low_bits: bits - BUCKET_BITS,
        }
    }

    /// Returns whether a page may end between two consecutive positions.
    pub fn may_split(self, last: u64, next: u64) -> bool {
        last >> self.low_bits != next >> self.low_bits
    }

    /// Returns the cursor that resumes at `position`.
    pub fn cursor_at(self, position: u64) -> u64 {
        position >> self.low_bits
    }

    /// Returns the position at which `cursor` resumes.
    pub fn position_of(self, cursor: u64) -> u64 {
        if cursor < 1 << BUCKET_BITS {
            cursor << self.low_bits
        } else {
            cursor
        }
    }
}

/// Parses a cursor. None that a scan returns exceeds `i64::MAX`.
pub fn parse_cursor(text: &[u8]) -> Result<u64, &'static str> {
    parse_u64(text)
        .filter(|cursor| i64::try_from(*cursor).is_ok())
        .ok_or("ERR invalid cursor")
}
