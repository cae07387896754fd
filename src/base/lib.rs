//! Basics for all modules: ids, numbers, byte codecs, limits and timeouts. Nothing here is async, reads a clock or blocks.

// The simulator runs this crate: see `clippy.toml`.
#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod aside;
pub mod codec;
pub mod crc64;
pub mod eviction;
pub mod extended;
pub mod glob;
#[allow(
    clippy::disallowed_methods,
    reason = "events have the time of the machine"
)]
pub mod history;
pub mod id;
pub mod invariant;
pub mod kind;
pub mod lanes;
pub mod latency;
pub mod limits;
pub mod memory;
pub mod metrics;
pub mod murmur;
pub mod narrow_float;
pub mod num;
pub mod ongoing;
pub mod program;
pub mod rng;
pub mod scan_order;
pub mod scratch;
pub mod sha1;
pub mod shared_runs;
pub mod sort;
pub mod store_error;
pub mod tally;
pub mod timeouts;
pub mod type_settings;
pub mod version;
pub mod wire;
pub mod wording;
