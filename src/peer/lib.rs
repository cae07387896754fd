//! The messages between nodes, and the frames that carry them. Message numbers are explicit and never reused.
//!
//! Sockets belong to `runtime`, and the message handlers to `node`.
//!
//! Each request is encoded using only the protocol features that both nodes support. `tests/frozen` keeps the frames of each
//! version, and `tests/cluster/upgrade.rs` tests against the previous and the next version.

// The simulator runs this crate: see `clippy.toml`.
#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

mod awaited;
mod batch;
mod changed_keys;
mod codec;
mod command_batch;
pub mod env;
mod export;
mod fill;
pub mod frame;
pub mod handshake;
mod key_ranges;
pub mod lazy_timer;
mod news;
mod objection;
mod parts;
mod question;
mod refusal;
pub mod response;
mod scripts;
mod services;
mod weight;

pub use awaited::AwaitedKeys;
pub use batch::Acknowledgement;
pub use batch::{AckException, BatchWriter, ChangeBatch};
pub use changed_keys::{ChangedKeys, KeyLogPage};
pub use command_batch::{BatchReplies, ForwardedCommand, NextResponse, ReplyEncoding};
pub use export::{BriefPause, CommandPart, FeedPlan, FeedStep};
pub use fill::DataUsageReport;
pub use objection::HandshakeRefusal;
pub use question::RowQuestion;
pub use refusal::PeerRefusal;
pub use response::PendingResponse;
pub use response::{GrantedLeases, Response};
pub use services::{
    Action, BatchPosition, ClientRequest, ClusterRequest, CommandRequest, CountUpdate,
    DeltaRequest, FetchRequest, Found, LargeRequest, LeaseTerms, PartState, Request, StepRequest,
    StepResponse, SyncRequest, TermRequest,
};
pub use services::{
    Attempt, Gathered, InspectRequest, LockWait, Query, ServerRequest, ShardQuery, ShardTask,
    StepOptions, Topic,
};
