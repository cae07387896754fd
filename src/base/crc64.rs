//! The CRC-64 of Redis' dumps: Jones polynomial, reflected, initial value 0.

use crc::{CRC_64_REDIS, Crc, Table};

static CRC: Crc<u64, Table<16>> = Crc::<u64, Table<16>>::new(&CRC_64_REDIS);

pub fn crc64(text: &[u8]) -> u64 {
    extend(0, text)
}

/// Continues the checksum `sum` over `text`.
pub fn extend(sum: u64, text: &[u8]) -> u64 {
    // The `crc` crate reverses the bits of an initial value, so they are reversed here first.
    let mut digest = CRC.digest_with_initial(sum.reverse_bits());
    digest.update(text);
    digest.finalize()
}

#[cfg(test)]
mod tests {
    #[test]
    fn crc64_matches_the_standard_check_value() {
        assert_eq!(super::crc64(b"123456789"), 0xE9C6_D914_C4B8_D9CA);
    }
}
