//! Converts between Lua values and command arguments or replies, as Redis does.

use bytes::Bytes;
use mlua::{Lua, Table, Value};

use super::limits::adding_at_most;
use super::texts::Texts;
use redynamo_base::memory::{HEADROOM, NoHeadroom};
use redynamo_base::num::{format_f64, parse_f64};
use redynamo_resp::reply::MAX_DEPTH;
use redynamo_resp::{Protocol, Reply};

/// The maximum number of values in a script's result. It bounds the expansion of cyclic tables.
const MAX_VALUES: usize = 1_000_000;

/// The error that replaces a part of a result that is nested too deeply or is too large.
const TOO_DEEP: &str = "ERR reached lua stack limit";

/// 2^53. Integers up to this size are exact in an `f64`, and are formatted without an exponent.
const MAX_WHOLE: f64 = 9_007_199_254_740_992.0;

/// An upper bound on the bytes of a Lua value and its place in a table, apart from a string's text and a table's fields.
const VALUE_BYTES: usize = 128;

/// Returns the Lua name of a value's type.
pub(super) fn type_name(value: &Value) -> &'static str {
    match value {
        Value::Nil => "nil",
        Value::Boolean(_) => "boolean",
        Value::Integer(_) | Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Table(_) => "table",
        Value::Function(_) => "function",
        Value::Thread(_) => "thread",
        _ => "userdata",
    }
}

/// Converts a number or a numeric string to `f64`.
pub(super) fn number(value: &Value) -> Option<f64> {
    match value {
        Value::Integer(whole) => Some(*whole as f64),
        Value::Number(number) => Some(*number),
        Value::String(text) => parse_f64(text.as_bytes().trim_ascii()),
        _ => None,
    }
}

/// Converts a Lua value to a command's argument. Returns `None` if it is neither a string nor a number.
pub(super) fn argument(value: Value, texts: &mut Texts) -> Option<Bytes> {
    let whole = match value {
        Value::String(text) => return Some(texts.copy_once(text)),
        Value::Integer(whole) => whole,
        Value::Number(number) if number.fract() == 0.0 && number.abs() <= MAX_WHOLE => {
            number as i64
        }
        Value::Number(number) => return Some(texts.copy(format_f64(number).as_bytes())),
        _ => return None,
    };
    Some(texts.copy(itoa::Buffer::new().format(whole).as_bytes()))
}

/// Creates a Lua array of strings.
pub(super) fn strings(lua: &Lua, texts: &[Bytes]) -> mlua::Result<Table> {
    let table = lua.create_table_with_capacity(texts.len(), 0)?;
    for (at, text) in texts.iter().enumerate() {
        table.raw_seti(at + 1, lua.create_string(text)?)?;
    }
    Ok(table)
}

/// Runs an encoder, which only reads Lua values, and returns its output as a Lua string.
pub(super) fn encoded<E: From<mlua::Error>>(
    lua: &Lua,
    encode: impl FnOnce() -> Result<Vec<u8>, E>,
) -> Result<Value, E> {
    let text = adding_at_most(lua, VALUE_BYTES, encode)?;
    let create = || lua.create_string(&text).map(Value::String);
    Ok(adding_at_most(lua, text.len() + VALUE_BYTES, create)?)
}

/// Runs a decoder of `text`, which creates at most one Lua value for each byte.
pub(super) fn decoded<T, E: From<mlua::Error>>(
    lua: &Lua,
    text: &[u8],
    decode: impl FnOnce() -> Result<T, E>,
) -> Result<T, E> {
    adding_at_most(lua, text.len().saturating_mul(2 * VALUE_BYTES), decode)
}

/// Creates a table with one field.
fn single(lua: &Lua, name: &str, value: Value) -> mlua::Result<Value> {
    let table = lua.create_table_with_capacity(0, 1)?;
    table.raw_set(name, value)?;
    Ok(Value::Table(table))
}

/// Creates the `{err = text}` table for an error reply. A one-word message gets the code `ERR`.
pub(super) fn error(lua: &Lua, text: &[u8]) -> mlua::Result<Value> {
    let text = if text.contains(&b' ') {
        lua.create_string(text)?
    } else {
        lua.create_string([b"ERR ", text].concat())?
    };
    single(lua, "err", Value::String(text))
}

/// Returns an upper bound on a reply's size as a Lua value, or `usize::MAX` if there is no cheap estimate.
pub(super) fn most_taken(reply: &Reply) -> usize {
    let own = match reply {
        Reply::Int(_) | Reply::Nil | Reply::NilArray | Reply::Bool(_) | Reply::Double(_) => 0,
        Reply::Bulk(text) | Reply::Simple(text) | Reply::Decimal(text) => text.len(),
        Reply::Array(items) | Reply::Set(items) => {
            items.iter().map(most_taken).fold(0, usize::saturating_add)
        }
        Reply::Map(pairs) | Reply::Pairs(pairs) => pairs
            .iter()
            .flat_map(|(first, second)| [most_taken(first), most_taken(second), VALUE_BYTES])
            .fold(0, usize::saturating_add),
        _ => usize::MAX,
    };
    // Many kinds are wrapped in a table.
    own.saturating_add(2 * VALUE_BYTES)
}

/// Converts a command's reply to the value that a script using `protocol` sees.
pub(super) fn from_reply(lua: &Lua, reply: &Reply, protocol: Protocol) -> mlua::Result<Value> {
    let rich = protocol == Protocol::Resp3;
    let string = |text: &[u8]| lua.create_string(text).map(Value::String);
    match reply {
        Reply::Bulk(text) | Reply::Encoded { bytes: text, .. } => string(text),
        Reply::Int(whole) => Ok(Value::Number(*whole as f64)),
        Reply::Simple(text) => single(lua, "ok", string(text)?),
        Reply::Error(text) => error(lua, text),
        Reply::Nil | Reply::NilArray | Reply::NotYet(_) if rich => Ok(Value::Nil),
        Reply::Nil | Reply::NilArray | Reply::NotYet(_) => Ok(Value::Boolean(false)),
        Reply::Set(items) if rich => {
            let set = lua.create_table()?;
            for item in items {
                put(&set, from_reply(lua, item, protocol)?, Value::Boolean(true))?;
            }
            single(lua, "set", Value::Table(set))
        }
        Reply::Array(items) | Reply::Several(items) | Reply::Push(items) | Reply::Set(items) => {
            list(lua, items, protocol)
        }
        Reply::ByProtocol(both) => from_reply(lua, &both[usize::from(rich)], protocol),
        Reply::Long(long) => from_reply(lua, &long.whole(), protocol),
        Reply::Map(pairs) | Reply::Named(pairs) if rich => {
            let map = lua.create_table()?;
            for (key, value) in pairs {
                let key = from_reply(lua, key, protocol)?;
                put(&map, key, from_reply(lua, value, protocol)?)?;
            }
            single(lua, "map", Value::Table(map))
        }
        Reply::Map(pairs) | Reply::Pairs(pairs) if !rich => {
            let items = pairs.iter().flat_map(|(first, second)| [first, second]);
            list(lua, items, protocol)
        }
        Reply::Map(pairs) | Reply::Pairs(pairs) | Reply::Named(pairs) => {
            let table = lua.create_table()?;
            for (at, (first, second)) in pairs.iter().enumerate() {
                table.raw_set(at + 1, list(lua, [first, second], protocol)?)?;
            }
            Ok(Value::Table(table))
        }
        Reply::Double(number) if rich => single(lua, "double", Value::Number(*number)),
        Reply::Double(number) => string(format_f64(*number).as_bytes()),
        Reply::Decimal(digits) if rich => single(
            lua,
            "double",
            Value::Number(parse_f64(digits).unwrap_or_default()),
        ),
        Reply::Bool(truth) if rich => Ok(Value::Boolean(*truth)),
        Reply::Bool(truth) => Ok(Value::Number(f64::from(u8::from(*truth)))),
        Reply::BigNumber(digits) if rich => single(lua, "big_number", string(digits)?),
        Reply::Decimal(digits) | Reply::BigNumber(digits) => string(digits),
        Reply::Verbatim { format, text } if rich => {
            let table = lua.create_table_with_capacity(0, 2)?;
            table.raw_set("string", string(text)?)?;
            table.raw_set("format", string(format)?)?;
            single(lua, "verbatim_string", Value::Table(table))
        }
        Reply::Verbatim { text, .. } => string(text),
    }
}

fn list<'r>(
    lua: &Lua,
    items: impl IntoIterator<Item = &'r Reply>,
    protocol: Protocol,
) -> mlua::Result<Value> {
    let items = items.into_iter();
    // The size that appending would reach, since it decides the length of a table with holes. RESP3 has holes from the start.
    let room = match (protocol, items.size_hint().0) {
        (Protocol::Resp3, _) | (_, 0) => 0,
        (Protocol::Resp2, count) => count.next_power_of_two(),
    };
    let table = lua.create_table_with_capacity(room, 0)?;
    for (at, item) in items.enumerate() {
        table.raw_seti(at + 1, from_reply(lua, item, protocol)?)?;
    }
    Ok(Value::Table(table))
}

/// Sets a table field, unless the key is nil.
fn put(table: &Table, key: Value, value: Value) -> mlua::Result<()> {
    match key {
        Value::Nil => Ok(()),
        key => table.raw_set(key, value),
    }
}

/// Converts a script's result to a reply. `protocol` is the one that the script uses for commands.
pub(super) fn to_reply(
    value: &Value,
    protocol: Protocol,
    texts: &mut Texts,
) -> mlua::Result<Reply> {
    let mut conversion = Conversion {
        protocol,
        texts,
        count: 0,
    };
    to_reply_at(value, 0, &mut conversion)
}

/// The state of [`to_reply`].
struct Conversion<'a> {
    protocol: Protocol,
    texts: &'a mut Texts,
    /// The values so far.
    count: usize,
}

fn to_reply_at(value: &Value, depth: usize, all: &mut Conversion) -> mlua::Result<Reply> {
    all.count += 1;
    Ok(match value {
        Value::String(text) => {
            let text = text.as_bytes();
            // Check free memory before copying a string into the reply. A Lua table may reference one long string many times,
            // so the reply can be far larger than the script's own memory.
            match HEADROOM.check(2 * text.len()) {
                Ok(()) => Reply::Bulk(all.texts.copy(&text)),
                Err(NoHeadroom) => NoHeadroom.into(),
            }
        }
        Value::Integer(whole) => Reply::Int(*whole),
        Value::Number(number) => Reply::Int(truncated(*number)),
        Value::Boolean(truth) if all.protocol == Protocol::Resp3 => Reply::Bool(*truth),
        Value::Boolean(true) => Reply::Int(1),
        Value::Table(_) if depth >= MAX_DEPTH || all.count > MAX_VALUES => Reply::error(TOO_DEEP),
        Value::Table(table) => return table_to_reply(table, depth, all),
        _ => Reply::Nil,
    })
}

/// Truncates like a C cast on x86: values out of range become `i64::MIN`.
fn truncated(number: f64) -> i64 {
    if number.abs() < 9_223_372_036_854_775_808.0 {
        number as i64
    } else {
        i64::MIN
    }
}

fn table_to_reply(table: &Table, depth: usize, all: &mut Conversion) -> mlua::Result<Reply> {
    let text = |name: &str| match table.raw_get(name) {
        Ok(Value::String(text)) => Some(Bytes::copy_from_slice(&text.as_bytes())),
        _ => None,
    };
    if let Some(text) = text("err") {
        return Ok(Reply::Error(text));
    }
    if let Some(text) = text("ok") {
        return Ok(Reply::Simple(text));
    }
    if let Value::Integer(_) | Value::Number(_) = table.raw_get("double")? {
        return Ok(Reply::Double(table.raw_get("double")?));
    }
    if let Some(digits) = text("big_number") {
        return Ok(Reply::BigNumber(digits));
    }
    if let Value::Table(verbatim) = table.raw_get("verbatim_string")?
        && let (Value::String(format), Value::String(text)) =
            (verbatim.raw_get("format")?, verbatim.raw_get("string")?)
    {
        let mut letters = [b' '; 3];
        for (letter, given) in letters.iter_mut().zip(format.as_bytes().iter()) {
            *letter = *given;
        }
        return Ok(Reply::Verbatim {
            format: letters,
            text: Bytes::copy_from_slice(&text.as_bytes()),
        });
    }
    let mut inner = |value: &Value| to_reply_at(value, depth + 1, all);
    if let Value::Table(map) = table.raw_get("map")? {
        let pairs = map.pairs::<Value, Value>().map(|pair| {
            let (key, value) = pair?;
            Ok((inner(&key)?, inner(&value)?))
        });
        return Ok(Reply::Map(pairs.collect::<mlua::Result<_>>()?));
    }
    if let Value::Table(set) = table.raw_get("set")? {
        let items = set.pairs::<Value, Value>().map(|pair| inner(&pair?.0));
        return Ok(Reply::Set(items.collect::<mlua::Result<_>>()?));
    }
    // A sparse table can report a huge length.
    let mut items = Vec::with_capacity(table.raw_len().min(64));
    for at in 1.. {
        match table.raw_get(at)? {
            Value::Nil => break,
            value => items.push(inner(&value)?),
        }
    }
    Ok(Reply::Array(items))
}
