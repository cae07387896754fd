//! Stream entry ids: a millisecond timestamp and a sequence number. Their byte encoding preserves order.

use std::fmt;

use bytes::BufMut;

use crate::CommandError;
use redynamo_base::codec::{Decoded, Reader, put_varint};
use redynamo_base::num::parse_u64;
use redynamo_resp::Reply;

/// The length of an id in a row name.
pub(crate) const ID_BYTES: usize = 16;

/// A stream entry id, with the timestamp in the upper 64 bits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Id(u128);

const INVALID: &str = "ERR Invalid stream ID specified as stream command argument";

impl From<Id> for u128 {
    fn from(id: Id) -> u128 {
        id.0
    }
}

impl Id {
    /// `0-0`, which no entry has.
    pub const MIN: Id = Id(0);
    pub const MAX: Id = Id(u128::MAX);

    /// Creates an id from a timestamp and a sequence number.
    pub fn new(ms: u64, number: u64) -> Id {
        Id(u128::from(ms) << 64 | u128::from(number))
    }

    pub fn ms(self) -> u64 {
        (self.0 >> 64) as u64
    }

    /// Returns the sequence number.
    pub fn number(self) -> u64 {
        self.0 as u64
    }

    pub fn next(self) -> Option<Id> {
        self.0.checked_add(1).map(Id)
    }

    /// Returns a later id of the same millisecond that no concurrent writer generates. Its sequence number is further ahead than a
    /// writer that counts by one can get, and its lower half is the `suffix` of this writer.
    pub(crate) fn set_apart(self, suffix: u32) -> Id {
        let ahead = (self.number() >> 32 << 32).checked_add(2 << 32);
        ahead.map_or(self, |it| Id::new(self.ms(), it | u64::from(suffix)))
    }

    pub(crate) fn previous(self) -> Option<Id> {
        self.0.checked_sub(1).map(Id)
    }

    /// Returns the order-preserving encoding used in row names.
    pub fn name(self) -> [u8; ID_BYTES] {
        self.0.to_be_bytes()
    }

    /// Decodes the id at the end of a row name.
    pub(crate) fn of_name(name: &[u8]) -> Id {
        name.last_chunk()
            .map_or(Id::MIN, |raw| Id(u128::from_be_bytes(*raw)))
    }

    /// Parses `ms-seq`, or `ms` with `missing` as the sequence number.
    pub fn parse(text: &[u8], missing: u64) -> Result<Id, CommandError> {
        let at = text.iter().position(|&byte| byte == b'-');
        let (ms, number) = at.map_or((text, None), |at| (&text[..at], text.get(at + 1..)));
        let number = number.map_or(Some(missing), half);
        Ok(Id::new(half(ms).ok_or(INVALID)?, number.ok_or(INVALID)?))
    }

    /// Parses an id, or `-` for the least and `+` for the greatest.
    pub(crate) fn parse_any(text: &[u8], missing: u64) -> Result<Id, CommandError> {
        match text {
            b"-" => Ok(Id::MIN),
            b"+" => Ok(Id::MAX),
            text => Id::parse(text, missing),
        }
    }

    /// Parses the start of a range; a `(` prefix makes it exclusive.
    pub(crate) fn parse_from(text: &[u8]) -> Result<Id, CommandError> {
        match text.strip_prefix(b"(").filter(|id| !id.is_empty()) {
            Some(id) => Id::parse(id, 0)?
                .next()
                .ok_or("ERR invalid start ID for the interval".into()),
            None => Id::parse_any(text, 0),
        }
    }

    /// Parses the end of a range; a `(` prefix makes it exclusive.
    pub(crate) fn parse_until(text: &[u8]) -> Result<Id, CommandError> {
        match text.strip_prefix(b"(").filter(|id| !id.is_empty()) {
            Some(id) => Id::parse(id, u64::MAX)?
                .previous()
                .ok_or("ERR invalid end ID for the interval".into()),
            None => Id::parse_any(text, u64::MAX),
        }
    }

    pub fn reply(self) -> Reply {
        Reply::bulk(self.to_string())
    }

    /// Appends the id as two varints.
    pub fn put(self, out: &mut impl BufMut) {
        put_varint(out, self.ms());
        put_varint(out, self.number());
    }

    /// Decodes a stream id from two varints.
    pub fn read(reader: &mut Reader) -> Decoded<Id> {
        Ok(Id::new(reader.varint()?, reader.varint()?))
    }
}

/// Parses one of an id's two numbers. Like C, accepts leading whitespace and a plus sign.
fn half(text: &[u8]) -> Option<u64> {
    let digits = text.trim_ascii_start();
    parse_u64(digits.strip_prefix(b"+").unwrap_or(digits))
}

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        write!(f, "{}-{}", self.ms(), self.number())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn stream_id_encodings_round_trip_and_row_names_preserve_order(a: [u64; 2], b: [u64; 2]) {
            let [one, other] = [a, b].map(|[ms, number]| Id::new(ms, number));
            prop_assert_eq!(one.cmp(&other), a.cmp(&b));
            prop_assert_eq!(one.name().cmp(&other.name()), a.cmp(&b));
            prop_assert_eq!(Id::of_name(&one.name()), one);
            prop_assert_eq!(Id::parse(one.to_string().as_bytes(), 7), Ok(one));
            let mut out = Vec::new();
            one.put(&mut out);
            prop_assert_eq!(Id::read(&mut Reader::new(out.into())), Ok(one));
        }
    }

    #[test]
    fn stream_id_ranges_are_parsed_as_in_redis() {
        let id = Id::new;
        assert_eq!(
            (Id::parse_from(b"5"), Id::parse_until(b"5")),
            (Ok(id(5, 0)), Ok(id(5, u64::MAX)))
        );
        assert_eq!(
            (Id::parse_from(b"(5-2"), Id::parse_until(b"(5-2")),
            (Ok(id(5, 3)), Ok(id(5, 1)))
        );
        assert_eq!(
            (Id::parse_from(b"-"), Id::parse_until(b"+")),
            (Ok(Id::MIN), Ok(Id::MAX))
        );
        assert_eq!(
            Id::parse_until(b"(0-0"),
            Err("ERR invalid end ID for the interval".into())
        );
        let last = format!("({}", Id::MAX);
        assert_eq!(
            Id::parse_from(last.as_bytes()),
            Err("ERR invalid start ID for the interval".into())
        );
        for wrong in [
            &b"(-"[..],
            b"(+",
            b"(",
            b"",
            b"5-",
            b"-5",
            b"a-1",
            b"1-2-3",
            b"18446744073709551616",
        ] {
            assert_eq!(
                Id::parse_from(wrong),
                Err(INVALID.into()),
                "{}",
                String::from_utf8_lossy(wrong)
            );
        }
        assert!(Id::parse(b"-", 0).is_err() && Id::parse(b"+", 0).is_err());
    }
}
