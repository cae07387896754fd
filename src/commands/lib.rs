//! All commands. Each has one declaration in its family's table, and a pure handler function over the rows of its keys.
//!
//! Handlers use no async code, clock, network or storage. They access the connection through a [`self::core::session::Session`],
//! the node through [`self::core::host::Host`], and rows through a [`View`](redynamo_model::View) or a
//! [`Draft`](redynamo_model::Draft).
//!
//! Routing, COMMAND, COMMAND DOCS, GETKEYS, metrics labels, COMMANDS.md and the fuzzers derive from the tables.
//!
//! Imports are acyclic, as shown below. A handler accesses the full command table only through its `Host`.
//!
//! ```text
//! acl, describe, docs, markdown, script_host ─▶ table ─▶ families ─▶ elements, help ─▶ core
//! ```

// The simulator runs this crate: see `clippy.toml`.
#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod absent;
pub mod acl;
pub mod bitmap;
mod bloom;
pub mod core;
pub mod describe;
pub mod docs;
pub mod dump;
pub mod dynamo;
pub mod elements;
pub mod events;
pub mod generic;
pub mod geo;
pub mod hash;
mod help;
pub mod hyperloglog;
pub mod json;
pub mod list;
pub mod markdown;
pub mod node;
mod patch;
pub mod script_host;
pub mod scripting;
mod search;
pub mod set;
pub mod stream;
pub mod string;
mod table;
pub mod transactions;
pub mod zset;

pub use self::core::call::Call;
pub use self::core::errors::{Answer, CommandError};
pub use self::core::session::Session;
pub use self::core::spec::Spec;
pub use self::table::{FAMILIES, Prefixed, all, by_full_name, everything, resolve};
pub use self::table::{find, inner_at, lookup, place};

// The harness is also compiled into the support crate of the tests, where this crate has its name.
#[cfg(test)]
extern crate self as redynamo_commands;
#[cfg(test)]
mod concurrent_tests;
#[cfg(test)]
mod harness;
#[cfg(test)]
mod laws;
#[cfg(test)]
mod merge_tests;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
