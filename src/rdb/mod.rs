//! Redis' RDB format: snapshots, and the payloads of `DUMP`.
//!
//! [`SnapshotReader`] streams a snapshot key by key and each value item by item; [`DumpPayload`] does so for one dumped value.
//!
//! The reader is our own because neither of two candidates reads all that current servers write. `rdb` 0.4 skips streams,
//! drops the expiry of hash fields, builds each value in memory and refuses the files of Redis 8.8 and Valkey 9. `librdb` 0.2
//! refuses those of Valkey 9, needs a newer Rust than we do, and would parse the payloads of clients in C. Neither writes RDB.

pub mod bloom;
mod foreign;
mod input;
mod json_text;
mod lzf;
mod module;
mod packed;
mod payload;
mod reader;
mod stream;
mod value;
pub mod write;

use std::fmt;
use std::io;

use bytes::Bytes;

pub use input::read_string;
pub use payload::DumpPayload;
pub use reader::{SnapshotKey, SnapshotReader, SnapshotRecord, is_snapshot};

use crate::base::kind::Kind;
use crate::base::stream_settings::IdempotencyWindow;

/// Why a snapshot or payload cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum RdbError {
    /// The input ends too early.
    #[error("it is truncated")]
    Truncated,
    /// The named structure is malformed.
    #[error("it is damaged (bad {0})")]
    Damaged(&'static str),
    /// The checksum does not match.
    #[error("it is damaged (wrong checksum)")]
    Checksum,
    /// No known server writes this version of the format.
    #[error("RDB version {0} is unknown")]
    Version(u16),
    /// A type that cannot even be skipped, since values do not state their size.
    #[error("it is damaged or from a newer server (unknown type {0})")]
    UnknownType(u8),
    /// Reading failed.
    #[error(transparent)]
    Io(io::Error),
}

impl From<io::Error> for RdbError {
    fn from(error: io::Error) -> RdbError {
        if error.kind() == io::ErrorKind::UnexpectedEof {
            RdbError::Truncated
        } else {
            RdbError::Io(error)
        }
    }
}

/// Whose numbers for types apply: the two projects have assigned them independently since RDB 11.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Dialect {
    Redis,
    Valkey,
}

impl Dialect {
    /// All types of Redis 8.8 (RDB 14) and Valkey 9.1 (RDB 80) are known. The versions after those are accepted for the
    /// sake of the types that they share with them.
    fn of(version: u16) -> Result<Dialect, RdbError> {
        match version {
            0..=17 => Ok(Dialect::Redis),
            80..=81 => Ok(Dialect::Valkey),
            _ => Err(RdbError::Version(version)),
        }
    }
}

/// The type of a value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Type {
    /// One that redynamo has.
    Known(Kind),
    /// Another module's type or an array, by the name that `TYPE` gives it. The value is skipped and has no items.
    Foreign(String),
}

/// The id of a stream's entry.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamId {
    /// The part before the dash.
    pub ms: u64,
    /// The part after the dash.
    pub seq: u64,
}

impl fmt::Display for StreamId {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}-{}", self.ms, self.seq)
    }
}

/// A piece of a value. Times are Unix milliseconds.
///
/// A stream has its entries in ascending order, then one `StreamState`, then each `Group` followed by its consumers, each
/// `Consumer` followed by its `Pending` entries. Empty collections and repeated members are passed on as they are.
#[derive(Debug, Clone, PartialEq)]
pub enum Item {
    /// A string. A [`DumpPayload`] yields it whole, a [`SnapshotReader`] yields a long one in consecutive parts.
    Text(Bytes),
    /// A whole JSON document as text, which may be malformed.
    Document(Bytes),
    /// A part of a Bloom filter, as `BF.LOADCHUNK` takes it.
    Chunk {
        /// Where it ends.
        cursor: u64,
        /// The header, or bits.
        data: Bytes,
    },
    /// An element of a list, from head to tail, or a member of a set.
    Element(Bytes),
    /// A member of a sorted set.
    Scored {
        /// Its name.
        member: Bytes,
        /// Never NaN.
        score: f64,
    },
    /// A field of a hash.
    Field {
        /// Its name.
        name: Bytes,
        /// Its value.
        value: Bytes,
        /// When it expires.
        expires: Option<u64>,
    },
    /// An entry of a stream.
    Entry {
        /// Its id.
        id: StreamId,
        /// Names and values, alternating.
        fields: Vec<Bytes>,
    },
    /// What `XSETID` sets.
    StreamState {
        /// The highest id ever added.
        last_id: StreamId,
        /// The highest id that `XDEL` removed.
        max_deleted: StreamId,
        /// How many entries were ever added.
        entries_added: u64,
    },
    /// A consumer group.
    Group {
        /// Its name.
        name: Bytes,
        /// The last id delivered to it.
        last_id: StreamId,
        /// How many entries it has read, if that is known.
        entries_read: Option<u64>,
    },
    /// A consumer of the last group.
    Consumer {
        /// Its name.
        name: Bytes,
        /// When it last tried to read.
        seen: u64,
        /// When it last got something, if ever.
        active: Option<u64>,
    },
    /// An entry that the last consumer has not acknowledged. The stream may no longer hold it.
    Pending {
        /// The entry's id.
        id: StreamId,
        /// When it was last delivered.
        delivered: u64,
        /// How often it was delivered.
        deliveries: u64,
    },
    /// Stands in place of a consumer before the entries that `XNACK` has released.
    Released,
    /// What `XCFGSET` sets. It follows the groups, and precedes the messages.
    Window(IdempotencyWindow),
    /// A message of an idempotent producer. The stream may no longer hold its entry.
    Message {
        /// The producer.
        producer: Bytes,
        /// Its name for the message.
        name: Bytes,
        /// The entry's id.
        id: StreamId,
    },
    /// The counts that follow the messages.
    MessageTotals {
        /// How many were ever added.
        added: u64,
        /// How many were recognised as repetitions.
        duplicates: u64,
    },
}

#[cfg(test)]
mod tests;
