//! How members and fields are called in rows: eight bytes of their hash, then themselves. So a scan's cursor is a hash and
//! needs no state, a random element is found by one search, and all sets are in one order.

use bytes::{BufMut, Bytes, BytesMut};
use xxhash_rust::xxh3::xxh3_64;

/// Bytes of the hash before a name.
pub const HASH_BYTES: usize = 8;

/// How a member or field is called in rows. Below 2^63, where clients that read cursors as signed numbers are safe.
pub fn name_of(member: &[u8]) -> Bytes {
    let mut name = BytesMut::with_capacity(HASH_BYTES + member.len());
    name.put_u64((xxh3_64(member) >> 1).max(1));
    name.put_slice(member);
    name.freeze()
}

/// The member or field of a name.
pub fn member_of(name: &Bytes) -> Bytes {
    if name.len() < HASH_BYTES {
        Bytes::new()
    } else {
        name.slice(HASH_BYTES..)
    }
}
