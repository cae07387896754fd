//! Replication: gets a task to the node that coordinates its keys, evaluates it there, and has the other owners store its changes.
//!
//! Each part imports only those below it in this table.
//!
//! | part | job |
//! |---|---|
//! | [`routing`] | chooses the path of a task, and starts or forwards it |
//! | [`unfenced`] | Dynamo's writes, which are applied first and merged afterwards |
//! | [`step`] | atomic writes and reads, which a majority of the owners decides |
//! | [`read`] | quorum reads and read repair |
//! | [`repair`] | anti-entropy |
//! | [`fan_out`] | sends a delta to owners and stand-ins |
//! | [`leadership`] | terms and read leases |
//! | [`shared`] | what they all use |
//!
//! Time and network access go through [`Env`](redynamo_peer::env::Env). This module has no sockets, RESP encoding or failure detection; it
//! reads liveness from a [`ClusterView`](redynamo_cluster::ClusterView).

// The simulator runs this crate: see `clippy.toml`.
#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

mod fan_out;
pub mod leadership;
mod read;
pub mod repair;
pub mod routing;
pub mod shared;
pub mod step;
mod unfenced;

pub(crate) use self::shared::core::MAX_HOPS;
pub use self::shared::core::Replicator;
pub use self::shared::finished::CommandResult;
pub use self::shared::quorum::Quorums;
pub(crate) use self::shared::quorum::RequiredQuorum;
pub(crate) use self::shared::task::WriteCommand;
pub use self::shared::task::{MANY_ARGUMENTS, arguments};
pub use self::shared::task::{StartedCommand, Task};
pub use self::shared::wrote::CommandWrites;
pub use self::shared::wrote::ConnectionWrites;
