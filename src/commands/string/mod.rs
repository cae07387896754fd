//! String commands, including counters.
//!
//! `INCR` and related commands use a counter in which all concurrent increments count. `INCRBYFLOAT` writes a plain value,
//! because floating-point sums depend on order, so concurrent calls create siblings.

mod compare;
mod edit;
mod increx;
mod lcs;
mod set;

use std::ops::Range;

use bytes::Bytes;

use super::core::call::Call;
use super::core::errors::{Answer, CommandError};
use super::core::notify::Events;
use super::core::spec::{Combine, Flags, Group, Handler, KeySearch, Keys, ReadFn, Spec, WriteFn};
use super::core::syntax::ArgumentKind;
use crate::core::kind;
use redynamo_base::num::add_decimal;
use redynamo_causality::StringData;
use redynamo_causality::expiry::Deadline;
use redynamo_model::ReadText;
use redynamo_model::text::split_range;
use redynamo_model::{Draft, Fault, Ttl, View};
use redynamo_resp::{Long, Reply, ReplyShape};

pub const TABLE: &[Spec] = &[
    read("GET", "key", get).doc("Returns the string at a key.", "1.0.0", "O(1)").flags(Flags::FAST),
    write(
        "SET",
        "key value [NX | XX | IFEQ ifeq-value | IFNE ifne-value | IFDEQ ifdeq-digest | IFDNE ifdne-digest] [GET] \
         [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | KEEPTTL]",
        set::set,
    )
    .doc("Sets a key to a string, overwriting any existing value.", "1.0.0", "O(1)")
    .kind(kind::by_options_from::<3>)
    .flags(Flags::DENYOOM)
    .access(&[&["RW", "access", "update", "variable_flags"]])
    .events(Events::Writes("set"))
    .access_of_call(access_of_set),
    write("SETNX", "key value", set::setnx)
        .doc("Writes a string unless the key exists.", "1.0.0", "O(1)")
        .kind(kind::decides)
        .flags(Flags::DENYOOM.and(Flags::FAST))
        .access(&[&["OW", "insert"]])
        .events(Events::Writes("set")),
    write("SETEX", "key seconds value", set::setex)
        .doc("Writes a string that expires after the given seconds.", "2.0.0", "O(1)")
        .kind(kind::merges)
        .flags(Flags::DENYOOM)
        .access(&[&["OW", "update"]])
        .events(Events::Writes("set")),
    write("PSETEX", "key milliseconds value", set::psetex)
        .doc("Writes a string that expires after the given milliseconds.", "2.6.0", "O(1)")
        .kind(kind::merges)
        .flags(Flags::DENYOOM)
        .access(&[&["OW", "update"]])
        .events(Events::Writes("set")),
    write("GETSET", "key value", set::getset)
        .doc("Sets a string and returns the previous value.", "1.0.0", "O(1)")
        .kind(kind::decides)
        .flags(Flags::DENYOOM.and(Flags::FAST))
        .deprecated("6.2.0", "`SET` with the `!GET` argument")
        .events(Events::Writes("set")),
    write("GETDEL", "key", set::getdel)
        .doc("Returns the string at a key and deletes the key.", "6.2.0", "O(1)")
        .kind(kind::decides)
        .flags(Flags::FAST)
        .access(&[&["RW", "access", "delete"]])
        .events(Events::Writes("getdel")),
    write(
        "GETEX",
        "key [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | PERSIST]",
        set::getex,
    )
    .doc("Returns the string at a key and changes when the key expires.", "6.2.0", "O(1)")
    .kind(kind::reads)
    .flags(Flags::FAST)
    .events(Events::Expiry),
    read("MGET", "key [key ...]", mget)
        .doc("Returns the strings at several keys.", "1.0.0", "O(N), N the number of keys")
        .flags(Flags::FAST)
        .keys(Keys::ALL)
        .split(Combine::Interleave),
    write("MSET", "key value [key value ...]", mset)
        .doc("Writes strings to several keys.", "1.0.1", "O(N), N the number of keys")
        .kind(kind::merges)
        .flags(Flags::DENYOOM)
        .keys(Keys::PAIRS)
        .split(Combine::AllOk)
        .access(&[&["OW", "update"]])
        .events(Events::Writes("set")),
    write("MSETNX", "key value [key value ...]", msetnx)
        .doc("Writes strings to several keys unless any of them exists.", "1.0.1", "O(N), N the number of keys")
        .kind(kind::decides)
        .flags(Flags::DENYOOM)
        .keys(Keys::PAIRS)
        .access(&[&["OW", "insert"]])
        .events(Events::Writes("set")),
    write(
        "MSETEX",
        "numkeys key value [key value ...] [NX | XX] [EX seconds | PX milliseconds | EXAT unix-time-seconds | \
         PXAT unix-time-milliseconds | KEEPTTL]",
        set::msetex,
    )
    .doc("Writes strings to several keys, with one expiry.", "8.4.0", "O(N), N the number of keys")
    .kind(kind::by_options_after_pairs)
    .flags(Flags::DENYOOM)
    .keys(Keys::Found(set::keys_of_msetex, &[KeySearch::Counted(1, 2)]))
    .access(&[&["OW", "update"]])
    .tips(&["request_policy:multi_shard", "response_policy:all_succeeded"])
    .events(Events::Writes("set")),
    write("DELEX", "key [IFEQ ifeq-value | IFNE ifne-value | IFDEQ ifdeq-digest | IFDNE ifdne-digest]", compare::delex)
        .doc("Deletes a key if its value or digest meets a condition.", "8.4.0", "O(N), N the length compared")
        .kind(kind::by_options_from::<2>)
        .flags(Flags::FAST)
        .access(&[&["RW", "delete", "variable_flags"]])
        .events(Events::Writes("del"))
        .access_of_call(compare::access_of_delex),
    write("DELIFEQ", "key value", compare::delifeq)
        .doc("Deletes a key if its value equals the given string, as in Valkey.", "9.0.0", "O(N), N the length compared")
        .kind(kind::decides)
        .flags(Flags::FAST)
        .access(&[&["RM", "delete"]])
        .events(Events::Writes("del")),
    read("DIGEST", "key", compare::digest)
        .doc("Returns the XXH3 hash of a string.", "8.4.0", "O(N), N the length")
        .flags(Flags::FAST),
    write("APPEND", "key value", edit::append)
        .doc("Adds to the end of a string; creates the key if needed.", "2.0.0", "O(N), N the new length")
        .kind(kind::decides)
        .flags(Flags::DENYOOM.and(Flags::FAST))
        .access(&[&["RW", "insert"]])
        .events(Events::Writes("append")),
    read("STRLEN", "key", edit::strlen)
        .doc("Returns the length of a string in bytes.", "2.2.0", "O(1)")
        .flags(Flags::FAST)
        .access(&[&["RO"]]),
    write("SETRANGE", "key offset value", edit::setrange)
        .doc(
            "Overwrites a part of a string, padding it with zero bytes as needed.",
            "2.2.0",
            "O(N), N the new length",
        )
        .kind(kind::decides)
        .flags(Flags::DENYOOM)
        .access(&[&["RW", "update"]])
        .events(Events::Writes("setrange")),
    read("GETRANGE", "key start end", edit::getrange).doc("Returns a part of a string.", "2.4.0", "O(1)"),
    read("SUBSTR", "key start end", edit::getrange)
        .doc("Returns a part of a string: the former name of GETRANGE.", "1.0.0", "O(1)")
        .deprecated("2.0.0", "`GETRANGE`"),
    write("INCR", "key", |call, draft| add(call, draft, 1))
        .doc("Increments the integer at a key by one; a missing key counts as 0.", "1.0.0", "O(1)")
        .kind(kind::counts)
        .flags(Flags::DENYOOM.and(Flags::FAST))
        .events(Events::Writes("incrby")),
    write("DECR", "key", |call, draft| add(call, draft, -1))
        .doc("Decrements the integer at a key by one; a missing key counts as 0.", "1.0.0", "O(1)")
        .kind(kind::counts)
        .flags(Flags::DENYOOM.and(Flags::FAST))
        .events(Events::Writes("incrby")),
    write("INCRBY", "key increment", incrby)
        .doc("Increments the integer at a key; a missing key counts as 0.", "1.0.0", "O(1)")
        .kind(kind::counts)
        .flags(Flags::DENYOOM.and(Flags::FAST))
        .events(Events::Writes("incrby")),
    write("DECRBY", "key decrement", decrby)
        .doc("Decrements the integer at a key; a missing key counts as 0.", "1.0.0", "O(1)")
        .kind(kind::counts)
        .flags(Flags::DENYOOM.and(Flags::FAST))
        .events(Events::Writes("incrby")),
    write("INCRBYFLOAT", "key increment", incrbyfloat)
        .doc("Increments the float at a key, starting from 0; concurrent increments all count.", "2.6.0", "O(1)")
        .kind(kind::counts)
        .flags(Flags::DENYOOM.and(Flags::FAST))
        .events(Events::Writes("incrbyfloat"))
        .argument_kinds(&[("increment", ArgumentKind::Double)]),
    write(
        "INCREX",
        "key [BYFLOAT float | BYINT integer] [SATURATE] [LBOUND lowerbound] [UBOUND upperbound] \
         [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | PERSIST] [ENX]",
        increx::increx,
    )
    .doc("Increments the number at a key, with optional lower and upper bounds and an optional expiry.", "8.8.0", "O(1)")
    .kind(kind::decides)
    .flags(Flags::DENYOOM.and(Flags::FAST))
    .events(Events::Amends(increx::event)),
    read("LCS", "key1 key2 [LEN] [IDX] [MINMATCHLEN min-match-len] [WITHMATCHLEN]", lcs::lcs)
        .doc(
            "Finds the longest common subsequence of two strings.",
            "7.0.0",
            "O(N*M), N and M the lengths of the strings",
        )
        .keys(Keys::between(1, 2)),
];

/// Copies an argument that will be stored, so that it does not keep the request buffer alive. A
/// long argument fills most of that buffer and is not copied.
pub(super) fn kept(arg: &Bytes) -> Bytes {
    const LONG: usize = 64 * 1024;
    if arg.len() < LONG {
        Bytes::copy_from_slice(arg)
    } else {
        arg.clone()
    }
}

const fn read(name: &'static str, syntax: &'static str, run: ReadFn) -> Spec {
    Spec::new(name, syntax, Group::String, Handler::Read(run)).keys(Keys::FIRST)
}

const fn write(name: &'static str, syntax: &'static str, run: WriteFn) -> Spec {
    Spec::new(name, syntax, Group::String, Handler::Write(run)).keys(Keys::FIRST)
}

fn get(call: &Call, view: &mut View) -> Answer {
    match view.string(call.arg(1))? {
        None => Ok(Reply::Nil),
        Some(StringData::Whole(bytes)) => Ok(Reply::Bulk(bytes)),
        Some(large) => reply_with(view, &large, 0..large.len()),
    }
}

/// Replies with a byte range of a string. A large range is streamed from a snapshot.
fn reply_with(view: &mut View, text: &StringData, range: Range<usize>) -> Answer {
    let sizes = view.source().size_thresholds();
    if text.as_large().is_none() || range.len() <= sizes.message {
        return Ok(Reply::Bulk(view.read_string_range(text, range)?));
    }
    let (len, open) = (range.len() as u64, view.open_snapshot_of(text)?);
    let pieces = split_range(range, sizes.part)
        .map(move |part| open.read(part))
        .map(|read| read.map_or_else(|why| Reply::error(why.to_string()), Reply::Bulk));
    Ok(Reply::Long(Long::new(ReplyShape::Bulk, len, pieces)))
}

fn mget(call: &Call, view: &mut View) -> Answer {
    crate::elements::values_of(view, call.keys(), |view, key| {
        match view.string_bytes(key) {
            Err(Fault::WrongKind) => Ok(None),
            found => found,
        }
    })
}

fn mset(call: &Call, draft: &mut Draft) -> Answer {
    set_pairs(call, draft)?;
    Ok(Reply::ok())
}

fn msetnx(call: &Call, draft: &mut Draft) -> Answer {
    for key in call.keys() {
        if draft.exists(key)? {
            return Ok(Reply::Int(0));
        }
    }
    set_pairs(call, draft)?;
    Ok(Reply::Int(1))
}

fn set_pairs(call: &Call, draft: &mut Draft) -> Result<(), Fault> {
    let mut args = call.cursor(1);
    while let (Some(key), Some(value)) = (args.next_arg(), args.next_arg()) {
        draft.set(key, kept(value), Ttl::Set(Deadline::Never))?;
    }
    Ok(())
}

fn incrby(call: &Call, draft: &mut Draft) -> Answer {
    add(call, draft, call.int(2)?)
}

fn decrby(call: &Call, draft: &mut Draft) -> Answer {
    let by = call
        .int(2)?
        .checked_neg()
        .ok_or("ERR decrement would overflow")?;
    add(call, draft, by)
}

fn add(call: &Call, draft: &mut Draft, by: i64) -> Answer {
    Ok(Reply::Int(draft.increment(call.arg(1), by)?))
}

fn incrbyfloat(call: &Call, draft: &mut Draft) -> Answer {
    let key = call.arg(1);
    let current = draft.string_bytes(key)?.unwrap_or(Bytes::from_static(b"0"));
    let sum = add_decimal(&current, call.arg(2))
        .map_err(|error| CommandError::from(error.to_string()))?;
    let sum = Bytes::from(sum);
    draft.increment_to(key, sum.clone())?;
    Ok(Reply::Bulk(sum))
}

fn access_of_set(args: &[Bytes]) -> &'static [&'static str] {
    let mut options = args.iter().skip(3);
    if options.clone().any(|arg| arg.eq_ignore_ascii_case(b"get")) {
        &["RW", "access", "update"]
    } else if options.any(|arg| compare::Comparison::named(arg).is_some()) {
        &["RW", "update"]
    } else {
        &["OW", "update"]
    }
}
