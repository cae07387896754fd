//! The encoding of members and fields in row keys: each is prefixed with eight bytes of its hash, so rows sort by hash. A scan
//! therefore resumes at a hash, one seek finds a random element, and all sets store their members in the same order.

use std::cmp::Ordering;

use bytes::{BufMut, Bytes};
use smallvec::SmallVec;
use xxhash_rust::xxh3::xxh3_64;

use redynamo_base::scan_order::ScanOrder;
use redynamo_base::scratch::carve;

/// The length of the hash prefix of an element name.
pub const HASH_BYTES: usize = 8;

pub const ORDER: ScanOrder = ScanOrder::of_bits(63);

/// Returns the hash of a member or field, which has 63 bits.
#[inline]
pub fn hash_of_member(member: &[u8]) -> u64 {
    (xxh3_64(member) >> 1).max(1)
}

/// Prefixes a member or field with its hash, in a [short-lived](redynamo_base::scratch) buffer.
pub fn with_hash_prefix(member: &[u8]) -> Bytes {
    carve(HASH_BYTES + member.len(), |name| {
        name.put_u64(hash_of_member(member));
        name.put_slice(member);
    })
}

/// Like [`with_hash_prefix`], on the stack unless the member is long.
#[inline]
pub fn hashed_name(member: &[u8]) -> SmallVec<u8, 48> {
    let mut name = SmallVec::from(hash_of_member(member).to_be_bytes());
    name.extend_from_slice_copy(member);
    name
}

/// Compares names bytewise. Their first bytes mostly decide, which needs no call.
#[inline]
pub fn compare_names(a: &[u8], b: &[u8]) -> Ordering {
    match (a.first_chunk(), b.first_chunk()) {
        (Some(x), Some(y)) if x != y => u64::from_be_bytes(*x).cmp(&u64::from_be_bytes(*y)),
        _ => a.cmp(b),
    }
}

/// Returns the hash prefix of an element name.
pub fn hash_prefix(name: &[u8]) -> u64 {
    name.first_chunk().map_or(0, |raw| u64::from_be_bytes(*raw))
}

/// Strips the hash prefix from an element name.
pub fn strip_hash_prefix(name: &Bytes) -> Bytes {
    name.slice(HASH_BYTES.min(name.len())..)
}
