//! The compact encodings that hold many elements in one string: listpack, ziplist, intset and zipmap.

use bytes::{Buf, Bytes};

use super::input::decimal;
use super::{RdbError, Result};
use redynamo_base::num::parse_i64;

const END: u8 = 0xFF;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Encoding {
    Listpack,
    Ziplist,
    Intset,
    Zipmap,
}

impl Encoding {
    fn damaged(self) -> RdbError {
        RdbError::Damaged(match self {
            Encoding::Listpack => "listpack",
            Encoding::Ziplist => "ziplist",
            Encoding::Intset => "intset",
            Encoding::Zipmap => "zipmap",
        })
    }
}

/// An incremental decoder for a listpack, ziplist, intset or zipmap.
pub(super) struct Packed {
    encoding: Encoding,
    /// The undecoded bytes, without header and terminator.
    rest: Bytes,
    /// The element count in the header, or `None` if the count is too large for that field.
    announced: Option<usize>,
    taken: usize,
    /// The width of an intset's integers, in bytes.
    width: usize,
}

impl Packed {
    pub(super) fn open(encoding: Encoding, bytes: Bytes) -> Result<Packed> {
        let mut packed = Packed {
            encoding,
            rest: bytes,
            announced: None,
            taken: 0,
            width: 0,
        };
        packed.header().ok_or(encoding.damaged())?;
        Ok(packed)
    }

    /// Returns whether another element follows.
    pub(super) fn has_more(&self) -> Result<bool> {
        if self.rest.is_empty() && self.announced.is_some_and(|count| count != self.taken) {
            return Err(self.encoding.damaged());
        }
        Ok(!self.rest.is_empty())
    }

    pub(super) fn element(&mut self) -> Result<Bytes> {
        let element = match self.encoding {
            Encoding::Listpack => self.listpack_element(),
            Encoding::Ziplist => self.ziplist_element(),
            Encoding::Intset => self.signed(self.width),
            Encoding::Zipmap => self.zipmap_element(),
        };
        self.taken += 1;
        element.ok_or(self.encoding.damaged())
    }

    pub(super) fn integer(&mut self) -> Result<i64> {
        parse_i64(&self.element()?).ok_or(self.encoding.damaged())
    }

    pub(super) fn natural(&mut self) -> Result<u64> {
        u64::try_from(self.integer()?).map_err(|_| self.encoding.damaged())
    }

    fn header(&mut self) -> Option<()> {
        let size = self.rest.len();
        match self.encoding {
            Encoding::Intset => {
                self.width = self.unsigned(4).filter(|width| [2, 4, 8].contains(width))?;
                self.announced = Some(self.unsigned(4)?);
                return Some(());
            }
            Encoding::Zipmap => {
                self.announced = Some(self.unsigned(1)?)
                    .filter(|pairs| *pairs < 254)
                    .map(|pairs| pairs * 2);
            }
            Encoding::Listpack | Encoding::Ziplist => {
                self.unsigned(4).filter(|stated| *stated == size)?;
                if self.encoding == Encoding::Ziplist {
                    self.unsigned(4).filter(|tail| *tail < size)?;
                }
                self.announced = Some(self.unsigned(2)?).filter(|count| *count < 0xFFFF);
            }
        }
        self.rest.last().filter(|last| **last == END)?;
        self.rest.truncate(self.rest.len() - 1);
        Some(())
    }

    fn listpack_element(&mut self) -> Option<Bytes> {
        let before = self.rest.len();
        let element = match self.unsigned(1)? {
            small @ 0..0x80 => Some(decimal(small as i64)),
            first @ 0x80..0xC0 => self.take(first & 0x3F),
            first @ 0xC0..0xE0 => {
                let bits = ((first & 0x1F) << 8 | self.unsigned(1)?) as i64;
                // Sign-extend the 13-bit two's complement number.
                let sign = bits & (1 << 12);
                Some(decimal(bits - 2 * sign))
            }
            first @ 0xE0..0xF0 => self
                .unsigned(1)
                .and_then(|low| self.take((first & 0x0F) << 8 | low)),
            0xF0 => self.unsigned(4).and_then(|length| self.take(length)),
            0xF1 => self.signed(2),
            0xF2 => self.signed(3),
            0xF3 => self.signed(4),
            0xF4 => self.signed(8),
            _ => None,
        }?;
        // A listpack element ends with its own size, stored in seven bits per byte. Read until that size is reached, because some
        // servers write an extra leading zero byte for sizes such as 16,383.
        let size = before - self.rest.len();
        let mut stated = 0;
        while stated < size {
            stated = stated << 7 | self.unsigned(1)? & 0x7F;
        }
        (stated == size).then_some(element)
    }

    fn ziplist_element(&mut self) -> Option<Bytes> {
        let _size_of_previous = self.short_or_long()?;
        match self.unsigned(1)? {
            length @ 0..0x40 => self.take(length),
            first @ 0x40..0x80 => self
                .unsigned(1)
                .and_then(|low| self.take((first & 0x3F) << 8 | low)),
            0x80 => self
                .rest
                .try_get_u32()
                .ok()
                .and_then(|length| self.take(length as usize)),
            0xC0 => self.signed(2),
            0xD0 => self.signed(4),
            0xE0 => self.signed(8),
            0xF0 => self.signed(3),
            0xFE => self.signed(1),
            small @ 0xF1..=0xFD => Some(decimal(small as i64 - 0xF1)),
            _ => None,
        }
    }

    fn zipmap_element(&mut self) -> Option<Bytes> {
        let length = self.short_or_long()?;
        let is_value = self.taken % 2 == 1;
        let padding = if is_value { self.unsigned(1)? } else { 0 };
        let element = self.take(length)?;
        self.take(padding)?;
        Some(element)
    }

    /// Reads a length that is encoded in one or five bytes.
    fn short_or_long(&mut self) -> Option<usize> {
        match self.unsigned(1)? {
            255 => None,
            254 => self.unsigned(4),
            length => Some(length),
        }
    }

    fn take(&mut self, count: usize) -> Option<Bytes> {
        (count <= self.rest.len()).then(|| self.rest.split_to(count))
    }

    fn unsigned(&mut self, width: usize) -> Option<usize> {
        usize::try_from(self.rest.try_get_uint_le(width).ok()?).ok()
    }

    fn signed(&mut self, width: usize) -> Option<Bytes> {
        let unused = 64 - 8 * width;
        Some(decimal(
            (self.rest.try_get_uint_le(width).ok()? << unused) as i64 >> unused,
        ))
    }
}
