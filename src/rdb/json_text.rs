//! RedisJSON's encodings of a document, read as JSON text.
//!
//! Version 0 is a tree of fields, 2 and 3 are text, and 4 (Redis 8.8) is CBOR with the typed arrays of RFC 8746.

use std::io::Read;

use bytes::Bytes;
use serde::Serialize;

use super::input::Input;
use super::{RdbError, Result};
use redynamo_base::limits::MAX_JSON_DEPTH;
use redynamo_base::narrow_float::FloatFormat;

const DAMAGED: RdbError = RdbError::Damaged("JSON document");

/// Reads a document as JSON text. Returns `None` for an unknown encoding version.
pub(super) fn read(input: &mut Input<impl Read>, version: u64) -> Result<Option<Bytes>> {
    let mut out = Vec::new();
    match version {
        0 => from_fields(input, 0, &mut out)?,
        2 | 3 => return input.string_field().map(Some),
        4 => from_cbor(&mut &input.string_field()?[..], 0, &mut out)?,
        _ => return Ok(None),
    }
    Ok(Some(out.into()))
}

fn from_fields<R: Read>(input: &mut Input<R>, depth: usize, out: &mut Vec<u8>) -> Result<()> {
    match input.integer_field()? {
        _ if depth > MAX_JSON_DEPTH => Err(DAMAGED),
        0x01 => put(None::<bool>, out),
        0x02 => put_string(&input.string_field()?, out),
        0x04 => put(input.double_field()?, out),
        0x08 => put(input.integer_field()?.cast_signed(), out),
        0x10 => put(input.string_field()?.starts_with(b"1"), out),
        0x20 => put_each(*b"{}", input.integer_field()?, out, |out| {
            let _member_mark = input.integer_field()?;
            put_string(&input.string_field()?, out)?;
            out.push(b':');
            from_fields(input, depth + 1, out)
        }),
        0x40 => put_each(*b"[]", input.integer_field()?, out, |out| {
            from_fields(input, depth + 1, out)
        }),
        _ => Err(DAMAGED),
    }
}

fn from_cbor(input: &mut &[u8], depth: usize, out: &mut Vec<u8>) -> Result<()> {
    let (first, argument) = cbor_head(input)?;
    match first {
        _ if depth > MAX_JSON_DEPTH => Err(DAMAGED),
        0x00..0x20 => put(argument, out),
        0x20..0x40 => put(-1 - i128::from(argument), out),
        0x60..0x80 => put_string(take(input, argument)?, out),
        0x80..0xa0 => put_each(*b"[]", argument, out, |out| {
            from_cbor(input, depth + 1, out)
        }),
        0xa0..0xc0 => put_each(*b"{}", argument, out, |out| {
            from_cbor(input, depth + 1, out)?;
            out.push(b':');
            from_cbor(input, depth + 1, out)
        }),
        0xc0..0xe0 => typed_array(input, argument, out),
        0xf4 | 0xf5 => put(first == 0xf5, out),
        0xf6 => put(None::<bool>, out),
        0xf9 => put(FloatFormat::F16.decode(argument), out),
        0xfa => put(FloatFormat::F32.decode(argument), out),
        0xfb => put(FloatFormat::F64.decode(argument), out),
        _ => Err(DAMAGED),
    }
}

/// Reads the initial byte of a CBOR item and its argument (a value or a length).
fn cbor_head(input: &mut &[u8]) -> Result<(u8, u64)> {
    let first = *input.split_off_first().ok_or(DAMAGED)?;
    match first & 31 {
        small @ 0..24 => Ok((first, small.into())),
        size @ 24..28 => Ok((first, big_endian(take(input, 1 << (size - 24))?.iter()))),
        _ => Err(DAMAGED),
    }
}

/// Converts a little-endian CBOR typed array to JSON. Tag 0x10000 is specific to RedisJSON.
///
/// Floats keep all their digits: Redis packs an array into the narrowest format that holds its numbers exactly, and shortens only
/// the text of the whole array.
fn typed_array(input: &mut &[u8], tag: u64, out: &mut Vec<u8>) -> Result<()> {
    let (width, format): (u64, _) = match tag {
        64 | 69..=72 | 77..=79 => (1 << (tag & 3), None),
        84 => (2, Some(FloatFormat::F16)),
        85 => (4, Some(FloatFormat::F32)),
        86 => (8, Some(FloatFormat::F64)),
        0x10000 => (2, Some(FloatFormat::BF16)),
        _ => return Err(DAMAGED),
    };
    let (first, length) = cbor_head(input)?;
    if !(0x40..0x60).contains(&first) || !length.is_multiple_of(width) {
        return Err(DAMAGED);
    }
    let (is_signed, unused) = (tag & 8 != 0, 64 - 8 * width);
    put_each(*b"[]", length / width, out, |out| {
        let bits = big_endian(take(input, width)?.iter().rev());
        match format {
            Some(format) => put(format.decode(bits), out),
            None if is_signed => put((bits << unused).cast_signed() >> unused, out),
            None => put(bits, out),
        }
    })
}

fn take<'a>(input: &mut &'a [u8], count: u64) -> Result<&'a [u8]> {
    let count = usize::try_from(count).map_err(|_| DAMAGED)?;
    input.split_off(..count).ok_or(DAMAGED)
}

fn big_endian<'a>(bytes: impl Iterator<Item = &'a u8>) -> u64 {
    bytes.fold(0, |number, byte| (number << 8) | u64::from(*byte))
}

fn put(scalar: impl Serialize, out: &mut Vec<u8>) -> Result<()> {
    serde_json::to_writer(out, &scalar).map_err(|_| DAMAGED)
}

fn put_string(text: &[u8], out: &mut Vec<u8>) -> Result<()> {
    put(str::from_utf8(text).map_err(|_| DAMAGED)?, out)
}

fn put_each(
    [open, close]: [u8; 2],
    count: u64,
    out: &mut Vec<u8>,
    mut item: impl FnMut(&mut Vec<u8>) -> Result<()>,
) -> Result<()> {
    out.push(open);
    for at in 0..count {
        out.extend((at > 0).then_some(b','));
        item(out)?;
    }
    out.push(close);
    Ok(())
}
