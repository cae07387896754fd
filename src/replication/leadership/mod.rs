//! What lets a node act as coordinator: a term that the owners have granted, and their read leases.

pub(crate) mod lease;
pub mod term;
