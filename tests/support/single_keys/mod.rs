//! A black-box test that single keys of every type are linearizable.
//!
//! Reads do not reveal the order of overwrites and deletions, so `porcupine-rs` searches for an order that matches a model. The
//! search is exponential, so each key has a short history with few in-doubt writes.

pub mod check;
pub mod model;
pub mod plan;

pub use porcupine_rs::CheckResult;
