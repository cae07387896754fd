//! What all parts of replication use: tasks and their results, quorums, the evaluator, and the means to reach peers.

pub(crate) mod change_stream;
pub(crate) mod core;
mod disk_reads;
pub(crate) mod effects;
pub(crate) mod evaluator;
pub(crate) mod fetch;
pub(crate) mod finished;
pub(crate) mod gate;
pub(crate) mod hooks;
pub mod large;
pub(crate) mod load;
pub(crate) mod lost_copies;
pub(crate) mod peer_latency;
pub(crate) mod progress;
pub(crate) mod quorum;
pub(crate) mod row_queries;
pub(crate) mod running_scripts;
pub(crate) mod script_call;
pub(crate) mod task;
pub mod throttle;
pub mod trace;
pub mod transaction;
pub(crate) mod watched;
pub(crate) mod write_error;
pub(crate) mod wrote;
