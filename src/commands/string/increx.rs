//! INCREX: an increment within bounds, together with an expiry.
//!
//! `INCREX` applies an integer increment like `INCRBY`, and a floating-point increment like `INCRBYFLOAT`.

use bytes::Bytes;

use super::set::{End, expire_at};
use crate::core::call::{Call, int};
use crate::core::errors::{Answer, CommandError, NOT_A_FLOAT, SYNTAX};
use redynamo_base::extended::Extended;
use redynamo_base::num::{format_long_double, parse_i64, parse_long_double};
use redynamo_causality::expiry::Deadline;
use redynamo_model::{Draft, Fault};
use redynamo_resp::Reply;

const BOUNDS_CROSS: &str = "ERR LBOUND can't be greater than UBOUND";

#[derive(Clone, Copy)]
enum Increment {
    Integer(i64),
    Float(Extended),
}

#[derive(Default)]
struct Options<'a> {
    increment: Option<Increment>,
    lower: Option<&'a Bytes>,
    upper: Option<&'a Bytes>,
    saturates: bool,
    end: End<'a>,
    /// `ENX`: keep the key's existing expiry.
    keeps_expiry: bool,
}

impl<'a> Options<'a> {
    fn parse(call: &Call<'a>) -> Result<Options<'a>, CommandError> {
        let (mut it, mut rest) = (Options::default(), call.cursor(2));
        while let Some(word) = rest.next_arg() {
            let is = |name: &str| word.eq_ignore_ascii_case(name.as_bytes());
            if is("BYINT") && it.increment.is_none() {
                it.increment = Some(Increment::Integer(integer("Increment", rest.expect()?)?));
            } else if is("BYFLOAT") && it.increment.is_none() {
                let by = float("Increment", rest.expect()?)?;
                if !by.is_finite() {
                    return Err("ERR BYFLOAT increment cannot be Infinity".into());
                }
                it.increment = Some(Increment::Float(by));
            } else if is("LBOUND") && it.lower.is_none() {
                it.lower = Some(rest.expect()?);
            } else if is("UBOUND") && it.upper.is_none() {
                it.upper = Some(rest.expect()?);
            } else if is("SATURATE") && !it.saturates {
                it.saturates = true;
            } else if is("ENX") && !it.keeps_expiry && it.end != End::Persist {
                it.keeps_expiry = true;
            } else if it.end != End::Unspecified {
                return Err(SYNTAX.into());
            } else if is("PERSIST") && !it.keeps_expiry {
                it.end = End::Persist;
            } else {
                it.end = End::at(word, &mut rest)?;
            }
        }
        Ok(it)
    }

    /// Returns the expiry time that the key gets if the increment is applied.
    fn new_deadline(
        &self,
        call: &Call,
        draft: &mut Draft,
    ) -> Result<Option<Deadline>, CommandError> {
        let at = self.end.deadline(call, draft.now())?;
        if self.keeps_expiry && at.is_none() {
            return Err("ERR ENX flag requires an expiration".into());
        }
        let expires = matches!(draft.deadline(call.arg(1))?, Some(Deadline::At(_)));
        Ok(match at {
            Some(at) if !(self.keeps_expiry && expires) => Some(Deadline::At(at)),
            None if self.end == End::Persist && expires => Some(Deadline::Never),
            _ => None,
        })
    }
}

fn integer(name: &str, text: &[u8]) -> Result<i64, CommandError> {
    parse_i64(text).ok_or_else(|| format!("ERR {name} is not an integer or out of range").into())
}

fn float(name: &str, text: &[u8]) -> Result<Extended, CommandError> {
    parse_long_double(text).ok_or_else(|| format!("ERR {name} is not a valid float").into())
}

pub(super) fn increx(call: &Call, draft: &mut Draft) -> Answer {
    let options = Options::parse(call)?;
    match options.increment.unwrap_or(Increment::Integer(1)) {
        Increment::Integer(by) => add_integer(call, draft, &options, by),
        Increment::Float(by) => add_float(call, draft, &options, by),
    }
}

fn add_integer(call: &Call, draft: &mut Draft, options: &Options, by: i64) -> Answer {
    let Options { lower, upper, .. } = options;
    let lower = lower.map_or(Ok(i64::MIN), |it| integer("LBOUND", it))?;
    let upper = upper.map_or(Ok(i64::MAX), |it| integer("UBOUND", it))?;
    if lower > upper {
        return Err(BOUNDS_CROSS.into());
    }
    let (key, deadline) = (call.arg(1), options.new_deadline(call, draft)?);
    let old = draft.string_bytes(key)?.map_or(Ok(0), |text| int(&text))?;
    let new = old.saturating_add(by).clamp(lower, upper);
    if old.checked_add(by) != Some(new) && !options.saturates {
        return Ok(Reply::array([old, 0].map(Reply::Int)));
    }
    let applied = new
        .checked_sub(old)
        .ok_or("ERR applied increment would overflow")?;
    draft.increment(key, applied)?;
    set_deadline(draft, key, deadline)?;
    Ok(Reply::array([new, applied].map(Reply::Int)))
}

fn add_float(call: &Call, draft: &mut Draft, options: &Options, by: Extended) -> Answer {
    let Options { lower, upper, .. } = options;
    let lower = lower.map_or(Ok(-Extended::MAX), |it| float("LBOUND", it))?;
    let upper = upper.map_or(Ok(Extended::MAX), |it| float("UBOUND", it))?;
    if upper.is_below(lower) {
        return Err(BOUNDS_CROSS.into());
    }
    let (key, deadline) = (call.arg(1), options.new_deadline(call, draft)?);
    let old = draft
        .string_bytes(key)?
        .map_or(Some(Extended::ZERO), |text| parse_long_double(&text));
    let old = old.ok_or(NOT_A_FLOAT)?;
    let sum = old
        .add(by)
        .filter(|_| old.is_finite())
        .ok_or("ERR value cannot be Infinity")?;
    let reply = |numbers: [Extended; 2]| {
        Reply::array(numbers.map(|it| Reply::Decimal(format_long_double(it).into())))
    };
    let new = match (sum.is_below(lower), upper.is_below(sum)) {
        (false, false) => sum,
        _ if !options.saturates => return Ok(reply([old, Extended::ZERO])),
        (true, _) => lower,
        (_, true) => upper,
    };
    let applied = new.add(-old).filter(|it| it.is_finite());
    let applied = applied.ok_or("ERR applied increment would be Infinity")?;
    draft.increment_to(key, format_long_double(new).into())?;
    set_deadline(draft, key, deadline)?;
    Ok(reply([new, applied]))
}

fn set_deadline(draft: &mut Draft, key: &[u8], deadline: Option<Deadline>) -> Result<(), Fault> {
    match deadline {
        Some(Deadline::At(at)) => expire_at(draft, key, at),
        Some(never) => draft.set_deadline(key, never).map(drop),
        None => Ok(()),
    }
}

pub(super) fn event(call: &Call) -> &'static str {
    match Options::parse(call).map(|options| options.increment) {
        Ok(Some(Increment::Float(_))) => "incrbyfloat",
        _ => "incrby",
    }
}
