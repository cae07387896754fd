//! A replica's part in anti-entropy: snapshots, Merkle tree leaves, range digests and syncs in flight.

pub(super) mod compare;
pub(super) mod in_flight;
pub(super) mod proof;
pub(super) mod pulling;
pub(super) mod range_digests;
pub(super) mod region_snapshot;
pub(super) mod weight;
