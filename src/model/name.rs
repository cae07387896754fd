//! In a row key, a member or field is prefixed with eight bytes of its hash. So a scan cursor is a stateless hash, one seek finds
//! a random element, and all sets share one order.

use bytes::{BufMut, Bytes, BytesMut};
use xxhash_rust::xxh3::xxh3_64;

/// The length of the hash prefix of an element name.
pub(crate) const HASH_BYTES: usize = 8;

/// Prefixes a member or field with its hash. The hash is below 2^63, for clients that parse cursors as signed integers.
pub fn name_of(member: &[u8]) -> Bytes {
    let mut name = BytesMut::with_capacity(HASH_BYTES + member.len());
    name.put_u64((xxh3_64(member) >> 1).max(1));
    name.put_slice(member);
    name.freeze()
}

/// Strips the hash prefix from an element name.
pub(crate) fn member_of(name: &Bytes) -> Bytes {
    if name.len() < HASH_BYTES {
        Bytes::new()
    } else {
        name.slice(HASH_BYTES..)
    }
}
