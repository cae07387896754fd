//! Basics for all modules: ids, numbers, byte codecs, limits and timeouts. Nothing here is async, reads a clock or blocks.

pub mod codec;
pub mod crc64;
pub(crate) mod eviction;
pub(crate) mod extended;
pub mod glob;
pub mod id;
pub mod invariant;
pub mod kind;
pub(crate) mod lanes;
pub(crate) mod latency;
pub mod limits;
pub(crate) mod murmur;
pub(crate) mod narrow_float;
pub mod num;
pub mod rng;
pub(crate) mod runbooks;
pub(crate) mod scan_order;
pub(crate) mod scratch;
pub mod sha1;
pub(crate) mod shared_runs;
pub mod tally;
pub(crate) mod timeouts;
pub(crate) mod type_settings;
pub mod version;
pub(crate) mod wire;
pub(crate) mod wording;
