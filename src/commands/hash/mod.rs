//! Hash commands. Each field is a row that behaves like a string key: concurrent values become siblings, of which reads return
//! one; all increments count; and a write survives a concurrent removal.

mod field_events;
mod field_ttl;
#[cfg(test)]
mod tests;

use bytes::Bytes;

use super::core::call::Call;
use super::core::errors::{Answer, CommandError, NOT_A_FLOAT, SYNTAX, wrong_arity};
use super::core::spec::{Flags, Group, Handler, Keys, ReadFn, Spec, WriteFn};
use super::core::syntax::ArgumentKind;
use super::elements::{Draw, all, draw, drawn, member_of, name_of, scan};
use super::string::kept;
use crate::base::kind::Kind;
use crate::base::num::{add_decimal, parse_long_double};
use crate::causality::expiry::Deadline;
use crate::commands::core::call::int_reply;
use crate::model::key_reader::HeldKind;
use crate::model::{Draft, Element, Fault, IncrError, KeyReader, Ttl, View};
use crate::resp::{Reply, ReplyShape};

/// The hash commands of Redis 7.2.
pub const TABLE: &[Spec] = &[
    write("HSET", "key field value [field value ...]", hset)
        .doc(
            "Writes fields of a hash; creates the key if needed.",
            "2.0.0",
            "O(N), N the number of fields",
        )
        .flags(Flags::DENYOOM.and(Flags::FAST))
        .access(&[&["RW", "update"]])
        .events(field_events::SET),
    write("HMSET", "key field value [field value ...]", hmset)
        .doc(
            "Writes fields of a hash; creates the key if needed.",
            "2.0.0",
            "O(N), N the number of fields",
        )
        .flags(Flags::DENYOOM.and(Flags::FAST))
        .access(&[&["RW", "update"]])
        .deprecated("4.0.0", "`HSET` with multiple field-value pairs")
        .events(field_events::SET),
    write("HSETNX", "key field value", hsetnx)
        .doc(
            "Writes a field of a hash unless it exists.",
            "2.0.0",
            "O(1)",
        )
        .flags(Flags::DENYOOM.and(Flags::FAST))
        .access(&[&["RW", "insert"]])
        .events(field_events::SET),
    write("HDEL", "key field [field ...]", hdel)
        .doc(
            "Removes fields of a hash.",
            "2.0.0",
            "O(N), N the number of fields",
        )
        .flags(Flags::FAST)
        .access(&[&["RW", "delete"]])
        .events(field_events::DELETE),
    write("HINCRBY", "key field increment", hincrby)
        .doc(
            "Increments the integer in a field, starting from 0; concurrent increments all count.",
            "2.0.0",
            "O(1)",
        )
        .flags(Flags::DENYOOM.and(Flags::FAST))
        .access(&[&["RW", "access", "update"]])
        .events(field_events::INCREMENT),
    write("HINCRBYFLOAT", "key field increment", hincrbyfloat)
        .doc(
            "Increments the float in a field, starting from 0; concurrent increments become siblings.",
            "2.6.0",
            "O(1)",
        )
        .flags(Flags::DENYOOM.and(Flags::FAST))
        .access(&[&["RW", "access", "update"]])
        .events(field_events::INCREMENT_FLOAT)
        .argument_kinds(&[("increment", ArgumentKind::Double)]),
    read("HGET", "key field", hget)
        .doc("Returns a field of a hash.", "2.0.0", "O(1)")
        .flags(Flags::FAST),
    read("HMGET", "key field [field ...]", hmget)
        .doc(
            "Returns several fields of a hash.",
            "2.0.0",
            "O(N), N the number of fields",
        )
        .flags(Flags::FAST),
    read("HEXISTS", "key field", hexists)
        .doc("Checks whether a hash has a field.", "2.0.0", "O(1)")
        .flags(Flags::FAST)
        .access(&[&["RO"]]),
    read("HSTRLEN", "key field", hstrlen)
        .doc("Returns the length of a field of a hash.", "3.2.0", "O(1)")
        .flags(Flags::FAST)
        .access(&[&["RO"]]),
    read("HLEN", "key", hlen)
        .doc("Returns the number of fields of a hash.", "2.0.0", "O(1)")
        .flags(Flags::FAST)
        .access(&[&["RO"]]),
    read("HGETALL", "key", hgetall)
        .doc(
            "Returns all fields of a hash with their values.",
            "2.0.0",
            "O(N), N the number of fields",
        )
        .tips(&["nondeterministic_output_order"]),
    read("HKEYS", "key", hkeys)
        .doc(
            "Returns all fields of a hash.",
            "2.0.0",
            "O(N), N the number of fields",
        )
        .tips(&["nondeterministic_output_order"]),
    read("HVALS", "key", hvals)
        .doc(
            "Returns all values of a hash.",
            "2.0.0",
            "O(N), N the number of fields",
        )
        .tips(&["nondeterministic_output_order"]),
    read("HRANDFIELD", "key [count [WITHVALUES]]", hrandfield)
        .doc(
            "Returns fields of a hash at random.",
            "6.2.0",
            "O(N), N the number of fields returned",
        )
        .tips(&["nondeterministic_output"]),
    read(
        "HSCAN",
        "key cursor [MATCH pattern] [COUNT count] [NOVALUES]",
        hscan,
    )
    .doc(
        "Iterates over the fields of a hash.",
        "2.8.0",
        "O(N), N the number of fields returned",
    )
    .tips(&["nondeterministic_output"]),
];

pub(crate) use field_ttl::LATER;

const fn read(name: &'static str, syntax: &'static str, run: ReadFn) -> Spec {
    Spec::new(name, syntax, Group::Hash, Handler::Read(run)).keys(Keys::FIRST)
}

const fn write(name: &'static str, syntax: &'static str, run: WriteFn) -> Spec {
    Spec::new(name, syntax, Group::Hash, Handler::Write(run)).keys(Keys::FIRST)
}

fn hset(call: &Call, draft: &mut Draft) -> Answer {
    set_all(call, draft).map(Reply::Int)
}

fn hmset(call: &Call, draft: &mut Draft) -> Answer {
    set_all(call, draft).map(|_| Reply::ok())
}

fn set_all(call: &Call, draft: &mut Draft) -> Result<i64, CommandError> {
    let key = call.arg(1);
    let pairs = call.args.get(2..).unwrap_or_default();
    if !pairs.len().is_multiple_of(2) {
        return Err(wrong_arity(&call.spec.full_name()));
    }
    draft.begin(key, Kind::Hash)?;
    let mut new = 0;
    for pair in pairs.chunks_exact(2) {
        new += i64::from(set(draft, key, &pair[0], &pair[1])?);
    }
    Ok(new)
}

/// Sets a field and clears its TTL. Returns whether the field is new.
fn set(draft: &mut Draft, key: &[u8], field: &[u8], value: &Bytes) -> Result<bool, Fault> {
    draft.put_element(
        key,
        Kind::Hash,
        &name_of(field),
        kept(value),
        Ttl::Set(Deadline::Never),
    )
}

fn hsetnx(call: &Call, draft: &mut Draft) -> Answer {
    let key = call.arg(1);
    let held = draft.begin(key, Kind::Hash)?;
    if text(draft, key, held, call.arg(2))?.is_some() {
        return Ok(Reply::Int(0));
    }
    set(draft, key, call.arg(2), call.arg(3))?;
    Ok(Reply::Int(1))
}

fn hdel(call: &Call, draft: &mut Draft) -> Answer {
    let key = call.arg(1);
    if draft.open(key, Kind::Hash)?.is_none() {
        return Ok(Reply::Int(0));
    }
    let mut removed = 0;
    for field in call.args.get(2..).unwrap_or_default() {
        removed += i64::from(draft.remove_element(key, Kind::Hash, &name_of(field))?);
    }
    Ok(Reply::Int(removed))
}

fn hincrby(call: &Call, draft: &mut Draft) -> Answer {
    let (key, by) = (call.arg(1), call.int(3)?);
    draft.begin(key, Kind::Hash)?;
    match draft.increment_element(key, Kind::Hash, &name_of(call.arg(2)), by) {
        Err(IncrError::NotAnInteger) => Err("ERR hash value is not an integer".into()),
        sum => Ok(Reply::Int(sum?)),
    }
}

fn hincrbyfloat(call: &Call, draft: &mut Draft) -> Answer {
    let (key, field, by) = (call.arg(1), call.arg(2), call.arg(3));
    check_float(by)?;
    let held = draft.begin(key, Kind::Hash)?;
    let current = text(draft, key, held, field)?.unwrap_or(Bytes::from_static(b"0"));
    if parse_long_double(&current).is_none() {
        return Err("ERR hash value is not a float".into());
    }
    let sum = add_decimal(&current, by).map_err(|error| CommandError::from(error.to_string()))?;
    let sum = Bytes::from(sum);
    draft.amend_element(key, Kind::Hash, &name_of(field), sum.clone())?;
    Ok(Reply::Bulk(sum))
}

/// Validates the increment, which Redis does before it reads the key.
fn check_float(by: &[u8]) -> Result<(), CommandError> {
    let number = parse_long_double(by).ok_or(NOT_A_FLOAT)?;
    if number.is_finite() {
        Ok(())
    } else {
        Err("ERR value is NaN or Infinity".into())
    }
}

/// Returns the value of a hash field.
fn text(
    reader: &mut impl KeyReader,
    key: &[u8],
    held: Option<HeldKind>,
    field: &[u8],
) -> Result<Option<Bytes>, Fault> {
    let Some(held) = held else { return Ok(None) };
    let now = reader.now();
    Ok(reader
        .element(key, held, &name_of(field))?
        .map(|element| element.text(now)))
}

fn hget(call: &Call, view: &mut View) -> Answer {
    let held = view.open(call.arg(1), Kind::Hash)?;
    Ok(Reply::bulk_or_nil(text(
        view,
        call.arg(1),
        held,
        call.arg(2),
    )?))
}

fn hmget(call: &Call, view: &mut View) -> Answer {
    let held = view.open(call.arg(1), Kind::Hash)?;
    let fields = call.args.get(2..).unwrap_or_default();
    let values = fields
        .iter()
        .map(|field| Ok(Reply::bulk_or_nil(text(view, call.arg(1), held, field)?)));
    Ok(Reply::Array(values.collect::<Result<_, Fault>>()?))
}

fn hexists(call: &Call, view: &mut View) -> Answer {
    let held = view.open(call.arg(1), Kind::Hash)?;
    Ok(Reply::Int(
        text(view, call.arg(1), held, call.arg(2))?.is_some().into(),
    ))
}

fn hstrlen(call: &Call, view: &mut View) -> Answer {
    let held = view.open(call.arg(1), Kind::Hash)?;
    Ok(Reply::Int(
        text(view, call.arg(1), held, call.arg(2))?.map_or(0, |text| text.len() as i64),
    ))
}

fn hlen(call: &Call, view: &mut View) -> Answer {
    let held = view.open(call.arg(1), Kind::Hash)?;
    Ok(int_reply(held.map_or(0, |held| held.count)))
}

fn hgetall(call: &Call, view: &mut View) -> Answer {
    let held = view.open(call.arg(1), Kind::Hash)?;
    let pair = |element: &Element, now| {
        [
            Reply::Bulk(member_of(element)),
            Reply::Bulk(element.text(now)),
        ]
    };
    all(view, call.arg(1), held, ReplyShape::Map, pair)
}

fn hkeys(call: &Call, view: &mut View) -> Answer {
    let held = view.open(call.arg(1), Kind::Hash)?;
    all(view, call.arg(1), held, ReplyShape::Array, |element, _| {
        [Reply::Bulk(member_of(element))]
    })
}

fn hvals(call: &Call, view: &mut View) -> Answer {
    let held = view.open(call.arg(1), Kind::Hash)?;
    all(
        view,
        call.arg(1),
        held,
        ReplyShape::Array,
        |element, now| [Reply::Bulk(element.text(now))],
    )
}

fn hrandfield(call: &Call, view: &mut View) -> Answer {
    let key = call.arg(1);
    let count = call.args.get(2).map(|arg| drawn(arg)).transpose()?;
    let with_values = match call.args.get(3) {
        Some(word) if call.args.len() == 4 && word.eq_ignore_ascii_case(b"WITHVALUES") => true,
        Some(_) => return Err(SYNTAX.into()),
        None => false,
    };
    if with_values
        && matches!(count, Some(Draw::Any(n) | Draw::Different(n)) if n > i64::MAX as u64 / 2)
    {
        return Err("ERR value is out of range".into());
    }
    let held = view.open(key, Kind::Hash)?;
    let Some(held) = held else {
        return Ok(if count.is_some() {
            Reply::Array(Vec::new())
        } else {
            Reply::Nil
        });
    };
    let now = view.now();
    let found = draw(view, key, held, count.unwrap_or(Draw::Different(1)))?;
    let pairs = found.iter().map(|element| {
        (
            Reply::Bulk(member_of(element)),
            Reply::Bulk(element.text(now)),
        )
    });
    Ok(match (count, with_values) {
        (None, _) => pairs.map(|(field, _)| field).next().unwrap_or(Reply::Nil),
        (Some(_), false) => Reply::Array(pairs.map(|(field, _)| field).collect()),
        (Some(_), true) => Reply::Pairs(pairs.collect()),
    })
}

fn hscan(call: &Call, view: &mut View) -> Answer {
    scan(call, view, Kind::Hash, |element: &Element, now, _| {
        vec![
            Reply::Bulk(member_of(element)),
            Reply::Bulk(element.text(now)),
        ]
    })
}
