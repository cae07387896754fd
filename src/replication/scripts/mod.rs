//! Scripts, functions and transactions at their coordinator.

pub mod functions;
pub mod read_keys;
pub mod running;
pub mod script;
pub mod transaction;
pub(super) mod watched;
