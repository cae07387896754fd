//! The CRC-64 of Redis' dumps: Jones polynomial, reflected, initial value 0.

use crc::{CRC_64_REDIS, Crc, Table};

static CRC: Crc<u64, Table<16>> = Crc::<u64, Table<16>>::new(&CRC_64_REDIS);

/// The checksum of `text`.
pub fn crc64(text: &[u8]) -> u64 {
    extend(0, text)
}

/// The checksum of the bytes that gave `sum`, followed by `text`.
pub fn extend(sum: u64, text: &[u8]) -> u64 {
    // The crate reflects an initial value, and a sum is reflected already.
    let mut digest = CRC.digest_with_initial(sum.reverse_bits());
    digest.update(text);
    digest.finalize()
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_known_text_has_its_known_checksum() {
        assert_eq!(super::crc64(b"123456789"), 0xE9C6_D914_C4B8_D9CA);
    }
}
