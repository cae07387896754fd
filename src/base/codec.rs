//! The binary encoding for disk and network: variable-length integers, length-prefixed bytes, and a bounds-checked reader.
//!
//! Numbers of fixed width are big-endian, so that encoded keys sort as their numbers do.

use bytes::{Buf, BufMut, Bytes};

/// Why stored or received bytes could not be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The bytes end before the value does.
    #[error("truncated")]
    Truncated,
    /// A tag, version or value that this program does not know.
    #[error("unknown {0}")]
    Unknown(&'static str),
    /// A value is out of range for its field.
    #[error("invalid {0}")]
    Invalid(&'static str),
    /// Bytes are left after the last value.
    #[error("trailing bytes")]
    Trailing,
}

pub type Decoded<T> = Result<T, DecodeError>;

/// Appends `value` as LEB128: 7 bits a byte, least significant first, at most 10 bytes.
#[inline]
pub fn put_varint(out: &mut impl BufMut, mut value: u64) {
    if value < 0x80 {
        return out.put_u8(value as u8);
    }
    let mut bytes = [0; 10];
    let mut len = 0;
    while value >= 0x80 {
        bytes[len] = value as u8 | 0x80;
        value >>= 7;
        len += 1;
    }
    bytes[len] = value as u8;
    // Append all bytes at once, which checks the buffer's capacity only once.
    out.put_slice(&bytes[..=len]);
}

/// Splits a variable-length integer of at most nine bytes off a slice.
#[inline(always)]
pub fn split_varint(bytes: &[u8]) -> Option<(u64, &[u8])> {
    match bytes {
        [only @ ..0x80, rest @ ..] => Some(((*only).into(), rest)),
        _ => split_long_varint(bytes),
    }
}

#[inline]
fn split_long_varint(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let mut value = 0;
    for (at, byte) in bytes.iter().enumerate().take(9) {
        value |= u64::from(byte & 0x7f) << (7 * at);
        if *byte < 0x80 {
            return Some((value, &bytes[at + 1..]));
        }
    }
    None
}

/// Appends a signed number, zigzag-coded so that small magnitudes stay short.
pub fn put_signed(out: &mut impl BufMut, value: i64) {
    put_varint(out, ((value << 1) ^ (value >> 63)) as u64);
}

/// Appends the length of `bytes` as a varint, then the bytes.
pub fn put_bytes(out: &mut impl BufMut, bytes: &[u8]) {
    put_varint(out, bytes.len() as u64);
    out.put_slice(bytes);
}

/// Formats `bytes` as lowercase hexadecimal digits.
pub fn to_hex(bytes: &[u8]) -> String {
    let digits = bytes.iter().flat_map(|byte| [byte >> 4, byte & 15]);
    digits
        .filter_map(|digit| char::from_digit(digit.into(), 16))
        .collect()
}

/// Decodes values from the front of a buffer, checking each length first. Byte fields are zero-copy slices of the buffer.
#[derive(Debug, Clone)]
pub struct Reader(Bytes);

impl Reader {
    pub fn new(bytes: Bytes) -> Self {
        Reader(bytes)
    }

    pub fn remaining(&self) -> usize {
        self.0.len()
    }

    #[inline]
    pub fn u8(&mut self) -> Decoded<u8> {
        self.0.try_get_u8().map_err(|_| DecodeError::Truncated)
    }

    #[inline]
    pub fn u16(&mut self) -> Decoded<u16> {
        self.0.try_get_u16().map_err(|_| DecodeError::Truncated)
    }

    pub fn u32(&mut self) -> Decoded<u32> {
        self.0.try_get_u32().map_err(|_| DecodeError::Truncated)
    }

    #[inline]
    pub fn u64(&mut self) -> Decoded<u64> {
        self.0.try_get_u64().map_err(|_| DecodeError::Truncated)
    }

    #[inline]
    pub fn u128(&mut self) -> Decoded<u128> {
        self.0.try_get_u128().map_err(|_| DecodeError::Truncated)
    }

    pub fn i128(&mut self) -> Decoded<i128> {
        self.0.try_get_i128().map_err(|_| DecodeError::Truncated)
    }

    /// Reads a LEB128 number, and rejects more than 64 bits.
    pub fn varint(&mut self) -> Decoded<u64> {
        let mut value = 0u64;
        for shift in (0..64).step_by(7) {
            let byte = self.u8()?;
            let bits = u64::from(byte & 0x7f);
            if shift == 63 && bits > 1 {
                return Err(DecodeError::Invalid("varint"));
            }
            value |= bits << shift;
            if byte < 0x80 {
                return Ok(value);
            }
        }
        Err(DecodeError::Invalid("varint"))
    }

    /// Reads a zigzag-coded signed number.
    pub fn signed(&mut self) -> Decoded<i64> {
        let raw = self.varint()?;
        Ok((raw >> 1) as i64 ^ -((raw & 1) as i64))
    }

    /// Reads a count of items. Each item takes at least one byte, so a count above the remaining bytes is an error.
    pub fn count(&mut self) -> Decoded<usize> {
        let count = self.varint()?;
        if count > self.0.len() as u64 {
            Err(DecodeError::Truncated)
        } else {
            Ok(count as usize)
        }
    }

    /// Reads a count, and then that many items.
    #[inline]
    pub fn list<T, C: FromIterator<T>>(
        &mut self,
        mut item: impl FnMut(&mut Reader) -> Decoded<T>,
    ) -> Decoded<C> {
        (0..self.count()?).map(|_| item(self)).collect()
    }

    /// Reads length-prefixed bytes without copying them.
    #[inline]
    pub fn bytes(&mut self) -> Decoded<Bytes> {
        let len = self.count()?;
        Ok(self.0.split_to(len))
    }

    /// Reads length-prefixed UTF-8 text.
    pub fn text(&mut self) -> Decoded<String> {
        String::from_utf8(self.bytes()?.to_vec()).map_err(|_| DecodeError::Invalid("text"))
    }

    #[inline]
    pub fn take(&mut self, len: usize) -> Decoded<Bytes> {
        if self.0.len() < len {
            return Err(DecodeError::Truncated);
        }
        Ok(self.0.split_to(len))
    }

    /// Takes all remaining bytes.
    pub fn rest(&mut self) -> Bytes {
        self.0.split_off(0)
    }

    /// Fails if unread bytes remain.
    #[inline]
    pub fn finish(self) -> Decoded<()> {
        if self.0.is_empty() {
            Ok(())
        } else {
            Err(DecodeError::Trailing)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn binary_encoding_round_trips(a: u64, b: i64, c: Vec<u8>, d: i128) {
            let mut out = Vec::new();
            put_varint(&mut out, a);
            put_signed(&mut out, b);
            put_bytes(&mut out, &c);
            out.put_i128(d);
            let mut reader = Reader::new(out.into());
            prop_assert_eq!(reader.varint(), Ok(a));
            prop_assert_eq!(reader.signed(), Ok(b));
            prop_assert_eq!(reader.bytes(), Ok(Bytes::from(c)));
            prop_assert_eq!(reader.i128(), Ok(d));
            prop_assert_eq!(reader.finish(), Ok(()));
        }

        #[test]
        fn any_bytes_are_read_or_refused_without_a_panic(raw: Vec<u8>) {
            let mut reader = Reader::new(raw.into());
            while reader.remaining() > 0 {
                if reader.varint().and_then(|_| reader.bytes()).is_err() {
                    break;
                }
            }
        }
    }

    #[test]
    fn a_length_beyond_the_buffer_fails_as_truncated_without_allocating() {
        let mut out = Vec::new();
        put_varint(&mut out, u64::MAX);
        assert_eq!(Reader::new(out.into()).bytes(), Err(DecodeError::Truncated));
    }

    #[test]
    fn an_overlong_varint_is_refused() {
        assert_eq!(
            Reader::new(vec![0xff; 11].into()).varint(),
            Err(DecodeError::Invalid("varint"))
        );
    }
}
