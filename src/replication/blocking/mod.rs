//! Blocking commands: how a client waits for a key, and the queues that decide whose turn it is.

pub mod queues;
pub mod waiting;
