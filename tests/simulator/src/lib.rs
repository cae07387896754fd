//! Deterministic simulation of a whole cluster in one thread, driven by a seed.
//!
//! ```text
//! run(seed) ─▶ SimConfig::draw ─▶ World: Net (messages) · SimEnv (clock, randomness, tasks) · SimDisk (unsynced writes)
//! phases:      clients and faults run concurrently ─▶ all faults end ─▶ the history and the replicas are checked
//! ```
//!
//! The simulator uses tokio's paused clock, which advances only when all tasks are idle. All randomness comes from the seed and
//! all observable iteration is over ordered maps, so a seed always produces the same run.
//!
//! Deliberately absent: sockets, threads, RESP, and real disks; processes are tested elsewhere.

mod addresses;
mod ambush;
pub mod assertions;
pub mod backups;
pub mod check;
pub mod clients;
pub(crate) mod collections;
pub mod config;
pub(crate) mod disk;
mod element_claims;
pub mod env;
pub(crate) mod hashes;
pub mod history;
pub mod layouts;
mod leases;
pub(crate) mod lists;
mod loans;
pub(crate) mod losses;
pub mod nemesis;
pub mod net;
mod old;
pub(crate) mod oracle;
pub(crate) mod plant;
mod planted_writes;
pub mod run;
pub(crate) mod sequential;
mod shortage;
pub mod sickness;
pub mod sites;
pub(crate) mod streams;
pub mod subscribers;
pub(crate) mod workload;
pub mod world;
pub(crate) mod zsets;

pub use config::SimConfig;
pub use plant::Plant;
pub use run::{Choice, Report, run};
pub use world::World;

// Here, because the code of the tests themselves is not optimized.
use redynamo_allocator as _;
