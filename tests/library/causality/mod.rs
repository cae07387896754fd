//! Causality under test: random histories against the real clocks, cells, counters and expiries, driven as a replica
//! drives them. Each experiment keeps a ghost of what must be true and compares at the end.
//!
//! Every rule is tested from both sides: the right one must hold for every seed, and each rule that looks right and is
//! not must be caught, which proves that the experiment can see the fault.
//!
//! `REDYNAMO_SEEDS=n` runs seeds 0 to n of every experiment, `REDYNAMO_SEED=k` runs that one only.
//! Figures are printed: `cargo test --test library causality:: -- --nocapture`.

mod clear;
mod counters;
mod digest;
mod disks;
mod expiry;
mod forget;
mod join;
mod key_ranges;
mod laws;
mod layouts;
mod made_again;
mod network;
mod ownership;
mod proof;
mod real;
mod seeds;
mod steps;
mod takeover;
mod world;
