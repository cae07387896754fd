//! Writing RDB: values, `DUMP` payloads, and the records of a file.
//!
//! Values use the plain encodings, which every Redis and Valkey loads and converts to its compact ones. Each value
//! carries the oldest version that can hold it, so that a payload or file loads into as many servers as possible.

mod listpack;
mod module_values;
mod stream;

use bytes::{BufMut, Bytes};

pub use self::module_values::put_module_record;
pub use self::stream::{
    ConsumerState, Delivery, GroupState, STREAM_WITHOUT_COUNTERS, StreamState, StreamWriter,
};
use super::reader::{AUX, EXPIRY_MS, FUNCTION, SELECT};
use redynamo_base::crc64::crc64;
use redynamo_base::kind::Kind;

const STRING: u8 = 0;
const LIST: u8 = 1;
const SET: u8 = 2;
const HASH: u8 = 4;
const SORTED_SET: u8 = 5;
const VALKEY_EXPIRING_HASH: u8 = 22;
const EXPIRING_HASH: u8 = 24;

/// The last record of a file. The checksum follows it.
pub const END: u8 = 255;

/// Redis refuses a hash with a field that expires later than this.
pub const LATEST_FIELD_EXPIRY: u64 = (1 << 46) - 1;

/// The RDB versions that can be written. The discriminant is sent between nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
#[repr(u8)]
pub enum RdbVersion {
    /// Redis 5 to 6.2.
    #[default]
    Redis5 = 9,
    /// The format of Redis 7.0, which adds function libraries and stream counters such as `entries-added`.
    Redis7 = 10,
    /// The format of Redis 7.2 and of Valkey 7 and 8, which adds the last active time of stream consumers.
    Redis72 = 11,
    /// The format of Redis 7.4, which adds expiry times for hash fields.
    Redis74 = 12,
    /// The format of Redis 8.8. It encodes the trailing length field differently for listpack items of exactly 2^14 - 1, 2^21 - 1
    /// or 2^28 - 1 bytes.
    Redis88 = 14,
    /// Valkey 9.0, which encodes expiring hash fields differently from Redis.
    Valkey9 = 80,
    /// The format of Valkey 9.1. It encodes listpacks like Redis 8.8, but its files carry the same RDB version number as those of
    /// Valkey 9.0.
    Valkey91 = 81,
}

impl RdbVersion {
    /// The names of all versions, for messages.
    pub const NAMES: &str = "9, 10, 11, 12, 14, 80 or 80.1";

    const ALL: [RdbVersion; 7] = {
        use RdbVersion::*;
        [Redis5, Redis7, Redis72, Redis74, Redis88, Valkey9, Valkey91]
    };

    pub fn from_number(number: u64) -> Option<RdbVersion> {
        Self::ALL.into_iter().find(|it| *it as u64 == number)
    }

    pub fn named(name: &[u8]) -> Option<RdbVersion> {
        RdbVersion::ALL
            .into_iter()
            .find(|version| version.name().as_bytes() == name)
    }

    /// Returns the version as users specify it.
    pub fn name(self) -> String {
        if self == RdbVersion::Valkey91 {
            "80.1".to_owned()
        } else {
            (self as u8).to_string()
        }
    }

    /// Returns the names of the oldest Redis and Valkey releases that can load this RDB version.
    pub fn servers(self) -> &'static str {
        match self {
            RdbVersion::Redis5 => "Redis 5 or Valkey 7",
            RdbVersion::Redis7 => "Redis 7.0 or Valkey 7",
            RdbVersion::Redis72 => "Redis 7.2 or Valkey 7",
            RdbVersion::Redis74 => "Redis 7.4",
            RdbVersion::Redis88 => "Redis 8.8",
            RdbVersion::Valkey9 => "Valkey 9",
            RdbVersion::Valkey91 => "Valkey 9.1",
        }
    }
}

#[derive(Debug, Clone)]
pub struct EncodedValue {
    /// The oldest RDB version that supports this value's encoding.
    pub version: RdbVersion,
    /// Whether the value has a listpack that Redis 8.8 and Valkey 9.1 misread.
    pub has_legacy_listpack: bool,
    encoding: u8,
    /// The length prefix, which is known only after encoding. It is stored separately to avoid moving a large body.
    prefix: Vec<u8>,
    body: Bytes,
}

impl EncodedValue {
    fn new(encoding: u8, version: RdbVersion, length: u64, body: Bytes) -> EncodedValue {
        let mut prefix = Vec::new();
        put_length(&mut prefix, length);
        EncodedValue {
            version,
            has_legacy_listpack: false,
            encoding,
            prefix,
            body,
        }
    }

    pub fn string(text: Bytes) -> EncodedValue {
        EncodedValue::new(STRING, RdbVersion::Redis5, text.len() as u64, text)
    }

    pub fn as_string(&self) -> Option<&Bytes> {
        (self.encoding == STRING).then_some(&self.body)
    }

    /// Returns the value as `DUMP` returns it.
    pub fn payload(&self) -> Bytes {
        let value = [&[self.encoding], &self.prefix[..], &self.body].concat();
        seal(value, self.version)
    }

    /// Appends the header of a key's RDB record to `out`. Returns the value's body, which the caller must write next.
    pub fn put_record(self, out: &mut Vec<u8>, key: &[u8], expires_ms: Option<u64>) -> Bytes {
        if let Some(ms) = expires_ms {
            out.push(EXPIRY_MS);
            out.put_u64_le(ms);
        }
        out.push(self.encoding);
        put_string(out, key);
        out.put_slice(&self.prefix);
        self.body
    }
}

/// Encodes a list, set, sorted set or hash, element by element.
#[derive(Debug, Default)]
pub struct CollectionWriter {
    count: u64,
    body: Vec<u8>,
    /// The encoded length and the expiry of each hash field. One expiring field changes the encoding of all fields.
    fields: Vec<(usize, Option<u64>)>,
}

impl CollectionWriter {
    /// Adds an element of a list or a member of a set.
    pub fn element(&mut self, element: &[u8]) {
        self.count += 1;
        put_string(&mut self.body, element);
    }

    /// Adds a member of a sorted set.
    pub fn scored(&mut self, member: &[u8], score: f64) {
        self.element(member);
        self.body.put_f64_le(score);
    }

    /// Adds a field of a hash.
    pub fn field(&mut self, name: &[u8], value: &[u8], expires_ms: Option<u64>) {
        let start = self.body.len();
        self.element(name);
        put_string(&mut self.body, value);
        let expiry = expires_ms.map(|ms| ms.min(LATEST_FIELD_EXPIRY));
        self.fields.push((self.body.len() - start, expiry));
    }

    /// Returns how many fields expire.
    pub fn expiring_fields(&self) -> u64 {
        self.fields.iter().filter_map(|(_, at)| *at).count() as u64
    }

    /// Returns the encoded collection. Field expiries are dropped if version `newest` does not support them.
    pub fn finish(self, kind: Kind, newest: RdbVersion) -> EncodedValue {
        let earliest = self.fields.iter().filter_map(|(_, expiry)| *expiry).min();
        let encoding = match (kind, earliest) {
            (Kind::List, _) => LIST,
            (Kind::Set, _) => SET,
            (Kind::Zset, _) => SORTED_SET,
            (_, Some(_)) if newest >= RdbVersion::Valkey9 => return self.expiring_for_valkey(),
            (_, Some(earliest)) if newest >= RdbVersion::Redis74 => {
                return self.expiring_for_redis(earliest);
            }
            _ => HASH,
        };
        EncodedValue::new(encoding, RdbVersion::Redis5, self.count, self.body.into())
    }

    fn encoded_fields(&self) -> impl Iterator<Item = (&[u8], Option<u64>)> {
        let mut rest = &self.body[..];
        self.fields
            .iter()
            .map_while(move |(length, expiry)| Some((rest.split_off(..*length)?, *expiry)))
    }

    fn expiring_for_redis(&self, earliest: u64) -> EncodedValue {
        let mut prefix = earliest.to_le_bytes().to_vec();
        put_length(&mut prefix, self.count);
        let mut body = Vec::with_capacity(self.body.len());
        for (field, expiry) in self.encoded_fields() {
            put_length(&mut body, expiry.map_or(0, |ms| ms - earliest + 1));
            body.put_slice(field);
        }
        EncodedValue {
            version: RdbVersion::Redis74,
            has_legacy_listpack: false,
            encoding: EXPIRING_HASH,
            prefix,
            body: body.into(),
        }
    }

    fn expiring_for_valkey(&self) -> EncodedValue {
        let mut body = Vec::with_capacity(self.body.len());
        for (field, expiry) in self.encoded_fields() {
            body.put_slice(field);
            body.put_i64_le(expiry.map_or(-1, u64::cast_signed));
        }
        let body = body.into();
        EncodedValue::new(VALKEY_EXPIRING_HASH, RdbVersion::Valkey9, self.count, body)
    }
}

/// Libraries as `FUNCTION DUMP` returns them.
pub fn functions_payload<'a>(libraries: impl IntoIterator<Item = &'a Bytes>) -> Bytes {
    let mut out = Vec::new();
    libraries
        .into_iter()
        .for_each(|code| put_library(&mut out, code));
    seal(out, RdbVersion::Redis7)
}

/// Appends the first bytes of a file.
pub fn put_header(out: &mut Vec<u8>, version: RdbVersion) {
    let magic = if version >= RdbVersion::Valkey9 {
        "VALKEY080".to_owned()
    } else {
        format!("REDIS{:04}", version as u8)
    };
    out.put_slice(magic.as_bytes());
}

/// Appends an auxiliary field, such as `redis-ver`.
pub fn put_aux(out: &mut Vec<u8>, name: &str, value: &str) {
    out.push(AUX);
    put_string(out, name.as_bytes());
    put_string(out, value.as_bytes());
}

/// Appends a library of functions.
pub fn put_library(out: &mut Vec<u8>, code: &[u8]) {
    out.push(FUNCTION);
    put_string(out, code);
}

/// Appends a `SELECTDB` record, which sets the database number for the keys that follow.
pub fn put_database(out: &mut Vec<u8>, db: u8) {
    out.push(SELECT);
    put_length(out, db.into());
}

fn seal(mut payload: Vec<u8>, version: RdbVersion) -> Bytes {
    payload.reserve_exact(size_of::<u16>() + size_of::<u64>());
    payload.put_u16_le(version as u16);
    payload.put_u64_le(crc64(&payload));
    payload.into()
}

fn put_length(out: &mut Vec<u8>, length: u64) {
    match length {
        0..0x40 => out.push(length as u8),
        0x40..0x4000 => out.put_u16(0x4000 | length as u16),
        0x4000..=0xffff_ffff => {
            out.push(0x80);
            out.put_u32(length as u32);
        }
        _ => {
            out.push(0x81);
            out.put_u64(length);
        }
    }
}

fn put_string(out: &mut Vec<u8>, text: &[u8]) {
    put_length(out, text.len() as u64);
    out.put_slice(text);
}
