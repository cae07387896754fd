//! Setting, reading and removing the expiry of a key.

use crate::core::call::{Call, Cursor, signed};
use crate::core::errors::{Answer, CommandError, quoted};
use crate::core::when::When;
use redynamo_causality::expiry::Deadline;
use redynamo_model::{Draft, View};
use redynamo_resp::Reply;

pub(super) fn expire(call: &Call, draft: &mut Draft, when: When) -> Answer {
    let key = call.arg(1);
    let conditions = Conditions::parse(call.cursor(3))?;
    let time = when.time(call.arg(2), draft.now(), call.spec)?;
    let Some(current) = draft.deadline(key)? else {
        return Ok(Reply::Int(0));
    };
    if !conditions.allow(time, current) {
        return Ok(Reply::Int(0));
    }
    // A negative time is also in the past.
    let done = match u64::try_from(time) {
        Ok(at) if at > draft.now() => draft.set_deadline(key, Deadline::At(at))?,
        _ => draft.remove(key)?,
    };
    Ok(Reply::Int(done.into()))
}

/// The `NX`, `XX`, `GT` and `LT` options of `EXPIRE`.
#[derive(Default)]
struct Conditions {
    nx: bool,
    xx: bool,
    gt: bool,
    lt: bool,
}

impl Conditions {
    fn parse(mut rest: Cursor) -> Result<Conditions, CommandError> {
        let mut asked = Conditions::default();
        while let Some(word) = rest.next_arg() {
            match word.to_ascii_lowercase().as_slice() {
                b"nx" => asked.nx = true,
                b"xx" => asked.xx = true,
                b"gt" => asked.gt = true,
                b"lt" => asked.lt = true,
                _ => {
                    return Err(
                        format!("ERR Unsupported option {}", quoted(word, usize::MAX)).into(),
                    );
                }
            }
        }
        if asked.nx && (asked.xx || asked.gt || asked.lt) {
            return Err(
                "ERR NX and XX, GT or LT options at the same time are not compatible".into(),
            );
        }
        if asked.gt && asked.lt {
            return Err("ERR GT and LT options at the same time are not compatible".into());
        }
        Ok(asked)
    }

    fn allow(&self, time: i64, current: Deadline) -> bool {
        let current = current.ms().map(signed);
        // A key without an expiry counts as expiring infinitely late.
        let later = current.is_some_and(|current| time > current);
        let earlier = current.is_none_or(|current| time < current);
        !(self.nx && current.is_some()
            || self.xx && current.is_none()
            || self.gt && !later
            || self.lt && !earlier)
    }
}

pub(super) fn persist(call: &Call, draft: &mut Draft) -> Answer {
    let ends = matches!(draft.deadline(call.arg(1))?, Some(Deadline::At(_)));
    let done = ends && draft.set_deadline(call.arg(1), Deadline::Never)?;
    Ok(Reply::Int(done.into()))
}

pub(super) fn ttl(call: &Call, view: &mut View) -> Answer {
    let now = view.now();
    report_deadline(call, view, |deadline| seconds(deadline.saturating_sub(now)))
}

pub(super) fn pttl(call: &Call, view: &mut View) -> Answer {
    let now = view.now();
    report_deadline(call, view, |deadline| deadline.saturating_sub(now))
}

pub(super) fn expiretime(call: &Call, view: &mut View) -> Answer {
    report_deadline(call, view, seconds)
}

pub(super) fn pexpiretime(call: &Call, view: &mut View) -> Answer {
    report_deadline(call, view, |deadline| deadline)
}

/// Replies -2 for a missing key and -1 for no expiry. Otherwise the function `of` converts the expiry (Unix ms) to the reply.
fn report_deadline(call: &Call, view: &mut View, of: impl Fn(u64) -> u64) -> Answer {
    Ok(Reply::Int(match view.deadline(call.arg(1))? {
        None => -2,
        Some(Deadline::Never) => -1,
        Some(Deadline::At(ms)) => signed(of(ms)),
    }))
}

/// Rounds milliseconds to the nearest second, with halves rounded up.
fn seconds(ms: u64) -> u64 {
    ms.saturating_add(500) / 1000
}
