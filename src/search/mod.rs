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

mod aggregate;
mod allowance;
mod candidates;
mod content;
mod datum;
pub(crate) mod definition;
mod expression;
mod index;
mod index_info;
mod indexed;
mod matcher;
mod query;
mod reducer;
pub(crate) mod refusals;
mod replies;
mod search_request;
mod shard;
pub(crate) mod vector;
mod words;

pub(crate) use self::allowance::Allowance;
pub(crate) use self::datum::ResultRow;
pub(crate) use self::definition::IndexDefinition;
pub(crate) use self::index::{LocalIndexes, Verification};
pub(crate) use self::index_info::info_reply;
pub(crate) use self::replies::{aggregate_reply, aggregate_rows, search_reply};
pub(crate) use self::search_request::{CursorOptions, SearchRequest};
pub(crate) use self::shard::{Shard, ShardAnswer};

pub(crate) type SearchResult<T> = Result<T, crate::commands::CommandError>;
