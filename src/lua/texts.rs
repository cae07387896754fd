//! Copies strings out of the interpreter, without an allocation for each.

use bytes::{Bytes, BytesMut};
use hashbrown::HashTable;
use mlua::LuaString;

/// Short copies share buffers of this many bytes, as the arguments of a client share its read buffer.
const BUFFER_BYTES: usize = 2_048;
/// A longer string gets a buffer of its own, and is not remembered.
const MAX_SHORT_BYTES: usize = 256;
/// When this many strings are remembered, all are forgotten. Fixed slots would let two strings of a loop evict each other.
const MAX_RECENT: usize = 112;

pub(super) struct Texts {
    buffer: BytesMut,
    recent: HashTable<RecentText>,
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
            recent: HashTable::with_capacity(MAX_RECENT),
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
        if let Some(recent) = self.recent.find(hash(address), |it| it.address == address) {
            return recent.copy.clone();
        }
        let copy = self.copy(&text.as_bytes());
        if copy.len() <= MAX_SHORT_BYTES {
            if self.recent.len() == MAX_RECENT {
                self.recent.clear();
            }
            let recent = RecentText {
                address,
                _alive: text,
                copy: copy.clone(),
            };
            self.recent
                .insert_unique(hash(address), recent, |it| hash(it.address));
        }
        copy
    }
}

/// The table picks a bucket by the low bits, which are zero in an aligned address.
fn hash(address: usize) -> u64 {
    let mixed = (address as u64).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    mixed ^ mixed >> 32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strings_that_alternate_are_copied_once_whatever_their_addresses() {
        let (lua, mut texts) = (mlua::Lua::new(), Texts::new());
        let mut copy = |n: usize| texts.copy_once(lua.create_string(n.to_string()).unwrap());
        let first = Vec::from_iter((0..100).map(&mut copy));
        for (n, first) in first.iter().enumerate() {
            assert_eq!(copy(n).as_ptr(), first.as_ptr(), "{n}");
        }
        (100..1_000).for_each(|n| assert_eq!(copy(n), n.to_string()));
        assert!(texts.recent.len() <= MAX_RECENT);
    }
}
