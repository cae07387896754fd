//! redynamo: a replacement for Redis with Sentinel, which partitions and repairs data like Amazon's Dynamo (SOSP 2007).
//!
//! This page introduces the modules in the order in which a request passes through them. `docs/architecture.md` describes the
//! design, `docs/causality.md` is the specification, and `tests/tidy` enforces the layering.
//!
//! # A request
//!
//! A connection in [`server`] decodes a request with [`resp`], looks up the command in [`commands`], and passes commands on keys
//! to the coordinator in [`replication`]. The coordinator finds the key's partition in [`ring`], and the node that coordinates it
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
//! peers only through [`env`](mod@env), which has two implementations: [`runtime`] uses sockets, threads and signals, and `sim`
//! runs whole clusters on one thread with faults chosen by a seed.
//!
//! [`tls`] encrypts connections. [`rdb`] reads and writes Redis' snapshots. [`memory`] enforces `maxmemory`. `search` keeps
//! the indexes of the `FT.*` commands.
//!
//! [`config`] declares every setting and [`metrics`] every metric. [`cli`] parses the command line and runs a local cluster,
//! [`log`] writes log lines in Redis' format, `history` keeps notable events, and [`base`] holds the shared basics.

// Lets test harnesses that are also compiled into `tests/` refer to this crate as `redynamo`.
// A seed fixes a simulated run only if time, chance, tasks and sockets come through `Env`. The modules that are exempt below are
// not simulated, or have a simulated counterpart.
#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

#[cfg(test)]
extern crate self as redynamo;

pub mod base;
pub mod causality;
#[allow(clippy::disallowed_methods, clippy::disallowed_types)]
pub mod cli;
pub mod cluster;
pub mod commands;
pub mod config;
pub mod coordinator;
pub mod env;
#[allow(clippy::disallowed_methods)]
pub(crate) mod history;
#[allow(clippy::disallowed_methods)]
pub mod log;
pub mod lua;
pub mod memory;
pub mod metrics;
pub mod model;
pub mod node;
pub mod peer;
pub mod rdb;
pub mod replica;
pub mod replication;
pub mod resp;
pub mod ring;
#[allow(clippy::disallowed_methods, clippy::disallowed_types)]
pub mod runtime;
pub(crate) mod search;
#[allow(clippy::disallowed_methods, clippy::disallowed_types)]
pub(crate) mod server;
#[allow(clippy::disallowed_methods)]
pub mod storage;
#[allow(clippy::disallowed_methods, clippy::disallowed_types)]
pub mod tls;
