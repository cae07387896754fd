//! Commands that inspect or manage connections, this node and the cluster.

pub mod acl;
pub(crate) mod client;
pub(crate) mod client_kill;
pub(crate) mod client_list;
pub mod client_replies;
mod client_tracking;
pub mod cluster;
pub mod cluster_moves;
pub(crate) mod command;
pub mod config;
pub mod connection;
pub mod debug;
pub mod follow;
pub(crate) mod hotkeys;
pub mod info;
pub(crate) mod latency;
pub mod memory;
pub mod pubsub;
pub mod sentinel;
pub(crate) mod server;
pub(crate) mod slowlog;
