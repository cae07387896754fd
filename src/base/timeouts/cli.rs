//! Time limits of the subcommands.

use std::time::Duration;

/// How long a subcommand waits for a node's reply.
pub const NODE_REPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a member may be down before the command line stops waiting for it: time for a quick restart.
pub const MEMBER_DOWN_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a new member may take to begin the layout change that assigns partitions to it.
pub const JOIN_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a node of a local cluster may take from its start to its first reply.
pub const LOCAL_START_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a node of a local cluster may take to stop, beyond `shutdown-timeout`, before it is killed.
pub const LOCAL_STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// The limit for one `PING` to a starting node of a local cluster.
pub const LOCAL_PING_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the parent of a daemonized node waits for it. A slower node continues to start in the background.
pub const DAEMON_START_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a node may be silent during an export: it may have to read a very large collection.
pub const EXPORT_SILENCE_TIMEOUT: Duration = Duration::from_secs(300);
/// The limit for each step of the importer's connection and login.
pub const IMPORT_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The default timeout of `redynamo wait`.
pub const DEFAULT_WAIT: Duration = Duration::from_secs(60);
