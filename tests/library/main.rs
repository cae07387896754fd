//! Tests that need no running node: the causality rules, the parsers under fuzzing, the store under kills, and the documents.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]

// The tests in `fuzz` and `resp` measure allocations with jemalloc's counters.
use redynamo_allocator as _;

mod causality;
mod damage;
mod dashboards;
mod documents;
mod fuzz;
mod metrics;
mod module_types;
mod resp;
mod storage_kill;
