//! The generator behind `math.random`. It is POSIX `lrand48`, so a seed yields the same sequence as in Redis.

use std::cell::Cell;

/// A 48-bit linear congruential generator.
#[derive(Debug, Default)]
pub(super) struct Random(Cell<u64>);

const MASK: u64 = (1 << 48) - 1;

impl Random {
    /// Starts the sequence of a script's call.
    pub(super) fn start(&self, seed: u64) {
        self.0.set(seed & MASK);
    }

    /// Restarts the sequence, for `math.randomseed`.
    pub(super) fn seed(&self, seed: i32) {
        self.0.set(u64::from(seed as u32) << 16 | 0x330E);
    }

    /// Returns the next number in `[0, 1)`.
    pub(super) fn next(&self) -> f64 {
        let next = self.0.get().wrapping_mul(0x5_DEEC_E66D).wrapping_add(0xB) & MASK;
        self.0.set(next);
        const MOST: u64 = i32::MAX as u64;
        ((next >> 17) % MOST) as f64 / MOST as f64
    }
}
