//! `SET` and related commands, which write a whole string with optional conditions and expiry.

use bytes::Bytes;

use super::compare::Comparison;
use super::kept;
use crate::core::call::{Call, Cursor};
use crate::core::errors::{Answer, CommandError, SYNTAX};
use crate::core::when::When;
use redynamo_base::num::parse_i64;
use redynamo_causality::expiry::Deadline;
use redynamo_model::{Draft, Fault, Ttl};
use redynamo_resp::Reply;

pub(super) fn set(call: &Call, draft: &mut Draft) -> Answer {
    let (key, value) = (call.arg(1), call.arg(2));
    // Fast path: most calls have no options.
    if call.args.len() == 3 {
        draft.set(key, kept(value), Ttl::Set(Deadline::Never))?;
        return Ok(Reply::ok());
    }
    let options = SetOptions::parse(call.cursor(3))?;
    let deadline = options.end.deadline(call, draft.now())?;
    // Read the old value only if an option needs it.
    let old = if options.get {
        draft.string_bytes(key)?
    } else {
        None
    };
    let there =
        old.is_some() || (!options.get && options.condition.is_some() && draft.exists(key)?);
    let mut allowed = options
        .condition
        .is_none_or(|condition| (condition == Condition::Present) == there);
    if allowed && let Some((comparison, operand)) = options.comparison {
        allowed = comparison.holds(draft, key, operand)?;
    }
    if allowed {
        match options.end {
            End::Keep => draft.set(key, kept(value), Ttl::Keep)?,
            _ => set_until(draft, key, value, deadline)?,
        }
    }
    Ok(match (options.get, allowed) {
        (true, _) => Reply::bulk_or_nil(old),
        (false, true) => Reply::ok(),
        (false, false) => Reply::Nil,
    })
}

/// Parses `numkeys` and returns the number of key and value arguments.
fn pair_words(numkeys: &[u8]) -> Option<usize> {
    let count = parse_i64(numkeys).filter(|count| (1..=i32::MAX.into()).contains(count))?;
    usize::try_from(count * 2).ok()
}

pub(super) fn keys_of_msetex(args: &[Bytes]) -> Vec<usize> {
    let words = args.get(1).and_then(|numkeys| pair_words(numkeys));
    let words = words.filter(|words| *words < args.len()).unwrap_or(0);
    (2..2 + words).step_by(2).collect()
}

pub(super) fn msetex(call: &Call, draft: &mut Draft) -> Answer {
    let words = pair_words(call.arg(1)).ok_or("ERR invalid numkeys value")?;
    let mut rest = call.cursor(2);
    let pairs = rest
        .next_args(words)
        .ok_or("ERR wrong number of key-value pairs")?;
    let options = SetOptions::parse(rest)?;
    if options.get || options.comparison.is_some() {
        return Err(SYNTAX.into());
    }
    let deadline = options.end.deadline(call, draft.now())?;
    if let Some(condition) = options.condition {
        for [key, _] in pairs.as_chunks().0 {
            if draft.exists(key)? != (condition == Condition::Present) {
                return Ok(Reply::Int(0));
            }
        }
    }
    for [key, value] in pairs.as_chunks().0 {
        match options.end {
            End::Keep => draft.set(key, kept(value), Ttl::Keep)?,
            _ => set_until(draft, key, value, deadline)?,
        }
    }
    Ok(Reply::Int(1))
}

pub(super) fn setnx(call: &Call, draft: &mut Draft) -> Answer {
    let key = call.arg(1);
    if draft.exists(key)? {
        return Ok(Reply::Int(0));
    }
    set_until(draft, key, call.arg(2), None)?;
    Ok(Reply::Int(1))
}

pub(super) fn setex(call: &Call, draft: &mut Draft) -> Answer {
    set_for(call, draft, When::EX)
}

pub(super) fn psetex(call: &Call, draft: &mut Draft) -> Answer {
    set_for(call, draft, When::PX)
}

fn set_for(call: &Call, draft: &mut Draft, when: When) -> Answer {
    let deadline = when.deadline(call.arg(2), draft.now(), call.spec)?;
    set_until(draft, call.arg(1), call.arg(3), Some(deadline))?;
    Ok(Reply::ok())
}

pub(super) fn getset(call: &Call, draft: &mut Draft) -> Answer {
    let old = draft.string_bytes(call.arg(1))?;
    set_until(draft, call.arg(1), call.arg(2), None)?;
    Ok(Reply::bulk_or_nil(old))
}

pub(super) fn getdel(call: &Call, draft: &mut Draft) -> Answer {
    let old = draft.string_bytes(call.arg(1))?;
    draft.remove(call.arg(1))?;
    Ok(Reply::bulk_or_nil(old))
}

pub(super) fn getex(call: &Call, draft: &mut Draft) -> Answer {
    let key = call.arg(1);
    let end = End::parse_alone(call.cursor(2))?;
    let Some(text) = draft.string_bytes(key)? else {
        return Ok(Reply::Nil);
    };
    match (&end, end.deadline(call, draft.now())?) {
        (_, Some(deadline)) => expire_at(draft, key, deadline)?,
        (End::Persist, None) if draft.deadline(key)? != Some(Deadline::Never) => {
            draft.set_deadline(key, Deadline::Never)?;
        }
        _ => {}
    }
    Ok(Reply::Bulk(text))
}

/// Sets `key` to `value`, expiring at `deadline`. If that time has passed, deletes the key instead: an expiry time hides only
/// values written before it, so the new value would stay visible.
fn set_until(
    draft: &mut Draft,
    key: &[u8],
    value: &Bytes,
    deadline: Option<u64>,
) -> Result<(), Fault> {
    match deadline {
        Some(at) if at <= draft.now() => draft.remove(key).map(drop),
        _ => draft.set(key, kept(value), Ttl::Set(deadline.into())),
    }
}

/// Sets a key's expiry time, or deletes the key if that time has passed.
pub(super) fn expire_at(draft: &mut Draft, key: &[u8], deadline: u64) -> Result<(), Fault> {
    if deadline <= draft.now() {
        draft.remove(key)
    } else {
        draft.set_deadline(key, Deadline::At(deadline))
    }
    .map(drop)
}

/// The existence condition of `SET`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Condition {
    /// `NX`: the key must not exist.
    Absent,
    /// `XX`: the key must exist.
    Present,
}

/// The expiry option of a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum End<'a> {
    /// No expiry option was given.
    #[default]
    Unspecified,
    /// `KEEPTTL`: keep the current expiry.
    Keep,
    /// `PERSIST`: remove the expiry.
    Persist,
    /// `EX`, `PX`, `EXAT` or `PXAT`, with its argument.
    At(When, &'a Bytes),
}

impl<'a> End<'a> {
    /// Parses the options of `GETEX`, which are all expiry options.
    fn parse_alone(mut rest: Cursor<'a>) -> Result<End<'a>, CommandError> {
        let mut end = End::Unspecified;
        while let Some(word) = rest.next_arg() {
            end = end.then(if word.eq_ignore_ascii_case(b"PERSIST") {
                End::Persist
            } else {
                End::at(word, &mut rest)?
            })?;
        }
        Ok(end)
    }

    pub(super) fn at(word: &[u8], rest: &mut Cursor<'a>) -> Result<End<'a>, CommandError> {
        Ok(End::At(When::option(word).ok_or(SYNTAX)?, rest.expect()?))
    }

    /// Combines two expiry options. Only the same option may be repeated, and the last value wins.
    fn then(self, next: End<'a>) -> Result<End<'a>, CommandError> {
        match (self, next) {
            (End::Unspecified, _) | (End::Keep, End::Keep) | (End::Persist, End::Persist) => {
                Ok(next)
            }
            (End::At(one, _), End::At(other, _)) if one == other => Ok(next),
            _ => Err(SYNTAX.into()),
        }
    }

    pub(super) fn deadline(&self, call: &Call, now: u64) -> Result<Option<u64>, CommandError> {
        match self {
            End::At(when, number) => when.deadline(number, now, call.spec).map(Some),
            _ => Ok(None),
        }
    }
}

#[derive(Default)]
struct SetOptions<'a> {
    condition: Option<Condition>,
    comparison: Option<(Comparison, &'a Bytes)>,
    get: bool,
    end: End<'a>,
}

impl<'a> SetOptions<'a> {
    fn parse(mut rest: Cursor<'a>) -> Result<SetOptions<'a>, CommandError> {
        let mut options = SetOptions::default();
        while let Some(word) = rest.next_arg() {
            if word.eq_ignore_ascii_case(b"NX") {
                options.require(Condition::Absent)?;
            } else if word.eq_ignore_ascii_case(b"XX") {
                options.require(Condition::Present)?;
            } else if word.eq_ignore_ascii_case(b"GET") {
                options.get = true;
            } else if let Some(comparison) = Comparison::named(word) {
                // Redis rejects `NX` and `XX` before a comparison option such as `IFEQ`, but accepts them after it.
                let former = options.comparison.replace((comparison, rest.expect()?));
                if options.condition.is_some() || former.is_some_and(|it| it.0 != comparison) {
                    return Err(SYNTAX.into());
                }
            } else {
                let end = if word.eq_ignore_ascii_case(b"KEEPTTL") {
                    End::Keep
                } else {
                    End::at(word, &mut rest)?
                };
                options.end = options.end.then(end)?;
            }
        }
        Ok(options)
    }

    fn require(&mut self, condition: Condition) -> Result<(), CommandError> {
        match self.condition.replace(condition) {
            Some(other) if other != condition => Err(SYNTAX.into()),
            _ => Ok(()),
        }
    }
}
