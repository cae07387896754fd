//! Read leases: a coordinator answers quorum reads by itself (see rule 14 (read leases)).
//!
//! An owner that gives a lease on a partition promises that, until it ends, it grants no other node's term and acknowledges
//! no other node's write there. So an authoritative coordinator with leases from enough owners has every acknowledged write.
//!
//! Leases are asked for with pings, while there are reads. They are short, since the successor of a coordinator that has
//! failed has to wait them out; so a busy reader pings more often than failure detection needs.
//!
//! Each side measures on its own clock, which runs on while the process or its machine stands still. The holder counts from
//! before it asked, and gives up a sixteenth: two clocks may differ in pace by 5 %, and in what they show by anything.

mod given;
mod held;

use std::time::Duration;

pub use self::given::GivenLeases;
pub use self::held::{HeldLeases, LeaseMark, LeaseRequest};

/// The longest lease. Longer ones would save few pings, and hold up each start and each takeover.
const LONGEST_MS: u64 = 250;

/// How long a lease lasts. A takeover that waits it out still has most of its `timeout`.
fn length_ms(timeout: Duration) -> u64 {
    LONGEST_MS.min(timeout.as_millis() as u64 / 4)
}
