//! A replica's in-memory caches: hot keys and their elements, rank counts and access statistics.

pub(super) mod access_stats;
pub(super) mod cached_key;
mod elements;
pub(super) mod pending;
pub(super) mod ranks;
pub(super) mod region_rows;
pub(super) mod row_cache;
mod row_table;
pub(super) mod usage_table;
