//! The prefix commands `DYNAMO.WITH` and `DYNAMO.TRACE`, which wrap another command.

use bytes::Bytes;

use super::resolve;
use crate::core::call::Call;
use crate::core::errors::CommandError;
use crate::core::handling::Mark;
use crate::core::session::Quorum;
use crate::core::spec::{Handler, KeySearch, Keys, PrefixOptions, Spec};
use crate::dynamo::{SINCE, first, sub, take_quorum};
use redynamo_resp::Reply;

pub(super) const WITH: Spec = sub(
    "WITH",
    "[R replicas] [W replicas] [ZONES zones] [STRICT | SLOPPY] [REPORT] command [arg ...]",
    Handler::Prefix(with),
)
.doc(
    "Runs one command with a quorum of its own; with REPORT, reports which replicas answered.",
    SINCE,
    "Same as the wrapped command",
)
.keys(Keys::Found(keys_of_inner, &[KeySearch::Unknown]));
pub(super) const TRACE: Spec = sub(
    "TRACE",
    "[R replicas] [W replicas] [ZONES zones] [STRICT | SLOPPY] command [arg ...]",
    Handler::Prefix(trace),
)
.doc(
    "Runs one command and returns a timed trace of its execution.",
    SINCE,
    "Same as the wrapped command",
)
.keys(Keys::Found(keys_of_inner, &[KeySearch::Unknown]))
.mark(Mark::Traces);

/// A parsed `DYNAMO.WITH` or `DYNAMO.TRACE` call.
#[derive(Debug, Clone, Copy)]
pub struct Prefixed<'a> {
    /// The options for the wrapped command.
    pub quorum: Quorum,
    /// The wrapped command, which cannot be another prefix command.
    pub inner: Call<'a>,
}

impl<'a> Prefixed<'a> {
    /// Parses a wrapper command such as `DYNAMO.WITH` into its options and the wrapped command.
    pub fn parse(call: &Call<'a>, options: PrefixOptions) -> Result<Prefixed<'a>, CommandError> {
        let (quorum, at) = options(call)?;
        let args = call.args.get(at..).unwrap_or_default();
        let spec = resolve(args)?;
        if matches!(spec.run, Handler::Prefix(_)) {
            return Err("ERR DYNAMO WITH and DYNAMO TRACE cannot be nested".into());
        }
        Ok(Prefixed {
            quorum,
            inner: Call { spec, args },
        })
    }

    /// Gives a reply the form that `REPORT` or `TRACE` asks for, within a script or transaction. No replica has answered by then.
    pub fn reply_within_step(quorum: Quorum, mut reply: Reply) -> Reply {
        let none = || Reply::Array(Vec::new());
        if quorum.report && !reply.is_error() {
            reply = Reply::map([
                ("reply", reply),
                ("needed", Reply::Int(0)),
                ("answered", Reply::Int(0)),
                ("owners", none()),
                ("stand-ins", none()),
                ("zones", none()),
            ]);
        }
        if quorum.trace {
            reply = Reply::map([
                ("reply", reply),
                ("took-us", Reply::Int(0)),
                ("steps", none()),
            ]);
        }
        reply
    }

    /// Unwraps a `DYNAMO.WITH` or `DYNAMO.TRACE` call. Returns `None` for other commands and for invalid calls.
    #[inline]
    pub fn of(call: &Call<'a>) -> Option<Prefixed<'a>> {
        let Handler::Prefix(options) = call.spec.run else {
            return None;
        };
        Prefixed::parse(call, options).ok()
    }
}

/// Parses the options of `DYNAMO.WITH`, and returns them with the wrapped command's position.
fn with(call: &Call) -> Result<(Quorum, usize), CommandError> {
    let mut rest = call.cursor(first(call));
    let quorum = take_quorum(&mut rest)?;
    if rest.rest().is_empty() {
        return Err("ERR DYNAMO WITH needs a command".into());
    }
    Ok((quorum, call.args.len() - rest.rest().len()))
}

fn trace(call: &Call) -> Result<(Quorum, usize), CommandError> {
    let (mut quorum, at) = with(call)?;
    quorum.trace = true;
    Ok((quorum, at))
}

/// Returns the wrapped command's position, even if that command is unknown.
pub fn inner_at(call: &Call) -> Option<usize> {
    let Handler::Prefix(options) = call.spec.run else {
        return None;
    };
    options(call).ok().map(|(_, at)| at)
}

/// Returns the positions of the wrapped command's keys.
fn keys_of_inner(args: &[Bytes]) -> Vec<usize> {
    let Ok(spec) = resolve(args) else {
        return Vec::new();
    };
    let Some(Prefixed { inner, .. }) = Prefixed::of(&Call { spec, args }) else {
        return Vec::new();
    };
    let skipped = args.len() - inner.args.len();
    let positions = inner.spec.keys.positions(inner.args);
    positions.into_iter().map(|at| at + skipped).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use redynamo_resp::inline;

    #[test]
    fn dynamo_with_parses_quorum_options_before_the_wrapped_command() {
        let split_of = |line: &str| {
            let args = inline::split(line.as_bytes()).unwrap();
            with(&Call {
                spec: resolve(&args).unwrap(),
                args: &args,
            })
        };
        let plain = Quorum::default();
        assert_eq!(split_of("DYNAMO WITH GET k"), Ok((plain, 2)));
        let asked = Quorum {
            write: Some(3),
            strict: Some(true),
            report: true,
            ..plain
        };
        assert_eq!(
            split_of("DYNAMO.WITH strict W 3 REPORT SET k v"),
            Ok((asked, 5))
        );
        assert_eq!(
            split_of("DYNAMO WITH R 1 GET k"),
            Ok((
                Quorum {
                    read: Some(1),
                    ..plain
                },
                4
            ))
        );
        assert!(
            split_of("DYNAMO WITH STRICT REPORT").is_err()
                && split_of("DYNAMO WITH R GET k").is_err()
        );
    }
}
