//! `.EVAL`, the internal command in which a script or function travels to the node that evaluates it.

use bytes::Bytes;

use super::transaction;
use redynamo_base::num::parse_i64;
use redynamo_commands::Call;
use redynamo_commands::core::kind;
use redynamo_commands::core::notify::Events;
use redynamo_commands::core::spec::{Group, KeySearch, Keys, Spec};

/// Indexes in the arguments of `.EVAL`.
pub(crate) const SHA_INDEX: usize = 1;
pub(crate) const TEXT_INDEX: usize = 4;
pub const KEY_COUNT_INDEX: usize = 6;

/// The internal command `.EVAL`, which runs a script or function at its coordinator. Clients cannot call it.
pub static EVAL: Spec = Spec::new(
    ".EVAL",
    "sha rights code text place numkeys [key ...] [arg ...]",
    Group::Scripting,
    transaction::EVALUATOR_HANDLER,
)
.arity(-7)
.events(Events::Inner)
// Only its run shows whether it writes.
.kind(kind::reads)
.keys(Keys::Found(key_positions, &[KeySearch::Unknown]));

pub(crate) fn is_eval(spec: &Spec) -> bool {
    std::ptr::eq(spec, &EVAL)
}

/// Returns the declaration of `.EVAL` if `args` is a call of it.
pub(crate) fn spec_if_eval(args: &[Bytes]) -> Option<&'static Spec> {
    let spec = &EVAL;
    args.first()
        .filter(|name| *name == spec.name && spec.allows(args.len()))
        .map(|_| spec)
}

/// Returns the name of the function that a `.EVAL` calls, or else its script's SHA-1.
pub fn function_name_or_sha(call: &Call) -> Bytes {
    if is_function(call) {
        call.arg(2).slice(1..)
    } else {
        call.arg(1).clone()
    }
}

/// Like [`function_name_or_sha`], without touching a reference count that all threads share.
pub(crate) fn name_in(args: &[Bytes]) -> &[u8] {
    match args {
        [_, _, rights, ..] if rights.len() > 1 => &rights[1..],
        [_, sha, ..] => sha,
        _ => &[],
    }
}

pub fn is_function(call: &Call) -> bool {
    call.arg(2).len() > 1
}

/// Returns the key by which a `.EVAL` is routed.
pub fn routing_key<'c>(call: &'c Call) -> &'c Bytes {
    call.arg(KEY_COUNT_INDEX - 1)
}

pub(crate) fn text<'c>(call: &'c Call) -> &'c Bytes {
    call.arg(TEXT_INDEX)
}

#[inline]
pub fn key_count(args: &[Bytes]) -> Option<usize> {
    let count = args
        .get(KEY_COUNT_INDEX)
        .and_then(|count| usize::try_from(parse_i64(count)?).ok())?;
    (count < args.len() - KEY_COUNT_INDEX).then_some(count)
}

pub fn key_positions(args: &[Bytes]) -> Vec<usize> {
    let Some(count) = key_count(args) else {
        return Vec::new();
    };
    [KEY_COUNT_INDEX - 1]
        .into_iter()
        .chain(KEY_COUNT_INDEX + 1..KEY_COUNT_INDEX + 1 + count)
        .collect()
}
