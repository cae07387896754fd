//! The messages between nodes, and the frames that carry them. Message numbers are explicit and never reused.
//!
//! Sockets belong to `runtime`, and the message handlers to `node`.
//!
//! A link encodes each request for the features that both ends have. `tests/frozen` keeps the frames of each version, and
//! `tests/cluster/upgrade.rs` tests against both neighbouring versions.

mod awaited;
mod batch;
mod changed_keys;
mod codec;
mod export;
mod fill;
pub mod frame;
pub mod handshake;
mod idempotency;
mod key_ranges;
mod news;
mod objection;
mod parts;
mod question;
mod refusal;
pub mod response;
mod scripts;
mod services;
mod weight;

pub use awaited::Awaited;
pub use batch::{Acknowledgement, BatchWriter, ChangeBatch, Exception};
pub use changed_keys::{ChangedKeys, KeyLogPage};
pub use export::{FeedPlan, FeedStep};
pub use fill::FillReport;
pub use idempotency::IdempotencyId;
pub use objection::Objection;
pub use question::RowQuestion;
pub use refusal::PeerRefusal;
pub use response::{Leased, PendingResponse, Response};
pub use scripts::{FailoverLog, FailoverUpdate};
pub use services::{
    Action, Attempt, ClientRequest, ClusterRequest, CommandRequest, CountUpdate, DeltaRequest,
    FetchRequest, Found, Gathered, LargeRequest, PartState, Query, Request, ServerRequest,
    StepOptions, StepRequest, StepResponse, SyncRequest, TermRequest, Topic,
};
