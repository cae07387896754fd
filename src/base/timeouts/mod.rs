//! The time limits of the program, by layer. The intervals of periodic tasks are declared beside those tasks.

pub mod cli;
pub mod node;
pub mod replication;
pub mod server;
pub mod storage;
