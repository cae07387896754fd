//! The hashes of rows, from which the digests of keys and the Merkle trees are summed.

use xxhash_rust::xxh3::xxh3_128_with_seed;

use redynamo_base::tally::Tallied;
use redynamo_causality::{Cell, CellRef, KeySummary};

/// Hashes a row's key and the dots of its versions; an absent row hashes to 0. The cluster's `seed` keeps clients from choosing
/// rows whose hashes cancel out. Payloads are omitted, because a dot's payload never changes and the storage engine checksums
/// stored bytes.
pub(crate) fn row_hash(seed: u64, row: &[u8], cell: &Cell) -> u128 {
    hash_row_in_parts(seed, [row, &[]], cell.into())
}

/// Returns the [`row_hash`] of the row that `name` has under the key with this head row.
#[inline]
pub(crate) fn element_hash(seed: u64, head: &[u8], name: &[u8], cell: CellRef) -> u128 {
    let key = head.split_last().map_or(head, |(_, key)| key);
    hash_row_in_parts(seed, [key, name], cell)
}

#[inline]
fn hash_row_in_parts(seed: u64, [key, name]: [&[u8]; 2], cell: CellRef) -> u128 {
    if cell.is_empty() {
        return 0;
    }
    let len = key.len() + name.len() + cell.version_count() * DOT_BYTES;
    let (mut short, mut long) = ([0; 96], Vec::new());
    let bytes = short.get_mut(..len).unwrap_or_else(|| {
        long.resize(len, 0);
        &mut long
    });
    let (row, dots) = bytes.split_at_mut(key.len() + name.len());
    row[..key.len()].copy_from_slice(key);
    row[key.len()..].copy_from_slice(name);
    let (places, _) = dots.as_chunks_mut::<DOT_BYTES>();
    for (place, dot) in places.iter_mut().zip(cell.dots()) {
        *place = (u128::from(dot.actor.0) << 64 | u128::from(dot.counter)).to_be_bytes();
    }
    Tallied::Hashes.add(1);
    xxh3_128_with_seed(bytes, seed)
}

/// The size of a hashed dot: actor and counter, big-endian.
const DOT_BYTES: usize = 16;

/// Returns the value to XOR into the Merkle tree when a head row changes. The key's elements are included through its key
/// summary.
pub(crate) fn merkle_hash_change(seed: u64, row: &[u8], before: &Cell, after: &Cell) -> u128 {
    let others = |head: &Cell| head.summary().map_or(0, KeySummary::digest);
    row_hash(seed, row, before) ^ row_hash(seed, row, after) ^ others(before) ^ others(after)
}

#[cfg(test)]
mod tests {
    use bytes::BufMut;

    use super::*;
    use crate::region::tests::row;

    /// The hash must never change, because nodes of different releases compare it.
    #[test]
    fn a_row_is_hashed_as_its_key_and_its_dots() {
        for (key, values) in [(20, 1), (80, 1), (81, 1), (20, 9)] {
            let mut bytes = vec![7; key];
            for counter in 1..=values {
                bytes.put_u64(1);
                bytes.put_u64(counter);
            }
            let expected = xxh3_128_with_seed(&bytes, 5);
            assert_eq!(row_hash(5, &bytes[..key], &row(values)), expected);
        }
    }
}
