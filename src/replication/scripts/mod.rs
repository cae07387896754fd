//! Scripts, functions and transactions at their coordinator.

pub(crate) mod functions;
pub mod read_keys;
pub(crate) mod running;
pub mod script;
pub mod transaction;
pub(super) mod watched;
