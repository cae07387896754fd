//! What the test suites and benchmarks share: the launcher of servers, the RESP client, the checkers of histories, and a
//! replica in memory that runs commands.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]
#![allow(
    async_fn_in_trait,
    reason = "no caller needs these futures to be `Send`"
)]

// The unit tests of `commands` need these two as well, and cannot use this crate, which holds another copy of theirs.
#[path = "../../src/commands/harness.rs"]
pub mod harness;
#[path = "../../src/commands/testing.rs"]
pub mod testing;

pub mod backups;
pub mod frozen;
pub mod injection;
pub mod launch;
pub mod list_append;
pub mod place;
pub mod ports;
pub mod process;
pub mod program;
pub mod single_keys;
pub mod wire;
