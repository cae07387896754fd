//! Runs the commands that a script calls. It looks them up, so it lies above the command table.

pub mod single_partition;
pub mod verify;
