//! Redis Cluster hash slots, and tokens, which are the positions of keys on the ring.
//!
//! Tokens order all keys of a cluster. The slot comes first, so that a partition is a contiguous token range. 48 hash bits
//! follow, so that a range can be scanned and compared in small pieces. `SCAN` visits keys in token order.

use memchr::memchr;
use redis_protocol::redis_keyslot;
use xxhash_rust::xxh3::xxh3_64;

use redynamo_base::scan_order::ScanOrder;
use redynamo_base::tally::Tallied;

/// How many slots there are, as in Redis Cluster.
pub const SLOTS: u16 = 1 << SLOT_BITS;

/// log₂ of [`SLOTS`].
pub(super) const SLOT_BITS: u32 = 14;

const HASH_BITS: u32 = 48;

/// CRC16/XMODEM of a key, or of its `{hashtag}`, modulo 16384.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Slot(u16);

impl Slot {
    pub fn of(key: &[u8]) -> Slot {
        Slot(redis_keyslot(key))
    }

    /// Returns the same as [`Slot::of`] in 28 ns instead of 82 (`benches/resp.rs`). Every command locates its key on the ring
    /// several times.
    #[inline]
    pub fn for_routing(key: &[u8]) -> Slot {
        Slot(crc16(hashtag(key)) % SLOTS)
    }

    /// Returns `None` if `number` is 16384 or greater.
    pub fn new(number: u16) -> Option<Slot> {
        (number < SLOTS).then_some(Slot(number))
    }

    pub fn number(self) -> u16 {
        self.0
    }
}

/// A key's place on the ring: 14 bits of slot, then the upper 48 bits of xxh3 of the whole key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Token(u64);

impl Token {
    pub const MAX: Token = Token((1 << (SLOT_BITS + HASH_BITS)) - 1);

    pub const ORDER: ScanOrder = ScanOrder::of_bits(SLOT_BITS + HASH_BITS);

    /// Returns the token of `key`: its slot, then a hash of the whole key. A hash tag determines only the slot.
    pub fn of(key: &[u8]) -> Token {
        Tallied::Hashes.add(1);
        let hash = xxh3_64(key) >> (u64::BITS - HASH_BITS);
        Token(Token::first_of(Slot::for_routing(key)).0 | hash)
    }

    /// Returns the lowest token of `slot`.
    #[inline]
    pub fn first_of(slot: Slot) -> Token {
        Token(u64::from(slot.0) << HASH_BITS)
    }

    /// Returns the highest token of `slot`.
    #[inline]
    pub fn last_of(slot: Slot) -> Token {
        Token(Token::first_of(slot).0 | ((1 << HASH_BITS) - 1))
    }

    /// Returns the token with this raw value; none above [`Token::MAX`].
    pub fn from_raw(raw: u64) -> Option<Token> {
        (raw <= Token::MAX.0).then_some(Token(raw))
    }

    /// Returns the raw value, below 2⁶².
    pub fn raw(self) -> u64 {
        self.0
    }

    pub fn slot(self) -> Slot {
        Slot((self.0 >> HASH_BITS) as u16)
    }

    /// Returns the token after this one; none after the last.
    pub fn next(self) -> Option<Token> {
        Token::from_raw(self.0 + 1)
    }
}

/// Returns the part of `key` that determines its slot (Redis Cluster specification, "Hash tags"): the bytes between the first `{`
/// and the next `}`, or the whole key if that tag is missing or empty.
#[inline]
pub fn hashtag(key: &[u8]) -> &[u8] {
    // Most keys are short and have no hash tag. Scanning two overlapping 16-byte blocks for `{` is faster than memchr.
    let has_brace = |block: &[u8; 16]| block.iter().fold(false, |has, byte| has | (*byte == b'{'));
    if let (..=32, Some(first), Some(last)) = (key.len(), key.first_chunk(), key.last_chunk())
        && !has_brace(first)
        && !has_brace(last)
    {
        return key;
    }
    let tag = memchr(b'{', key).and_then(|open| {
        let rest = key.get(open + 1..)?;
        rest.get(..memchr(b'}', rest)?)
    });
    tag.filter(|tag| !tag.is_empty()).unwrap_or(key)
}

/// CRC-16/XMODEM: polynomial 0x1021, initial value 0, nothing reflected.
fn crc16(bytes: &[u8]) -> u16 {
    // Process four bytes per iteration, so that the CPU can overlap their table lookups. Speed matters because a command computes
    // its key's slot several times.
    let (quads, rest) = bytes.as_chunks::<4>();
    let crc = quads.iter().fold(0, |crc: u16, [a, b, c, d]| {
        let ([high, low], [one, two, three]) = (crc.to_be_bytes(), &CRC16_AHEAD);
        three[usize::from(high ^ a)]
            ^ two[usize::from(low ^ b)]
            ^ one[usize::from(*c)]
            ^ CRC16[usize::from(*d)]
    });
    rest.iter().fold(crc, |crc, &byte| {
        (crc << 8) ^ CRC16[usize::from((crc >> 8) as u8 ^ byte)]
    })
}

/// Lookup tables for four bytes at a time: the CRC-16 of each byte followed by one, two or three zero bytes.
static CRC16_AHEAD: [[u16; 256]; 3] = {
    let mut tables = [[0; 256]; 3];
    let mut at = 0;
    while at < 3 * 256 {
        let (zeros, byte) = (at / 256, at % 256);
        let crc = if zeros == 0 {
            CRC16[byte]
        } else {
            tables[zeros - 1][byte]
        };
        tables[zeros][byte] = (crc << 8) ^ CRC16[(crc >> 8) as usize];
        at += 1;
    }
    tables
};

const CRC16: [u16; 256] = crc::Crc::<u16>::new(&crc::CRC_16_XMODEM).table()[0];

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn slot(key: &str) -> u16 {
        Slot::for_routing(key.as_bytes()).number()
    }

    #[test]
    fn hash_slots_of_sample_keys_match_the_values_documented_by_redis() {
        assert_eq!(crc16(b"123456789"), 0x31c3);
        assert_eq!(slot("123456789"), 12739);
        assert_eq!(slot("foo"), 12182);
        assert_eq!(slot("bar"), 5061);
        assert_eq!(slot("hello"), 866);
        assert_eq!(slot(""), 0);
    }

    #[test]
    fn hashtags_follow_the_examples_of_the_cluster_specification() {
        assert_eq!(slot("{user1000}.following"), slot("{user1000}.followers"));
        assert_eq!(slot("{user1000}.following"), slot("user1000"));
        for (key, tag) in [
            ("foo{}{bar}", "foo{}{bar}"),
            ("foo{{bar}}zap", "{bar"),
            ("foo{bar}{zap}", "bar"),
            ("foo{bar", "foo{bar"),
            ("foo}bar{", "foo}bar{"),
            ("}{a}", "a"),
        ] {
            assert_eq!(hashtag(key.as_bytes()), tag.as_bytes(), "{key}");
        }
    }

    #[test]
    fn ring_token_combines_slot_and_key_hash_and_fits_in_an_i64() {
        let token = Token::of(b"foo");
        assert_eq!(token.slot().number(), 12182);
        assert_eq!(token.raw() & ((1 << 48) - 1), xxh3_64(b"foo") >> 16);
        assert!(Token::MAX.raw() < i64::MAX as u64);
        assert_eq!(Token::last_of(Slot(SLOTS - 1)), Token::MAX);
        assert_eq!(Token::from_raw(Token::MAX.raw() + 1), None);
        assert_eq!(Token::MAX.next(), None);
        assert_eq!(
            Token::last_of(Slot(6)).next(),
            Some(Token::first_of(Slot(7)))
        );
        assert_eq!(Slot::new(SLOTS), None);
    }

    proptest! {
        #[test]
        fn slots_agree_with_another_implementation(key in "[a-c{}]{0,12}", raw: Vec<u8>) {
            prop_assert_eq!(slot(&key), redis_keyslot(key.as_bytes()));
            prop_assert_eq!(Slot::for_routing(&raw).number(), redis_keyslot(&raw));
        }

        #[test]
        fn ring_token_of_a_key_is_within_the_token_range_of_its_hash_slot(key: Vec<u8>) {
            let (token, slot) = (Token::of(&key), Slot::of(&key));
            prop_assert_eq!(token.slot(), slot);
            prop_assert!(Token::first_of(slot) <= token && token <= Token::last_of(slot));
            prop_assert_eq!(Token::from_raw(token.raw()), Some(token));
        }
    }
}
