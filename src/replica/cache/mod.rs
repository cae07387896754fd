//! What a replica keeps in memory to spare the store: rows, queue ends, ranks and access statistics.

pub(super) mod access_stats;
pub(super) mod pending;
mod prefetch;
pub(super) mod queue_ends;
pub(super) mod ranks;
pub(super) mod row_cache;
mod row_table;
pub(super) mod usage_table;
