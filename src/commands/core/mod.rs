//! The building blocks of commands: declarations, calls, errors, sessions and the host interface.

pub mod across;
mod arity;
pub mod caching;
pub mod call;
pub mod credential;
pub mod denial;
pub mod errors;
pub mod facts;
pub mod handling;
pub mod host;
pub mod key_search;
pub mod known_error;
mod left_out;
pub mod modules;
pub mod notify;
pub mod operator;
pub mod outcome;
pub mod requests;
pub mod session;
pub mod spec;
pub mod syntax;
pub mod waiting;
pub mod when;
