//! Scripts in Lua 5.1, as Redis runs them: an interpreter with Redis' libraries and nothing of the system.
//!
//! What a script does to keys is its [`ScriptHost`]'s business: this room knows replies and arguments, neither commands nor rows.
//! `prelude.lua` builds what a script sees. Each thread that runs scripts has an interpreter of its own, which keeps what it
//! has compiled; one in which a script was ended, or left something behind, is thrown away.
//!
//! Deliberately absent: files, the system, the time of day, compiled code as input, and the debugger.

mod bits;
mod engine;
pub mod functions;
mod json;
mod msgpack;
mod number;
mod program;
mod random;
mod structs;
mod values;

use std::borrow::Cow;
use std::sync::Arc;

use mlua::{Lua, MultiValue, Table, Value};

pub use self::engine::{check, load, run};
pub use self::program::{Permissions, Program};
use crate::memory::HEADROOM;
use crate::resp::{Arguments, Reply};

/// Longest text that a library makes: as long as a string may be.
const MAX_TEXT: usize = 512 * 1024 * 1024;

/// The reply of a script that was ended for its memory.
pub const OUTGROWN: &str = "OOM Script ended: it needs more memory than 'maxmemory' leaves.";

/// Whether a library must give up a text of this length, which becomes a string of the script's as well.
fn is_too_long(bytes: usize) -> bool {
    bytes > MAX_TEXT || HEADROOM.check(bytes).is_err()
}

/// Runs the commands that a script calls.
pub trait ScriptHost {
    /// Runs a command.
    fn call(&mut self, args: Arguments) -> Called;

    /// Whether the script's user may run a command; none if there is no such command.
    fn may_call(&mut self, args: &Arguments) -> Option<bool>;

    /// Called when the script was ended for its memory, for a host that then discards its writes.
    fn note_outgrown(&mut self) {}
}

/// What became of a script's command.
pub enum Called {
    /// Its reply.
    Answered(Reply),
    /// The script must end here, whatever it would do about an error: its host knows why.
    Ended,
}

/// Decides when a running script must be stopped.
pub trait Overseer: Send + Sync {
    /// Asked every millisecond or so while a script runs: why it must end, if it must.
    fn must_end(&self) -> Option<&'static str>;
}

/// What is to be run, and on what.
pub struct ScriptInput<'a> {
    /// The script, or the library of a function.
    pub program: &'a Program,
    /// The function's name, if it is one.
    pub function: Option<&'a bytes::Bytes>,
    /// What it finds in KEYS.
    pub keys: &'a [bytes::Bytes],
    /// What it finds in ARGV.
    pub args: &'a [bytes::Bytes],
    /// Decides when the script must be stopped.
    pub overseer: Arc<dyn Overseer>,
}

/// Why a function of a library failed.
enum Failure {
    /// The script is told.
    Message(Cow<'static, str>),
    /// The interpreter itself has failed.
    Lua(mlua::Error),
}

impl From<&'static str> for Failure {
    fn from(text: &'static str) -> Self {
        Failure::Message(text.into())
    }
}

impl From<String> for Failure {
    fn from(text: String) -> Self {
        Failure::Message(text.into())
    }
}

impl From<mlua::Error> for Failure {
    fn from(error: mlua::Error) -> Self {
        Failure::Lua(error)
    }
}

/// An error on its way through Lua, until it is caught.
#[derive(Debug, thiserror::Error)]
enum Raised {
    /// A string, with the place where it happened.
    #[error("{0}")]
    Text(String),
    /// The error of a command: a table.
    #[error("{}", String::from_utf8_lossy(.0))]
    Command(bytes::Bytes),
}

/// Adds a function to a library. Its errors look as if it were written in C.
fn library(
    lua: &Lua,
    table: &Table,
    name: &str,
    call: impl Fn(&Lua, MultiValue) -> Result<Vec<Value>, Failure> + 'static,
) -> mlua::Result<()> {
    let named = format!("to '{name}'");
    let function = lua.create_function(move |lua, args: MultiValue| match call(lua, args) {
        Ok(values) => Ok(MultiValue::from_vec(values)),
        Err(Failure::Message(text)) => {
            let text = match engine::caller(lua) {
                Some((source, line)) => format!("{source}:{line}: {text}"),
                // Called by no text, a function has no name.
                None => text.replacen(&named, "to '?'", 1),
            };
            Err(mlua::Error::external(Raised::Text(text)))
        }
        Err(Failure::Lua(error)) => Err(error),
    })?;
    table.raw_set(name, function)
}

#[cfg(test)]
mod fuzz;
#[cfg(test)]
mod tests;
