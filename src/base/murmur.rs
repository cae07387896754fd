//! MurmurHash, the hash function that Redis uses for HyperLogLogs and Bloom filters.

/// Computes the MurmurHash64A of `data`.
pub fn murmur64(data: &[u8], seed: u64) -> u64 {
    const M: u64 = 0xc6a4_a793_5bd1_e995;
    const R: u32 = 47;
    let mut hash = seed ^ (data.len() as u64).wrapping_mul(M);
    let (chunks, rest) = data.as_chunks();
    for chunk in chunks {
        let word = u64::from_le_bytes(*chunk).wrapping_mul(M);
        hash = (hash ^ (word ^ word >> R).wrapping_mul(M)).wrapping_mul(M);
    }
    if !rest.is_empty() {
        let word = rest.iter().rfold(0, |word, b| word << 8 | u64::from(*b));
        hash = (hash ^ word).wrapping_mul(M);
    }
    hash = (hash ^ hash >> R).wrapping_mul(M);
    hash ^ hash >> R
}
