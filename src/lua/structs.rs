//! The Lua `struct` library: packs numbers and strings in C's binary layout.

use mlua::{Lua, MultiValue, Table, Value};

use super::parameters::{number, string, whole};
use super::{Failure, TOO_MUCH, is_too_long, library};

/// The maximum integer width in bytes. Bytes beyond the eighth are zero.
const MAX_INTEGER: usize = 32;
/// The maximum number of values that one call returns. They must fit on the Lua stack.
const MAX_RESULTS: usize = 7_000;

/// The field type that a format character selects.
enum Field {
    Integer {
        signed: bool,
    },
    Float,
    Double,
    Skip,
    Chars,
    Text,
    /// A format character that only changes the byte order or alignment.
    Nothing,
}

/// A parser for format strings.
struct Format<'a> {
    text: &'a [u8],
    at: usize,
    /// The byte order and alignment of the following fields.
    big: bool,
    align: usize,
}

impl Format<'_> {
    fn new(text: &[u8]) -> Format<'_> {
        let end = memchr::memchr(0, text).unwrap_or(text.len());
        Format {
            text: text.get(..end).unwrap_or_default(),
            at: 0,
            big: false,
            align: 1,
        }
    }

    fn number(&mut self, otherwise: usize) -> Result<usize, Failure> {
        let digits = self.text.get(self.at..).unwrap_or_default();
        let digits = digits.iter().take_while(|byte| byte.is_ascii_digit());
        let mut value = 0_usize;
        let mut count = 0;
        for digit in digits {
            value = value * 10 + usize::from(digit - b'0');
            count += 1;
            if value > i32::MAX as usize {
                return Err("integral size overflow".into());
            }
        }
        self.at += count;
        Ok(if count == 0 { otherwise } else { value })
    }

    /// Returns the next field, its size, and the padding that it needs at byte offset `position`.
    fn next(
        &mut self,
        name: &str,
        position: usize,
    ) -> Result<Option<(Field, usize, usize)>, Failure> {
        let Some(&letter) = self.text.get(self.at) else {
            return Ok(None);
        };
        self.at += 1;
        let signed = letter.is_ascii_lowercase();
        let (field, size) = match letter {
            b'b' | b'B' => (Field::Integer { signed }, 1),
            b'h' | b'H' => (Field::Integer { signed }, 2),
            b'l' | b'L' | b'T' => (Field::Integer { signed }, 8),
            b'i' | b'I' => {
                let size = self.number(4)?;
                if size > MAX_INTEGER {
                    let why = format!("integral size {size} is larger than limit of {MAX_INTEGER}");
                    return Err(why.into());
                }
                (Field::Integer { signed }, size)
            }
            b'f' => (Field::Float, 4),
            b'd' => (Field::Double, 8),
            b'x' => (Field::Skip, 1),
            b'c' => (Field::Chars, self.number(1)?),
            b's' => (Field::Text, 0),
            _ => {
                self.control(letter, name)?;
                (Field::Nothing, 0)
            }
        };
        let bound = size.min(self.align);
        let skipped = match field {
            Field::Chars => 0,
            _ if bound == 0 => 0,
            // Matches the C library's padding, even if the size is not a power of two.
            _ => bound.wrapping_sub(position & (bound - 1)) & (bound - 1),
        };
        Ok(Some((field, size, skipped)))
    }

    fn control(&mut self, letter: u8, name: &str) -> Result<(), Failure> {
        match letter {
            b' ' => {}
            b'>' => self.big = true,
            b'<' => self.big = false,
            b'!' => {
                let align = self.number(8)?;
                if !align.is_power_of_two() {
                    return Err(format!("alignment {align} is not a power of 2").into());
                }
                self.align = align;
            }
            other => {
                let other = char::from(other);
                let why = format!("bad argument #1 to '{name}' (invalid format option '{other}')");
                return Err(why.into());
            }
        }
        Ok(())
    }
}

/// Builds the function table of the `struct` library.
pub(super) fn functions(lua: &Lua) -> mlua::Result<Table> {
    let table = lua.create_table()?;
    library(lua, &table, "pack", pack)?;
    library(lua, &table, "unpack", unpack)?;
    library(lua, &table, "size", |lua, args| {
        let text = string(lua, "size", &args, 0)?;
        let text = text.as_bytes();
        let mut format = Format::new(&text);
        let mut position = 0_usize;
        while let Some((field, size, skipped)) = format.next("size", position)? {
            match field {
                Field::Text => {
                    return Err("bad argument #1 to 'size' (option 's' has no fixed size)".into());
                }
                Field::Chars if size == 0 => {
                    return Err("bad argument #1 to 'size' (option 'c0' has no fixed size)".into());
                }
                _ => position += size + skipped,
            }
        }
        Ok(vec![Value::Number(position as f64)])
    })?;
    Ok(table)
}

fn pack(lua: &Lua, args: MultiValue) -> Result<Vec<Value>, Failure> {
    let text = string(lua, "pack", &args, 0)?;
    let text = text.as_bytes();
    let mut format = Format::new(&text);
    let mut out = Vec::new();
    let mut at = 1;
    while let Some((field, size, skipped)) = format.next("pack", out.len())? {
        if is_too_long(out.len().saturating_add(size)) {
            return Err(TOO_MUCH.into());
        }
        out.resize(out.len() + skipped, 0);
        let big = format.big;
        let mut put = |bytes: &[u8]| {
            if big {
                out.extend(bytes.iter().rev())
            } else {
                out.extend(bytes)
            }
        };
        match field {
            Field::Nothing => continue,
            Field::Skip => {
                out.push(0);
                continue;
            }
            Field::Integer { .. } => {
                let value = number("pack", &args, at)?;
                let value = if value < 0.0 {
                    value as i64 as u64
                } else {
                    value as u64
                };
                let mut bytes = [0; MAX_INTEGER];
                bytes[..8].copy_from_slice(&value.to_le_bytes());
                put(bytes.get(..size).unwrap_or_default());
            }
            Field::Float => put(&(number("pack", &args, at)? as f32).to_le_bytes()),
            Field::Double => put(&number("pack", &args, at)?.to_le_bytes()),
            Field::Chars | Field::Text => {
                let value = string(lua, "pack", &args, at)?;
                let value = value.as_bytes();
                let size = if size == 0 { value.len() } else { size };
                let taken = value.get(..size);
                out.extend(taken.ok_or_else(|| {
                    format!("bad argument #{} to 'pack' (string too short)", at + 2)
                })?);
                out.extend(matches!(field, Field::Text).then_some(0));
            }
        }
        at += 1;
    }
    Ok(vec![Value::String(lua.create_string(&out)?)])
}

fn unpack(lua: &Lua, args: MultiValue) -> Result<Vec<Value>, Failure> {
    const SHORT: &str = "bad argument #2 to 'unpack' (data string too short)";
    let text = string(lua, "unpack", &args, 0)?;
    let data = string(lua, "unpack", &args, 1)?;
    let (text, data) = (text.as_bytes(), data.as_bytes());
    let from = whole("unpack", &args, 2)?.unwrap_or(1);
    if from == 0 {
        return Err("bad argument #3 to 'unpack' (offset must be 1 or greater)".into());
    }
    let mut at = usize::try_from(from.saturating_sub(1)).map_err(|_| SHORT)?;
    let mut format = Format::new(&text);
    let mut values = Vec::new();
    while let Some((field, mut size, skipped)) = format.next("unpack", at)? {
        at = at.saturating_add(skipped);
        let mut taken = data.get(at..at.saturating_add(size)).ok_or(SHORT)?;
        let big = format.big;
        match field {
            Field::Nothing | Field::Skip => {}
            Field::Integer { signed } => values.push(Value::Number(integer(taken, big, signed))),
            Field::Float => {
                let value = f32::from_bits(unsigned(taken, big) as u32);
                values.push(Value::Number(value.into()));
            }
            Field::Double => values.push(Value::Number(f64::from_bits(unsigned(taken, big)))),
            Field::Chars => {
                if size == 0 {
                    let length = values.pop().and_then(|value| super::values::number(&value));
                    size = length.ok_or("format 'c0' needs a previous size")? as usize;
                    taken = data.get(at..at.saturating_add(size)).ok_or(SHORT)?;
                }
                values.push(Value::String(lua.create_string(taken)?));
            }
            Field::Text => {
                let rest = data.get(at..).unwrap_or_default();
                let end = memchr::memchr(0, rest).ok_or("unfinished string in data")?;
                size = end + 1;
                values.push(Value::String(
                    lua.create_string(rest.get(..end).unwrap_or_default())?,
                ));
            }
        }
        at += size;
        if values.len() > MAX_RESULTS {
            return Err("stack overflow (too many results)".into());
        }
    }
    values.push(Value::Number((at + 1) as f64));
    Ok(values)
}

fn integer(bytes: &[u8], big: bool, signed: bool) -> f64 {
    let value = unsigned(bytes, big);
    if !signed {
        return value as f64;
    }
    let spare = 64_u32.saturating_sub(bytes.len() as u32 * 8);
    if spare == 64 {
        0.0
    } else {
        ((value << spare) as i64 >> spare) as f64
    }
}

/// Reads the low 64 bits of a big-endian or little-endian number.
pub(super) fn unsigned(bytes: &[u8], big: bool) -> u64 {
    let join = |value: u64, byte: &u8| value << 8 | u64::from(*byte);
    if big {
        bytes.iter().fold(0, join)
    } else {
        bytes.iter().rev().fold(0, join)
    }
}
