//! Shared error messages for clients, worded as in Redis.

use std::borrow::Cow;
use std::fmt::Display;

use bytes::Bytes;

use super::call::Call;
use super::handling::Mark;
use super::known_error::KnownError;
use super::outcome::{CommandOutcome, Obstacle};
use super::spec::Spec;
use redynamo_base::limits::MAX_KEY_BYTES;
use redynamo_base::memory::NoHeadroom;
use redynamo_model::{Fault, IncrError};
use redynamo_resp::Reply;

/// The error for a `RESTORE` payload whose value cannot be decoded.
pub(crate) const BAD_FORMAT: &str = "ERR Bad data format";

/// Why a command was refused.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CommandError {
    /// The error message, including its code (`ERR syntax error`).
    Refused(Cow<'static, str>),
    /// An error message together with its cause, so that the coordinator or server can handle the error without parsing its text.
    Hindered(Obstacle, Cow<'static, str>),
    /// Rows could not be read or changed, through no fault of the command.
    Fault(Fault),
}

pub type Answer = Result<Reply, CommandError>;

impl CommandError {
    /// Creates the error for `obstacle`, inserting `detail` if the message has a placeholder.
    pub(crate) fn hindered(obstacle: Obstacle, detail: impl Display) -> CommandError {
        let text = CommandOutcome::NotDone(obstacle).text(detail);
        CommandError::Hindered(obstacle, text.into())
    }

    /// Returns the outcome, which is always "not done": a failed command commits nothing.
    pub fn outcome(&self) -> CommandOutcome {
        CommandOutcome::NotDone(match self {
            CommandError::Refused(_) => Obstacle::Rejected,
            CommandError::Hindered(obstacle, _) => *obstacle,
            CommandError::Fault(Fault::NoWrites(_)) => Obstacle::NoWrites,
            CommandError::Fault(_) => Obstacle::Unavailable,
        })
    }

    pub fn into_reply(self) -> Reply {
        let outcome = self.outcome();
        Reply::error(match self {
            CommandError::Refused(text) | CommandError::Hindered(_, text) => text.into_owned(),
            CommandError::Fault(fault) => outcome.text(fault),
        })
    }
}

impl From<Fault> for CommandError {
    fn from(fault: Fault) -> Self {
        match fault {
            Fault::WrongKind => WRONG_TYPE.into(),
            Fault::LongName => {
                "ERR the combined length of the key and its field or member is too long".into()
            }
            Fault::Busy(message) => CommandError::Hindered(Obstacle::Busy, message.into()),
            Fault::Shared(_) => format!("ERR {fault}").into(),
            Fault::NoMemory => Obstacle::NoMemory.into(),
            fault => CommandError::Fault(fault),
        }
    }
}

impl From<NoHeadroom> for CommandError {
    fn from(_: NoHeadroom) -> Self {
        Obstacle::NoMemory.into()
    }
}

impl From<Obstacle> for CommandError {
    fn from(obstacle: Obstacle) -> Self {
        CommandError::hindered(obstacle, "")
    }
}

impl From<&'static str> for CommandError {
    fn from(text: &'static str) -> Self {
        CommandError::Refused(text.into())
    }
}

impl From<String> for CommandError {
    fn from(text: String) -> Self {
        CommandError::Refused(text.into())
    }
}

impl From<IncrError> for CommandError {
    fn from(error: IncrError) -> Self {
        match error {
            IncrError::NotAnInteger => NOT_AN_INTEGER.into(),
            IncrError::Overflow => "ERR increment or decrement would overflow".into(),
            IncrError::Fault(fault) => fault.into(),
        }
    }
}

/// A node exceeds `max-data` and cannot evict any key. The first sentence is Redis' own, which clients recognise.
pub const DATA_FULL: &str =
    "OOM command not allowed when used memory > 'maxmemory'. The limit reached is 'max-data'.";
/// Like [`DATA_FULL`], for the limit of one database.
pub const DATABASE_FULL: &str = "OOM command not allowed when used memory > 'maxmemory'. The limit reached is 'database-max-data'.";

/// A command was sent before AUTH.
pub const NO_AUTH: &str = "NOAUTH Authentication required.";
/// An option is unknown or misplaced.
pub const SYNTAX: &str = "ERR syntax error";
/// An argument or stored string is not a 64-bit integer.
pub(crate) const NOT_AN_INTEGER: &str = "ERR value is not an integer or out of range";
/// An argument or stored string is not a number.
pub(crate) const NOT_A_FLOAT: &str = "ERR value is not a valid float";
pub(crate) const TOO_LONG: &str = "ERR string exceeds maximum allowed size (proto-max-bulk-len)";
/// The database number is out of range.
pub const DB_OUT_OF_RANGE: &str = "ERR DB index is out of range";
/// A key is to be copied or moved onto itself.
pub(crate) const SAME_OBJECT: &str = "ERR source and destination objects are the same";
/// The key holds another kind of value.
pub const WRONG_TYPE: &str = "WRONGTYPE Operation against a key holding the wrong kind of value";
pub const NO_SUCH_KEY: &str = "ERR no such key";

/// Returns the error for an out-of-range expiry time. `name` is the command's name.
pub(crate) fn invalid_expire(name: &str) -> CommandError {
    let name = name.to_lowercase();
    format!("ERR invalid expire time in '{name}' command").into()
}

pub fn unknown_command(args: &[Bytes]) -> CommandError {
    let mut shown = String::new();
    for arg in args.iter().skip(1) {
        if shown.len() >= MAX_SHOWN {
            break;
        }
        shown.push_str(&format!("'{}' ", quoted(arg, MAX_SHOWN - shown.len())));
    }
    let name = quoted(args.first().map_or(&[], |name| name), MAX_SHOWN);
    // Start with Redis' `ERR unknown command`, which clients look for when they test whether a module is installed.
    if let Some(family) = super::left_out::family_of(&name) {
        return format!("ERR unknown command '{name}', since redynamo does not support {family}")
            .into();
    }
    format!("ERR unknown command '{name}', with args beginning with: {shown}").into()
}

pub(crate) fn unknown_subcommand(container: &str, sub: &[u8]) -> CommandError {
    match container {
        "JSON.DEBUG" => "ERR unknown subcommand - try `JSON.DEBUG HELP`".into(),
        "DEBUG" => unknown_or_misused(container, sub),
        _ => format!(
            "ERR unknown subcommand '{}'. Try {container} HELP.",
            quoted(sub, MAX_SHOWN)
        )
        .into(),
    }
}

/// Returns the arity error for a subcommand that validates its own argument count.
pub(crate) fn misused(call: &Call) -> CommandError {
    unknown_or_misused(call.spec.container, call.arg(1))
}

fn unknown_or_misused(container: &str, sub: &[u8]) -> CommandError {
    let name = quoted(sub, MAX_SHOWN);
    format!(
        "ERR unknown subcommand or wrong number of arguments for '{name}'. Try {container} HELP."
    )
    .into()
}

/// Maximum bytes of client input quoted in an error, as in Redis.
const MAX_SHOWN: usize = 128;

/// Truncates an argument for an error message, at the first NUL or after `most` bytes.
pub(crate) fn quoted(word: &[u8], most: usize) -> Cow<'_, str> {
    let nul = word.iter().position(|&byte| byte == 0);
    let end = nul.unwrap_or(word.len()).min(most);
    String::from_utf8_lossy(word.get(..end).unwrap_or_default())
}

/// Returns the error for a wrong argument count. `DEBUG` has its own message.
pub fn miscounted(spec: &Spec, args: &[Bytes]) -> CommandError {
    match args.get(1).filter(|_| spec.has(Mark::Debugs)) {
        Some(sub) => unknown_or_misused(spec.container, sub),
        None => wrong_arity(&spec.full_name()),
    }
}

/// Returns the error for a wrong argument count. For a subcommand, `name` is `container|sub`.
pub fn wrong_arity(name: &str) -> CommandError {
    format!("ERR {}", KnownError::WrongArity.text(name.to_lowercase())).into()
}

#[inline]
pub fn check_key_length(key: &Bytes) -> Result<(), CommandError> {
    if key.len() > MAX_KEY_BYTES {
        return Err(format!("ERR key is longer than {MAX_KEY_BYTES} bytes").into());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::testing::args;
    use crate::{CommandError, by_full_name, resolve};

    fn refusal(command: &str) -> String {
        match resolve(&args(command)) {
            Err(CommandError::Refused(text)) => text.into_owned(),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn invalid_command_errors_are_worded_as_in_redis() {
        assert_eq!(
            refusal("foo a b"),
            "ERR unknown command 'foo', with args beginning with: 'a' 'b' "
        );
        assert_eq!(
            refusal("foo"),
            "ERR unknown command 'foo', with args beginning with: "
        );
        assert_eq!(
            refusal("client foo"),
            "ERR unknown subcommand 'foo'. Try CLIENT HELP."
        );
        assert_eq!(
            refusal("command foo"),
            "ERR unknown subcommand 'foo'. Try COMMAND HELP."
        );
        assert_eq!(
            refusal("client"),
            "ERR wrong number of arguments for 'client' command"
        );
        assert_eq!(
            refusal("CLIENT SETNAME"),
            "ERR wrong number of arguments for 'client|setname' command"
        );
        assert_eq!(
            refusal("echo"),
            "ERR wrong number of arguments for 'echo' command"
        );
    }

    #[test]
    fn an_unknown_command_shows_no_more_than_128_bytes_of_its_arguments() {
        let long = "x".repeat(200);
        let text = refusal(&format!("foo {long} second"));
        assert_eq!(
            text,
            format!(
                "ERR unknown command 'foo', with args beginning with: '{}' ",
                &long[..128]
            )
        );
        let half = "y".repeat(100);
        let text = refusal(&format!("{long} {0} {0} z", "y".repeat(100)));
        let beginning = format!("'{half}' '{}' ", &half[..25]);
        assert_eq!(
            text,
            format!(
                "ERR unknown command '{}', with args beginning with: {beginning}",
                &long[..128]
            )
        );
    }

    #[test]
    fn command_lookup_by_full_name_ignores_case() {
        let found = |name: &[u8]| by_full_name(name).map(|spec| spec.full_name());
        assert_eq!(found(b"Client|KILL"), Some("client|kill".into()));
        assert_eq!(found(b"ping"), Some("ping".into()));
        assert_eq!((found(b"client|kill|x"), found(b"ping|x")), (None, None));
    }
}
