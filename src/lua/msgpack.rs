//! The Lua `cmsgpack` library, byte-compatible with Redis.

use mlua::{Lua, MultiValue, Table, Value};

use super::parameters::{string, whole};
use super::structs::unsigned;
use super::values::{decoded, encoded};
use super::{Failure, TOO_MUCH, is_too_long, library};

/// Tables nested deeper than this are packed as nil, so that packing a cyclic table terminates.
const MAX_NESTING: usize = 16;
/// The maximum number of values that one call returns. They must fit on the Lua stack.
const MAX_RESULTS: usize = 7_000;
/// The maximum nesting depth for unpacking, because each level uses thread stack.
const MAX_DEPTH: usize = 200;

/// Builds the function table of the `cmsgpack` library.
pub(super) fn functions(lua: &Lua) -> mlua::Result<Table> {
    let table = lua.create_table()?;
    library(lua, &table, "pack", |lua, args| {
        if args.is_empty() {
            return Err("bad argument #0 to 'pack' (MessagePack pack needs input.)".into());
        }
        let text = encoded(lua, || {
            let mut out = Vec::with_capacity(128);
            let packed = args.iter().try_for_each(|value| pack(value, 0, &mut out));
            packed.map(|()| out)
        });
        Ok(vec![text?])
    })?;
    library(lua, &table, "unpack", |lua, args| {
        let text = string(lua, "unpack", &args, 0)?;
        let too_many = "too many return values at once; use unpack_one or unpack_limit instead.";
        unpack_all(lua, &text.as_bytes(), MAX_RESULTS, too_many).map(|(values, _)| values)
    })?;
    library(lua, &table, "unpack_one", |lua, args| {
        let offset = whole("unpack_one", &args, 1)?.unwrap_or(0);
        unpack_some(lua, "unpack_one", &args, 1, offset)
    })?;
    library(lua, &table, "unpack_limit", |lua, args| {
        let limit = whole("unpack_limit", &args, 1)?;
        let limit =
            limit.ok_or("bad argument #2 to 'unpack_limit' (number expected, got no value)")?;
        let offset = whole("unpack_limit", &args, 2)?.unwrap_or(0);
        unpack_some(lua, "unpack_limit", &args, limit, offset)
    })?;
    Ok(table)
}

/// Unpacks up to `limit` values from `offset`. Returns the next offset (-1 at the end), followed by the values.
fn unpack_some(
    lua: &Lua,
    name: &str,
    args: &MultiValue,
    limit: i64,
    offset: i64,
) -> Result<Vec<Value>, Failure> {
    let text = string(lua, name, args, 0)?;
    let text = text.as_bytes();
    let length = text.len();
    let (Ok(most), Ok(from)) = (usize::try_from(limit), usize::try_from(offset)) else {
        let why =
            format!("Invalid request to unpack with offset of {offset} and limit of {length}.");
        return Err(why.into());
    };
    let Some(rest) = text.get(from..) else {
        return Err(format!("Start offset {offset} greater than input length {length}.").into());
    };
    if most == 0 && from == 0 {
        return unpack_all(lua, rest, MAX_RESULTS, "too many results").map(|(values, _)| values);
    }
    let (mut values, used) = unpack_all(lua, rest, most, "")?;
    let next = if used == rest.len() {
        -1.0
    } else {
        (from + used) as f64
    };
    values.insert(0, Value::Number(next));
    Ok(values)
}

/// Decodes up to `most` MessagePack values, and returns them with the number of bytes read. If input remains, fails with the
/// message `too_many`; pass an empty message to allow remaining input.
fn unpack_all(
    lua: &Lua,
    text: &[u8],
    most: usize,
    too_many: &'static str,
) -> Result<(Vec<Value>, usize), Failure> {
    let mut reader = Reader { lua, text, at: 0 };
    let mut values = Vec::new();
    while reader.at < text.len() && values.len() < most {
        if values.len() >= MAX_RESULTS {
            return Err("too many results".into());
        }
        values.push(decoded(lua, text, || reader.value(0))?);
    }
    if reader.at < text.len() && !too_many.is_empty() {
        Err(too_many.into())
    } else {
        Ok((values, reader.at))
    }
}

fn pack(value: &Value, depth: usize, out: &mut Vec<u8>) -> Result<(), Failure> {
    match value {
        Value::Boolean(truth) => out.push(if *truth { 0xc3 } else { 0xc2 }),
        Value::Integer(whole) => pack_integer(*whole, out),
        Value::Number(number) => pack_number(*number, out),
        Value::String(text) => {
            let text = text.as_bytes();
            pack_length(text.len(), (0xa0, 32), &[0xd9, 0xda, 0xdb], out)?;
            out.extend_from_slice(&text);
        }
        Value::Table(table) if depth < MAX_NESTING => pack_table(table, depth, out)?,
        _ => out.push(0xc0),
    }
    if is_too_long(out.len()) {
        Err(TOO_MUCH.into())
    } else {
        Ok(())
    }
}

/// Packs a number as an integer if it is integral and fits 64 bits, and otherwise as a float.
fn pack_number(number: f64, out: &mut Vec<u8>) {
    let whole = number as i64;
    if number.is_finite() && whole as f64 == number && number.abs() < 9.3e18 && whole != i64::MAX {
        return pack_integer(whole, out);
    }
    let short = number as f32;
    if f64::from(short) == number {
        out.push(0xca);
        out.extend(short.to_be_bytes());
    } else {
        out.push(0xcb);
        out.extend(number.to_be_bytes());
    }
}

fn pack_integer(value: i64, out: &mut Vec<u8>) {
    let (mark, width) = match value {
        -32..=127 => return out.push(value as u8),
        128..=0xff => (0xcc, 1),
        256..=0xffff => (0xcd, 2),
        0x1_0000..=0xffff_ffff => (0xce, 4),
        0x1_0000_0000.. => (0xcf, 8),
        -128..=-33 => (0xd0, 1),
        -32_768..=-129 => (0xd1, 2),
        -2_147_483_648..=-32_769 => (0xd2, 4),
        _ => (0xd3, 8),
    };
    out.push(mark);
    out.extend(&value.to_be_bytes()[8 - width..]);
}

/// Writes a MessagePack length header. A length less than `below` is ORed into the type byte `mark`. Longer lengths use `marks`,
/// the type bytes of the 8-bit (optional), 16-bit and 32-bit forms.
fn pack_length(
    length: usize,
    (mark, below): (u8, usize),
    marks: &[u8],
    out: &mut Vec<u8>,
) -> Result<(), Failure> {
    let long = u32::try_from(length).map_err(|_| TOO_MUCH)?;
    match *marks {
        _ if length < below => out.push(mark | length as u8),
        [byte, ..] if marks.len() == 3 && length <= 0xff => out.extend([byte, length as u8]),
        [.., short, _] if length <= 0xffff => {
            out.push(short);
            out.extend((length as u16).to_be_bytes());
        }
        [.., wide] => {
            out.push(wide);
            out.extend(long.to_be_bytes());
        }
        [] => {}
    }
    Ok(())
}

fn pack_table(table: &Table, depth: usize, out: &mut Vec<u8>) -> Result<(), Failure> {
    let mut count = 0_usize;
    let mut highest = 0_f64;
    let mut is_array = true;
    for pair in table.pairs::<Value, Value>() {
        let at = match pair?.0 {
            Value::Integer(at) => at as f64,
            Value::Number(at) => at,
            _ => 0.0,
        };
        is_array &= at > 0.0 && at.fract() == 0.0 && at <= f64::from(i32::MAX);
        highest = highest.max(at);
        count += 1;
    }
    if is_array && highest == count as f64 {
        pack_length(count, (0x90, 16), &[0xdc, 0xdd], out)?;
        return (1..=count).try_for_each(|at| pack(&table.raw_get(at)?, depth + 1, out));
    }
    pack_length(count, (0x80, 16), &[0xde, 0xdf], out)?;
    for pair in table.pairs::<Value, Value>() {
        let (key, value) = pair?;
        pack(&key, depth + 1, out)?;
        pack(&value, depth + 1, out)?;
    }
    Ok(())
}

/// A MessagePack decoder.
struct Reader<'a> {
    lua: &'a Lua,
    text: &'a [u8],
    at: usize,
}

impl Reader<'_> {
    fn take(&mut self, count: usize) -> Result<&[u8], Failure> {
        let end = self.at.checked_add(count).ok_or(MISSING)?;
        let taken = self.text.get(self.at..end).ok_or(MISSING)?;
        self.at = end;
        Ok(taken)
    }

    fn fixed<const N: usize>(&mut self) -> Result<[u8; N], Failure> {
        self.take(N)?.try_into().map_err(|_| MISSING.into())
    }

    /// Reads a big-endian length that is `bytes` bytes wide.
    fn length(&mut self, bytes: usize) -> Result<usize, Failure> {
        Ok(unsigned(self.take(bytes)?, true) as usize)
    }

    fn string(&mut self, length: usize) -> Result<Value, Failure> {
        let lua = self.lua;
        Ok(Value::String(lua.create_string(self.take(length)?)?))
    }

    fn value(&mut self, depth: usize) -> Result<Value, Failure> {
        if depth > MAX_DEPTH {
            return Err("too many nested values".into());
        }
        let mark = self.fixed::<1>()?[0];
        let number = match mark {
            0x00..=0x7f => f64::from(mark),
            0xe0..=0xff => f64::from(mark as i8),
            0xcc => f64::from(self.fixed::<1>()?[0]),
            0xcd => f64::from(u16::from_be_bytes(self.fixed()?)),
            0xce => f64::from(u32::from_be_bytes(self.fixed()?)),
            0xcf => u64::from_be_bytes(self.fixed()?) as f64,
            0xd0 => f64::from(self.fixed::<1>()?[0] as i8),
            0xd1 => f64::from(i16::from_be_bytes(self.fixed()?)),
            0xd2 => f64::from(i32::from_be_bytes(self.fixed()?)),
            0xd3 => i64::from_be_bytes(self.fixed()?) as f64,
            0xca => f64::from(f32::from_be_bytes(self.fixed()?)),
            0xcb => f64::from_be_bytes(self.fixed()?),
            _ => return self.other(mark, depth),
        };
        Ok(Value::Number(number))
    }

    fn other(&mut self, mark: u8, depth: usize) -> Result<Value, Failure> {
        let length = match mark {
            0xc0 => return Ok(Value::Nil),
            0xc2 | 0xc3 => return Ok(Value::Boolean(mark == 0xc3)),
            0x80..=0x9f => usize::from(mark & 15),
            0xa0..=0xbf => usize::from(mark & 31),
            0xd9 => self.length(1)?,
            0xda | 0xdc | 0xde => self.length(2)?,
            0xdb | 0xdd | 0xdf => self.length(4)?,
            _ => return Err("Bad data format in input.".into()),
        };
        match mark {
            0x80..=0x8f | 0xde | 0xdf => self.map(length, depth),
            0x90..=0x9f | 0xdc | 0xdd => self.array(length, depth),
            _ => self.string(length),
        }
    }

    fn array(&mut self, length: usize, depth: usize) -> Result<Value, Failure> {
        let table = self.lua.create_table()?;
        for at in 1..=length {
            table.raw_set(at, self.value(depth + 1)?)?;
        }
        Ok(Value::Table(table))
    }

    fn map(&mut self, length: usize, depth: usize) -> Result<Value, Failure> {
        let table = self.lua.create_table()?;
        for _ in 0..length {
            let (key, value) = (self.value(depth + 1)?, self.value(depth + 1)?);
            table.raw_set(key, value)?;
        }
        Ok(Value::Table(table))
    }
}

const MISSING: &str = "Missing bytes in input.";
