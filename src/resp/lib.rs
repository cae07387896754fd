//! The Redis protocol (RESP): decodes requests and encodes replies.
//!
//! [`decode`] reads requests from a connection's buffer, and [`inline`] splits inline commands. [`reply`] defines the reply type
//! and its encoding between nodes, and [`mod@encode`] writes it as RESP2 or RESP3. [`items`] writes collections without a tree,
//! [`long`] streams large ones, [`parts`] has accessors, and [`client_side`] implements the client. This module does not depend on
//! sockets or commands.

// The simulator runs this crate: see `clippy.toml`.
#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod client_side;
pub mod decode;
pub mod encode;
pub mod inline;
mod items;
mod long;
pub mod parts;
pub mod reply;

pub use client_side::encode_command;
pub use decode::{Arguments, Decoder, Limits, ProtocolError};
pub use encode::{Protocol, encode};
pub use long::{Long, ReplyShape};
pub use long::{ReadProgress, ReplyInterrupted};
pub use reply::Reply;
