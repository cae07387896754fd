//! Read leases: a coordinator answers quorum reads by itself (see rule 14 (read leases)).
//!
//! An owner that gives a lease on a partition promises that, until it ends, it grants no other node's term and acknowledges
//! no other node's write there. So an authoritative coordinator with leases from enough owners has every acknowledged write.
//!
//! Pings carry the lease requests while there are reads. Leases are short, because a failed coordinator's successor must wait for
//! them to expire. A node with many reads therefore pings more often than failure detection needs.
//!
//! Each side measures a lease on its own clock, which keeps running while the process or machine is suspended. The holder counts
//! from before its request and subtracts a sixteenth. This tolerates 5 % of clock drift and any clock offset.

mod given;
mod held;

use std::time::Duration;

pub(crate) use self::given::GivenLeases;
pub(crate) use self::held::HeldLeases;

/// The maximum lease duration. Longer leases would save few pings, and delay every restart and takeover.
const MAX_LEASE_MS: u64 = 250;

/// Returns the duration of a read lease: at most a quarter of `peer_timeout`. A new coordinator that must wait for a
/// lease to expire thus has most of the timeout left.
fn lease_duration_ms(peer_timeout: Duration) -> u64 {
    MAX_LEASE_MS.min(peer_timeout.as_millis() as u64 / 4)
}
