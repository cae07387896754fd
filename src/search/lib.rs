//! Search: the indexes and queries of Redis' `FT.*` commands, on one node. `coordinator::search` spreads them over the cluster.
//!
//! ```text
//! write ─▶ change log ─▶ indexer ─▶ records, postings, vectors
//!                                        │ snapshot
//! request ─▶ query ─▶ candidates ─▶ matcher ─▶ hits of this shard ─▶ merge ─▶ aggregate ─▶ reply
//! ```
//!
//! Each owner derives its index from its own rows, and never sends it. So merges, repair, eviction and moving partitions need no
//! rules of their own. A write only logs its key. The indexer follows that log in the background, and a search first lets it reach
//! the log's end.
//!
//! Postings only narrow the search. Whether a document matches is decided from its record.

// The simulator runs this crate: see `clippy.toml`.
#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

mod aggregate;
mod allowance;
mod candidates;
mod content;
mod datum;
pub mod definition;
mod expression;
mod index;
mod index_info;
mod indexed;
mod matcher;
mod query;
mod reducer;
pub mod refusals;
mod replies;
mod search_request;
mod shard;
pub mod vector;
mod words;

pub use self::allowance::Allowance;
pub use self::datum::ResultRow;
pub use self::definition::IndexDefinition;
pub use self::index::{LocalIndexes, Verification};
pub use self::index_info::info_reply;
pub use self::replies::{aggregate_reply, aggregate_rows, search_reply};
pub use self::search_request::{CursorOptions, SearchRequest};
pub use self::shard::{Shard, ShardAnswer};

pub type SearchResult<T> = Result<T, redynamo_commands::CommandError>;
