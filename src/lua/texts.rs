//! Copies strings out of the interpreter, without an allocation for each.

use bytes::{Bytes, BytesMut};
use mlua::LuaString;

/// Short copies share buffers of this many bytes, as the arguments of a client share its read buffer.
const BUFFER_BYTES: usize = 2_048;
/// A longer string gets a buffer of its own, and is not remembered.
const MAX_SHORT_BYTES: usize = 256;
/// The binary logarithm of the number of strings that are remembered.
const RECENT_BITS: u32 = 7;

pub(super) struct Texts {
    buffer: BytesMut,
    recent: Vec<Option<RecentText>>,
}

/// Lua keeps one copy of each string, so its address identifies it for as long as it lives.
struct RecentText {
    address: usize,
    _alive: LuaString,
    copy: Bytes,
}

impl Texts {
    pub(super) fn new() -> Texts {
        Texts {
            buffer: BytesMut::new(),
            recent: Vec::from_iter((0..1 << RECENT_BITS).map(|_| None)),
        }
    }

    pub(super) fn copy(&mut self, text: &[u8]) -> Bytes {
        if text.len() > MAX_SHORT_BYTES {
            return Bytes::copy_from_slice(text);
        }
        if self.buffer.capacity() < text.len() {
            self.buffer = BytesMut::with_capacity(BUFFER_BYTES);
        }
        self.buffer.extend_from_slice(text);
        self.buffer.split().freeze()
    }

    /// Like [`Self::copy`], for a string that may well come again, such as a command's name or a key. mlua allocates whenever
    /// a string is read.
    pub(super) fn copy_once(&mut self, text: LuaString) -> Bytes {
        let address = text.to_pointer().addr();
        let hash = (address as u64).wrapping_mul(0x9E37_79B9_7F4A_7C15);
        let place = (hash >> (u64::BITS - RECENT_BITS)) as usize;
        if let Some(recent) = &self.recent[place]
            && recent.address == address
        {
            return recent.copy.clone();
        }
        let copy = self.copy(&text.as_bytes());
        if copy.len() <= MAX_SHORT_BYTES {
            self.recent[place] = Some(RecentText {
                address,
                _alive: text,
                copy: copy.clone(),
            });
        }
        copy
    }
}
