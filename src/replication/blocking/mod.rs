//! Blocking commands: how a client waits for a key, and the queues that decide which client is woken next.

pub mod queues;
pub mod waiting;
