//! Reads the basic elements of the RDB format: lengths, strings and times.

use std::io::{self, Read};

use bytes::Bytes;

use super::{RdbError, Result, lzf};
use redynamo_base::crc64;
use redynamo_base::limits::MAX_STRING_BYTES;

/// The maximum number of bytes to allocate for a declared length before the data is read.
const TRUSTED: u64 = 1 << 20;

/// A reader that tracks its position and a running checksum.
pub(super) struct Input<R> {
    inner: R,
    pub(super) position: u64,
    pub(super) checksum: u64,
    /// Longest string that is read into memory.
    longest: u64,
}

/// A string of which only the header has been read.
pub(super) struct Text {
    pub(super) left: u64,
    form: Form,
}

enum Form {
    Plain,
    Number(Bytes),
    Compressed(lzf::Decoder),
}

/// Formats an integer-encoded string as decimal digits.
pub(super) fn decimal(number: i64) -> Bytes {
    Bytes::copy_from_slice(itoa::Buffer::new().format(number).as_bytes())
}

impl<R: Read> Read for Input<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.position += count as u64;
        self.checksum = crc64::extend(self.checksum, &buffer[..count]);
        Ok(count)
    }
}

impl<R: Read> Input<R> {
    pub(super) fn new(inner: R, longest: u64) -> Input<R> {
        Input {
            inner,
            position: 0,
            checksum: 0,
            longest,
        }
    }

    pub(super) fn array<const N: usize>(&mut self) -> Result<[u8; N]> {
        let mut bytes = [0; N];
        self.read_exact(&mut bytes)?;
        Ok(bytes)
    }

    pub(super) fn byte(&mut self) -> Result<u8> {
        Ok(self.array::<1>()?[0])
    }

    pub(super) fn bytes(&mut self, count: u64) -> Result<Vec<u8>> {
        let mut bytes = vec![0; count.min(TRUSTED) as usize];
        self.read_exact(&mut bytes)?;
        if count > TRUSTED {
            self.take(count - TRUSTED).read_to_end(&mut bytes)?;
        }
        if bytes.len() as u64 == count {
            Ok(bytes)
        } else {
            Err(RdbError::Truncated)
        }
    }

    /// Reads a time in Unix milliseconds. Returns `None` for a negative time.
    pub(super) fn time(&mut self) -> Result<Option<u64>> {
        Ok(u64::try_from(i64::from_le_bytes(self.array()?)).ok())
    }

    pub(super) fn length(&mut self) -> Result<u64> {
        let first = self.byte()?;
        self.length_from(first)
    }

    pub(super) fn skip_lengths(&mut self, count: usize) -> Result<()> {
        (0..count).try_for_each(|_| self.length().map(drop))
    }

    fn length_from(&mut self, first: u8) -> Result<u64> {
        match first {
            0..0x40 => Ok(first.into()),
            0x40..0x80 => Ok(u64::from(first & 63) << 8 | u64::from(self.byte()?)),
            0x80 => Ok(u32::from_be_bytes(self.array()?).into()),
            0x81 => Ok(u64::from_be_bytes(self.array()?)),
            _ => Err(RdbError::Damaged("length")),
        }
    }

    pub(super) fn begin_string(&mut self) -> Result<Text> {
        let number = |value: i64| {
            let digits = decimal(value);
            (digits.len() as u64, Form::Number(digits))
        };
        let (left, form) = match self.byte()? {
            0xC0 => number(i8::from_le_bytes(self.array()?).into()),
            0xC1 => number(i16::from_le_bytes(self.array()?).into()),
            0xC2 => number(i32::from_le_bytes(self.array()?).into()),
            0xC3 => {
                let decoder = lzf::Decoder::new(self.length()?);
                (self.length()?, Form::Compressed(decoder))
            }
            first => (self.length_from(first)?, Form::Plain),
        };
        Ok(Text { left, form })
    }

    /// Reads about `most` further bytes of `text`, or the remainder if that is shorter.
    pub(super) fn part(&mut self, text: &mut Text, most: u64) -> Result<Bytes> {
        let wanted = text.left.min(most);
        if wanted > self.longest {
            return Err(RdbError::Damaged("length"));
        }
        let part = match &mut text.form {
            Form::Plain => self.bytes(wanted)?.into(),
            Form::Number(digits) => std::mem::take(digits),
            Form::Compressed(decoder) => decoder.part(self, wanted, text.left)?.into(),
        };
        text.left -= part.len() as u64;
        Ok(part)
    }

    pub(super) fn string(&mut self) -> Result<Bytes> {
        let mut text = self.begin_string()?;
        self.part(&mut text, u64::MAX)
    }

    pub(super) fn skip_string(&mut self) -> Result<()> {
        let mut text = self.begin_string()?;
        while text.left > 0 {
            self.part(&mut text, TRUSTED)?;
        }
        Ok(())
    }
}

/// Reads the RDB string at offset `at`, and returns it with its end offset.
pub fn read_string(payload: &[u8], at: usize) -> Option<(Bytes, usize)> {
    let mut input = Input::new(payload.get(at..)?, MAX_STRING_BYTES as u64);
    Some((input.string().ok()?, at + input.position as usize))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_string_encodings_are_read_and_truncated_strings_are_rejected() {
        for (dump, text) in [
            (&b"\x03abc"[..], "abc"),
            (b"\x40\x03abc", "abc"),
            (b"\x80\0\0\0\x03abc", "abc"),
            (b"\xc0\xff", "-1"),
            (b"\xc1\x00\x01", "256"),
            (b"\xc2\0\0\x01\0", "65536"),
            // LZF: the literal "a", then a back reference of length 11 at distance 1.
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
