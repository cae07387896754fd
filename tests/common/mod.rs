//! What the test suites and benchmarks share: the launcher of servers, the RESP client and the checkers of histories.

#![allow(dead_code, reason = "each suite uses a part")]

pub mod injection;
pub mod launch;
pub mod list_append;
pub mod place;
pub mod ports;
pub mod program;
pub mod single_keys;
pub mod wire;
