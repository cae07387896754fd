//! Anti-entropy: syncs between replicas by Merkle trees and range digests, and the throttle for background work.

pub mod large_values;
mod range_sync;
pub mod sync;
pub mod throttle;
