//! Snapshots of node and connection state, for `INFO`, `CLIENT LIST`, `MEMORY` and similar commands.
//!
//! The server fills in these structs; [`crate::node::info`] and [`crate::node::client_list`] format them.

use std::time::Duration;

use bytes::Bytes;

use super::session::{Protocol, Session};
use redynamo_base::id::Db;

/// A part of [`Facts`] that is gathered only on request. Those of the server and of `HOTKEYS` cost nothing, and are always there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FactTopic {
    Clients,
    /// With the facts of eviction.
    Memory,
    Persistence,
    Stats,
    Replication,
    Cpu,
    Commands,
    Errors,
    Keyspace,
    Own,
    Usage,
}

/// A snapshot of the node's state. Counters run from startup or the last `CONFIG RESETSTAT`.
#[derive(Debug, Clone, Default)]
pub struct Facts {
    pub server: ServerFacts,
    pub clients: ClientsFacts,
    pub memory: MemoryFacts,
    pub eviction: EvictionFacts,
    /// Whether `HOTKEYS` is measuring; `None` if it is stopped and has no results.
    pub hotkeys: Option<bool>,
    pub persistence: PersistenceFacts,
    pub stats: StatsFacts,
    pub replication: ReplicationFacts,
    pub cpu: CpuFacts,
    /// The statistics of each command that has been called, sorted by name.
    pub commands: Vec<CommandFacts>,
    /// The number of replies per error code (`ERR`, `WRONGTYPE`), sorted by code.
    pub errors: Vec<(String, u64)>,
    /// Databases that have keys, in the order of their numbers.
    pub keyspace: Vec<KeyspaceFacts>,
    /// The fields of redynamo's own `INFO` section: snake-case names and single-line values.
    pub own: Vec<(&'static str, String)>,
    /// Likewise, the lines of the databases and users.
    pub usage: Vec<(String, String)>,
}

/// A node's data size and its limit.
#[derive(Debug, Clone, Default)]
pub struct EvictionFacts {
    /// `maxmemory-policy`; `None` for `noeviction`.
    pub policy: Option<String>,
    /// The size of the node's stored data, in bytes.
    pub data: u64,
    /// The effective limit on the data size, in bytes: `max-data`, or less on a nearly full disk. 0 means no limit.
    pub bound: u64,
}

impl EvictionFacts {
    /// The value of `maxmemory-policy`.
    pub fn policy_name(&self) -> &str {
        self.policy.as_deref().unwrap_or("noeviction")
    }
}

/// Statistics of the Redis replicas that receive data from this node.
#[derive(Debug, Clone, Default)]
pub struct ReplicationFacts {
    pub role: ReportedRole,
    /// The connected Redis replicas, including tools that use the replication protocol.
    pub followers: Vec<FollowerFacts>,
}

impl ReplicationFacts {
    /// Returns the single replication offset that Redis tools expect: the most bytes sent to any Redis replica.
    pub(crate) fn offset(&self) -> u64 {
        self.followers.iter().map(|it| it.sent).max().unwrap_or(0)
    }

    /// Returns the replication offset to report for a Redis replica: this node's offset, minus the bytes that the replica has not
    /// acknowledged.
    pub(crate) fn offset_of(&self, follower: &FollowerFacts) -> u64 {
        self.offset()
            .saturating_sub(follower.sent.saturating_sub(follower.acknowledged))
    }
}

/// A connection that has sent `SYNC` or `PSYNC`.
#[derive(Debug, Clone)]
pub struct FollowerFacts {
    pub ip: String,
    /// The follower's client port; 0 if not announced.
    pub port: u16,
    /// `wait_bgsave`, `send_bulk` or `online`.
    pub state: &'static str,
    /// Empty unless it has sent `PSYNC`.
    pub replication_id: String,
    /// Each round has the changes that were made before it began.
    pub rounds: u64,
    /// Bytes of the replication stream sent to the follower.
    pub sent: u64,
    /// Bytes of the replication stream that the follower has applied.
    pub acknowledged: u64,
    /// The follower has all writes older than this duration.
    pub lag: Duration,
}

/// Process and host information.
#[derive(Debug, Clone, Default)]
pub struct ServerFacts {
    /// Kernel name, release, architecture: `Linux 6.1.0 x86_64`.
    pub os: String,
    /// The supervisor to notify: `no`, `systemd`, or `unknown` (taken from the environment).
    pub supervised: &'static str,
    pub process_id: u32,
    /// 40 hex digits, regenerated at each start.
    pub run_id: String,
    /// Whether the client is in cluster mode.
    pub cluster_mode: bool,
    /// The port of standalone mode; 0 if it is not open.
    pub tcp_port: u16,
    /// Wall time in microseconds since the epoch.
    pub now_us: u64,
    pub uptime_s: u64,
    /// Absolute path of the program.
    pub executable: String,
    /// Absolute path of the configuration file; empty without one.
    pub config_file: String,
}

/// The topology shown to Redis Cluster clients.
#[derive(Debug, Clone, Default)]
pub struct ClusterFacts {
    /// The nodes with cluster mode enabled, sorted by id.
    pub nodes: Vec<ClusterNode>,
    /// Sorted slot ranges, as (first, last, index into `nodes`).
    pub slots: Vec<(u16, u16, usize)>,
    /// A hash that changes when the topology that clients cache changes.
    pub hash: u64,
}

/// A node as shown to Redis Cluster clients.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClusterNode {
    /// The Redis Cluster node id: 40 hex digits.
    pub id: String,
    pub name: String,
    /// The host for clients; empty means the host that the client is already connected to.
    pub host: String,
    /// The port for Redis Cluster clients.
    pub port: u16,
    pub peer_port: u16,
    /// Start time, in milliseconds since the epoch.
    pub started_ms: u64,
    /// Whether the node is reachable.
    pub live: bool,
    /// Whether this is the local node.
    pub myself: bool,
}

/// The role in Redis' replication that a node reports to a client. The node serves all commands in either role.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum ReportedRole {
    #[default]
    Master,
    /// A replica of the master at `host` and `port`.
    Replica {
        host: String,
        port: u16,
        is_linked: bool,
        is_read_only: bool,
    },
}

/// How a client asks for the node's role.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RoleQuery {
    /// With `ROLE`, as clients do to check a Sentinel's answer.
    Explicit,
    /// With `HELLO` or `INFO`.
    InPassing,
}

/// The cluster as one Sentinel client sees it.
#[derive(Debug, Clone, Default)]
pub struct SentinelFacts {
    /// The configured master names.
    pub names: Vec<String>,
    /// Whether this client may list the master names with `SENTINEL MASTERS`.
    pub lists_names: bool,
    /// The nodes with a port that this client can use.
    pub nodes: Vec<SentinelNode>,
    /// Whether this site follows another, which has the master.
    pub is_follower: bool,
    pub write_quorum: usize,
    /// How long a node may be silent before it counts as down.
    pub down_after_ms: u64,
}

/// One node, as a Sentinel client sees it.
#[derive(Debug, Clone)]
pub struct SentinelNode {
    /// The node id reported to Sentinel clients: 40 hex digits.
    pub id: String,
    pub host: String,
    /// The port for data commands.
    pub port: u16,
    /// The node's `sentinel-port` if the client is connected to a Sentinel port, and otherwise the node's data port.
    pub sentinel_port: Option<u16>,
    pub is_up: bool,
    /// For how long the node has been down.
    pub down_ms: u64,
    /// Whether the node is announced as the master.
    pub is_master: bool,
    /// Whether this is the local node.
    pub is_myself: bool,
}

/// Connection statistics.
#[derive(Debug, Clone, Default)]
pub struct ClientsFacts {
    pub connected: u64,
    /// The `maxclients` limit.
    pub max: u64,
    /// Clients with `CLIENT TRACKING` on.
    pub tracking: u64,
    /// Clients waiting in a blocking command.
    pub blocked: u64,
    /// The number of keys with blocked clients on this node, and how many of those have a client that is also unblocked if the
    /// key is deleted, as in `XREADGROUP`.
    pub awaited_keys: (u64, u64),
    /// Largest recent input buffer, in bytes.
    pub max_input_buffer: u64,
    /// Largest recent output buffer, in bytes.
    pub max_output_buffer: u64,
}

/// Memory statistics. Sizes are in bytes.
#[derive(Debug, Clone, Default)]
pub struct MemoryFacts {
    /// Bytes currently allocated.
    pub used: u64,
    /// The highest number of bytes allocated so far.
    pub peak: u64,
    /// Bytes allocated at the end of startup.
    pub startup: u64,
    /// Resident set size, as reported by the kernel.
    pub rss: u64,
    /// Bytes in the allocator's active pages.
    pub active: u64,
    /// Bytes in the allocator's resident pages.
    pub resident: u64,
    /// Total memory of the machine or its control group.
    pub total_system: u64,
    /// The effective `maxmemory`. Never 0, because dashboards divide by it.
    pub limit: u64,
    /// Bytes in client buffers.
    pub clients: u64,
    /// Bytes of rows held in memory.
    pub dataset: u64,
    /// Number of cached scripts.
    pub scripts: u64,
    /// Total source size of the cached scripts.
    pub script_bytes: u64,
    /// Number of functions that this node has loaded.
    pub functions: u64,
    /// Number of function libraries that this node has loaded.
    pub libraries: u64,
    /// The allocator's name and version: `jemalloc-5.3.0`.
    pub allocator: String,
}

#[derive(Debug, Clone, Default)]
pub struct PersistenceFacts {
    /// The node is still reading its data.
    pub loading: bool,
    /// Row changes that are not yet known to be on disk.
    pub unsynced_changes: u64,
    /// The last time at which all writes were known to be on disk, in seconds since the epoch.
    pub last_sync_s: u64,
    /// Whether the last disk write or sync succeeded.
    pub writable: bool,
    pub disk_bytes: u64,
    /// Bytes waiting to be written.
    pub buffered_bytes: u64,
    /// Disk syncs that had to wait for the previous sync.
    pub delayed_syncs: u64,
    pub save: SaveFacts,
}

/// The state of `SAVE` and `BGSAVE`. Times are seconds since the epoch.
#[derive(Debug, Clone, Default)]
pub struct SaveFacts {
    /// When the RDB file was last written; before that, when the node started.
    pub last_s: u64,
    pub running_since_s: Option<u64>,
    /// From the start of a save until one succeeds: the time of the last disk sync before it.
    pub pending_after_s: Option<u64>,
    /// The duration of the last save, in seconds.
    pub took_s: Option<u64>,
    pub has_failed: bool,
    pub count: u64,
}

#[derive(Debug, Clone, Default)]
pub struct StatsFacts {
    /// Connections accepted.
    pub connections: u64,
    /// Channels that this node's clients are subscribed to.
    pub channels: u64,
    /// Patterns that this node's clients are subscribed to.
    pub patterns: u64,
    /// Shard channels that this node's clients are subscribed to.
    pub shards: u64,
    pub tracking: TrackingFacts,
    /// Keys that this node has evicted.
    pub evicted_keys: u64,
    /// The number of idle connections that `MIGRATE` has cached for reuse.
    pub migrate_sockets: usize,
    /// Connections rejected for lack of capacity.
    pub rejected_connections: u64,
    /// Logins and commands that were refused, by the reason that ACL LOG gives.
    pub access_denied: Vec<(&'static str, u64)>,
    /// Commands run.
    pub commands: u64,
    /// Recent commands per second.
    pub commands_per_s: u64,
    /// Bytes from clients.
    pub net_input_bytes: u64,
    /// Bytes to clients.
    pub net_output_bytes: u64,
    /// Bytes from other nodes.
    pub peer_input_bytes: u64,
    /// Bytes to other nodes.
    pub peer_output_bytes: u64,
    /// Recent kilobytes per second from clients.
    pub input_kbps: f64,
    /// Recent kilobytes per second to clients.
    pub output_kbps: f64,
    pub expired_keys: u64,
    pub keyspace_hits: u64,
    pub keyspace_misses: u64,
    pub error_replies: u64,
    /// The number of socket reads.
    pub reads: u64,
    /// The number of socket writes.
    pub writes: u64,
}

/// Processor time of the process, in microseconds.
#[derive(Debug, Clone, Default)]
pub struct CpuFacts {
    pub system_us: u64,
    pub user_us: u64,
}

/// The statistics of one command.
#[derive(Debug, Clone, Default)]
pub struct CommandFacts {
    /// The full name, such as `get` or `client|list`.
    pub name: String,
    pub calls: u64,
    /// Total execution time in microseconds.
    pub usec: u64,
    /// Calls rejected before execution.
    pub rejected: u64,
    /// Calls that ran and returned an error.
    pub failed: u64,
    /// The configured latency percentiles, as (label, microseconds); `None` if they are not reported.
    pub percentiles: Option<Vec<(String, f64)>>,
}

/// Key statistics of one database.
#[derive(Debug, Clone, Default)]
pub struct KeyspaceFacts {
    pub db: Db,
    pub keys: u64,
    /// Keys with an expiry.
    pub expires: u64,
    /// Keys with several concurrent values.
    pub siblings: u64,
    /// Mean time to live of expiring keys, in milliseconds.
    pub avg_ttl_ms: u64,
}

/// A connection, as `CLIENT LIST` shows it. Sizes in bytes.
#[derive(Debug, Clone, Default)]
pub struct ClientFacts {
    pub session: Session,
    /// The socket's descriptor; -1 if that is not known.
    pub fd: i64,
    /// Seconds since the connection was accepted.
    pub age_s: u64,
    /// Seconds since the client's last command.
    pub idle_s: u64,
    /// Whether the client is waiting in a blocking command.
    pub blocked: bool,
    /// Bytes received and not yet decoded.
    pub query_buffer: u64,
    /// Free space in the query buffer.
    pub query_buffer_free: u64,
    /// Argument bytes of a partially received command.
    pub arguments: u64,
    /// Size of the output buffer.
    pub output_buffer: u64,
    /// Recent peak usage of the output buffer.
    pub output_buffer_peak: u64,
    /// Reply bytes not yet sent to the client.
    pub output_length: u64,
    /// All memory of the connection.
    pub total_memory: u64,
    /// The last command by its full name; empty before the first.
    pub last_command: String,
}

impl ClientFacts {
    /// Fills in the session and leaves the other fields at their defaults.
    pub fn of(session: &Session) -> ClientFacts {
        ClientFacts {
            session: session.clone(),
            fd: -1,
            ..ClientFacts::default()
        }
    }

    /// Returns the RESP version, 2 or 3.
    pub(crate) fn protocol_version(&self) -> i64 {
        match self.session.protocol {
            Protocol::Resp2 => 2,
            Protocol::Resp3 => 3,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SlowEntry {
    /// The entry's sequence number in this node's slow log.
    pub id: u64,
    /// End time, in seconds since the epoch.
    pub at_s: u64,
    /// Duration in microseconds.
    pub took_us: u64,
    /// The arguments, truncated and with secrets redacted.
    pub args: Vec<Bytes>,
    /// `host:port` of the client.
    pub addr: String,
    pub name: Bytes,
    /// The command's trace, if one was kept.
    pub steps: Vec<FormattedTraceEvent>,
}

/// One step of a command's trace.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct FormattedTraceEvent {
    /// Microseconds since the command arrived.
    pub at_us: u64,
    pub node: String,
    /// A human-readable description of the traced event.
    pub what: String,
}

/// The latency spikes of one kind of event.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LatencyEvent {
    /// The event name, such as `command` or `commit`.
    pub name: &'static str,
    /// (Unix time in seconds, latency in milliseconds), oldest first.
    pub samples: Vec<(u64, u64)>,
    /// The all-time maximum latency in milliseconds.
    pub max_ms: u64,
}

/// The latency histogram of one command.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Histogram {
    /// The full name, such as `get` or `client|list`.
    pub command: String,
    pub calls: u64,
    /// Non-empty buckets in ascending order, as (upper bound in microseconds, cumulative count).
    pub cumulative: Vec<(u64, u64)>,
}

/// The size of the table that tracks keys for client-side caching.
#[derive(Debug, Clone, Copy, Default)]
pub struct TrackingFacts {
    /// Clients with tracking on.
    pub clients: usize,
    /// Number of tracked keys.
    pub keys: usize,
    /// Number of tracked (key, client) pairs.
    pub items: usize,
    /// The number of distinct key prefixes that clients track in `BCAST` mode.
    pub prefixes: usize,
}
