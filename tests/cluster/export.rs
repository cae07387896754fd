//! `redynamo export`, `SYNC` and `MIGRATE`, into real servers.

mod data;
mod file;
mod migrate;
mod redis;
mod replica;
