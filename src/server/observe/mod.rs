//! What a node records about its commands and its process: statistics, the slow log, hot keys, traces, latency spikes and what
//! each user does.

pub mod hot;
pub(crate) mod key_costs;
pub(crate) mod monitor;
pub mod sampler;
pub mod slow;
pub(crate) mod spans;
pub(crate) mod spikes;
pub mod stats;
pub mod system;
pub mod user_meters;

/// An optional value as `INFO` shows it.
pub(crate) fn or_empty(value: Option<impl ToString>) -> String {
    value.map(|it| it.to_string()).unwrap_or_default()
}

/// A boolean as `INFO` shows it.
pub(crate) fn flag(yes: bool) -> String {
    u8::from(yes).to_string()
}
