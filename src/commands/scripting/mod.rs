//! The commands that run, load and kill scripts. `script_host` runs the commands that scripts call.
//!
//! A script is a transaction whose commands are not known in advance. This module only parses requests; the server finds the
//! source and decides where it runs.

pub mod functions;

use crate::core::handling::Mark;
use std::ops::Range;

use bytes::Bytes;

use super::core::call::{Call, int, is_one_of};
use super::core::errors::{CommandError, NOT_AN_INTEGER};
use super::core::session::Session;
use super::core::spec::{ClusterCall, Flags, Group, Handler, KeySearch, Keys, Spec};
use super::help;
pub use crate::core::requests::{Script, ScriptCall, ScriptingSubcommand};

pub static TABLE: &[Spec] = &[
    eval("EVAL", "script", "Runs a script.", "2.6.0").access(ANY),
    eval(
        "EVALSHA",
        "sha1",
        "Runs a cached script by its SHA-1 digest.",
        "2.6.0",
    )
    .access(ANY),
    eval(
        "EVALSHA_RO",
        "sha1",
        "Runs a cached read-only script by its SHA-1 digest.",
        "7.0.0",
    )
    .flags(Flags::READONLY)
    .access(READS),
    eval("EVAL_RO", "script", "Runs a read-only script.", "7.0.0")
        .flags(Flags::READONLY)
        .access(READS),
    functions::fcall("FCALL", "Runs a function.").access(ANY),
    functions::fcall("FCALL_RO", "Runs a read-only function.")
        .flags(Flags::READONLY)
        .access(READS),
    functions::CONTAINER,
    Spec::new("SCRIPT", "", Group::Scripting, Handler::Container)
        .doc("Manages scripts.", "2.6.0", "Depends on subcommand.")
        .categories(&[])
        .children(SCRIPT),
];

const ANY: &[&[&str]] = &[&["RW", "access", "update"]];
const READS: &[&[&str]] = &[&["RO", "access"]];
const KEYS: Keys = Keys::Found(
    |args| keys_of(args).unwrap_or_default().collect(),
    &[KeySearch::Counted(2, 1)],
);
const RUNS: Flags = Flags::NOSCRIPT
    .and(Flags::STALE)
    .and(Flags::SKIP_MONITOR)
    .and(Flags::NO_MANDATORY_KEYS);

const fn eval(
    name: &'static str,
    what: &'static str,
    summary: &'static str,
    since: &'static str,
) -> Spec {
    // Both syntax strings are written in full, because a `const fn` cannot concatenate strings.
    let syntax = match what.as_bytes() {
        b"sha1" => "sha1 numkeys [key [key ...]] [arg [arg ...]]",
        _ => "script numkeys [key [key ...]] [arg [arg ...]]",
    };
    Spec::new(name, syntax, Group::Scripting, Handler::Script(called))
        .doc(summary, since, "Depends on the script that is executed.")
        .keys(KEYS)
        .flags(RUNS)
}

const EVERY: &[&str] = &[
    "request_policy:all_shards",
    "response_policy:agg_logical_and",
];
const NODES: &[&str] = &["request_policy:all_nodes", "response_policy:all_succeeded"];
const ONE: &[&str] = &["request_policy:all_shards", "response_policy:one_succeeded"];

const SCRIPT: &[Spec] = &[
    sub("DEBUG", "<YES | SYNC | NO>", Handler::Node(debug)).doc(
        "Sets the script debugging mode; refused: redynamo has no script debugger.",
        "3.2.0",
        "O(1)",
    ),
    sub("EXISTS", "sha1 [sha1 ...]", Handler::Cluster(exists)).tips(EVERY).doc(
        "Checks whether scripts are in the script cache.",
        "2.6.0",
        "O(N) with N being the number of scripts to check (so checking a single script is an O(1) operation).",
    ),
    sub("FLUSH", "[ASYNC | SYNC]", Handler::Cluster(flush)).mark(Mark::Flushes).tips(NODES).doc(
        "Clears the script cache on all nodes.",
        "2.6.0",
        "O(N) with N being the number of scripts in cache",
    ),
    help::spec("SCRIPT", Group::Scripting, "5.0.0"),
    sub("KILL", "", Handler::Cluster(|_, _| Ok(ClusterCall::Scripts(ScriptingSubcommand::Kill { function: false }))))
        .flags(Flags::ALLOW_BUSY)
        .tips(ONE)
        .doc("Terminates the script that has run for too long, unless it has written.", "2.6.0", "O(1)"),
    sub("LOAD", "script", Handler::Cluster(load)).flags(Flags::STALE).tips(NODES).doc(
        "Loads a script into the cluster's cache without running it.",
        "2.6.0",
        "O(N) with N being the length in bytes of the script body.",
    ),
    sub("SHOW", "sha1", Handler::Cluster(show)).flags(Flags::STALE).doc(
        "Returns the source of a cached script.",
        "8.0.0",
        "O(1)",
    ),
];

const fn sub(name: &'static str, syntax: &'static str, run: Handler) -> Spec {
    Spec::new(name, syntax, Group::Scripting, run)
        .of("SCRIPT")
        .flags(Flags::NOSCRIPT)
}

/// A message between nodes about scripts or functions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Notice {
    /// Requests the source of the script with this SHA-1.
    Find(Bytes),
    /// Tells the receiving node to empty its script cache.
    ForgetScripts,
    /// Functions have changed, and must be reloaded.
    ReadFunctions,
    /// Stops a long-running script or function.
    End {
        /// True for a function, false for a script.
        function: bool,
    },
}

/// The error for an unknown script.
pub const NO_SCRIPT: &str = "NOSCRIPT No matching script. Please use EVAL.";

/// The error of `SCRIPT SHOW` for an unknown script.
pub const NO_SCRIPT_TO_SHOW: &str = "NOSCRIPT No matching script.";

fn called(call: &Call) -> Result<ScriptCall, CommandError> {
    let keys = keys_of(call.args)?;
    let script = if call.spec.name.starts_with("EVALSHA") {
        Script::Sha(sha_of(call.arg(1)).ok_or(NO_SCRIPT)?)
    } else {
        Script::Text(call.arg(1).clone())
    };
    Ok(ScriptCall {
        script,
        keys,
        read_only: call.spec.flags.has(Flags::READONLY),
    })
}

/// Validates `numkeys` and returns the positions of the keys.
fn keys_of(args: &[Bytes]) -> Result<Range<usize>, CommandError> {
    let count = int(args.get(2).ok_or(NOT_AN_INTEGER)?)?;
    if count < 0 {
        return Err("ERR Number of keys can't be negative".into());
    }
    let end = usize::try_from(count)
        .ok()
        .and_then(|count| count.checked_add(3))
        .filter(|end| *end <= args.len());
    Ok(3..end.ok_or("ERR Number of keys can't be greater than number of args")?)
}

/// Converts a SHA-1 to lower case. Returns `None` unless it has 40 characters.
fn sha_of(given: &Bytes) -> Option<Bytes> {
    (given.len() == 40).then(|| {
        if given.iter().any(u8::is_ascii_uppercase) {
            given.to_ascii_lowercase().into()
        } else {
            given.clone()
        }
    })
}

fn load(call: &Call, _: &Session) -> Result<ClusterCall, CommandError> {
    Ok(ClusterCall::Scripts(ScriptingSubcommand::Load(
        call.arg(2).clone(),
    )))
}

fn show(call: &Call, _: &Session) -> Result<ClusterCall, CommandError> {
    let sha = sha_of(call.arg(2)).ok_or(NO_SCRIPT_TO_SHOW)?;
    Ok(ClusterCall::Scripts(ScriptingSubcommand::Show(sha)))
}

fn exists(call: &Call, _: &Session) -> Result<ClusterCall, CommandError> {
    let given = call.cursor(2).rest();
    let shas = given.iter().map(|sha| sha_of(sha).unwrap_or_default());
    Ok(ClusterCall::Scripts(ScriptingSubcommand::Exist(
        shas.collect(),
    )))
}

fn flush(call: &Call, _: &Session) -> Result<ClusterCall, CommandError> {
    match call.args.get(2..) {
        None | Some([]) => {}
        Some([how]) if is_one_of(how, &["SYNC", "ASYNC"]) => {}
        _ => return Err("ERR SCRIPT FLUSH only support SYNC|ASYNC option".into()),
    }
    Ok(ClusterCall::Scripts(ScriptingSubcommand::Flush))
}

fn debug(call: &Call, _: &Session, _: &dyn super::core::host::Host) -> super::Answer {
    if call.arg(2).eq_ignore_ascii_case(b"no") {
        Ok(redynamo_resp::Reply::ok())
    } else {
        Err("ERR there is no debugger for scripts here: run them against a redis-server to step through them"
                .into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::args;
    use crate::{find, resolve};

    fn call(line: &str) -> Result<ScriptCall, CommandError> {
        let args = args(line);
        called(&Call {
            spec: resolve(&args)?,
            args: &args,
        })
    }

    #[test]
    fn eval_parses_the_script_and_its_key_positions() {
        let eval = call("EVAL x 2 a b c").unwrap();
        assert_eq!(
            (eval.script, eval.keys, eval.read_only),
            (Script::Text("x".into()), 3..5, false)
        );
        let sha = "A".repeat(40);
        let known = call(&format!("EVALSHA_RO {sha} 0")).unwrap();
        assert_eq!(
            (known.script, known.keys, known.read_only),
            (Script::Sha("a".repeat(40).into()), 3..3, true)
        );
        for (line, error) in [
            ("EVAL x a", "ERR value is not an integer or out of range"),
            ("EVAL x -1", "ERR Number of keys can't be negative"),
            (
                "EVAL x 2 a",
                "ERR Number of keys can't be greater than number of args",
            ),
            (
                "EVAL x 9223372036854775807",
                "ERR Number of keys can't be greater than number of args",
            ),
            ("EVALSHA short 0", NO_SCRIPT),
        ] {
            assert_eq!(call(line).unwrap_err(), error.into(), "{line}");
        }
        let line = args("EVAL x 1 a b");
        assert_eq!(find(b"eval").unwrap().keys.positions(&line), [3]);
    }
}
