//! Hash commands. Each field is a row that behaves like a string key: concurrent values become siblings, of which reads return
//! one; all increments count; and a write survives a concurrent removal.

mod field_events;
mod field_ttl;
#[cfg(test)]
mod tests;

use bytes::Bytes;

use super::core::call::Call;
use super::core::errors::{Answer, CommandError, NOT_A_FLOAT, wrong_arity};
use super::core::spec::{Flags, Group, Handler, Keys, ReadFn, Spec, WriteFn};
use super::core::syntax::ArgumentKind;
use super::elements::{
    all, cardinality, find_member, member_reply, put_persistent, random_members, remove_named,
    scan, with_hash_prefix,
};
use super::string::kept;
use crate::core::call::int_reply;
use crate::core::kind;
use crate::elements::listed::Shown;
use redynamo_base::kind::Kind;
use redynamo_base::num::{add_decimal, parse_long_double};
use redynamo_model::key_reader::CollectionInfo;
use redynamo_model::name::hashed_name;
use redynamo_model::{Draft, Element, Fault, IncrError, KeyReader, View};
use redynamo_resp::{Reply, ReplyShape};

/// The hash commands of Redis 7.2.
pub const TABLE: &[Spec] = &[
    write("HSET", "key field value [field value ...]", hset)
        .doc(
            "Writes fields of a hash; creates the key if needed.",
            "2.0.0",
            "O(N), N the number of fields",
        )
        .kind(kind::merges)
        .flags(Flags::DENYOOM.and(Flags::FAST))
        .access(&[&["RW", "update"]])
        .events(field_events::SET),
    write("HMSET", "key field value [field value ...]", hmset)
        .doc(
            "Writes fields of a hash; creates the key if needed.",
            "2.0.0",
            "O(N), N the number of fields",
        )
        .kind(kind::merges)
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
        .kind(kind::decides)
        .flags(Flags::DENYOOM.and(Flags::FAST))
        .access(&[&["RW", "insert"]])
        .events(field_events::SET),
    write("HDEL", "key field [field ...]", |c, d| {
        remove_named(c, d, Kind::Hash)
    })
    .doc(
        "Removes fields of a hash.",
        "2.0.0",
        "O(N), N the number of fields",
    )
    .kind(kind::merges)
    .flags(Flags::FAST)
    .access(&[&["RW", "delete"]])
    .events(field_events::DELETE),
    write("HINCRBY", "key field increment", hincrby)
        .doc(
            "Increments the integer in a field, starting from 0; concurrent increments all count.",
            "2.0.0",
            "O(1)",
        )
        .kind(kind::counts)
        .flags(Flags::DENYOOM.and(Flags::FAST))
        .access(&[&["RW", "access", "update"]])
        .events(field_events::INCREMENT),
    write("HINCRBYFLOAT", "key field increment", hincrbyfloat)
        .doc(
            "Increments the float in a field, starting from 0; concurrent increments all count.",
            "2.6.0",
            "O(1)",
        )
        .kind(kind::counts)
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
    read("HLEN", "key", |c, v| cardinality(c, v, Kind::Hash))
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
    draft.open_key_for_write(key, Kind::Hash)?;
    let pairs = pairs.as_chunks().0.iter();
    let fields = pairs.map(|[field, value]| (hashed_name(field), value));
    Ok(draft.put_elements((key, Kind::Hash), fields, kept)? as i64)
}

/// Sets a field and clears its TTL. Returns whether the field is new.
fn set(draft: &mut Draft, key: &[u8], field: &[u8], value: &Bytes) -> Result<bool, Fault> {
    let name = with_hash_prefix(field);
    put_persistent(draft, key, Kind::Hash, &name, kept(value))
}

fn hsetnx(call: &Call, draft: &mut Draft) -> Answer {
    let key = call.arg(1);
    let held = draft.open_key_for_write(key, Kind::Hash)?;
    if text(draft, key, held, call.arg(2))?.is_some() {
        return Ok(Reply::Int(0));
    }
    set(draft, key, call.arg(2), call.arg(3))?;
    Ok(Reply::Int(1))
}

fn hincrby(call: &Call, draft: &mut Draft) -> Answer {
    let (key, by) = (call.arg(1), call.int(3)?);
    draft.open_key_for_write(key, Kind::Hash)?;
    match draft.increment_element(key, Kind::Hash, &with_hash_prefix(call.arg(2)), by) {
        Err(IncrError::NotAnInteger) => Err("ERR hash value is not an integer".into()),
        sum => Ok(Reply::Int(sum?)),
    }
}

fn hincrbyfloat(call: &Call, draft: &mut Draft) -> Answer {
    let (key, field, by) = (call.arg(1), call.arg(2), call.arg(3));
    // Redis validates the increment before it reads the key.
    if !parse_long_double(by).ok_or(NOT_A_FLOAT)?.is_finite() {
        return Err("ERR value is NaN or Infinity".into());
    }
    let held = draft.open_key_for_write(key, Kind::Hash)?;
    let current = text(draft, key, held, field)?.unwrap_or(Bytes::from_static(b"0"));
    if parse_long_double(&current).is_none() {
        return Err("ERR hash value is not a float".into());
    }
    let sum = add_decimal(&current, by).map_err(|error| CommandError::from(error.to_string()))?;
    let sum = Bytes::from(sum);
    draft
        .editor()
        .increment_element_to(key, Kind::Hash, &with_hash_prefix(field), sum.clone())?;
    Ok(Reply::Bulk(sum))
}

/// Returns the value of a hash field.
fn text(
    reader: &mut impl KeyReader,
    key: &[u8],
    held: Option<CollectionInfo>,
    field: &[u8],
) -> Result<Option<Bytes>, Fault> {
    Ok(find_member(reader, key, held, field)?.map(|element| element.visible_value(reader.now())))
}

/// Returns the value of the hash field that a call's first two arguments (`key field`) name.
fn named_field(call: &Call, view: &mut View) -> Result<Option<Bytes>, Fault> {
    let held = view.open_collection(call.arg(1), Kind::Hash)?;
    text(view, call.arg(1), held, call.arg(2))
}

fn hget(call: &Call, view: &mut View) -> Answer {
    Ok(Reply::bulk_or_nil(named_field(call, view)?))
}

fn hmget(call: &Call, view: &mut View) -> Answer {
    let held = view.open_collection(call.arg(1), Kind::Hash)?;
    let fields = call.args.get(2..).unwrap_or_default();
    crate::elements::values_of(view, fields.iter(), |view, field| {
        text(view, call.arg(1), held, field)
    })
}

fn hexists(call: &Call, view: &mut View) -> Answer {
    Ok(int_reply(named_field(call, view)?.is_some()))
}

fn hstrlen(call: &Call, view: &mut View) -> Answer {
    Ok(int_reply(named_field(call, view)?.map_or(0, |it| it.len())))
}

fn hgetall(call: &Call, view: &mut View) -> Answer {
    all(call, view, Kind::Hash, ReplyShape::Map, Shown::Both)
}

fn hkeys(call: &Call, view: &mut View) -> Answer {
    all(call, view, Kind::Hash, ReplyShape::Array, Shown::Members)
}

fn hvals(call: &Call, view: &mut View) -> Answer {
    all(call, view, Kind::Hash, ReplyShape::Array, Shown::Values)
}

fn hrandfield(call: &Call, view: &mut View) -> Answer {
    random_members(call, view, Kind::Hash, "WITHVALUES", value_reply)
}

fn value_reply(element: &Element, now: u64) -> Reply {
    Reply::Bulk(element.visible_value(now))
}

fn hscan(call: &Call, view: &mut View) -> Answer {
    scan(call, view, Kind::Hash, |element: &Element, now, _| {
        vec![member_reply(element), value_reply(element, now)]
    })
}
