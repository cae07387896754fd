//! Reclaiming space: the expiry index, sweeps over expired and hidden rows, forgetting a region, and shedding indexes
//! from memory.

pub(super) mod expiry_index;
pub(super) mod forget;
pub(super) mod room;
pub(super) mod shedding;
pub(super) mod sweep;
pub(super) mod victims;
