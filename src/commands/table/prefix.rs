//! `DYNAMO.WITH` and `DYNAMO.TRACE`: prefixes, which look up the command that follows them.

use bytes::Bytes;

use super::resolve;
use crate::commands::core::call::Call;
use crate::commands::core::errors::CommandError;
use crate::commands::core::session::Quorum;
use crate::commands::core::spec::{Flags, Handler, Keys, Spec};
use crate::commands::dynamo::{SINCE, first, sub, take_quorum};

pub(super) const WITH: Spec = sub(
    "WITH",
    "[R replicas] [W replicas] [ZONES zones] [STRICT] [REPORT] command [arg ...]",
    Handler::Prefix(with),
)
.doc(
    "Runs one command with a quorum of its own; with REPORT, says which replicas answered.",
    SINCE,
    "As the command that follows",
)
.arity(-3)
.flags(Flags::MOVABLEKEYS)
.keys(Keys::Found(keys_of_inner));
pub(super) const TRACE: Spec = sub(
    "TRACE",
    "[R replicas] [W replicas] [ZONES zones] [STRICT] command [arg ...]",
    Handler::Prefix(trace),
)
.doc(
    "Runs one command and says what became of it, step by step, with the time of each.",
    SINCE,
    "As the command that follows",
)
.arity(-3)
.flags(Flags::MOVABLEKEYS)
.keys(Keys::Found(keys_of_inner));

impl<'a> Call<'a> {
    /// The call that this one runs, if it is a prefix such as `DYNAMO.WITH`.
    pub fn behind_prefix(&self) -> Option<Call<'a>> {
        let Handler::Prefix(run) = self.spec.run else {
            return None;
        };
        let args = self.args.get(run(self).ok()?.1..)?;
        Some(Call {
            spec: resolve(args).ok()?,
            args,
        })
    }
}

/// The quorum of one command, and at which argument that command begins.
fn with(call: &Call) -> Result<(Quorum, usize), CommandError> {
    let (quorum, at) = split(call)?;
    let inner = resolve(call.args.get(at..).unwrap_or_default())?;
    if matches!(inner.run, Handler::Prefix(_)) {
        return Err("ERR DYNAMO WITH and DYNAMO TRACE cannot be nested".into());
    }
    Ok((quorum, at))
}

/// The same for a command that is to be explained.
fn trace(call: &Call) -> Result<(Quorum, usize), CommandError> {
    let (quorum, at) = with(call)?;
    Ok((
        Quorum {
            trace: true,
            ..quorum
        },
        at,
    ))
}

/// The same, whatever the command is.
fn split(call: &Call) -> Result<(Quorum, usize), CommandError> {
    let mut rest = call.cursor(first(call));
    let quorum = take_quorum(&mut rest)?;
    if rest.rest().is_empty() {
        return Err("ERR DYNAMO WITH needs a command".into());
    }
    Ok((quorum, call.args.len() - rest.rest().len()))
}

/// At which argument of a prefix the command behind it begins; none if it is no prefix, or a wrong one.
pub fn inner_at(call: &Call) -> Option<usize> {
    matches!(call.spec.run, Handler::Prefix(_))
        .then(|| split(call).ok())?
        .map(|(_, at)| at)
}

/// The keys of the command that a prefix runs.
fn keys_of_inner(args: &[Bytes]) -> Vec<usize> {
    let Ok(spec) = resolve(args) else {
        return Vec::new();
    };
    let Ok((_, at)) = with(&Call { spec, args }) else {
        return Vec::new();
    };
    let inner = args.get(at..).unwrap_or_default();
    let positions = resolve(inner)
        .map(|spec| spec.keys.positions(inner))
        .unwrap_or_default();
    positions
        .into_iter()
        .map(|position| position + at)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resp::inline;

    #[test]
    fn a_prefix_says_how_the_command_behind_it_is_to_be_run() {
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
