//! Blocking commands: how a client waits for a key, and the queues that decide which client is woken next.

pub(crate) mod queues;
pub mod waiting;
