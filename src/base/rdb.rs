//! Strings as Redis' dumps have them: a length before the bytes, or a number, or compressed by LZF.

use bytes::Bytes;

/// Longest string that is unpacked.
const MOST: usize = 512 * 1024 * 1024;

/// The string that begins at `at`, and where it ends.
pub fn read_string(dump: &[u8], at: usize) -> Option<(Bytes, usize)> {
    let first = *dump.get(at)?;
    if first >> 6 < 3 {
        let (length, at) = read_length(dump, at)?;
        let end = at.checked_add(length)?;
        return Some((Bytes::copy_from_slice(dump.get(at..end)?), end));
    }
    let number = |value: i64, end| Some((Bytes::from(value.to_string()), end));
    let rest = dump.get(at + 1..)?;
    match first & 63 {
        0 => number((*rest.first()? as i8).into(), at + 2),
        1 => number(i16::from_le_bytes(*rest.first_chunk()?).into(), at + 3),
        2 => number(i32::from_le_bytes(*rest.first_chunk()?).into(), at + 5),
        3 => {
            let (packed, at) = read_length(dump, at + 1)?;
            let (length, at) = read_length(dump, at)?;
            let end = at.checked_add(packed)?;
            Some((unpack(dump.get(at..end)?, length)?, end))
        }
        _ => None,
    }
}

/// A length, and where it ends.
fn read_length(dump: &[u8], at: usize) -> Option<(usize, usize)> {
    let first = *dump.get(at)?;
    let rest = dump.get(at + 1..)?;
    match first {
        0..0x40 => Some((first.into(), at + 1)),
        0x40..0x80 => Some((
            usize::from(first & 63) << 8 | usize::from(*rest.first()?),
            at + 2,
        )),
        0x80 => Some((u32::from_be_bytes(*rest.first_chunk()?) as usize, at + 5)),
        0x81 => Some((
            usize::try_from(u64::from_be_bytes(*rest.first_chunk()?)).ok()?,
            at + 9,
        )),
        _ => None,
    }
}

/// What LZF has packed: runs of bytes, and places further ahead from which to copy.
fn unpack(packed: &[u8], length: usize) -> Option<Bytes> {
    if length > MOST {
        return None;
    }
    let mut out = Vec::new();
    let mut bytes = packed.iter().copied();
    while let Some(control) = bytes.next() {
        let control = usize::from(control);
        if control < 32 {
            for _ in 0..=control {
                out.push(bytes.next()?);
            }
            continue;
        }
        let more = if control >> 5 == 7 {
            usize::from(bytes.next()?)
        } else {
            0
        };
        let back = (control & 31) << 8 | usize::from(bytes.next()?);
        let from = out.len().checked_sub(back + 1)?;
        for step in 0..(control >> 5) + more + 2 {
            out.push(*out.get(from + step)?);
        }
        if out.len() > length {
            return None;
        }
    }
    (out.len() == length).then(|| out.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_form_of_a_string_is_read_and_a_cut_one_is_refused() {
        for (dump, text) in [
            (&b"\x03abc"[..], "abc"),
            (b"\x40\x03abc", "abc"),
            (b"\x80\0\0\0\x03abc", "abc"),
            (b"\xc0\xff", "-1"),
            (b"\xc1\x00\x01", "256"),
            (b"\xc2\0\0\x01\0", "65536"),
            // "a", then eleven bytes copied from one back.
            (b"\xc3\x05\x0c\x00a\xe0\x02\x00", "aaaaaaaaaaaa"),
        ] {
            assert_eq!(
                read_string(dump, 0),
                Some((text.into(), dump.len())),
                "{text}"
            );
            assert_eq!(read_string(&dump[..dump.len() - 1], 0), None, "{text}");
        }
    }
}
