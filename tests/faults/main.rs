//! Fault injection with real processes, each in its own network namespace. Clients write during network partitions, packet loss,
//! kills, pauses, disk faults, address swaps, clock skew and layout changes. Afterwards, acknowledged writes must be present,
//! deleted data must be absent, and replicas must agree.
//!
//! Requires Linux, root or user namespaces, `ip`, `iptables`, `nsenter` and `unshare`. Clock skew requires libfaketime, and
//! a hung disk strace. On Debian, install `iproute2 iptables faketime strace`.
//!
//! ```text
//! cargo test --release --test faults -- --include-ignored       a few minutes of everything
//! REDYNAMO_SOAK_MINUTES=60 cargo test --release --test faults every_fault -- --ignored --nocapture
//! ```
//!
//! The soak test prints statistics every minute, and stops at the first violation. `REDYNAMO_SEED=n` repeats a fault sequence,
//! though not its exact timing. `REDYNAMO_SOAK_NODES=n` sets the node count (default 5), and
//! `REDYNAMO_SOAK_FAULTS=Partition,Kill` selects faults. A failed run keeps its logs and data, and prints their location.

#![allow(clippy::unwrap_used, reason = "this whole file is a test")]

mod arena;
mod check;
mod client;
mod cluster;
mod damage;
mod deposed;
mod experiment;
mod large;
mod layouts;
mod load;
mod logbook;
mod mixed;
mod nemesis;
mod net;
mod node;
mod old;
mod planted;
mod probes;
mod queue;
mod serializable;
mod service;
mod sickness;
mod users;

use support::{injection, list_append, place, program, wire};

/// Parses an environment variable as a number.
fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| {
        text.parse()
            .unwrap_or_else(|_| panic!("{name} is a number, not {text}"))
    })
}
