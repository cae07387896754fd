//! Basics for all modules: ids, numbers, byte codecs, limits and timeouts. Nothing here is async, reads a clock or blocks.

pub mod codec;
pub mod crc64;
pub mod eviction;
pub mod extended;
pub mod glob;
pub mod id;
pub mod invariant;
pub mod kind;
pub mod lanes;
pub mod latency;
pub mod limits;
pub mod murmur;
pub mod narrow_float;
pub mod num;
pub mod rng;
pub mod scratch;
pub mod sha1;
pub mod stream_settings;
pub mod timeouts;
pub mod version;
pub mod wire;
pub mod wording;
