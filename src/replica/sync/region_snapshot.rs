//! A region's clock and Merkle branches at the start of a sync.

use redynamo_causality::{Clock, KnownDots};

/// A region's clock, range tombstone and Merkle branches at one point in time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegionSyncSnapshot {
    /// Changes when the region is dropped or rolled back.
    pub incarnation: u64,
    pub clock: Clock,
    /// The region's range tombstone, if any.
    pub clear: Option<Clock>,
    /// The branch hashes of the Merkle tree.
    pub branches: Vec<u128>,
}

impl RegionSyncSnapshot {
    /// Returns the dots that the replica had seen: its clock and range tombstone.
    pub fn known_dots(&self) -> KnownDots<'_> {
        KnownDots {
            clock: &self.clock,
            clear: self.clear.as_ref(),
        }
    }
}
