//! Anti-entropy: syncs between replicas by Merkle trees and range digests, and the throttle for background work.

pub(crate) mod clears;
pub mod large_values;
pub mod sync;
