//! redynamo: a replacement for Redis with Sentinel, which partitions and repairs data like Amazon's Dynamo (SOSP 2007).
//!
//! This crate holds the command line ([`cli`]) and the log ([`log`]), and re-exports the crates in the folders of `src/`.
//! `docs/architecture.md` describes the design, and `docs/causality.md` is the specification.
//!
//! # A request
//!
//! A connection in `server` decodes a request with [`resp`], looks up the command in [`commands`], and passes it to the
//! [`executor`]. For a command on keys, [`replication`] finds the key's partition in [`ring`], and the node that coordinates it
//! in [`cluster`]. If that is another node, the command is forwarded in a [`peer`] message. Otherwise [`replica`] opens a draft
//! (uncommitted changes, see [`model`]), which the command, a pure function, reads and modifies. The changes are committed by
//! [`storage`] and sent to the other owners. The reply is sent when a quorum of them has the changes.
//!
//! # Correctness
//!
//! [`causality`] tracks the happened-before relation: every change has a unique version (a dot), and every replica keeps a clock
//! of the dots that it has seen. With these, any two replicas converge, in any order, without losing a concurrent change and
//! without per-row tombstones. Anti-entropy between two replicas, in [`replication::repair::sync`], repairs any divergence.
//!
//! # Running a node
//!
//! [`node`] assembles a node: its handlers of peer requests and its background tasks. It accesses time, randomness, tasks and
//! peers only through [`env`](mod@env), which has two implementations: [`runtime`] uses sockets, threads and signals, and the
//! simulator runs whole clusters on one thread with faults chosen by a seed.
//!
//! [`tls`] encrypts connections. [`rdb`] reads and writes Redis' snapshots. [`memory`] enforces `maxmemory`. `search` keeps
//! the indexes of the `FT.*` commands. [`config`] declares every setting and [`metrics`] every metric.

pub mod cli;
pub mod log;

pub use redynamo_base as base;
pub use redynamo_base::{memory, metrics};
pub use redynamo_causality as causality;
pub use redynamo_cluster as cluster;
pub use redynamo_commands as commands;
pub use redynamo_config as config;
pub use redynamo_executor as executor;
pub use redynamo_lua as lua;
pub use redynamo_model as model;
pub use redynamo_node as node;
pub use redynamo_peer as peer;
pub use redynamo_peer::env;
pub use redynamo_rdb as rdb;
pub use redynamo_replica as replica;
pub use redynamo_replication as replication;
pub use redynamo_resp as resp;
pub use redynamo_ring as ring;
pub use redynamo_runtime as runtime;
pub use redynamo_storage as storage;
pub use redynamo_tls as tls;

/// The name that [`executor`] had in 0.4.0.
pub mod coordinator {
    pub use redynamo_executor::{
        Executor as Coordinator, blocking, export, pubsub, scripts, tracking,
    };
}
