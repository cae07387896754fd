//! SHA-1, by which Redis names scripts. Nothing here relies on it being hard to break.

use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};

use super::codec::to_hex;

/// The digest of `text` as 40 hexadecimal digits.
pub fn sha1_hex(text: &[u8]) -> String {
    to_hex(digest(&SHA1_FOR_LEGACY_USE_ONLY, text).as_ref())
}

#[cfg(test)]
mod tests {
    use super::sha1_hex;

    #[test]
    fn sha1_digests_match_known_test_vectors() {
        for (text, digest) in [
            ("", "da39a3ee5e6b4b0d3255bfef95601890afd80709"),
            ("abc", "a9993e364706816aba3e25717850c26c9cd0d89d"),
            ("return 1", "e0e1f9fabfc9d4800c877a703b823ac0578ff8db"),
            (
                "abcdbcdecdefdefgefghfghighijhijkijkljklmklmnlmnomnopnopq",
                "84983e441c3bd26ebaae4aa1f95129e5e54670f1",
            ),
        ] {
            assert_eq!(sha1_hex(text.as_bytes()), digest);
        }
        assert_eq!(
            sha1_hex(&[b'a'; 1_000_000]),
            "34aa973cd4c4daa4f61eeb2bdbad27316534016f"
        );
    }
}
