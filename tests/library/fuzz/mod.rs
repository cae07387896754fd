//! Fuzzing in plain `cargo test`: nothing panics, hangs or holds memory without bounds, whatever it is given.
//!
//! Inputs are made from earlier ones; one that comes to something new (another error, another shape of answer) is kept
//! and goes on being changed, as a fuzzer guided by coverage does it, with outcomes in the place of branches. What was
//! ever found to be new is in `corpus/`, one input a line, and is tried first.
//!
//! `REDYNAMO_FUZZ=10000000 cargo test --release --test library fuzz:: -- --nocapture` runs that many of each;
//! `REDYNAMO_FUZZ_SEED=n` begins elsewhere; with `REDYNAMO_FUZZ_KEEP=1` the corpus is written. The decoder of requests has
//! a fuzzer of its own in `tests/library/resp`, under the same variable.

mod arguments;
mod engine;
#[path = "../../../src/commands/harness.rs"]
#[allow(dead_code)]
pub mod harness;
mod received;
#[path = "../../../src/commands/testing.rs"]
#[allow(dead_code)]
mod testing;
