//! A black-box test that single keys of every type are linearizable.
//!
//! These commands overwrite and remove, so no read shows their order. `porcupine-rs` searches for one in which a model gives
//! the same replies. The search is exponential, so each key gets a short history with few writes in doubt.

pub mod check;
pub mod model;
pub mod plan;
