//! Fuzzing in plain `cargo test`: nothing panics, hangs or holds memory without bounds, whatever it is given.
//!
//! The fuzzer mutates earlier inputs, and keeps those with a new outcome (a new error or shape of reply), much as a
//! coverage-guided fuzzer keeps those that reach new branches. Saved inputs are in `corpus/`, one per line, and run first.
//!
//! `REDYNAMO_FUZZ=10000000 cargo test --release --test library fuzz:: -- --nocapture` runs that many inputs per target.
//! `REDYNAMO_FUZZ_SEED=n` sets the seed, and `REDYNAMO_FUZZ_KEEP=1` saves the corpus. The RESP decoder has its own fuzzer in
//! `tests/library/resp`, which also reads `REDYNAMO_FUZZ`.

mod arguments;
mod engine;
mod received;
