//! What a client says and hears: requests decoded from its bytes, replies encoded for its protocol.
//!
//! [`decode`] takes requests off a connection's buffer as they complete; [`inline`] splits those that people type;
//! [`reply`] is the answer as a value, with a compact form for between nodes; [`mod@encode`] writes it in RESP2 or
//! RESP3; [`long`] is one that is read while it is written,
//! and [`parts`] what one consists of. [`client_side`] is the other direction.
//! Deliberately absent: sockets, commands, and any knowledge of what an argument means.

pub mod client_side;
pub mod decode;
pub mod encode;
pub mod inline;
pub mod long;
pub mod parts;
pub mod reply;

pub use client_side::encode_command;
pub use decode::{Arguments, Decoder, Limits, ProtocolError};
pub use encode::{Protocol, encode};
pub use long::{Broken, Long, ReadProgress, ReplyShape};
pub use reply::Reply;
