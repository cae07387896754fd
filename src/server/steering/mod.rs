//! Tells clients which node to use: as Sentinel, by the slots of cluster mode, and before a shutdown.

pub(crate) mod handover;
pub(crate) mod sentinel;
pub(crate) mod slots;
