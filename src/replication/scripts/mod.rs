//! Scripts, functions and transactions at their coordinator, and script failover.

pub mod failover;
pub mod functions;
pub mod running;
pub mod script;
pub mod transaction;
pub(super) mod watched;
