//! What a replica keeps in memory to spare the store: hot keys with their elements, ranks and access statistics.

pub(super) mod access_stats;
mod elements;
pub(super) mod pending;
pub(super) mod ranks;
pub(super) mod region_rows;
pub(super) mod row_cache;
mod row_table;
pub(super) mod usage_table;
