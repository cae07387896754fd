//! Search: the indexes and queries of Redis' `FT.*` commands, on one node. `executor::search` spreads them over the cluster.
//!
//! ```text
//! write ─▶ change log ─▶ indexer ─▶ records, postings, columns, vectors and their codes
//!                                     │ snapshot
//! request ─▶ query ─▶ plan ─▶ ranking or neighbours ─▶ matcher ─▶ hits of this shard ─▶ merge ─▶ aggregate ─▶ reply
//! ```
//!
//! Each owner derives its index from its own rows, and never sends it. So merges, repair, eviction and moving partitions need no
//! rules of their own. A write only logs its key. The indexer follows that log in the background, and a search first lets its own index
//! reach the log's end.
//!
//! Postings and columns count the matches, and tell which of them could be returned. Only the records of those are read, and the
//! matcher scores them. It also decides what the index leaves open.

// The simulator runs this crate: see `clippy.toml`.
#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

mod aggregate;
mod allowance;
mod content;
mod datum;
pub mod definition;
mod dictionary;
mod expression;
mod highlight;
mod hybrid;
mod index;
mod index_info;
mod indexed;
mod matcher;
mod neighbours;
mod own_writes;
mod plan;
mod quantizer;
mod query;
mod ranking;
mod reducer;
pub mod refusals;
mod replies;
mod search_request;
mod shard;
mod shard_search;
mod time_functions;
pub mod vector;
mod words;

pub use self::allowance::Allowance;
pub use self::datum::ResultRow;
pub use self::definition::IndexDefinition;
pub use self::hybrid::HybridRequest;
pub use self::index::{DecodedCache, LocalIndexes, Verification, search_cache_limit};
pub use self::index_info::{NodeFigures, info_reply};
pub use self::own_writes::encode_own_writes;
pub use self::replies::{
    aggregate_reply, aggregate_rows, matching_keys, rows_of_keys, search_reply,
};
pub use self::search_request::{CursorOptions, SearchRequest, for_current_shards, with_defaults};
pub use self::shard::{Shard, ShardAnswer};

pub type SearchResult<T> = Result<T, redynamo_commands::CommandError>;
