//! The building blocks of commands: declarations, calls, errors, sessions and the host interface.

pub(crate) mod across;
mod arity;
pub mod caching;
pub(crate) mod call;
pub(crate) mod credential;
pub(crate) mod denial;
pub mod errors;
pub mod facts;
pub(crate) mod handling;
pub mod host;
pub(crate) mod key_search;
pub(crate) mod known_error;
mod left_out;
pub(crate) mod modules;
pub(crate) mod notify;
pub mod operator;
pub mod outcome;
pub(crate) mod questions;
pub mod requester;
pub(crate) mod requests;
pub mod session;
pub mod spec;
pub mod syntax;
pub mod waiting;
pub(crate) mod when;
