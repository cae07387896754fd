//! What nodes say to each other: about a dozen messages, none named after a Redis command, and the frames that carry
//! them. Numbers are explicit and only ever appended.
//!
//! Deliberately absent: sockets (runtime), and what a node does about a message (node).
//!
//! A link writes each request for the features that both ends have. `tests/frozen` keeps the frames of each version,
//! and `tests/cluster/upgrade.rs` plays both neighbouring versions.

mod awaited;
mod batch;
mod changed_keys;
mod encoding;
mod export;
mod fill;
pub mod frame;
pub mod handshake;
mod idempotency;
mod key_ranges;
pub mod message;
mod news;
mod objection;
mod parts;
mod question;
mod refusal;
mod scripts;
mod server_messages;
mod step_messages;
mod weight;

pub use awaited::Awaited;
pub use batch::{Acknowledgement, BatchWriter, ChangeBatch, Exception};
pub use changed_keys::{ChangedKeys, KeyLogPage};
pub use export::{FeedPlan, FeedStep};
pub use fill::FillReport;
pub use idempotency::IdempotencyId;
pub use message::{Leased, Request, Response};
pub use objection::Objection;
pub use question::RowQuestion;
pub use refusal::PeerRefusal;
pub use scripts::{FailoverLog, FailoverUpdate};
pub use server_messages::{CountUpdate, ServerRequest, Topic};
pub use step_messages::{
    Action, Attempt, Found, Gathered, PartState, Query, StepOptions, StepRequest, StepResponse,
};
