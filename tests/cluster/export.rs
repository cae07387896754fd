//! `redynamo export`, `SYNC` and `MIGRATE`, into real servers.

mod data;
mod file;
mod migrate;
pub mod redis;
mod replica;
