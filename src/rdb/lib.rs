//! Redis' RDB format: snapshots, and the payloads of `DUMP`.
//!
//! [`SnapshotReader`] streams a snapshot key by key and each value item by item; [`DumpPayload`] does so for one dumped value.
//!
//! This module has its own reader because neither of the two crates considered reads all that current servers write. `rdb` 0.4
//! skips streams, drops the expiry of hash fields, builds each value in memory and refuses the files of Redis 8.8 and Valkey 9.
//! `librdb` 0.2 refuses those of Valkey 9, needs a newer Rust than this project, and would parse untrusted client payloads in C.
//! Neither writes RDB.

// The simulator runs this crate: see `clippy.toml`.
#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod bloom;
mod foreign;
mod input;
mod json_text;
mod lzf;
mod module;
mod packed;
mod payload;
mod reader;
pub mod saved_indexes;
mod stream;
mod value;
pub mod write;

use std::fmt;
use std::io;

use bytes::Bytes;

pub use input::read_string;
pub use module::ModuleField;
pub use payload::DumpPayload;
pub use reader::SnapshotReader;
pub use reader::{SnapshotKey, SnapshotRecord, is_snapshot};

use redynamo_base::kind::Kind;
use redynamo_base::type_settings::IdempotencyWindow;

type Result<T, E = RdbError> = std::result::Result<T, E>;

/// Why a snapshot or payload cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum RdbError {
    /// The input ends too early.
    #[error("it is truncated")]
    Truncated,
    /// The named structure is malformed.
    #[error("it is damaged (bad {0})")]
    Damaged(&'static str),
    #[error("it is damaged (wrong checksum)")]
    Checksum,
    /// No known server writes this version of the format.
    #[error("RDB version {0} is unknown")]
    Version(u16),
    /// An unknown value type. It cannot be skipped, because RDB values do not state their size.
    #[error("it is damaged or from a newer server (unknown type {0})")]
    UnknownType(u8),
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

/// Selects Redis' or Valkey's type codes, which have diverged since RDB 11.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Dialect {
    Redis,
    Valkey,
}

impl Dialect {
    /// Returns the dialect of an RDB version. All types of Redis 8.8 (RDB 14) and Valkey 9.1 (RDB 80) are known. A few later
    /// versions are accepted, so that their unchanged types can be read.
    fn of(version: u16) -> Result<Dialect> {
        match version {
            0..=17 => Ok(Dialect::Redis),
            80..=81 => Ok(Dialect::Valkey),
            _ => Err(RdbError::Version(version)),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Type {
    /// A type that redynamo supports.
    Known(Kind),
    /// An unsupported module type or an array, with its `TYPE` name. The value is skipped and has no items.
    Foreign(String),
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamId {
    pub ms: u64,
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
/// `Consumer` followed by its `StepResponseFuture` entries. Empty collections and repeated members are passed on as they are.
#[derive(Debug, Clone, PartialEq)]
pub enum Item {
    /// A string. A [`DumpPayload`] yields it whole, a [`SnapshotReader`] yields a long one in consecutive parts.
    Text(Bytes),
    /// A whole JSON document as text, which may be malformed.
    Document(Bytes),
    /// A part of a Bloom filter, as `BF.LOADCHUNK` takes it.
    Chunk {
        /// The `BF.LOADCHUNK` iterator, which marks the end of this chunk.
        cursor: u64,
        /// The filter's header, or part of a bit array.
        data: Bytes,
    },
    /// An element of a list, from head to tail, or a member of a set.
    Element(Bytes),
    /// A member of a sorted set.
    Scored {
        member: Bytes,
        /// The member's score, which is never NaN.
        score: f64,
    },
    /// A field of a hash.
    Field {
        name: Bytes,
        value: Bytes,
        expires: Option<u64>,
    },
    /// An entry of a stream.
    Entry {
        id: StreamId,
        /// Names and values, alternating.
        fields: Vec<Bytes>,
    },
    /// The stream metadata that `XSETID` sets.
    StreamState {
        /// The highest id ever added.
        last_id: StreamId,
        /// The highest id that `XDEL` removed.
        max_deleted: StreamId,
        /// How many entries were ever added.
        entries_added: u64,
    },
    Group {
        name: Bytes,
        /// The last id delivered to the group.
        last_id: StreamId,
        /// The number of entries that the group has read, if known.
        entries_read: Option<u64>,
    },
    /// A consumer of the preceding `Group`.
    Consumer {
        name: Bytes,
        /// The time of the consumer's last read attempt.
        seen: u64,
        /// The time of the consumer's last successful read, if any.
        active: Option<u64>,
    },
    /// An entry that the preceding `Consumer` has not acknowledged. The entry may have been deleted from the stream.
    Pending {
        id: StreamId,
        /// The time of the last delivery.
        delivered: u64,
        deliveries: u64,
    },
    /// Marks that the following pending entries have no consumer, because `XNACK` released them.
    Released,
    /// The stream's idempotency settings (`XCFGSET`). Follows the groups and precedes the `Message` items.
    Window(IdempotencyWindow),
    /// The record by which a stream detects that an idempotent producer (`XADD IDMP`) repeats a message. The entry `id` may have
    /// been deleted since.
    Message {
        producer: Bytes,
        /// The producer's idempotency id for the message.
        name: Bytes,
        id: StreamId,
    },
    /// A stream's deduplication counters for `XADD IDMP`. Follows the `Message` items.
    MessageTotals {
        /// The number of entries that idempotent producers have ever added to the stream.
        added: u64,
        /// The number of messages detected as duplicates.
        duplicates: u64,
    },
}

#[cfg(test)]
mod tests;
