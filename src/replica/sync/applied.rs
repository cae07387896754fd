//! The writes that a replica has applied in full. See rule 31 (applied writes).
//!
//! The clock cannot tell. A dot also enters it with a later write that supersedes it, or with one repaired row, while the versions
//! that its write removed may still be here.

use super::AntiEntropy;
use crate::region::RegionState;
use redynamo_base::id::Region;
use redynamo_base::wire::wire;
use redynamo_causality::Clock;

/// The writes that one incarnation of a region has applied in full.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct AppliedWrites {
    pub incarnation: u64,
    pub dots: Clock,
}

wire!(struct AppliedWrites { incarnation, dots });

impl AntiEntropy<'_> {
    pub fn applied_writes(&self, region: Region) -> AppliedWrites {
        let applied = |state: &RegionState| AppliedWrites {
            incarnation: state.incarnation,
            dots: state.applied.clone(),
        };
        self.peek(region, applied).unwrap_or_default()
    }

    /// Returns whether the writes that issued `dots` are all known to be applied in full.
    pub fn has_applied(&self, region: Region, dots: &Clock) -> bool {
        // A patch that lost its base is left out of its delta, and then only the clock lacks its dot.
        let has_all = |state: &RegionState| state.applied.covers(dots) && state.clock.covers(dots);
        self.peek(region, has_all).unwrap_or(dots.is_empty())
    }

    /// Returns whether the clock has a dot whose write is not known to be applied in full.
    pub fn has_unverified_dots(&self, region: Region) -> bool {
        self.peek(region, |state| !state.applied.covers(&state.clock)) == Some(true)
    }

    /// Records further writes as applied, unless the region has been dropped since `incarnation`.
    pub fn record_applied(&self, region: Region, incarnation: u64, dots: &Clock) {
        if let Some(mut state) = self.regions.lock_existing_ignoring_reservation(region)
            && state.incarnation == incarnation
        {
            state.applied.join(dots);
        }
    }

    fn peek<T>(&self, region: Region, read: impl FnOnce(&RegionState) -> T) -> Option<T> {
        let state = self.regions.lock_existing_ignoring_reservation(region)?;
        Some(read(&state))
    }
}
