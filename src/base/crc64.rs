//! The CRC-64 of Redis' dumps: Jones polynomial, reflected, initial value 0.

const TABLE: [u64; 256] = table();

const fn table() -> [u64; 256] {
    let mut table = [0; 256];
    let mut at = 0;
    while at < 256 {
        let mut value = at as u64;
        let mut bit = 0;
        while bit < 8 {
            value = if value & 1 == 1 {
                value >> 1 ^ 0x95AC_9329_AC4B_C9B5
            } else {
                value >> 1
            };
            bit += 1;
        }
        table[at] = value;
        at += 1;
    }
    table
}

/// The checksum of `text`.
pub fn crc64(text: &[u8]) -> u64 {
    extend(0, text)
}

/// The checksum of the bytes that gave `sum`, followed by `text`.
pub fn extend(sum: u64, text: &[u8]) -> u64 {
    text.iter().fold(sum, |sum, byte| {
        sum >> 8 ^ TABLE[usize::from(sum as u8 ^ byte)]
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_known_text_has_its_known_checksum() {
        assert_eq!(super::crc64(b"123456789"), 0xE9C6_D914_C4B8_D9CA);
    }
}
