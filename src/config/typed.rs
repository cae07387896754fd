//! The typed configuration: validated, with derived values filled in.

use std::path::PathBuf;
use std::time::Duration;

use super::backup::BackupConfig;
use super::overview;
use super::redis_files::RedisFiles;
use super::texts::{Unfit, Values, require};
use super::tls::TlsConfig;
use super::types::{
    Bind, Fsync, LogFormat, LogLevel, OutputLimit, Secret, StrictDatabases, Supervised, is_loopback,
};
use super::value::read_path;
use redynamo_base::eviction::{DatabaseRule, EvictionPolicy, EvictionRules, MaxData};
use redynamo_base::id::Db;
use redynamo_base::type_settings::{BloomDefaults, IdempotencyWindow, QueryDefaults, TypeSettings};
use redynamo_model::compact::{CompactLimits, ListpackLimits};

/// The peer port of a node whose `port` is Redis' 6379.
pub(super) const DEFAULT_PEER_PORT: u16 = 6379 + PEER_PORT_OFFSET;

const PEER_PORT_OFFSET: u16 = 10_000;
const ADMIN_PORT_OFFSET: u16 = 20_000;
const SENTINEL_DATA_PORT_OFFSET: u16 = 500;
const LOOPBACK: &str = "127.0.0.1 -::1";

/// An immutable snapshot of the settings. [`super::Settings`] replaces it on each change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// Addresses for clients and for the admin port.
    pub bind: Vec<Bind>,
    /// The port for standalone (non-cluster) clients; `None` if it is disabled.
    pub port: Option<u16>,
    /// Port of cluster mode; `None`: not served.
    pub cluster_port: Option<u16>,
    /// The path of the Unix socket for clients.
    pub unix_socket: Option<PathBuf>,
    pub unix_socket_mode: Option<u32>,
    /// The port that serves only Sentinel clients.
    pub sentinel_port: Option<u16>,
    /// The port to which Sentinel sends clients.
    pub sentinel_data_port: Option<u16>,
    /// Whether `sentinel-data-port` was set explicitly. Otherwise it may be taken, or closed by a firewall.
    pub needs_sentinel_data_port: bool,
    pub sentinel_password: Option<Secret>,
    /// The master names reported to Sentinel clients.
    pub sentinel_names: Vec<String>,
    /// The addresses on which to listen for peers.
    pub peer_bind: Vec<Bind>,
    pub peer_port: u16,
    /// Port for /metrics, /health and /ready; `None`: not served.
    pub admin_port: Option<u16>,
    /// Whether `admin-port` was set explicitly, which makes a failure to bind it fatal.
    pub needs_admin_port: bool,
    pub console: bool,
    /// The address announced for this node; `None`: detected automatically.
    pub announce_ip: Option<String>,
    /// The port announced to cluster clients; `None`: `cluster_port`.
    pub announce_port: Option<u16>,
    /// Connections that the kernel may hold before they are accepted.
    pub tcp_backlog: u32,
    /// Whether metrics are shown under redis_exporter's names as well.
    pub metrics_redis_compat: bool,
    /// The idle time after which TCP keepalive probes are sent to a client.
    pub tcp_keepalive: Option<Duration>,
    /// Idleness after which a client is disconnected.
    pub timeout: Option<Duration>,
    /// Peer addresses of nodes to join, `host:port`.
    pub join: Vec<String>,
    /// Whether creating a cluster requires a majority of the `join` nodes to report that they belong to no cluster.
    pub found_by_majority: bool,
    /// Whether joining a cluster that holds data is only staged, until an operator commits the layout change.
    pub join_staged: bool,
    pub node_name: String,
    /// Peers with a different cluster name are rejected.
    pub cluster_name: String,
    /// The secret with which nodes authenticate each other.
    pub cluster_secret: Option<Secret>,
    /// A second cluster secret that is also accepted, so that the secret can be rotated.
    pub alternate_secret: Option<Secret>,
    /// This node's failure zone.
    pub zone: String,
    /// This node's share of the data, relative to the weights of other nodes.
    pub weight: u32,
    /// The number of partitions; a power of two.
    pub partitions: u16,
    /// How long another node may take for an answer.
    pub peer_timeout: Duration,
    /// How long a peer may be unresponsive before it is considered dead.
    pub failure_timeout: Duration,
    /// By how much another node's clock may be ahead.
    pub max_clock_skew: Duration,
    /// The replication factor, N.
    pub replicas: u8,
    pub read_quorum: u8,
    pub write_quorum: u8,
    /// The number of zones that must acknowledge a write.
    pub write_zones: u8,
    pub read_leases: bool,
    /// Whether to spread coordination over all nodes, by making each partition's first owner its coordinator
    /// (`spread-coordinators`).
    pub spread_coordinators: bool,
    /// Per-database quorums as (database, R, W), sorted by database.
    pub database_quorums: Vec<(u8, u8, u8)>,
    /// The databases with strict quorums, in which stand-ins do not count.
    pub strict_databases: StrictDatabases,
    pub sloppy_databases: StrictDatabases,
    /// Directory of the data, absolute.
    pub dir: PathBuf,
    /// When writes are forced to disk.
    pub fsync: Fsync,
    /// The free disk space, in bytes, that the node requires to accept writes other than deletions; 0 for no limit.
    pub disk_free_min: u64,
    /// How long a disk write may make no progress before it counts as hung; `None`: no limit.
    pub disk_stall_timeout: Option<Duration>,
    /// The time between two scrubs; none if they run only on request.
    pub scrub_interval: Option<Duration>,
    /// The memory limit of the process, in bytes; `None`: derived from the machine's memory.
    pub maxmemory: Option<u64>,
    /// The memory for large requests and replies, in bytes; `None`: chosen automatically.
    pub max_in_flight: Option<u64>,
    /// Databases that SELECT can choose from.
    pub databases: u32,
    /// The Redis data files that a new node loads at its first start.
    pub redis_files: RedisFiles,
    pub backup: BackupConfig,
    /// Whether background work is held back while commands are slow.
    pub background_throttle: bool,
    /// The p99 command latency above which background work is throttled; `None`: chosen automatically.
    pub background_limit: Option<Duration>,
    /// The minimum rate of throttled background work, in bytes per second.
    pub background_floor: u64,
    /// The period within which anti-entropy compares each partition with all its other owners.
    pub sync_interval: Duration,
    /// The maximum bytes stored for hinted handoff.
    pub hint_limit: u64,
    /// Clients that may be connected at once.
    pub maxclients: u32,
    /// Longest argument of a request, in bytes.
    pub proto_max_bulk_len: u64,
    /// The maximum bytes of buffered requests per client.
    pub client_query_buffer_limit: u64,
    /// The output buffer limits of normal clients.
    pub output_limit: OutputLimit,
    /// The output buffer limits of subscribers.
    pub pubsub_output_limit: OutputLimit,
    /// The flags of `notify-keyspace-events`.
    pub keyspace_events: String,
    /// Milliseconds that a script may run before other clients get `BUSY`; 0: never.
    pub busy_reply_threshold: u64,
    /// Milliseconds after which a script is ended; 0: never.
    pub script_timeout_ms: u64,
    /// The maximum keys tracked for client-side caching; 0: no limit.
    pub tracked_keys: usize,
    /// Whether expensive internal assertions are enabled.
    pub check_invariants: bool,
    /// Whether `redis-version` is 7.2.
    pub announces_7_2: bool,
    /// How long a stopping node waits for its clients to move to other nodes.
    pub shutdown_timeout: Duration,
    /// The slow log threshold; `None`: disabled.
    pub slowlog_slower_than: Option<Duration>,
    /// Whether the slow log keeps the traces of its commands.
    pub slowlog_trace: bool,
    /// `host:port` of the trace collector.
    pub trace_collector: Option<String>,
    /// One in this many commands is traced and sent to the collector.
    pub trace_one_in: u64,
    /// How many commands the slow log keeps.
    pub slowlog_max_len: usize,
    pub type_settings: TypeSettings,
    /// The sizes up to which collections report a compact encoding, such as listpack.
    pub compact_limits: CompactLimits,
    /// When keys are evicted, and which.
    pub eviction: EvictionRules,
    pub maxmemory_policy: String,
    /// The latency monitor threshold in milliseconds; 0: disabled.
    pub latency_threshold_ms: u64,
    /// Whether per-command latencies are reported.
    pub latency_tracking: bool,
    /// The latency percentiles to report, separated by spaces.
    pub latency_percentiles: String,
    /// Whether only local clients are served when no password is set.
    pub protected_mode: bool,
    /// The password with which clients authenticate as the user `default`.
    pub requirepass: Option<Secret>,
    /// Which ports speak TLS, and how.
    pub tls: TlsConfig,
    pub acl_file: Option<PathBuf>,
    /// Whether a new user may use all channels.
    pub acl_all_channels: bool,
    /// The commands per second of each user that has a rate.
    pub user_rates: Vec<(String, u32)>,
    /// How many entries ACL LOG keeps.
    pub acl_log_max_len: usize,
    /// How long a client may take to log in; `None`: for ever.
    pub login_timeout: Option<Duration>,
    /// The maximum number of unauthenticated connections.
    pub maxclients_unauthenticated: usize,
    pub log_level: LogLevel,
    /// File to log to; `None`: standard output.
    pub log_file: Option<PathBuf>,
    pub log_format: LogFormat,
    pub pid_file: Option<PathBuf>,
    /// The process supervisor to notify when the node is ready.
    pub supervised: Supervised,
    /// Threads that serve clients and peers; `None`: one for every two cores.
    pub io_threads: Option<usize>,
    /// Run in the background.
    pub daemonize: bool,
    /// Stop when the standard input closes.
    pub exit_with_stdin: bool,
    /// One-line warnings about settings that behave differently than in Redis.
    pub doubts: Vec<String>,
}

impl Config {
    /// Returns the name of the eviction policy that applies to a database.
    pub fn policy_name_of(&self, db: Db) -> &str {
        let own = self.eviction.rule_of(db);
        own.map_or(&self.maxmemory_policy, |rule| &rule.policy)
    }

    /// Builds and validates a snapshot of `values`.
    pub(super) fn from_values(values: &Values) -> Result<Config, Unfit> {
        let config = Config::read(values)?;
        config.check()?;
        Ok(config)
    }

    fn read(values: &Values) -> Result<Config, Unfit> {
        let port = non_zero(values.number("port")?);
        let cluster_port = non_zero(values.number("cluster-port")?);
        let tls = TlsConfig::read(values)?;
        let base = port.or(tls.port).or(cluster_port);
        let sentinel_port = non_zero(values.number("sentinel-port")?);
        let limit = |class| output_limit(values, class);
        let mut config = Config {
            bind: Bind::list(values.named("bind")),
            port,
            cluster_port,
            unix_socket: values.file("unixsocket"),
            unix_socket_mode: u32::from_str_radix(values.named("unixsocketperm"), 8)
                .ok()
                .filter(|mode| *mode != 0),
            sentinel_port,
            sentinel_data_port: match values.named("sentinel-data-port") {
                "off" => None,
                _ => derived_port(
                    values,
                    "sentinel-data-port",
                    sentinel_port,
                    SENTINEL_DATA_PORT_OFFSET,
                )?,
            },
            needs_sentinel_data_port: !matches!(values.named("sentinel-data-port"), "0" | "off"),
            sentinel_password: values.secret("sentinel-requirepass"),
            sentinel_names: values.list("sentinel-master-name"),
            peer_bind: peer_bind(values),
            peer_port: derived_port(values, "peer-port", base, PEER_PORT_OFFSET)?.unwrap_or(0),
            admin_port: match values.named("admin-port") {
                "off" => None,
                _ => derived_port(values, "admin-port", base, ADMIN_PORT_OFFSET)?,
            },
            console: values.yes("console"),
            needs_admin_port: values.named("admin-port") != "0",
            announce_ip: values.optional("cluster-announce-ip"),
            announce_port: non_zero(values.number("cluster-announce-port")?),
            metrics_redis_compat: values.yes("metrics-redis-compat"),
            tcp_backlog: values.number("tcp-backlog")?,
            tcp_keepalive: values.seconds("tcp-keepalive")?,
            timeout: values.seconds("timeout")?,
            found_by_majority: values.yes("found-by-majority"),
            join_staged: values.yes("join-staged"),
            join: values.list("join"),
            node_name: values
                .optional("node-name")
                .unwrap_or_else(|| format!("{}-{}", host_name(), base.unwrap_or(0))),
            cluster_name: values.owned("cluster-name"),
            cluster_secret: values.secret("cluster-secret"),
            alternate_secret: values.secret("cluster-secret-alternate"),
            zone: values.owned("zone"),
            weight: values.number("weight")?,
            partitions: values.number("partitions")?,
            peer_timeout: values.milliseconds("peer-timeout-ms")?,
            failure_timeout: values.milliseconds("failure-timeout-ms")?,
            max_clock_skew: values.milliseconds("max-clock-skew-ms")?,
            replicas: values.number("replicas")?,
            read_quorum: values.number("read-quorum")?,
            write_quorum: values.number("write-quorum")?,
            write_zones: values.number("write-zones")?,
            spread_coordinators: values.yes("spread-coordinators"),
            read_leases: values.yes("read-leases"),
            database_quorums: database_quorums(values),
            strict_databases: databases(values, "strict-databases"),
            sloppy_databases: databases(values, "sloppy-databases"),
            dir: directory(values)?,
            fsync: Fsync::from_text(values.named("appendfsync")),
            disk_free_min: values.number("disk-free-min")?,
            scrub_interval: values.seconds("scrub-interval")?,
            disk_stall_timeout: values.seconds("disk-stall-timeout")?,
            max_in_flight: Some(values.number("max-in-flight")?).filter(|bytes| *bytes > 0),
            maxmemory: Some(values.number("maxmemory")?).filter(|bytes| *bytes > 0),
            databases: values.number("databases")?,
            redis_files: RedisFiles::read(values),
            backup: BackupConfig::read(values)?,
            background_throttle: values.yes("background-throttle"),
            background_limit: Some(values.milliseconds("background-limit-ms")?)
                .filter(|limit| !limit.is_zero()),
            background_floor: values.number("background-floor")?,
            sync_interval: values.milliseconds("sync-interval-ms")?,
            hint_limit: values.number("hint-limit")?,
            maxclients: values.number("maxclients")?,
            proto_max_bulk_len: values.number("proto-max-bulk-len")?,
            client_query_buffer_limit: values.number("client-query-buffer-limit")?,
            output_limit: limit("normal"),
            pubsub_output_limit: limit("pubsub"),
            keyspace_events: values.owned("notify-keyspace-events"),
            busy_reply_threshold: values.number("busy-reply-threshold")?,
            script_timeout_ms: values.number("script-timeout-ms")?,
            tracked_keys: values.number("tracking-table-max-keys")?,
            announces_7_2: values.named("redis-version") == "7.2",
            check_invariants: values.yes("check-invariants"),
            shutdown_timeout: Duration::from_secs(values.number("shutdown-timeout")?),
            slowlog_slower_than: u64::try_from(values.number::<i64>("slowlog-log-slower-than")?)
                .ok()
                .map(Duration::from_micros),
            slowlog_trace: values.yes("slowlog-trace"),
            trace_collector: values.optional("trace-collector"),
            trace_one_in: values.number("trace-one-in")?,
            slowlog_max_len: values.number("slowlog-max-len")?,
            type_settings: TypeSettings {
                block: values.number("stream-node-max-entries")?,
                window: IdempotencyWindow {
                    seconds: values.number("stream-idmp-duration")?,
                    size: values.number("stream-idmp-maxsize")?,
                },
                bloom: BloomDefaults {
                    error: values.number("bf-error-rate")?,
                    capacity: values.number("bf-initial-size")?,
                    expansion: values.number("bf-expansion-factor")?,
                },
                has_exact_vectors: values.yes("search-exact-vectors"),
                query: QueryDefaults::new(
                    values.number("search-default-dialect")?,
                    values.named("search-default-scorer"),
                )
                .unwrap_or(QueryDefaults::OF_REDIS),
            },
            compact_limits: compact_limits(values)?,
            eviction: EvictionRules {
                policy: EvictionPolicy::named(values.named("maxmemory-policy")),
                max_data: MaxData::parse(values.named("max-data")),
                databases: database_rules(values),
                samples: values.number("maxmemory-samples")?,
                log_factor: values.number("lfu-log-factor")?,
                decay_minutes: values.number("lfu-decay-time")?,
            },
            maxmemory_policy: values.owned("maxmemory-policy"),
            latency_threshold_ms: values.number("latency-monitor-threshold")?,
            latency_tracking: values.yes("latency-tracking"),
            latency_percentiles: values.owned("latency-tracking-info-percentiles"),
            protected_mode: values.yes("protected-mode"),
            requirepass: values.secret("requirepass"),
            tls,
            acl_file: values.file("aclfile"),
            acl_all_channels: values.named("acl-pubsub-default") == "allchannels",
            user_rates: user_rates(values),
            acl_log_max_len: values.number("acllog-max-len")?,
            login_timeout: values.seconds("login-timeout")?,
            maxclients_unauthenticated: values.number("maxclients-unauthenticated")?,
            log_level: LogLevel::from_text(values.named("loglevel")),
            log_file: values.file("logfile"),
            log_format: LogFormat::from_text(values.named("log-format")),
            pid_file: values.file("pidfile"),
            supervised: Supervised::from_text(values.named("supervised")),
            io_threads: Some(values.number("io-threads")?).filter(|threads| *threads > 0),
            daemonize: values.yes("daemonize"),
            exit_with_stdin: values.yes("exit-with-stdin"),
            doubts: overview::doubts(values),
        };
        // The default gives way to the node's other ports.
        if !config.needs_sentinel_data_port {
            let ports = config.ports();
            let is_free = |port: &u16| ports.iter().filter(|it| it.1 == Some(*port)).count() == 1;
            config.sentinel_data_port = config.sentinel_data_port.filter(is_free);
        }
        Ok(config)
    }

    /// Checks the constraints between settings.
    fn check(&self) -> Result<(), Unfit> {
        let n = self.replicas;
        let quorums = [
            ("read-quorum", "read", self.read_quorum),
            ("write-quorum", "write", self.write_quorum),
        ];
        for (name, kind, quorum) in quorums {
            let why = format!("the {kind} quorum cannot exceed replicas ({n})");
            require(quorum <= n, name, &why)?;
        }
        let why = "must be a power of two";
        require(self.partitions.is_power_of_two(), "partitions", why)?;
        let why = "at least one address is needed";
        require(!self.bind.is_empty(), "bind", why)?;
        require(is_name(&self.cluster_name), "cluster-name", NAME_RULE)?;
        require(is_name(&self.node_name), "node-name", NAME_RULE)?;
        require(is_name(&self.zone), "zone", NAME_RULE)?;
        // R and W are not checked against `replicas`, since a database may have its own N. A larger quorum means all owners.
        for (db, ..) in &self.database_quorums {
            self.check_database("database-quorum", *db)?;
        }
        for rule in &self.eviction.databases {
            self.check_database("database-max-data", rule.db.0)?;
        }
        for (name, databases) in [
            ("strict-databases", &self.strict_databases),
            ("sloppy-databases", &self.sloppy_databases),
        ] {
            if let StrictDatabases::These(named) = databases {
                named
                    .iter()
                    .try_for_each(|db| self.check_database(name, *db))?;
            }
        }
        if self.found_by_majority && self.join.is_empty() {
            let why = "found-by-majority needs the nodes of the cluster in 'join'";
            return Err(Unfit::new("found-by-majority", why));
        }
        self.check_ports()?;
        self.check_secret()
    }

    fn check_database(&self, name: &'static str, db: u8) -> Result<(), Unfit> {
        let count = self.databases;
        let why = format!("there is no database {db}: the setting 'databases' is {count}");
        require(u32::from(db) < count, name, &why)
    }

    fn ports(&self) -> [(&'static str, Option<u16>); 7] {
        [
            ("sentinel-port", self.sentinel_port),
            ("port", self.port),
            ("tls-port", self.tls.port),
            ("cluster-port", self.cluster_port),
            ("peer-port", Some(self.peer_port)),
            ("admin-port", self.admin_port),
            ("sentinel-data-port", self.sentinel_data_port),
        ]
    }

    fn check_ports(&self) -> Result<(), Unfit> {
        if !self.has_client_port() && self.unix_socket.is_none() {
            let why = "port and cluster-port cannot both be 0 without a tls-port or a unixsocket";
            return Err(Unfit::new("port", why));
        }
        if !self.has_client_port() && (!self.join.is_empty() || self.sentinel_port.is_some()) {
            let why = "join and sentinel-port need a port or a tls-port besides the unixsocket";
            return Err(Unfit::new("port", why));
        }
        if self.sentinel_port.is_some() && self.sentinel_port == self.admin_port {
            return Err(Unfit::new(
                "sentinel-port",
                "sentinel-port is also the port of /metrics: set admin-port to a free one, such as 9121",
            ));
        }
        if self.needs_sentinel_data_port && self.sentinel_port.is_none() {
            let why = "sentinel-data-port needs a sentinel-port";
            return Err(Unfit::new("sentinel-data-port", why));
        }
        let ports = self.ports();
        for (i, (name, port)) in ports.iter().enumerate() {
            if let Some(number) = port
                && let Some((other, _)) = ports.iter().take(i).find(|(_, other)| other == port)
            {
                let why = format!("{name} and {other} are both {number}");
                return Err(Unfit::new(name, why));
            }
        }
        Ok(())
    }

    /// Rejects non-loopback `peer-bind` and `join` addresses unless `cluster-secret` is set, because a node without a secret
    /// trusts every peer.
    fn check_secret(&self) -> Result<(), Unfit> {
        if self.cluster_secret.is_some() {
            return Ok(());
        }
        if let Some(Bind { host, .. }) = self.peer_bind.iter().find(|bind| !bind.is_loopback()) {
            let why = format!("listening for nodes on {host} requires a cluster-secret");
            return Err(Unfit::new("peer-bind", why));
        }
        if let Some(remote) = self.join.iter().find(|it| !is_loopback(host_of(it))) {
            let why = format!(
                "joining {remote}, on another machine, needs a cluster-secret, the same on every node"
            );
            return Err(Unfit::new("cluster-secret", why));
        }
        Ok(())
    }
}

const NAME_RULE: &str = "must be 1 to 128 letters, digits, '-', '_', '.' or ':'";

fn is_name(text: &str) -> bool {
    let fits = |c: char| c.is_alphanumeric() || matches!(c, '-' | '_' | '.' | ':');
    (1..=128).contains(&text.len()) && text.chars().all(fits)
}

fn non_zero(port: u16) -> Option<u16> {
    Some(port).filter(|port| *port > 0)
}

fn derived_port(
    values: &Values,
    name: &'static str,
    base: Option<u16>,
    offset: u16,
) -> Result<Option<u16>, Unfit> {
    if let Some(port) = non_zero(values.number(name)?) {
        return Ok(Some(port));
    }
    // The default port is `base + offset`, or `base - offset` if the sum would exceed 65535.
    let below = |base: u16| base.saturating_sub(offset);
    Ok(base.map(|base| base.checked_add(offset).unwrap_or(below(base))))
}

fn peer_bind(values: &Values) -> Vec<Bind> {
    let given = Bind::list(values.named("peer-bind"));
    if !given.is_empty() {
        return given;
    }
    let bind = Bind::list(values.named("bind"));
    if values.secret("cluster-secret").is_some() || bind.iter().all(Bind::is_loopback) {
        return bind;
    }
    Bind::list(LOOPBACK)
}

fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}

/// The data directory. Its default is a relative path, which is resolved here.
fn directory(values: &Values) -> Result<PathBuf, Unfit> {
    let path = read_path(values.named("dir")).map_err(|why| Unfit::new("dir", why))?;
    Ok(path.into())
}

/// This machine's name, as the kernel or the environment has it.
fn host_name() -> String {
    let kernel = std::fs::read_to_string("/proc/sys/kernel/hostname").ok();
    let name = kernel.or_else(|| std::env::var("HOSTNAME").ok());
    let name = name.as_deref().map(str::trim).filter(|name| is_name(name));
    name.unwrap_or("node").to_owned()
}

fn database_quorums(values: &Values) -> Vec<(u8, u8, u8)> {
    let numbers: Vec<u8> = values.list("database-quorum");
    let (triples, _) = numbers.as_chunks::<3>();
    triples.iter().map(|&triple| triple.into()).collect()
}

fn database_rules(values: &Values) -> Vec<DatabaseRule> {
    let words: Vec<String> = values.list("database-max-data");
    let rule = |[db, size, policy]: &[String; 3]| {
        Some(DatabaseRule {
            db: Db(db.parse().ok()?),
            max_data: MaxData::parse(size),
            policy: policy.clone(),
        })
    };
    words.as_chunks().0.iter().filter_map(rule).collect()
}

fn user_rates(values: &Values) -> Vec<(String, u32)> {
    let words: Vec<String> = values.list("user-rate");
    let rate = |[user, rate]: &[String; 2]| Some((user.clone(), rate.parse().ok()?));
    words.as_chunks().0.iter().filter_map(rate).collect()
}

fn databases(values: &Values, name: &'static str) -> StrictDatabases {
    match values.named(name) {
        "all" => StrictDatabases::All,
        _ => StrictDatabases::These(values.list(name)),
    }
}

fn output_limit(values: &Values, class: &str) -> OutputLimit {
    let words: Vec<String> = values.list("client-output-buffer-limit");
    let (groups, _) = words.as_chunks::<4>();
    let group = groups.iter().find(|[name, ..]| name == class);
    let number = |at: usize| group.and_then(|it| it.get(at)?.parse().ok()).unwrap_or(0);
    OutputLimit {
        hard: number(1),
        soft: number(2),
        soft_for: Duration::from_secs(number(3)),
    }
}

fn compact_limits(values: &Values) -> Result<CompactLimits, Unfit> {
    let listpack = |entries, value| {
        Ok(ListpackLimits {
            entries: values.number(entries)?,
            value: values.number(value)?,
        })
    };
    Ok(CompactLimits {
        hash: listpack("hash-max-listpack-entries", "hash-max-listpack-value")?,
        set: listpack("set-max-listpack-entries", "set-max-listpack-value")?,
        intset: values.number("set-max-intset-entries")?,
        zset: listpack("zset-max-listpack-entries", "zset-max-listpack-value")?,
    })
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::super::Sources;
    use super::*;
    use std::sync::Arc;

    fn config(text: &str) -> arc_swap::Guard<Arc<Config>> {
        Sources {
            stdin: Some(text.to_owned()),
            ..Sources::default()
        }
        .load()
        .unwrap()
        .config()
    }

    #[test]
    fn the_default_sentinel_data_port_follows_sentinel_port_and_gives_way() {
        let port = |text| config(text).sentinel_data_port;
        assert_eq!(port(""), None);
        assert_eq!(port("sentinel-port 26380"), Some(26880));
        assert_eq!(port("sentinel-port 26380\nadmin-port 26880"), None);
        assert_eq!(port("sentinel-port 26380\nsentinel-data-port off"), None);
        assert_eq!(port("sentinel-port 26380\nsentinel-data-port 7"), Some(7));
    }

    #[test]
    fn empty_configuration_yields_the_defaults() {
        let config = config("");
        assert_eq!((config.port, config.cluster_port), (Some(6379), None));
        assert_eq!((config.peer_port, config.admin_port), (16379, Some(26379)));
        assert_eq!(
            (config.replicas, config.read_quorum, config.write_quorum),
            (3, 2, 2)
        );
        assert_eq!(
            config
                .bind
                .iter()
                .map(|bind| bind.optional)
                .collect::<Vec<_>>(),
            [false, true]
        );
        assert!(config.node_name.ends_with("-6379") && config.dir.is_absolute());
        assert_eq!(
            (config.maxmemory, config.io_threads, config.timeout),
            (None, None, None)
        );
        assert_eq!(config.tcp_keepalive, Some(Duration::from_secs(300)));
    }

    #[test]
    fn peer_and_admin_ports_derive_from_the_client_port() {
        assert_eq!(config("port 7000").peer_port, 17000);
        assert_eq!(config("port 0\ncluster-port 7000").admin_port, Some(27000));
        assert_eq!(config("admin-port off").admin_port, None);
        assert_eq!(
            config("port 60000\npeer-port 1\nadmin-port off").peer_port,
            1
        );
        assert_eq!(
            (
                config("port 60000").peer_port,
                config("port 60000").admin_port
            ),
            (50000, Some(40000))
        );
        assert_eq!(
            (
                config("port 50000").peer_port,
                config("port 50000").admin_port
            ),
            (60000, Some(30000))
        );
    }

    #[test]
    fn relative_paths_resolve_against_the_dir_setting() {
        let log = |text: &str| config(text).log_file.clone().unwrap();
        assert_eq!(log("dir /d\nlogfile x.log"), Path::new("/d/x.log"));
        assert_eq!(log("logfile x.log\ndir /d"), Path::new("/d/x.log"));
        assert_eq!(log("dir /d\nlogfile /l/x.log"), Path::new("/l/x.log"));
        assert_eq!(log("logfile x.log"), Path::new("x.log"));
        assert_eq!(
            config("dir /d\npidfile run/x.pid").pid_file.as_deref(),
            Some(Path::new("/d/run/x.pid"))
        );
    }

    #[test]
    fn peer_port_binds_beyond_loopback_only_with_a_cluster_secret() {
        let hosts = |text| {
            config(text)
                .peer_bind
                .iter()
                .map(|bind| bind.host.clone())
                .collect::<Vec<_>>()
        };
        assert_eq!(hosts(""), ["127.0.0.1", "::1"]);
        assert_eq!(hosts("bind *"), ["127.0.0.1", "::1"]);
        assert_eq!(hosts("bind * ::*\ncluster-secret x"), ["0.0.0.0", "::"]);
        assert_eq!(
            hosts("bind *\ncluster-secret x\npeer-bind 10.0.0.1"),
            ["10.0.0.1"]
        );
    }

    #[test]
    fn strict_databases_setting_accepts_a_list_or_all() {
        assert_eq!(config("").strict_databases, StrictDatabases::These(vec![]));
        assert_eq!(
            config("strict-databases 7 2 7").strict_databases,
            StrictDatabases::These(vec![2, 7])
        );
        assert!(
            config("strict-databases ALL")
                .strict_databases
                .contains(200)
        );
        let why = |text: &str| {
            Sources {
                stdin: Some(text.to_owned()),
                ..Sources::default()
            }
            .load()
            .unwrap_err()
            .why
        };
        assert!(why("sloppy-databases 16").contains("no database 16"));
        assert!(why("strict-databases 16").contains("no database 16"));
        assert!(why("strict-databases 1 all").contains("'all' is not a database"));
    }

    #[test]
    fn databases_may_have_quorums_of_their_own() {
        assert_eq!(config("").database_quorums, []);
        let text = "database-quorum 5 2 2\ndatabase-quorum 0 3 3\ndatabase-quorum 0 1 3";
        assert_eq!(config(text).database_quorums, [(0, 1, 3), (5, 2, 2)]);
        let why = |text: &str| {
            Sources {
                stdin: Some(text.to_owned()),
                ..Sources::default()
            }
            .load()
            .unwrap_err()
            .why
        };
        assert!(why("database-quorum 16 1 1").contains("no database 16"));
        assert!(why("database-quorum 1 1 17").contains("between 1 and 16"));
        assert_eq!(
            config("database-quorum 1 3 4").database_quorums,
            [(1, 3, 4)],
            "its N may be larger than that of all"
        );
        let environment = vec![(
            "REDYNAMO_DATABASE_QUORUM".to_owned(),
            "1 1 3 2 3 1".to_owned(),
        )];
        let settings = Sources {
            environment,
            ..Sources::default()
        }
        .load()
        .unwrap();
        assert_eq!(settings.config().database_quorums, [(1, 1, 3), (2, 3, 1)]);
    }
}
