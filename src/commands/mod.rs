//! Commands: each declared once, as a row of its family's table, and a pure function over the rows of its keys.
//!
//! No async, no clock, no network, no storage in here. What a command needs of its connection comes as a
//! [`self::core::session::Session`], what it needs of its node through [`self::core::host::Host`], its rows through a [`View`](crate::model::View)
//! or a [`Draft`](crate::model::Draft).
//!
//! Routing, COMMAND, COMMAND DOCS, GETKEYS, metrics labels, COMMANDS.md and the fuzzers derive from the tables.
//!
//! Imports point one way. A command that needs the table of all commands asks its host.
//!
//! ```text
//! acl, describe, docs, markdown, script_host ─▶ table ─▶ families ─▶ elements, help ─▶ core
//! ```

pub mod absent;
pub mod acl;
pub mod bitmap;
pub mod bloom;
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
pub mod help;
pub mod hyperloglog;
pub mod json;
pub mod list;
pub mod markdown;
pub mod node;
mod patch;
pub mod script_host;
pub mod scripting;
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
pub use self::table::{
    FAMILIES, Prefixed, all, by_full_name, everything, find, find_sub, inner_at, lookup, place,
    resolve,
};

#[cfg(test)]
mod concurrent_tests;
#[cfg(test)]
mod harness;
#[cfg(test)]
mod laws;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
