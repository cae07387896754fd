//! Commands about connections, this node and the cluster, as opposed to the data families.

pub mod acl;
pub mod client;
pub mod client_kill;
pub mod client_list;
mod client_tracking;
pub mod cluster;
pub mod cluster_moves;
pub mod command;
pub mod config;
pub mod connection;
pub mod debug;
pub mod follow;
pub mod hotkeys;
pub mod info;
pub mod latency;
pub mod memory;
pub mod pubsub;
pub mod sentinel;
pub mod server;
pub mod slowlog;
