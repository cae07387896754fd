//! A region's clock and Merkle branches at the start of a sync.

use crate::causality::{Clock, Known};

/// What a replica knows of a region at one moment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Snapshot {
    /// Changes when the region is dropped or rolled back.
    pub incarnation: u64,
    /// Its clock.
    pub clock: Clock,
    /// What its clear hides, if one is kept.
    pub clear: Option<Clock>,
    /// Branches of its Merkle tree.
    pub branches: Vec<u128>,
}

impl Snapshot {
    /// What the replica knew.
    pub fn known(&self) -> Known<'_> {
        Known {
            clock: &self.clock,
            clear: self.clear.as_ref(),
        }
    }
}
