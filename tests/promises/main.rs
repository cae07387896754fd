//! The promises of README.md, each shown with real processes. `tests/cluster` examines them in depth.
//!
//! These tests run on any machine under any load. So they wait for conditions, assert no timing, and repeat the commands that a
//! busy cluster may refuse.

#![allow(clippy::unwrap_used, reason = "this whole file is a test")]

mod atomicity;
mod backups;
mod client;
mod failover;
mod features;
mod growth;
mod memory;
mod releases;
mod restart;
