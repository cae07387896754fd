//! Runs Lua 5.1 scripts as Redis does: with Redis' libraries and without access to the operating system.
//!
//! A [`ScriptHost`] executes the commands that a script calls; this module handles only arguments and replies. `prelude.lua`
//! builds the sandbox, `bridge.rs` is `redis.call`, and `limits.rs` ends a script that takes too much.
//!
//! Each thread has its own interpreter, which caches compiled scripts. An interpreter is discarded if a script was interrupted in it
//! or left too much memory in use.
//!
//! Scripts have no access to files, the operating system, the time of day, bytecode loading or the debugger.

// The simulator runs this crate: see `clippy.toml`.
#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

mod bits;
mod bridge;
mod engine;
pub mod functions;
mod json;
mod limits;
mod msgpack;
mod number;
mod parameters;
mod program;
mod random;
mod script_log;
mod structs;
mod texts;
mod values;

use std::borrow::Cow;

use bytes::Bytes;
use mlua::{Lua, MultiValue, Table, Value};

pub use self::engine::load;
pub use self::engine::{check, run};
pub use self::program::Permissions;
pub use self::program::Program;
pub use self::script_log::ScriptLog;
use redynamo_base::memory::HEADROOM;
use redynamo_resp::Reply;

/// The maximum output of a library function, equal to the maximum length of a string value.
const MAX_TEXT: usize = 512 * 1024 * 1024;

const TOO_MUCH: &str = "too much data to pack: the result would exceed the size limit";

/// The reply of a script that was aborted for using too much memory.
pub const OUTGROWN: &str = "OOM Script ended: it needs more memory than 'maxmemory' leaves.";

/// Returns whether output of this size exceeds the limit, or leaves no memory for its copy as a Lua string.
fn is_too_long(bytes: usize) -> bool {
    bytes > MAX_TEXT || HEADROOM.check(bytes).is_err()
}

/// Runs the commands that a script calls.
pub trait ScriptHost {
    /// The arguments share buffers, so copy any that outlives the script.
    fn call(&mut self, args: &[Bytes]) -> Called;

    /// Returns whether the script's user may run a command, or `None` for an unknown command.
    fn may_call(&mut self, args: &[Bytes]) -> Option<bool>;

    /// Called when the script was aborted for using too much memory, so that the host can discard its writes.
    fn note_outgrown(&mut self) {}

    /// Receives what the script has logged, once it has ended.
    fn take_log(&mut self, log: ScriptLog) {
        log.write();
    }
}

/// The result of a command that a script called.
pub enum Called {
    Answered(Reply),
    /// The host aborts the script. The script cannot catch this.
    Ended,
}

/// Decides when a running script must be stopped.
pub trait Overseer {
    /// Returns the reason to abort the script, if any. Polled about once per millisecond.
    fn must_end(&self) -> Option<&'static str>;
}

/// A script or function to run, with its keys and arguments.
pub struct ScriptInput<'a> {
    /// The script, or the library of a function.
    pub program: &'a Program,
    /// The library function to call, or `None` for a plain script.
    pub function: Option<&'a Bytes>,
    pub keys: &'a [Bytes],
    pub args: &'a [Bytes],
    /// Determines the results of `math.random`.
    pub seed: u64,
    /// Decides when the script must be stopped.
    pub overseer: &'a dyn Overseer,
}

/// Why a function of a built-in Lua library, such as `cjson`, failed.
enum Failure {
    /// An error message that is raised in the script.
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

/// An error raised in Rust that propagates through Lua code.
#[derive(Debug, thiserror::Error)]
enum Raised {
    /// A message with its source location. The script catches it as a string.
    #[error("{0}")]
    Text(String),
    /// A command's error reply. The script catches it as a table.
    #[error("{}", String::from_utf8_lossy(.0))]
    Command(Bytes),
}

/// Registers a Rust function in a library table. Its errors are formatted like those of a Lua C function.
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
                // Lua reports the function's name as '?' if the caller is not Lua code.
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
