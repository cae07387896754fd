//! The sockets between nodes, and the production `Env` that sends requests over them.
//!
//! It offers the [`links`] that carry this node's requests, the listener for [`peers`], the handshake ([`meeting`]), and the
//! [`env`](mod@env) of a running node.
//!
//! The runtime is compiled without optimization, and an `async fn` is compiled in the crate that awaits it. So what runs for each
//! request is offered as a function that spawns its task.

pub mod env;
mod files;
pub mod links;
pub mod meeting;
mod outbox;
pub mod peers;
mod protection;
