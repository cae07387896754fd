//! Functions: scripts that the cluster keeps under a name, in libraries.

use super::{KEYS, RUNS, Script, ScriptCall, ScriptingSubcommand};
use crate::core::call::{Call, is_one_of};
use crate::core::errors::{CommandError, misused};
use crate::core::handling::Mark;
pub use crate::core::requests::{FunctionSubcommand, Policy};
use crate::core::session::Session;
use crate::core::spec::{ClusterCall, ClusterFn, Flags, Group, Handler, Spec};
use crate::help;
use redynamo_base::num::parse_i64;

/// Declares `FCALL` or `FCALL_RO`.
pub(super) const fn fcall(name: &'static str, summary: &'static str) -> Spec {
    let syntax = "function numkeys [key [key ...]] [arg [arg ...]]";
    let complexity = "Depends on the function that is executed.";
    Spec::new(name, syntax, Group::Scripting, Handler::Script(called))
        .doc(summary, "7.0.0", complexity)
        .keys(KEYS)
        .flags(RUNS)
}

pub(super) const CONTAINER: Spec = Spec::new("FUNCTION", "", Group::Scripting, Handler::Container)
    .doc("Manages functions.", "7.0.0", "Depends on subcommand.")
    .categories(&[])
    .children(SUBCOMMANDS);

const SUBCOMMANDS: &[Spec] = &[
    sub("DELETE", "library-name", delete)
        .flags(Flags::WRITE)
        .tips(SHARDS)
        .doc("Deletes a library and its functions.", "7.0.0", "O(1)"),
    sub("DUMP", "", |_, _| asked(FunctionSubcommand::Dump)).doc(
        "Serializes all libraries for FUNCTION RESTORE.",
        "7.0.0",
        "O(N) where N is the number of functions",
    ),
    sub("FLUSH", "[ASYNC | SYNC]", flush)
        .mark(Mark::Flushes)
        .flags(Flags::WRITE)
        .tips(SHARDS)
        .doc(
            "Deletes all libraries.",
            "7.0.0",
            "O(N) where N is the number of functions deleted",
        ),
    help::spec("FUNCTION", Group::Scripting, "7.0.0"),
    sub("KILL", "", |_, _| {
        Ok(ClusterCall::Scripts(ScriptingSubcommand::Kill {
            function: true,
        }))
    })
    .flags(Flags::ALLOW_BUSY)
    .tips(super::ONE)
    .doc(
        "Terminates the function that has run for too long.",
        "7.0.0",
        "O(1)",
    ),
    sub(
        "LIST",
        "[LIBRARYNAME library-name-pattern] [WITHCODE]",
        list,
    )
    .tips(&["nondeterministic_output_order"])
    .doc(
        "Lists libraries and their functions.",
        "7.0.0",
        "O(N) where N is the number of functions",
    ),
    sub("LOAD", "[REPLACE] function-code", load)
        .flags(Flags::WRITE.and(Flags::DENYOOM))
        .tips(SHARDS)
        .doc(
            "Loads a library into the cluster.",
            "7.0.0",
            "O(1) (considering compilation time is redundant)",
        ),
    sub(
        "RESTORE",
        "serialized-value [FLUSH | APPEND | REPLACE]",
        restore,
    )
    .mark(Mark::Flushes)
    .flags(Flags::WRITE.and(Flags::DENYOOM))
    .tips(SHARDS)
    .doc(
        "Restores libraries from a FUNCTION DUMP payload.",
        "7.0.0",
        "O(N) where N is the number of functions on the payload",
    ),
    sub("STATS", "", |_, _| asked(FunctionSubcommand::Stats))
        .flags(Flags::ALLOW_BUSY)
        .tips(STATS)
        .doc(
            "Returns the running function and the number of functions.",
            "7.0.0",
            "O(1)",
        ),
];

const SHARDS: &[&str] = &["request_policy:all_shards", "response_policy:all_succeeded"];
const STATS: &[&str] = &[
    "nondeterministic_output",
    "request_policy:all_shards",
    "response_policy:special",
];

const fn sub(name: &'static str, syntax: &'static str, run: ClusterFn) -> Spec {
    Spec::new(name, syntax, Group::Scripting, Handler::Cluster(run))
        .of("FUNCTION")
        .flags(Flags::NOSCRIPT)
}

fn asked(about: FunctionSubcommand) -> Result<ClusterCall, CommandError> {
    Ok(ClusterCall::Scripts(ScriptingSubcommand::Functions(about)))
}

fn called(call: &Call) -> Result<ScriptCall, CommandError> {
    parse_i64(call.arg(2)).ok_or("ERR Bad number of keys provided")?;
    Ok(ScriptCall {
        script: Script::Function(call.arg(1).clone()),
        keys: super::keys_of(call.args)?,
        read_only: call.spec.name == "FCALL_RO",
    })
}

fn delete(call: &Call, _: &Session) -> Result<ClusterCall, CommandError> {
    asked(FunctionSubcommand::Delete(call.arg(2).clone()))
}

fn flush(call: &Call, _: &Session) -> Result<ClusterCall, CommandError> {
    match call.args.get(2..) {
        None | Some([]) => asked(FunctionSubcommand::Flush),
        Some([how]) if is_one_of(how, &["SYNC", "ASYNC"]) => asked(FunctionSubcommand::Flush),
        Some([_]) => Err("ERR FUNCTION FLUSH only supports SYNC|ASYNC option".into()),
        Some(_) => Err(misused(call)),
    }
}

fn list(call: &Call, _: &Session) -> Result<ClusterCall, CommandError> {
    let mut cursor = call.cursor(2);
    let mut pattern = None;
    let mut with_code = false;
    while let [word, ..] = cursor.rest() {
        if !with_code && cursor.take("withcode") {
            with_code = true;
        } else if pattern.is_none() && cursor.take("libraryname") {
            let name = cursor.next_arg().cloned();
            pattern = Some(name.ok_or("ERR library name argument was not given")?);
        } else {
            let word = String::from_utf8_lossy(word);
            return Err(format!("ERR Unknown argument {word}").into());
        }
    }
    asked(FunctionSubcommand::List { pattern, with_code })
}

fn load(call: &Call, _: &Session) -> Result<ClusterCall, CommandError> {
    let (options, code) = match call.args.get(2..) {
        Some([options @ .., code]) => (options, code.clone()),
        _ => return Err("ERR Function code is missing".into()),
    };
    if let Some(other) = options.iter().find(|it| !is_one_of(it, &["REPLACE"])) {
        let other = String::from_utf8_lossy(other);
        return Err(format!("ERR Unknown option given: {other}").into());
    }
    let replace = !options.is_empty();
    asked(FunctionSubcommand::Load { code, replace })
}

fn restore(call: &Call, _: &Session) -> Result<ClusterCall, CommandError> {
    let policy =
        match call.args.get(3..).unwrap_or_default() {
            [] => Policy::Append,
            [policy] if policy.eq_ignore_ascii_case(b"append") => Policy::Append,
            [policy] if policy.eq_ignore_ascii_case(b"replace") => Policy::Replace,
            [policy] if policy.eq_ignore_ascii_case(b"flush") => Policy::Flush,
            [_] => return Err(
                "ERR Wrong restore policy given, value should be either FLUSH, APPEND or REPLACE."
                    .into(),
            ),
            _ => return Err(misused(call)),
        };
    let payload = call.arg(2).clone();
    asked(FunctionSubcommand::Restore { payload, policy })
}
