//! Keeps the process within its memory and its open files, and its stored data free of damage.

pub(crate) mod file_limit;
mod memory_gauge;
pub(crate) mod memory_watch;
pub(crate) mod scrub;
