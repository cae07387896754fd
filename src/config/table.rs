//! The table of settings: one row each, in the groups in which the example file shows them. Files, flags, environment,
//! `CONFIG`, the help and the example file are all derived from it.

use super::value::SettingKind::{self, Bool, Choice, Text, Words};
use super::{backup, later, redis, schedule, special};
use Mutability::{Fixed, Live, Protected};
use redynamo_base::type_settings::QueryDefaults;

/// The declaration of one setting.
#[derive(Clone, Copy, Debug)]
pub struct Directive {
    pub name: &'static str,
    pub(crate) alias: Option<&'static str>,
    pub kind: SettingKind,
    /// The default value, as `CONFIG GET` prints it.
    pub(crate) default: &'static str,
    /// Whether `CONFIG SET` may change the setting.
    pub change: Mutability,
    /// Which nodes `CONFIG SET` changes.
    pub scope: SettingScope,
    /// Whether the setting is implemented, ignored or refused.
    pub(crate) meaning: Meaning,
    /// A one-line description, or the reason why the directive is refused.
    pub doc: &'static str,
    /// Whether `CONFIG GET` returns the setting only by its exact name, not by pattern.
    pub hidden: bool,
    /// Whether the value is a secret that is never shown. An implemented secret may also be read from the file named by
    /// `NAME-file`.
    pub concealed: bool,
    /// Whether repeated statements in one configuration source accumulate. A later source replaces the list.
    pub(crate) accumulates: bool,
    /// Whether a statement without arguments stands for the empty value.
    pub(crate) may_be_bare: bool,
    /// Whether `CONFIG SET` parses the value as one argument instead of splitting it at spaces.
    pub(crate) unsplit: bool,
    /// Whether the slow log and `MONITOR` hide the setting's value, although `CONFIG GET` shows it.
    pub redacted: bool,
    /// The number of arguments per line written by `CONFIG REWRITE`; `None` for a single line.
    pub(crate) words_per_line: Option<usize>,
    /// The component to update when the setting changes.
    pub reload: Reload,
}

/// The part of a running node that is updated when a setting changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reload {
    /// No specific update: the setting is read on each use, or applied by `configure` in `server/shared/cluster_settings.rs`.
    General,
    /// The store's sync policy.
    SyncPolicy,
    /// The read and write quorums of all databases.
    Quorums,
    StrictDatabases,
    /// The division of `maxmemory` among components.
    Memory,
    /// The threshold above which the latency monitor (`LATENCY`) records an event.
    LatencyMonitor,
    /// The fraction of commands whose traces are exported (`trace-one-in`).
    Tracing,
    SlowLog,
    UserRates,
}

/// Whether `CONFIG SET` may change a setting of a running node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutability {
    /// Can be changed at run time.
    Live,
    /// Requires a restart.
    Fixed,
    /// Security-sensitive; refused with Redis' "protected config" error.
    Protected,
}

/// Whether a setting is per-node or cluster-wide.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SettingScope {
    /// A change affects one node and lasts until that node stops.
    Node,
    /// A change is propagated to all nodes and persisted, so that clients see the same behaviour everywhere.
    Cluster,
}

/// Whether a setting is implemented, ignored or refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Meaning {
    /// Implemented as documented.
    Ours,
    /// A Redis directive without effect. It is accepted, returned by `CONFIG GET`, and logged once.
    Ignored,
    /// A Redis directive that accepts only its default, since other values need unsupported behaviour.
    Refused,
}

/// A section of related settings in the example file and man page.
#[derive(Debug)]
pub struct SettingGroup {
    pub title: &'static str,
    pub rows: &'static [Directive],
}

impl Directive {
    pub(super) const fn alias(mut self, alias: &'static str) -> Directive {
        self.alias = Some(alias);
        self
    }

    const fn doc(self, doc: &'static str) -> Directive {
        Directive { doc, ..self }
    }

    /// Hides the setting from `CONFIG GET` patterns.
    pub(super) const fn hidden(mut self) -> Directive {
        self.hidden = true;
        self
    }

    pub(super) const fn accumulates(mut self) -> Directive {
        self.accumulates = true;
        self
    }

    pub(super) const fn may_be_bare(mut self) -> Directive {
        self.may_be_bare = true;
        self
    }

    pub(super) const fn unsplit(mut self) -> Directive {
        self.unsplit = true;
        self
    }

    pub(super) const fn redacted(mut self) -> Directive {
        self.redacted = true;
        self
    }

    pub(super) const fn words_per_line(mut self, count: usize) -> Directive {
        self.words_per_line = Some(count);
        self
    }

    const fn reload(self, reload: Reload) -> Directive {
        Directive { reload, ..self }
    }

    /// Makes the setting cluster-wide. Such values are stored and logged in plain text, so they cannot be secrets.
    pub(super) const fn cluster_wide(mut self) -> Directive {
        assert!(matches!(self.change, Live) && !self.concealed);
        self.scope = SettingScope::Cluster;
        self
    }

    /// Marks the value as a secret.
    pub(super) const fn concealed(mut self) -> Directive {
        self.concealed = true;
        self
    }

    /// Returns the name, and then the alias.
    pub(super) fn names(&self) -> impl Iterator<Item = &'static str> {
        std::iter::once(self.name).chain(self.alias)
    }

    /// Returns the name of the setting's environment variable.
    pub fn variable(&self) -> String {
        format!("{}{}", super::ENVIRONMENT_PREFIX, variable_part(self.name))
    }
}

/// Converts a setting name to upper case with underscores, as used in environment variables.
pub(super) fn variable_part(name: &str) -> String {
    name.to_ascii_uppercase().replace('-', "_")
}

/// Iterates over all directives, starting with the implemented ones.
pub fn all() -> impl Iterator<Item = &'static Directive> {
    GROUPS
        .iter()
        .flat_map(|group| group.rows)
        .chain(redis::REFUSED)
        .chain(redis::IGNORED)
        .chain(later::IGNORED)
}

/// Looks up a directive by name or alias, ignoring case.
pub fn find(name: &str) -> Option<&'static Directive> {
    let is = |known: &str| known.eq_ignore_ascii_case(name);
    all().find(|directive| is(directive.name) || directive.alias.is_some_and(is))
}

pub(super) const fn int(min: i128, max: i128) -> SettingKind {
    SettingKind::Int { min, max }
}

/// Returns the type of a setting that is a size from `min` to `max` bytes.
pub(super) const fn bytes(min: i128, max: i128) -> SettingKind {
    SettingKind::Bytes { min, max }
}

pub(super) const fn ours(
    name: &'static str,
    kind: SettingKind,
    default: &'static str,
    change: Mutability,
) -> Directive {
    Directive {
        name,
        alias: None,
        kind,
        default,
        change,
        scope: SettingScope::Node,
        meaning: Meaning::Ours,
        doc: "",
        hidden: false,
        concealed: false,
        accumulates: false,
        may_be_bare: false,
        unsplit: false,
        redacted: false,
        words_per_line: None,
        reload: Reload::General,
    }
}

pub(super) const INT: i128 = i32::MAX as i128;
pub(super) const LONG: i128 = i64::MAX as i128;
const MEBIBYTE: i128 = 1024 * 1024;
const OUTPUT_LIMITS: &str = "normal 0 0 0 slave 268435456 67108864 60 pubsub 33554432 8388608 60";
pub(super) const PORT: SettingKind = int(0, 65535);

pub(super) const FSYNC: &[&str] = &["everysec", "always", "no"];
pub(super) const LOG_FORMAT: &[&str] = &["plain", "json", "legacy", "logfmt"];
pub(super) const LOG_LEVEL: &[&str] = &["debug", "verbose", "notice", "warning", "nothing"];
pub(super) const SUPERVISED: &[&str] = &["upstart", "systemd", "auto", "no"];

const fn group(title: &'static str, rows: &'static [Directive]) -> SettingGroup {
    SettingGroup { title, rows }
}

/// The implemented settings.
pub static GROUPS: &[SettingGroup] = &[
    group("Network", NETWORK),
    group("Cluster", CLUSTER),
    group("Quorums", QUORUMS),
    group("Data", DATA),
    group("Backups", BACKUPS),
    group("Background work", BACKGROUND),
    group("Clients", CLIENTS),
    group("Security", SECURITY),
    group("TLS", TLS),
    group("Log and process", PROCESS),
];

const NETWORK: &[Directive] = &[
    ours("bind", Words(special::bind), "127.0.0.1 -::1", Fixed)
        .doc("Addresses to listen on for clients. A '-' prefix makes an address optional. '*' and '::*' mean all addresses."),
    ours("port", PORT, "6379", Fixed).doc("Port for clients. On this port the cluster appears as one standalone Redis."),
    ours("cluster-port", PORT, "0", Fixed).doc("Port for Redis Cluster clients. 0: none."),
    ours("unixsocket", Text, "", Fixed)
        .doc("Path of a Unix socket for clients. With 'port 0' a single node opens no port at all."),
    ours("unixsocketperm", SettingKind::Octal { max: 0o777 }, "0", Fixed)
        .doc("Permissions of the Unix socket, such as 770. 0: determined by the umask."),
    ours("sentinel-port", PORT, "0", Fixed)
        .doc("Dedicated port for Sentinel clients, such as 26380; for Sentinel's usual 26379, move admin-port. 0: none; the client \
              port also serves them."),
    ours("sentinel-data-port", SettingKind::PortOrOff, "0", Fixed).doc(
        "Port to which Sentinel sends clients, and on which the node reports as master or replica. It accepts what port and tls-port \
         accept. 0: sentinel-port + 500 if that is free, but the master is named at its regular port. off: none.",
    ),
    ours("sentinel-master-name", Words(special::master_names), "", Live)
        .cluster_wide()
        .doc("Master names by which Sentinel clients know this cluster. Empty: mymaster, which is listed only to clients of sentinel-port. \
              The first 64 other names that clients ask for are answered too."),
    ours("peer-port", PORT, "0", Fixed).doc("Port for the other nodes. 0: port + 10000."),
    ours("peer-bind", Words(special::bind), "", Fixed)
        .doc("Addresses to listen on for other nodes. Empty: same as bind if cluster-secret is set, else loopback only."),
    ours("admin-port", SettingKind::PortOrOff, "0", Fixed)
        .doc("HTTP port for the console, /metrics, /health and /ready, on the addresses of bind. 0: port + 20000 if that is free. off: none."),
    ours("console", Bool, "yes", Live).cluster_wide().doc("Serve the console at / on admin-port."),
    ours("metrics-redis-compat", Bool, "yes", Live)
        .doc("Also expose redis_exporter's metrics at /metrics, for existing Redis dashboards and alerts."),
    ours("cluster-announce-ip", Text, "", Fixed)
        .doc("Address advertised to other nodes and cluster clients. Empty: the address that they see."),
    ours("cluster-announce-port", PORT, "0", Fixed).doc(
        "Port advertised to cluster clients, if a container or proxy remaps it. 0: cluster-port.",
    ),
    ours("tcp-backlog", int(0, INT), "511", Fixed)
        .doc("Connections that the kernel may hold before they are accepted."),
    ours("tcp-keepalive", int(0, INT), "300", Live)
        .doc("Seconds of silence after which a client's connection is probed. 0: never."),
    ours("timeout", int(0, INT), "0", Live).cluster_wide().doc("Seconds of idleness after which a client is disconnected. 0: never."),
];

const CLUSTER: &[Directive] = &[
    ours("join", Words(special::join), "", Fixed)
        .accumulates()
        .words_per_line(1)
        .doc(
        "A node of the cluster to join, host:peer-port (default 16379). May be repeated; retried indefinitely. A node whose \
         own address comes first founds the cluster if no other answers.",
    ),
    ours("found-by-majority", Bool, "no", Fixed).doc(
        "The first node of join founds the cluster only when a majority of that list, itself included, reports having no \
         cluster. Give all nodes this setting and the same list, with one address for each node.",
    ),
    ours("join-staged", Bool, "no", Fixed)
        .doc("A node that joins a non-empty cluster receives data only after DYNAMO LAYOUT COMMIT."),
    ours("node-name", Text, "", Fixed)
        .doc("Name of this node in logs and listings. Empty: hostname-port."),
    ours("cluster-name", Text, "redynamo", Fixed)
        .doc("Name of the cluster. Nodes with a different cluster name are rejected."),
    ours("cluster-secret", Text, "", Live).concealed()
        .doc("Shared secret that authenticates nodes to each other. Required unless all nodes are on loopback."),
    ours("cluster-secret-file", Text, "", Live).doc("File that holds cluster-secret. The file is read at startup and on each CONFIG SET of this setting."),
    ours("cluster-secret-alternate", Text, "", Live)
        .concealed()
        .doc("A second secret accepted from other nodes, so that cluster-secret can be changed one node at a time. Empty: none."),
    ours("cluster-secret-alternate-file", Text, "", Live).doc("File that holds cluster-secret-alternate."),
    ours("zone", Text, "default", Fixed)
        .doc("Failure domain of this node (a rack, a data centre). Replicas are spread over zones."),
    ours("weight", int(1, 10_000), "1", Fixed)
        .doc("This node's share of the data, relative to the weights of the other nodes."),
    ours("partitions", int(1, 16_384), "256", Fixed)
        .doc("Number of partitions of the key space, a power of two; fixed when the cluster is created."),
    ours("peer-timeout-ms", int(10, 600_000), "1000", Fixed)
        .doc("Milliseconds to wait for another node's response before trying the next node."),
    ours("failure-timeout-ms", int(100, 600_000), "2000", Fixed)
        .doc("Milliseconds of silence after which another node is considered down."),
    ours("max-clock-skew-ms", int(1, 3_600_000), "500", Fixed)
        .doc("Milliseconds by which another node's clock may be ahead; timestamps further ahead are rejected."),
];

const QUORUMS: &[Directive] = &[
    ours("replicas", int(1, 16), "3", Fixed)
        .doc("N: nodes that keep each key. With fewer nodes than this, every node keeps every key."),
    ours("read-quorum", int(1, 16), "2", Live)
        .cluster_wide()
        .reload(Reload::Quorums)
        .doc("R: nodes that must answer a read, unless the client overrides it."),
    ours("write-quorum", int(1, 16), "2", Live)
        .cluster_wide()
        .reload(Reload::Quorums)
        .doc("W: nodes that must have a write before it is acknowledged, unless the client overrides it."),
    ours("write-zones", int(1, 15), "1", Live).cluster_wide().doc(
        "Zones that must store a write before it is acknowledged, unless the client overrides it; capped at the number of \
         zones of the key's owners.",
    ),
    ours("spread-coordinators", Bool, "no", Fixed).doc(
        "Spread coordination over all owners: single-key commands use all machines, but transactions and scripts over \
         several slots take longer. Applies to the whole cluster if any node sets this or cluster-port.",
    ),
    ours("read-leases", Bool, "yes", Live).cluster_wide().doc(
        "A coordinator serves reads locally while it holds leases from the other owners. If the coordinator fails, writes \
         wait for up to 250 ms, or a quarter of peer-timeout-ms if that is less.",
    ),
    ours("database-quorum", Words(special::database_quorums), "", Live)
        .cluster_wide()
        .words_per_line(3)
        .reload(Reload::Quorums)
        .doc("Per-database quorums: database number, R, W. May be repeated. Empty: none. R and W are capped at the number of \
             owners."),
    ours("strict-databases", Words(special::databases), "", Live)
        .cluster_wide()
        .reload(Reload::StrictDatabases)
        .doc(
        "Numbers of the databases, or all, in which only a key's owners count for R and W, and stand-ins do not. Then no read \
         misses a write, and all commands fail where too few owners are reachable. It overrides sloppy-databases.",
    ),
    ours("sloppy-databases", Words(special::databases), "", Live)
        .cluster_wide()
        .reload(Reload::StrictDatabases)
        .doc(
        "Numbers of the databases, or all, in which stand-ins also run conditions, increments, pops and scripts while a majority \
         of a key's owners is out of reach. Both sides of a network partition may then grant one lock, or run one job.",
    ),
];

const DATA: &[Directive] = &[
    ours("dir", SettingKind::Path, "data", Protected).doc("Data directory; created if missing. Each node needs its own."),
    ours("appendfsync", Choice(FSYNC), "everysec", Live)
        .cluster_wide()
        .reload(Reload::SyncPolicy)
        .doc(
        "When writes are forced to disk: always (before they are acknowledged), everysec, no (left to the operating system).",
    ),
    ours("disk-free-min", bytes(0, LONG), "67108864", Live).doc(
        "Disk space to keep free, beyond that needed for compaction. Below it only deletions are accepted; below half of it, \
         no writes. On disks under 512 MB, 64mb means an eighth of the disk. 0: no limit.",
    ),
    ours("disk-stall-timeout", int(0, INT), "30", Live)
        .doc("Seconds without progress of a write after which the disk is considered failed. 0: never."),
    ours("scrub-interval", int(0, INT), "604800", Live)
        .doc("Seconds between two scrubs, which read all stored data in the background to find damage. 0: only on request."),
    ours("maxmemory", bytes(0, u64::MAX as i128), "0", Live)
        .reload(Reload::Memory)
        .doc("Memory limit of the process, at least 128mb; max-data limits the data on disk. 0: a quarter of available memory."),
    ours("max-data", SettingKind::BytesOrPercent, "0", Live)
        .cluster_wide()
        .doc("Data that each node may hold, before compression: a size, or a share of its disk such as 40%. 0: no limit."),
    ours("maxmemory-policy", Choice(redis::EVICTION), "noeviction", Live)
        .cluster_wide()
        .doc("Which keys are evicted above max-data or on a nearly full disk, such as allkeys-lru. noeviction refuses writes."),
    ours("database-max-data", Words(special::database_limits), "", Live)
        .cluster_wide()
        .words_per_line(3)
        .doc("A database's own max-data and maxmemory-policy, such as 1 2gb allkeys-lru. A size of 0 sets only the policy, and the \
              policy default removes the entry. May be repeated. Empty: none."),
    ours("maxmemory-samples", int(1, INT), "5", Live)
        .cluster_wide()
        .doc("Keys sampled for each eviction; capped at 64."),
    ours("lfu-log-factor", int(0, INT), "10", Live)
        .cluster_wide()
        .doc("How slowly the counter of a key's uses grows under an LFU policy."),
    ours("lfu-decay-time", int(0, INT), "1", Live)
        .cluster_wide()
        .doc("Minutes after which LFU access counters are decremented. 0: never."),
    ours("max-in-flight", bytes(0, u64::MAX as i128), "0", Live)
        .doc("Memory for requests and replies of 1 MB and more; requests beyond it are refused. 0: a quarter of maxmemory if \
              that is set, else 60 % of available memory."),
    ours("databases", int(1, INT), "16", Fixed).doc("Number of databases that SELECT can choose from."),
    ours("dbfilename", Text, "dump.rdb", Protected)
        .doc("An RDB file in dir, which SAVE and BGSAVE write, and a new node loads if it founds a cluster."),
    ours("appendonly", Bool, "no", Live)
        .doc("Whether a node that founds a cluster loads Redis' AOF instead of its RDB file. Has no effect on persistence: writes are always stored on disk."),
    ours("appendfilename", Text, "appendonly.aof", Fixed)
        .doc("Name of the Redis AOF to load at the first start."),
    ours("appenddirname", Text, "appendonlydir", Fixed)
        .doc("Subdirectory of dir that holds the AOF's manifest and parts."),
    ours("aof-load-truncated", Bool, "yes", Live)
        .doc("Whether an AOF whose last command is cut off is loaded without that command."),
];

const BACKUPS: &[Directive] = &[
    ours("backup-location", Text, "", Fixed)
        .doc("s3://BUCKET/PREFIX, or a directory that all nodes share. Empty: backups/ in each node's own dir."),
    ours("backup-schedule", Words(schedule::words), "", Live)
        .cluster_wide()
        .doc("When to make backups: a cron expression in UTC, such as 0 3 * * * or @hourly. Empty: never."),
    ours("backup-keep", int(0, INT), "7", Live)
        .cluster_wide()
        .doc("Complete scheduled backups to keep; older scheduled ones are removed. 0: keep all."),
    ours("archive-keep", Words(backup::duration_words), "0", Live)
        .cluster_wide()
        .doc("How far back any moment can be restored, such as 7d or 36h. Changes are archived beside the backups. 0: no archive."),
    ours("backup-s3-endpoint", Text, "", Fixed)
        .doc("URL of the S3 service. Empty: AWS_ENDPOINT_URL_S3, AWS_ENDPOINT_URL, or Amazon's for the region."),
    ours("backup-s3-region", Text, "", Fixed)
        .doc("Region of the bucket. Empty: AWS_REGION, AWS_DEFAULT_REGION, or us-east-1."),
    ours("backup-s3-url-style", Choice(&["auto", "path", "virtual"]), "auto", Fixed)
        .doc("Whether S3 URLs have the bucket's name in the path (path) or in the host name (virtual). auto: path if an endpoint is given."),
    ours("backup-s3-access-key", Text, "", Live)
        .concealed()
        .doc("Id of the access key. Empty: AWS_ACCESS_KEY_ID with its secret and token, or the role of the pod or instance."),
    ours("backup-s3-secret-key", Text, "", Live).concealed().doc("Secret of backup-s3-access-key."),
    ours("backup-s3-secret-key-file", Text, "", Live).doc("File that holds backup-s3-secret-key."),
    ours("backup-s3-session-token", Text, "", Live).concealed().doc("Session token for S3, needed if the access key is temporary."),
    ours("backup-s3-ca-cert-file", Text, "", Fixed)
        .doc("Certificate authorities to trust for the S3 service. Empty: AWS_CA_BUNDLE, or those of the system."),
    ours("backup-s3-part-size", bytes(5 * MEBIBYTE, 1024 * MEBIBYTE), "16777216", Live)
        .doc("Part size for multipart uploads to S3. One part is held in memory, and a node's backup file can have at most 10,000 parts."),
];

const BACKGROUND: &[Directive] = &[
    ours("background-throttle", Bool, "yes", Live)
        .doc("Throttle background work (syncs, hints, clean-ups) while clients' commands are slow."),
    ours("background-limit-ms", int(0, 600_000), "0", Live).doc(
        "Target p99 command latency in milliseconds; above it, background work is throttled. 0: twice the p99 without background work, relaxed to three times and at \
         least 10 ms while that work uses under a quarter of the CPUs.",
    ),
    ours("background-floor", bytes(1024, LONG), "1048576", Live)
        .doc("Minimum bytes per second for background work, so that it always finishes."),
    ours("sync-interval-ms", int(100, 86_400_000), "10000", Fixed)
        .doc("Milliseconds within which each partition is compared with each of its other owners, if they are live."),
    ours("hint-limit", bytes(0, LONG), "1073741824", Live)
        .doc("Maximum bytes of hints kept for unreachable owners; beyond it, an owner receives the writes that it missed through anti-entropy instead."),
];

const CLIENTS: &[Directive] = &[
    ours("maxclients", int(1, u32::MAX as i128), "10000", Live).doc("Maximum number of connected clients."),
    ours("proto-max-bulk-len", bytes(MEBIBYTE, LONG), "536870912", Live).cluster_wide().doc("Maximum size of one argument of a request."),
    ours("client-query-buffer-limit", bytes(MEBIBYTE, LONG), "1073741824", Live)
        .cluster_wide()
        .doc("Maximum bytes of buffered requests per client."),
    ours("client-output-buffer-limit", Words(special::output_limits), OUTPUT_LIMITS, Live)
        .cluster_wide()
        .words_per_line(4)
        .doc("Maximum bytes of buffered replies per client, by class: hard limit, soft limit, seconds above the soft limit."),
    ours("notify-keyspace-events", Words(special::keyspace_events), "", Live)
        .cluster_wide()
        .unsplit()
        .doc("Classes of keyspace events to publish, as letters."),
    ours("tracking-table-max-keys", int(0, LONG), "1000000", Live)
        .cluster_wide()
        .doc("Maximum number of keys that a node remembers for client-side caching; beyond that it invalidates some. 0: no limit."),
    ours("stream-node-max-entries", int(0, LONG), "100", Live)
        .cluster_wide()
        .doc("Number of stream entries that XADD and XTRIM remove at a time when trimming is approximate (~)."),
    ours("stream-idmp-duration", int(1, 86_400), "100", Live)
        .cluster_wide()
        .doc("Seconds for which a new stream detects duplicates from an idempotent producer; XCFGSET changes one stream."),
    ours("stream-idmp-maxsize", int(1, 10_000), "100", Live)
        .cluster_wide()
        .doc("Number of entries per idempotent producer that a new stream tracks to detect duplicates."),
    ours("bf-error-rate", Words(special::error_rate), "0.01", Live)
        .cluster_wide()
        .doc("Share of false positives of a Bloom filter that BF.ADD, BF.MADD or BF.INSERT creates; 0.25 at most."),
    ours("bf-initial-size", int(1, 1 << 30), "100", Live)
        .cluster_wide()
        .doc("Number of items that such a filter holds before it grows."),
    ours("bf-expansion-factor", int(0, 32_768), "2", Live)
        .cluster_wide()
        .doc("Factor by which a new Bloom filter grows when it is full. 0: it does not grow."),
    ours("search-exact-vectors", Bool, "no", Live)
        .cluster_wide()
        .doc("Whether vector fields that are declared HNSW or SVS-VAMANA are searched exactly, like FLAT ones."),
    ours("search-default-dialect", int(1, 4), "1", Live)
        .cluster_wide()
        .doc("Dialect of a query that names none."),
    ours("search-default-scorer", Choice(QueryDefaults::SCORERS), "BM25STD", Live)
        .cluster_wide()
        .doc("Scorer of a query that names none."),
    ours("search-timeout", int(0, LONG), "500", Live)
        .cluster_wide()
        .doc("Milliseconds after which Redis cuts a search short. Without effect, because results are never partial."),
    ours("search-on-timeout", Choice(&["return", "fail", "return-strict"]), "return", Live)
        .cluster_wide()
        .doc("What Redis does with a search that it cuts short. Also without effect."),
    ours("redis-version", Choice(&["8.8", "7.2"]), "8.8", Fixed)
        .doc("Redis version reported to clients and scripts; with 7.2, XINFO STREAM returns only that version's fields."),
    ours("hash-max-listpack-entries", int(0, LONG), "512", Live)
        .cluster_wide()
        .alias("hash-max-ziplist-entries")
        .doc("Maximum number of fields of a hash that HSCAN returns at once and OBJECT ENCODING calls a listpack; 512 at most."),
    ours("hash-max-listpack-value", bytes(0, LONG), "64", Live)
        .cluster_wide()
        .alias("hash-max-ziplist-value")
        .doc("Maximum length of a field or value in a hash that is treated as a listpack."),
    ours("set-max-intset-entries", int(0, LONG), "512", Live)
        .cluster_wide()
        .doc("Maximum number of integers of a set that SSCAN returns at once and OBJECT ENCODING calls an intset; 512 at most."),
    ours("set-max-listpack-entries", int(0, LONG), "128", Live)
        .cluster_wide()
        .doc("Maximum number of members of a non-integer set that SSCAN returns at once; 512 at most."),
    ours("set-max-listpack-value", int(0, LONG), "64", Live).cluster_wide().doc("Maximum length of a member in a set that is treated as a listpack."),
    ours("zset-max-listpack-entries", int(0, LONG), "128", Live)
        .cluster_wide()
        .alias("zset-max-ziplist-entries")
        .doc("Maximum number of members of a sorted set that ZSCAN returns at once; 512 at most."),
    ours("zset-max-listpack-value", bytes(0, LONG), "64", Live)
        .cluster_wide()
        .alias("zset-max-ziplist-value")
        .doc("Maximum length of a member in a sorted set that is treated as a listpack."),
    ours("busy-reply-threshold", int(0, LONG), "5000", Live)
        .cluster_wide()
        .alias("lua-time-limit")
        .doc("Milliseconds that a script runs before clients that need its keys receive BUSY. 0: they wait."),
    ours("script-timeout-ms", int(0, LONG), "60000", Live)
        .cluster_wide()
        .doc("Milliseconds after which a script is forcibly terminated. 0: never."),
    ours("shutdown-timeout", int(0, INT), "10", Live)
        .doc("Seconds allowed for shutdown, mostly to let notified clients move to other nodes. 0: clients are not notified."),
    ours("slowlog-log-slower-than", int(-1, LONG), "10000", Live)
        .reload(Reload::SlowLog)
        .alias("commandlog-execution-slower-than")
        .doc("Minimum duration in microseconds for a command to enter the slow log. 0: every command. -1: none."),
    ours("slowlog-trace", Bool, "no", Live)
        .reload(Reload::SlowLog)
        .doc(
        "Record an execution trace of each slow command, for DYNAMO.SLOW. Adds a small cost to every command.",
    ),
    ours("trace-collector", Text, "", Fixed)
        .doc("host:port of an OpenTelemetry collector that takes OTLP over HTTP, usually 127.0.0.1:4318. Empty: none."),
    ours("trace-one-in", int(0, LONG), "1000", Live)
        .reload(Reload::Tracing)
        .doc("Send a trace of one in this many commands to the collector. 0: none."),
    ours("slowlog-max-len", int(0, LONG), "128", Live)
        .reload(Reload::SlowLog)
        .alias("commandlog-slow-execution-max-len")
        .doc("How many commands the slow log keeps."),
    ours("latency-monitor-threshold", int(0, LONG), "0", Live)
        .reload(Reload::LatencyMonitor)
        .doc("Minimum duration in milliseconds of the events that LATENCY records. 0: disabled."),
    ours("latency-tracking", Bool, "yes", Live)
        .doc("Show in INFO latencystats and LATENCY HISTOGRAM how long the calls of each command took."),
    ours("latency-tracking-info-percentiles", Words(special::percentiles), "50 99 99.9", Live)
        .doc("Which percentiles INFO latencystats shows. Empty: none."),
];

const SECURITY: &[Directive] = &[
    ours("protected-mode", Bool, "yes", Live).doc("Without a password, serve clients of this machine only."),
    ours("requirepass", Text, "", Live).concealed().doc("Password of the user 'default', which clients give with AUTH. CONFIG SET changes it on all nodes. Empty: none."),
    ours("requirepass-file", Text, "", Live).doc("File that holds requirepass. The file is read at startup and on each CONFIG SET of this setting."),
    ours("sentinel-requirepass", Text, "", Live)
        .concealed()
        .doc("Password for sentinel-port, where users and requirepass apply only to SENTINEL FAILOVER. Empty: none."),
    ours("aclfile", Text, "", Fixed)
        .doc("File of users, for ACL LOAD and ACL SAVE, instead of 'user' lines here. A relative path starts at dir, if that is set."),
    ours("acl-pubsub-default", Choice(&["allchannels", "resetchannels"]), "resetchannels", Live)
        .cluster_wide()
        .doc("Which channels a new user may use: allchannels, or none (resetchannels)."),
    ours("user-rate", Words(special::user_rates), "", Live)
        .cluster_wide()
        .words_per_line(2)
        .reload(Reload::UserRates)
        .doc("A user's name and its commands per second on all nodes together, beyond which they wait. 0 removes the entry. May be \
              repeated. Empty: none."),
    ours("acllog-max-len", int(0, LONG), "128", Live).doc("How many entries ACL LOG keeps."),
    ours("login-timeout", int(0, INT), "60", Live)
        .doc("Seconds after which a client that must log in, and has not, is disconnected. 0: never."),
    ours("maxclients-unauthenticated", int(1, INT), "1000", Live)
        .doc("Maximum number of clients that stay unauthenticated for over a second; beyond it the oldest are disconnected."),
    ours("enable-debug-command", Choice(redis::PROTECTED_ACTION), "no", Fixed)
        .doc("Who may use DEBUG: nobody (no), clients of this machine (local), everybody (yes)."),
    ours("check-invariants", Bool, "no", Fixed)
        .doc("Also run the costly assertions about this node's own state, as tests do. The node stops when one fails."),
];

const REQUIREMENT: SettingKind = Choice(&["no", "yes", "optional"]);
const PORT_TLS: SettingKind = Choice(&["auto", "no", "yes", "optional"]);

const TLS: &[Directive] = &[
    ours("tls-port", PORT, "0", Fixed)
        .doc("Port for TLS clients. With 'port 0', only TLS clients are served. 0: none."),
    ours("tls-cluster", REQUIREMENT, "no", Live).doc(
        "TLS between nodes, with certificates on both sides. optional: used if both nodes support it, for migrating a cluster to TLS.",
    ),
    ours("cluster-port-tls", PORT_TLS, "auto", Live)
        .doc("TLS on cluster-port. auto: yes with tls-port and 'port 0', else no. optional: each client chooses."),
    ours("sentinel-port-tls", PORT_TLS, "auto", Live).doc("TLS on sentinel-port. Accepts the same values as cluster-port-tls."),
    ours("admin-port-tls", PORT_TLS, "auto", Live)
        .doc("HTTPS on admin-port, which accepts the same values as cluster-port-tls. Certificates of clients are not asked for."),
    ours("tls-cert-file", Text, "", Live)
        .doc("This node's certificate and its chain, in PEM. All files for TLS are read again when they change."),
    ours("tls-key-file", Text, "", Live).doc("File that holds the private key for tls-cert-file, in PEM."),
    ours("tls-key-file-pass", Text, "", Live).concealed().doc("Password of tls-key-file, if that is encrypted."),
    ours("tls-key-file-pass-file", Text, "", Live).doc("File that holds tls-key-file-pass."),
    ours("tls-client-cert-file", Text, "", Live)
        .doc("The certificate that this node presents when it connects to another node. Empty: tls-cert-file."),
    ours("tls-client-key-file", Text, "", Live).doc("File that holds the private key for tls-client-cert-file."),
    ours("tls-client-key-file-pass", Text, "", Live)
        .concealed()
        .doc("Password of tls-client-key-file, if that is encrypted."),
    ours("tls-client-key-file-pass-file", Text, "", Live).doc("File that holds tls-client-key-file-pass."),
    ours("tls-ca-cert-file", Text, "", Live).doc("File of the certificate authorities trusted to verify clients and nodes."),
    ours("tls-ca-cert-dir", Text, "", Live).doc("Directory of trusted certificate authorities, prepared with 'openssl rehash'."),
    ours("tls-auth-clients", REQUIREMENT, "yes", Live)
        .doc("Whether clients must present a certificate: yes, no, optional (verified if presented)."),
    ours("tls-auth-clients-user", Choice(&["CN", "off"]), "off", Live)
        .doc("CN: log a TLS client in as the ACL user whose name is its certificate's common name. off: no login by certificate."),
    ours("tls-protocols", Text, "", Live).doc("TLSv1.2, TLSv1.3, or both in quotes. Empty: both."),
    ours("tls-ciphersuites", Text, "", Live).doc("TLS 1.3 cipher suites, in OpenSSL notation. Empty: all."),
    ours("tls-ciphers", Text, "", Live)
        .doc("TLS 1.2 cipher suites, in OpenSSL notation; ECDHE with GCM or ChaCha20 is supported. Empty: all."),
    ours("tls-prefer-server-ciphers", Bool, "no", Live)
        .doc("Prefer this node's cipher suite order to the client's."),
    ours("tls-session-caching", Bool, "yes", Live)
        .doc("Let clients resume a TLS session, which saves most of a handshake."),
    ours("tls-session-cache-size", int(0, INT), "20480", Live)
        .doc("Number of cached TLS sessions, up to a million. 0: a million."),
    ours("tls-session-cache-timeout", int(0, INT), "300", Live).doc("Seconds for which a TLS session is cached."),
];

const PROCESS: &[Directive] = &[
    ours("loglevel", Choice(LOG_LEVEL), "notice", Live)
        .doc("How much is logged: debug, verbose, notice, warning, nothing."),
    ours("logfile", Text, "", Fixed)
        .doc("File to log to, opened for each line so that it can be rotated. A relative path starts at dir, if that is set. Empty: standard output."),
    ours("log-format", Choice(LOG_FORMAT), "plain", Fixed)
        .doc("Log format. plain or legacy: as in Redis. json: one object per line. logfmt: as in Valkey."),
    ours("pidfile", Text, "", Fixed)
        .doc("File that holds the process id while the node runs. A relative path starts at dir, if that is set. Empty: none."),
    ours("daemonize", Bool, "no", Fixed)
        .doc("Run in the background. The command that starts the node exits once the node is ready. Ignored when systemd supervises the node."),
    ours("supervised", Choice(SUPERVISED), "no", Fixed)
        .doc("Supervisor to notify when the node is ready: systemd, or auto to detect it from the environment."),
    ours("io-threads", int(0, 128), "0", Fixed).doc(
        "Threads that serve clients and peers. 0: one for every two cores; more threads increase contention between commands.",
    ),
    ours("exit-with-stdin", Bool, "no", Fixed)
        .doc("Stop when the standard input closes, which indicates that the parent process has exited.")
        .hidden(),
];

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashSet;

    /// The default `CONFIG GET *` output of redis-server 7.0.15, as tab-separated names and values.
    const REDIS_7_0: &str = include_str!("redis_7_0.txt");

    #[test]
    fn default_values_are_in_canonical_form() {
        for directive in all().filter(|directive| directive.name != "dir") {
            let words: Vec<String> = if directive.kind.takes_many() && !directive.default.is_empty()
            {
                directive.default.split(' ').map(str::to_owned).collect()
            } else {
                vec![directive.default.to_owned()]
            };
            if directive.name == "replicaof" {
                continue;
            }
            let read = directive.kind.read(&words, "");
            assert_eq!(read.as_deref(), Ok(directive.default), "{}", directive.name);
        }
    }

    #[test]
    fn no_name_is_declared_twice() {
        let mut seen = HashSet::new();
        for directive in all() {
            // A directive's name and alias may map to the same environment variable.
            let names: HashSet<String> = std::iter::once(directive.name)
                .chain(directive.alias)
                .map(variable_part)
                .collect();
            names
                .into_iter()
                .for_each(|name| assert!(seen.insert(name.clone()), "{name}"));
        }
    }

    #[test]
    fn all_redis_directives_are_known_and_ignored_ones_keep_redis_defaults() {
        for line in REDIS_7_0.lines() {
            let (name, value) = line.split_once('\t').unwrap();
            let directive = find(name).unwrap_or_else(|| panic!("{name} is not known"));
            if directive.meaning != Meaning::Ours {
                assert_eq!(directive.default, value, "{name}");
            }
        }
        let of_7_2 = [
            "cluster-announce-human-nodename",
            "locale-collate",
            "set-max-listpack-entries",
        ];
        assert!(of_7_2.iter().all(|name| find(name).is_some()));
    }

    #[test]
    fn valkey_setting_names_are_aliases_of_the_redis_names() {
        let names = [
            (
                "commandlog-execution-slower-than",
                "slowlog-log-slower-than",
            ),
            ("commandlog-slow-execution-max-len", "slowlog-max-len"),
            ("primaryauth", "masterauth"),
            ("primaryuser", "masteruser"),
            ("server-cpulist", "server_cpulist"),
        ];
        for (theirs, ours) in names {
            assert_eq!(find(theirs).map(|directive| directive.name), Some(ours));
        }
    }

    #[test]
    fn directive_lookup_ignores_case_and_accepts_aliases() {
        assert_eq!(find("PORT").map(|directive| directive.name), Some("port"));
        assert_eq!(
            find("hash-max-ziplist-entries").map(|directive| directive.name),
            Some("hash-max-listpack-entries")
        );
        assert!(find("prt").is_none());
        assert_eq!(
            find("read-quorum").map(Directive::variable).as_deref(),
            Some("REDYNAMO_READ_QUORUM")
        );
    }

    #[test]
    fn every_implemented_setting_has_a_description() {
        for directive in GROUPS.iter().flat_map(|group| group.rows) {
            assert!(directive.doc.ends_with(['.', ')']), "{}", directive.name);
        }
    }
}
