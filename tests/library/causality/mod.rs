//! Runs random histories against the production clocks, cells, counters and expiries. Each test tracks the expected state in an
//! oracle (`Ghost`), and compares at the end.
//!
//! Each rule must hold for every seed. Each plausible but wrong variant must fail for some seed, which shows that the test can
//! detect the bug.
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
