//! The settings of streams.

use std::ops::RangeInclusive;

/// What a node is set to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StreamSettings {
    /// How many entries an approximate trim removes at a time; 0 for no bound.
    pub block: u64,
    /// The window of a new stream.
    pub window: IdempotencyWindow,
}

/// How much a stream remembers of its idempotent producers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IdempotencyWindow {
    /// For how long after the time in its id an entry is recognised.
    pub seconds: u64,
    /// How many entries of each producer are.
    pub size: u64,
}

impl IdempotencyWindow {
    /// The valid `seconds`.
    pub const SECONDS: RangeInclusive<u64> = 1..=86_400;
    /// The valid `size`.
    pub const SIZES: RangeInclusive<u64> = 1..=10_000;
}

impl Default for IdempotencyWindow {
    fn default() -> Self {
        IdempotencyWindow {
            seconds: 100,
            size: 100,
        }
    }
}

impl Default for StreamSettings {
    fn default() -> Self {
        StreamSettings {
            block: 100,
            window: IdempotencyWindow::default(),
        }
    }
}
