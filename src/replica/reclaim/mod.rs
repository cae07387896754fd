//! Reclaiming space: the expiry index, sweeps over expired and hidden rows, and forgetting a region.

pub(super) mod expiry_index;
pub(super) mod forget;
pub(super) mod room;
pub(super) mod sweep;
