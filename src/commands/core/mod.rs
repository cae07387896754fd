//! The building blocks of commands: declarations, calls, errors, sessions and the host interface.

pub mod across;
mod arity;
pub mod caching;
pub mod call;
pub mod credential;
pub(crate) mod denial;
pub mod errors;
pub mod facts;
pub mod handling;
pub mod host;
pub(crate) mod key_search;
pub mod known_error;
mod left_out;
pub(crate) mod modules;
pub mod notify;
pub mod operator;
pub mod outcome;
pub mod questions;
mod quorum_codec;
pub mod requester;
pub mod requests;
pub mod session;
pub mod spec;
pub mod syntax;
pub mod waiting;
pub(crate) mod when;
