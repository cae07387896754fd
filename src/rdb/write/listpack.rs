//! Writing listpacks, in which streams keep their entries.

use bytes::BufMut;

use super::RdbVersion;

/// A listpack's overhead: total length, item count and terminator.
const FRAME_BYTES: usize = 4 + 2 + 1;

/// Listpack item sizes whose trailing length field has an extra zero byte before Redis 8.8 and Valkey 9.1. Readers derive the
/// field's width from the size, so no encoding suits both older and newer servers.
const PADDED_LENGTHS: [usize; 3] = [(1 << 14) - 1, (1 << 21) - 1, (1 << 28) - 1];

#[derive(Debug, Default)]
pub(super) struct Listpack {
    items: Vec<u8>,
    count: usize,
    pads: bool,
    /// Whether an item's length field has the extra zero byte that only servers before Redis 8.8 and Valkey 9.1 expect.
    pub(crate) is_legacy: bool,
}

impl Listpack {
    pub fn new(version: RdbVersion) -> Listpack {
        Listpack {
            pads: !matches!(version, RdbVersion::Redis88 | RdbVersion::Valkey91),
            ..Listpack::default()
        }
    }

    pub fn bytes(&self) -> usize {
        self.items.len()
    }

    pub(crate) fn integer(&mut self, value: i64) {
        let start = self.items.len();
        match value {
            0..0x80 => self.items.push(value as u8),
            -0x1000..0x1000 => self.items.put_u16(0xc000 | (value as u16 & 0x1fff)),
            _ => {
                let (mark, width) = match value {
                    -0x8000..0x8000 => (0xf1, 2),
                    -0x80_0000..0x80_0000 => (0xf2, 3),
                    -0x8000_0000..0x8000_0000 => (0xf3, 4),
                    _ => (0xf4, 8),
                };
                self.items.push(mark);
                self.items.put_int_le(value, width);
            }
        }
        self.end_item(start);
    }

    pub(crate) fn string(&mut self, text: &[u8]) {
        let start = self.items.len();
        match text.len() {
            length @ 0..0x40 => self.items.push(0x80 | length as u8),
            length @ 0x40..0x1000 => self.items.put_u16(0xe000 | length as u16),
            length => {
                self.items.push(0xf0);
                self.items.put_u32_le(length as u32);
            }
        }
        self.items.put_slice(text);
        self.end_item(start);
    }

    /// Appends the item's length for readers that walk backwards.
    fn end_item(&mut self, start: usize) {
        let length = self.items.len() - start;
        let is_padded = self.pads && PADDED_LENGTHS.contains(&length);
        self.is_legacy |= is_padded;
        let width = length.ilog(128) + 1 + u32::from(is_padded);
        for digit in (0..width).rev() {
            let more = if digit + 1 == width { 0 } else { 0x80 };
            self.items.push((length >> (7 * digit)) as u8 & 0x7f | more);
        }
        self.count += 1;
    }

    /// Appends one listpack, as an RDB string, with the items of `self` and then those of `rest`.
    pub fn put_with(&self, rest: &Listpack, out: &mut Vec<u8>) {
        let length = FRAME_BYTES + self.bytes() + rest.bytes();
        super::put_length(out, length as u64);
        out.put_u32_le(length as u32);
        // A count of `u16::MAX` means "unknown".
        out.put_u16_le(u16::try_from(self.count + rest.count).unwrap_or(u16::MAX));
        out.put_slice(&self.items);
        out.put_slice(&rest.items);
        out.push(0xff);
    }
}
