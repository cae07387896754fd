//! Scripts and functions: how they are found, stored and run.

pub mod functions;
pub mod read_keys;
pub(super) mod runner;
pub mod script;
