//! Hash fields that expire: the `HEXPIRE` family of Redis 7.4, and `HGETEX`, `HSETEX` and `HGETDEL`
//! of Redis 8.

use std::collections::BTreeSet;

use bytes::Bytes;
use smallvec::SmallVec;

use super::{field_events, read, text, write};
use crate::core::call::{Call, Cursor, above_zero, int, signed};
use crate::core::errors::{Answer, CommandError, invalid_expire, quoted, wrong_arity};
use crate::core::kind;
use crate::core::notify::{Events, FieldEvents};
use crate::core::spec::{Flags, ReadFn, Spec, WriteFn};
use crate::core::when::When;
use crate::elements::{find_member, with_hash_prefix};
use crate::string::kept;
use redynamo_base::kind::Kind;
use redynamo_causality::expiry::Deadline;
use redynamo_model::key_reader::CollectionInfo;
use redynamo_model::{Draft, Fault, KeyReader, KeyTransition, Ttl, View, VisibleRow};
use redynamo_resp::Reply;

/// Hash commands introduced after Redis 7.2.
pub(crate) const LATER: &[Spec] = &[
    ends("HEXPIRE", "key seconds [NX | XX | GT | LT] FIELDS numfields field [field ...]", |c, d| expire(c, d, When::EX))
        .doc("Sets the time to live of hash fields in seconds.", "7.4.0", "O(N), N the number of fields")
        .kind(kind::by_options_from::<3>)
        .events(Events::Fields(field_events::of_expiry)),
    ends("HPEXPIRE", "key milliseconds [NX | XX | GT | LT] FIELDS numfields field [field ...]", |c, d| {
        expire(c, d, When::PX)
    })
    .doc("Sets the time to live of hash fields in milliseconds.", "7.4.0", "O(N), N the number of fields")
    .kind(kind::by_options_from::<3>)
    .events(Events::Fields(field_events::of_expiry)),
    ends("HEXPIREAT", "key unix-time-seconds [NX | XX | GT | LT] FIELDS numfields field [field ...]", |c, d| {
        expire(c, d, When::EXAT)
    })
    .doc("Sets the expiry of hash fields as a Unix time in seconds.", "7.4.0", "O(N), N the number of fields")
    .kind(kind::by_options_from::<3>)
    .events(Events::Fields(field_events::of_expiry)),
    ends("HPEXPIREAT", "key unix-time-milliseconds [NX | XX | GT | LT] FIELDS numfields field [field ...]", |c, d| {
        expire(c, d, When::PXAT)
    })
    .doc("Sets the expiry of hash fields as a Unix time in milliseconds.", "7.4.0", "O(N), N the number of fields")
    .kind(kind::by_options_from::<3>)
    .events(Events::Fields(field_events::of_expiry)),
    write("HPERSIST", "key FIELDS numfields field [field ...]", persist)
        .doc("Removes the expiry of hash fields.", "7.4.0", "O(N), N the number of fields")
        .kind(kind::merges)
        .flags(Flags::FAST)
        .access(&[&["RW", "update"]])
        .events(field_events::PERSIST),
    reads_ttl("HTTL", |c, v| report_deadline(c, v, |end, now| end.saturating_sub(now).div_ceil(1000)))
        .doc("Returns the time to live of hash fields in seconds.", "7.4.0", "O(N), N the number of fields"),
    reads_ttl("HPTTL", |c, v| report_deadline(c, v, |end, now| end.saturating_sub(now)))
        .doc("Returns the time to live of hash fields in milliseconds.", "7.4.0", "O(N), N the number of fields"),
    reads_ttl("HEXPIRETIME", |c, v| report_deadline(c, v, |end, _| end.div_ceil(1000)))
        .doc("Returns the expiry of hash fields as a Unix time in seconds.", "7.4.0", "O(N), N the number of fields"),
    reads_ttl("HPEXPIRETIME", |c, v| report_deadline(c, v, |end, _| end))
        .doc("Returns the expiry of hash fields as a Unix time in milliseconds.", "7.4.0", "O(N), N the number of fields"),
    write("HGETDEL", "key FIELDS numfields field [field ...]", getdel)
        .doc("Returns fields of a hash and removes them.", "8.0.0", "O(N), N the number of fields")
        .kind(kind::decides)
        .flags(Flags::FAST)
        .access(&[&["RW", "access", "delete"]])
        .events(field_events::DELETE),
    write(
        "HGETEX",
        "key [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | PERSIST] \
         FIELDS numfields field [field ...]",
        getex,
    )
    .doc("Returns fields of a hash and changes their expiry.", "8.0.0", "O(N), N the number of fields")
    .kind(kind::reads)
    .flags(Flags::FAST)
    .access(&[&["RW", "access", "update"]])
    .events(Events::Fields(field_events::of_expiry)),
    write(
        "HSETEX",
        "key [FNX | FXX] [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | KEEPTTL] \
         FIELDS numfields field value [field value ...]",
        setex,
    )
    .doc("Sets fields of a hash and their expiry.", "8.0.0", "O(N), N the number of fields")
    .kind(kind::by_options_from::<2>)
    .flags(Flags::DENYOOM.and(Flags::FAST))
    .access(&[&["RW", "update"]])
    .events(Events::Fields(setex_events)),
];

const fn ends(name: &'static str, syntax: &'static str, run: WriteFn) -> Spec {
    write(name, syntax, run)
        .flags(Flags::FAST)
        .access(&[&["RW", "update"]])
}

const fn reads_ttl(name: &'static str, run: ReadFn) -> Spec {
    read(name, "key FIELDS numfields field [field ...]", run)
        .flags(Flags::FAST)
        .access(&[&["RO", "access"]])
}

/// The result code for a hash field that does not exist.
const NO_FIELD: i64 = -2;
/// The result code for a hash field without an expiry.
const NO_END: i64 = -1;
/// The result code for a hash field whose expiry was left unchanged because the `NX`, `XX`, `GT` or `LT` condition was not met.
const REFUSED: i64 = 0;
const DONE: i64 = 1;
/// The field was deleted because the expiry time is in the past.
const GONE: i64 = 2;

/// The latest field expiry that Redis accepts, in milliseconds since the epoch.
const LAST: i64 = (1 << 46) - 1;
const NO_FIELDS: &str = "ERR Mandatory argument FIELDS is missing or not at the right position";
const NOT_POSITIVE: &str = "ERR Number of fields must be a positive integer";
const FIELDS_TWICE: &str = "ERR FIELDS keyword specified multiple times";
const MISSING_FIELDS: &str = "ERR missing FIELDS argument";

/// Parses an expiry time, which may be in the past.
fn moment(call: &Call, when: When, arg: &[u8], now: u64) -> Result<u64, CommandError> {
    if int(arg)? < 0 {
        return Err("ERR invalid expire time, must be >= 0".into());
    }
    let at = when.time(arg, now, call.spec)?;
    u64::try_from(at)
        .ok()
        .filter(|_| at <= LAST)
        .ok_or_else(|| invalid_expire(&call.spec.full_name()))
}

/// Parses `FIELDS numfields field...`, which must be the last arguments.
fn fields<'a>(call: &Call, rest: &mut Cursor<'a>) -> Result<&'a [Bytes], CommandError> {
    if !rest.take("FIELDS") {
        return Err(NO_FIELDS.into());
    }
    let count = rest
        .next_arg()
        .ok_or_else(|| wrong_arity(&call.spec.full_name()))?;
    let count = above_zero::<usize>(count).ok_or(NOT_POSITIVE)?;
    let named = rest.rest();
    if count != named.len() {
        return Err("ERR The `numfields` parameter must match the number of arguments".into());
    }
    Ok(named)
}

/// Parses `numfields`, and returns the `numfields * words` arguments that follow it. Fails with the message `uncounted` if the
/// count is invalid.
fn counted_fields<'a>(
    rest: &mut Cursor<'a>,
    words: usize,
    uncounted: &'static str,
) -> Result<&'a [Bytes], CommandError> {
    let count = above_zero::<usize>(rest.expect()?).filter(|it| i32::try_from(*it).is_ok());
    let fields = rest.next_args(count.ok_or(uncounted)? * words);
    Ok(fields.ok_or("ERR wrong number of arguments")?)
}

fn unknown(word: &[u8]) -> CommandError {
    format!("ERR unknown argument: {}", quoted(word, word.len())).into()
}

/// Parses the condition and the `FIELDS` clause of the `HEXPIRE` family, in either order.
fn condition_and_fields(
    mut rest: Cursor<'_>,
) -> Result<(Option<&'static str>, &[Bytes]), CommandError> {
    let (mut conditions, mut fields) = (BTreeSet::new(), None);
    while let [word, more @ ..] = rest.rest() {
        if !rest.take("FIELDS") {
            let condition = rest.take_any(&["NX", "XX", "GT", "LT"]);
            conditions.insert(condition.ok_or_else(|| unknown(word))?);
        } else if fields.is_some() {
            return Err(FIELDS_TWICE.into());
        } else if more.len() < 2 {
            return Err("ERR FIELDS requires at least numfields and one field argument".into());
        } else {
            let uncounted = "ERR Parameter `numFields` should be greater than 0";
            fields = Some(counted_fields(&mut rest, 1, uncounted)?);
        }
    }
    let fields = fields.ok_or(MISSING_FIELDS)?;
    if conditions.len() > 1 {
        return Err("ERR Multiple condition flags specified".into());
    }
    Ok((conditions.pop_first(), fields))
}

fn each_field(
    fields: &[Bytes],
    mut each: impl FnMut(&Bytes) -> Result<i64, CommandError>,
) -> Answer {
    let codes = fields.iter().map(|field| each(field).map(Reply::Int));
    Ok(Reply::Array(codes.collect::<Result<_, _>>()?))
}

/// Returns a field's expiry time, or `None` if the field does not exist.
fn end_of(
    reader: &mut impl KeyReader,
    key: &[u8],
    held: Option<CollectionInfo>,
    field: &[u8],
) -> Result<Option<Deadline>, Fault> {
    let now = reader.now();
    let element = find_member(reader, key, held, field)?;
    Ok(element.and_then(|element| {
        VisibleRow::from_versions(element.cell.versions(), now).map(|visible| visible.deadline())
    }))
}

fn expire(call: &Call, draft: &mut Draft, when: When) -> Answer {
    let key = call.arg(1);
    let held = draft.open_collection(key, Kind::Hash)?;
    let at = moment(call, when, call.arg(2), draft.now())?;
    let (word, fields) = condition_and_fields(call.cursor(3))?;
    each_field(fields, |field| {
        let Some(end) = end_of(draft, key, held, field)? else {
            return Ok(NO_FIELD);
        };
        let allowed = match (word, end.ms()) {
            (Some("NX"), end) => end.is_none(),
            (Some("XX"), end) => end.is_some(),
            (Some("GT"), end) => end.is_some_and(|end| at > end),
            (Some("LT"), end) => end.is_none_or(|end| at < end),
            _ => true,
        };
        if !allowed {
            return Ok(REFUSED);
        }
        let is_deleted = end_at(draft, key, field, Deadline::At(at))?;
        Ok(if is_deleted { GONE } else { DONE })
    })
}

/// Sets a hash field's expiry time, or deletes the field if the time has passed. Returns whether it was deleted.
fn end_at(draft: &mut Draft, key: &[u8], field: &[u8], end: Deadline) -> Result<bool, Fault> {
    if end <= Deadline::At(draft.now()) {
        return draft.remove_element(key, Kind::Hash, &with_hash_prefix(field));
    }
    draft.set_element_deadline(key, Kind::Hash, &with_hash_prefix(field), end)?;
    Ok(false)
}

fn persist(call: &Call, draft: &mut Draft) -> Answer {
    let key = call.arg(1);
    let held = draft.open_collection(key, Kind::Hash)?;
    let fields = fields(call, &mut call.cursor(2))?;
    each_field(fields, |field| match end_of(draft, key, held, field)? {
        None => Ok(NO_FIELD),
        Some(Deadline::Never) => Ok(NO_END),
        Some(Deadline::At(_)) => {
            end_at(draft, key, field, Deadline::Never)?;
            Ok(DONE)
        }
    })
}

fn report_deadline(call: &Call, view: &mut View, of: impl Fn(u64, u64) -> u64) -> Answer {
    let (key, now) = (call.arg(1), view.now());
    let held = view.open_collection(key, Kind::Hash)?;
    let fields = fields(call, &mut call.cursor(2))?;
    each_field(fields, |field| {
        Ok(match end_of(view, key, held, field)? {
            None => NO_FIELD,
            Some(Deadline::Never) => NO_END,
            Some(Deadline::At(end)) => signed(of(end, now)),
        })
    })
}

fn getdel(call: &Call, draft: &mut Draft) -> Answer {
    let key = call.arg(1);
    let held = draft.open_collection(key, Kind::Hash)?;
    let fields = fields(call, &mut call.cursor(2))?;
    let mut values = Vec::with_capacity(fields.len());
    for field in fields {
        let value = text(draft, key, held, field)?;
        if value.is_some() {
            draft.remove_element(key, Kind::Hash, &with_hash_prefix(field))?;
        }
        values.push(Reply::bulk_or_nil(value));
    }
    Ok(Reply::Array(values))
}

fn getex(call: &Call, draft: &mut Draft) -> Answer {
    let key = call.arg(1);
    let held = draft.open_collection(key, Kind::Hash)?;
    let FieldOptions { ttl, fields, .. } = FieldOptions::parse(call, draft.now())?;
    let mut values = Vec::with_capacity(fields.len());
    for field in fields {
        values.push(Reply::bulk_or_nil(text(draft, key, held, field)?));
        match (ttl, end_of(draft, key, held, field)?) {
            (Ttl::Keep, _) | (_, None) | (Ttl::Set(Deadline::Never), Some(Deadline::Never)) => {}
            (Ttl::Set(end), Some(_)) => drop(end_at(draft, key, field, end)?),
        }
    }
    Ok(Reply::Array(values))
}

/// The arguments of HGETEX or HSETEX, which may come in any order.
struct FieldOptions<'a> {
    /// True if all fields must exist (`FXX`), false if none may exist (`FNX`).
    there: Option<bool>,
    ttl: Ttl,
    /// The field names; for `HSETEX`, alternating names and values.
    fields: &'a [Bytes],
}

impl<'a> FieldOptions<'a> {
    fn parse(call: &Call<'a>, now: u64) -> Result<Self, CommandError> {
        let sets = call.spec.name == "HSETEX";
        // `HSETEX` clears the TTL unless given `KEEPTTL`; `HGETEX` keeps it unless given `PERSIST`.
        let (usual, other_word, other) = if sets {
            (Ttl::Set(Deadline::Never), "KEEPTTL", Ttl::Keep)
        } else {
            (Ttl::Keep, "PERSIST", Ttl::Set(Deadline::Never))
        };
        let (mut there, mut ttl, mut fields, mut rest) = (None, None, None, call.cursor(2));
        while let Some(word) = rest.next_arg() {
            let when = When::option(word);
            let is = |name: &str| word.eq_ignore_ascii_case(name.as_bytes());
            if is("FIELDS") {
                if fields.is_some() {
                    return Err(FIELDS_TWICE.into());
                }
                if rest.rest().is_empty() {
                    return Err(wrong_arity(&call.spec.full_name()));
                }
                fields = Some(counted_fields(
                    &mut rest,
                    1 + usize::from(sets),
                    "ERR invalid number of fields",
                )?);
            } else if sets && (is("FXX") || is("FNX")) {
                if there.replace(is("FXX")).is_some() {
                    return Err("ERR Only one of FXX or FNX arguments can be specified".into());
                }
            } else if when.is_none() && !is(other_word) {
                return Err(unknown(word));
            } else if ttl.is_some() {
                return Err(format!(
                    "ERR Only one of EX, PX, EXAT, PXAT or {other_word} arguments can be specified"
                )
                .into());
            } else if let Some(when) = when {
                let time = rest.next_arg().ok_or("ERR missing expire time")?;
                ttl = Some(Ttl::Set(Deadline::At(moment(call, when, time, now)?)));
            } else {
                ttl = Some(other);
            }
        }
        Ok(FieldOptions {
            there,
            ttl: ttl.unwrap_or(usual),
            fields: fields.ok_or(MISSING_FIELDS)?,
        })
    }
}

fn setex(call: &Call, draft: &mut Draft) -> Answer {
    let (key, now) = (call.arg(1), draft.now());
    let FieldOptions { there, ttl, fields } = FieldOptions::parse(call, now)?;
    let held = draft.open_key_for_write(key, Kind::Hash)?;
    for [field, _] in fields.as_chunks().0 {
        let is_there = text(draft, key, held, field)?.is_some();
        if there.is_some_and(|there| there != is_there) {
            return Ok(Reply::Int(0));
        }
    }
    for [field, value] in fields.as_chunks().0 {
        match ttl {
            Ttl::Set(end) if end <= Deadline::At(now) => {
                // The expiry time is already past. As in Redis, write the field and then delete it, so that keyspace events are
                // sent even if the field did not exist.
                super::set(draft, key, field, &Bytes::new())?;
                draft.remove_element(key, Kind::Hash, &with_hash_prefix(field))?
            }
            _ => draft.put_element(key, Kind::Hash, &with_hash_prefix(field), kept(value), ttl)?,
        };
    }
    Ok(Reply::Int(1))
}

fn setex_events(call: &Call, _: &KeyTransition, now: u64) -> FieldEvents {
    let Ok(FieldOptions { ttl, fields, .. }) = FieldOptions::parse(call, now) else {
        return FieldEvents::new();
    };
    let fields = || fields.iter().step_by(2).cloned().collect();
    let mut events: FieldEvents = SmallVec::from([("hset", fields())]);
    if let Ttl::Set(Deadline::At(end)) = ttl {
        events.push((if end <= now { "hdel" } else { "hexpire" }, fields()));
    }
    events
}
