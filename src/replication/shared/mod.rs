//! What all parts of replication use: tasks and their results, quorums, the evaluator, and the means to reach peers.

pub mod change_stream;
pub(crate) mod core;
mod disk_reads;
pub mod effects;
pub(crate) mod evaluator;
pub mod fetch;
pub(crate) mod finished;
pub mod gate;
pub mod hooks;
pub mod inbox;
pub mod large;
pub(crate) mod load;
pub(crate) mod lost_copies;
pub mod peer_latency;
pub(crate) mod progress;
pub mod quorum;
pub mod row_queries;
pub mod running_scripts;
pub mod script_call;
pub(crate) mod script_speeds;
pub mod task;
pub mod throttle;
pub mod trace;
pub mod transaction;
pub(crate) mod watched;
pub(crate) mod write_error;
pub mod wrote;
