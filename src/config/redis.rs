//! Directives of Redis 7.2 that have no effect here. Most are accepted, validated and shown by
//! `CONFIG GET`, so that an existing redis.conf and the `CONFIG SET` of tools work. Those that
//! would be dangerous to ignore are refused. Names, bounds and defaults are those of Redis 7.2.

use super::special;
use super::table::{Directive, Meaning, Mutability, bytes, int, ours};
use super::value::SettingKind;

const INT: i128 = i32::MAX as i128;
const UINT: i128 = u32::MAX as i128;
const LONG: i128 = i64::MAX as i128;
const UNSIGNED: i128 = u64::MAX as i128;

const DISKLESS_LOAD: &[&str] = &["disabled", "on-empty-db", "swapdb"];
const ENDPOINT: &[&str] = &["ip", "hostname", "unknown-endpoint"];
pub(super) const EVICTION: &[&str] = &[
    "volatile-lru",
    "volatile-lfu",
    "volatile-random",
    "volatile-ttl",
    "allkeys-lru",
    "allkeys-lfu",
    "allkeys-random",
    "noeviction",
    "volatile-lrm",
    "allkeys-lrm",
];
const FACILITY: &[&str] = &[
    "user", "local0", "local1", "local2", "local3", "local4", "local5", "local6", "local7",
];
const OOM_ADJUST: &[&str] = &["no", "yes", "relative", "absolute"];
const PROPAGATION: &[&str] = &["ignore", "panic", "panic-on-replicas"];
pub(super) const PROTECTED_ACTION: &[&str] = &["no", "yes", "local"];
const SANITIZE: &[&str] = &["no", "yes", "clients"];
const SHUTDOWN: &[&str] = &["default", "save", "nosave", "now", "force"];

/// Redis directives for unsupported features. A value that turns the feature off is accepted; any other is refused with an
/// explanation.
pub(super) const REFUSED: &[Directive] = &[Directive {
    meaning: Meaning::Refused,
    doc: "redynamo nodes have no master or replica roles: use 'join host:peer-port' to make a cluster",
    ..ignored("replicaof", SettingKind::Words(special::replica_of), "")
        .fixed()
        .alias("slaveof")
}];

/// Directives that are accepted and ignored, sorted by name.
pub(super) const IGNORED: &[Directive] = &[
    ignored("active-defrag-cycle-max", int(1, 99), "25"),
    ignored("active-defrag-cycle-min", int(1, 99), "1"),
    ignored("active-defrag-ignore-bytes", bytes(1, LONG), "104857600"),
    ignored("active-defrag-max-scan-fields", int(1, LONG), "1000"),
    ignored("active-defrag-threshold-lower", int(0, 1000), "10"),
    ignored("active-defrag-threshold-upper", int(0, 1000), "100"),
    ignored("active-expire-effort", int(1, 10), "1"),
    ignored("activedefrag", SettingKind::Bool, "no"),
    ignored("activerehashing", SettingKind::Bool, "yes"),
    ignored("always-show-logo", SettingKind::Bool, "no").fixed(),
    hidden("aof-disable-auto-gc", SettingKind::Bool, "no"),
    ignored("aof-rewrite-incremental-fsync", SettingKind::Bool, "yes"),
    ignored("aof-timestamp-enabled", SettingKind::Bool, "no"),
    ignored("aof-use-rdb-preamble", SettingKind::Bool, "yes"),
    ignored("aof_rewrite_cpulist", SettingKind::Text, "")
        .fixed()
        .alias("aof-rewrite-cpulist"),
    ignored("auto-aof-rewrite-min-size", bytes(0, LONG), "67108864"),
    ignored("auto-aof-rewrite-percentage", int(0, INT), "100"),
    ignored("bgsave_cpulist", SettingKind::Text, "")
        .fixed()
        .alias("bgsave-cpulist"),
    ignored("bind-source-addr", SettingKind::Text, ""),
    ignored("bio_cpulist", SettingKind::Text, "")
        .fixed()
        .alias("bio-cpulist"),
    ignored(
        "cluster-allow-pubsubshard-when-down",
        SettingKind::Bool,
        "yes",
    ),
    ignored("cluster-allow-reads-when-down", SettingKind::Bool, "no"),
    ignored("cluster-allow-replica-migration", SettingKind::Bool, "yes"),
    ignored("cluster-announce-bus-port", int(0, 65535), "0"),
    ignored(
        "cluster-announce-hostname",
        SettingKind::Words(special::host_name),
        "",
    ),
    ignored("cluster-announce-human-nodename", SettingKind::Text, ""),
    ignored("cluster-announce-tls-port", int(0, 65535), "0"),
    ignored("cluster-config-file", SettingKind::Text, "nodes.conf").fixed(),
    ignored("cluster-enabled", SettingKind::Bool, "no").fixed(),
    ignored("cluster-link-sendbuf-limit", bytes(0, UNSIGNED), "0"),
    ignored("cluster-migration-barrier", int(0, INT), "1"),
    ignored("cluster-node-timeout", int(0, LONG), "15000"),
    hidden("cluster-ping-interval", int(0, LONG), "0"),
    ignored(
        "cluster-preferred-endpoint-type",
        SettingKind::Choice(ENDPOINT),
        "ip",
    ),
    ignored("cluster-replica-no-failover", SettingKind::Bool, "no")
        .alias("cluster-slave-no-failover"),
    ignored("cluster-replica-validity-factor", int(0, INT), "10")
        .alias("cluster-slave-validity-factor"),
    ignored("cluster-require-full-coverage", SettingKind::Bool, "yes"),
    ignored("crash-log-enabled", SettingKind::Bool, "yes"),
    ignored("crash-memcheck-enabled", SettingKind::Bool, "yes"),
    ignored("disable-thp", SettingKind::Bool, "yes").fixed(),
    ignored("dynamic-hz", SettingKind::Bool, "yes"),
    ignored(
        "enable-module-command",
        SettingKind::Choice(PROTECTED_ACTION),
        "no",
    )
    .fixed(),
    ignored(
        "enable-protected-configs",
        SettingKind::Choice(PROTECTED_ACTION),
        "no",
    )
    .fixed(),
    ignored("hll-sparse-max-bytes", bytes(0, LONG), "3000"),
    ignored("hz", int(0, INT), "10"),
    ignored("ignore-warnings", SettingKind::Text, ""),
    ignored("io-threads-do-reads", SettingKind::Bool, "no").fixed(),
    ignored("jemalloc-bg-thread", SettingKind::Bool, "yes"),
    hidden("key-load-delay", int(-INT - 1, INT), "0"),
    ignored("lazyfree-lazy-eviction", SettingKind::Bool, "no"),
    ignored("lazyfree-lazy-expire", SettingKind::Bool, "no"),
    ignored("lazyfree-lazy-server-del", SettingKind::Bool, "no"),
    ignored("lazyfree-lazy-user-del", SettingKind::Bool, "no"),
    ignored("lazyfree-lazy-user-flush", SettingKind::Bool, "no"),
    ignored("list-compress-depth", int(0, INT), "0"),
    ignored("list-max-listpack-size", int(-INT - 1, INT), "-2").alias("list-max-ziplist-size"),
    hidden(
        "loading-process-events-interval-bytes",
        int(1024, INT),
        "2097152",
    ),
    ignored("locale-collate", SettingKind::Text, ""),
    ignored("masterauth", SettingKind::Text, "")
        .alias("primaryauth")
        .concealed(),
    ignored("masteruser", SettingKind::Text, "")
        .redacted()
        .alias("primaryuser"),
    ignored("maxmemory-clients", SettingKind::BytesOrPercent, "0"),
    ignored("maxmemory-eviction-tenacity", int(0, 100), "10"),
    ignored("min-replicas-max-lag", int(0, INT), "10").alias("min-slaves-max-lag"),
    ignored("min-replicas-to-write", int(0, INT), "0").alias("min-slaves-to-write"),
    ignored("no-appendfsync-on-rewrite", SettingKind::Bool, "no"),
    ignored("oom-score-adj", SettingKind::Choice(OOM_ADJUST), "no"),
    ignored(
        "oom-score-adj-values",
        SettingKind::Words(special::oom_scores),
        "0 200 800",
    ),
    ignored(
        "proc-title-template",
        SettingKind::Text,
        "{title} {listen-addr} {server-mode}",
    ),
    ignored(
        "propagation-error-behavior",
        SettingKind::Choice(PROPAGATION),
        "ignore",
    ),
    ignored("rdb-del-sync-files", SettingKind::Bool, "no"),
    hidden("rdb-key-save-delay", int(-INT - 1, INT), "0"),
    ignored("rdb-save-incremental-fsync", SettingKind::Bool, "yes"),
    ignored("rdbchecksum", SettingKind::Bool, "yes").fixed(),
    ignored("rdbcompression", SettingKind::Bool, "yes"),
    ignored("repl-backlog-size", bytes(1, LONG), "1048576"),
    ignored("repl-backlog-ttl", int(0, LONG), "3600"),
    ignored("repl-disable-tcp-nodelay", SettingKind::Bool, "no"),
    ignored(
        "repl-diskless-load",
        SettingKind::Choice(DISKLESS_LOAD),
        "disabled",
    ),
    ignored("repl-diskless-sync", SettingKind::Bool, "yes"),
    ignored("repl-diskless-sync-delay", int(0, INT), "5"),
    ignored("repl-diskless-sync-max-replicas", int(0, INT), "0"),
    ignored("repl-ping-replica-period", int(1, INT), "10").alias("repl-ping-slave-period"),
    ignored("repl-timeout", int(1, INT), "60"),
    ignored("replica-announce-ip", SettingKind::Text, "").alias("slave-announce-ip"),
    ignored("replica-announce-port", int(0, 65535), "0").alias("slave-announce-port"),
    ignored("replica-announced", SettingKind::Bool, "yes"),
    ignored("replica-ignore-disk-write-errors", SettingKind::Bool, "no"),
    ignored("replica-ignore-maxmemory", SettingKind::Bool, "yes").alias("slave-ignore-maxmemory"),
    ignored("replica-lazy-flush", SettingKind::Bool, "no").alias("slave-lazy-flush"),
    ignored("replica-priority", int(0, INT), "100").alias("slave-priority"),
    ignored("replica-read-only", SettingKind::Bool, "yes").alias("slave-read-only"),
    ignored("replica-serve-stale-data", SettingKind::Bool, "yes").alias("slave-serve-stale-data"),
    ignored("sanitize-dump-payload", SettingKind::Choice(SANITIZE), "no"),
    ignored(
        "save",
        SettingKind::Words(special::save),
        "3600 1 300 100 60 10000",
    )
    .accumulates()
    .may_be_bare()
    .words_per_line(2),
    ignored("server_cpulist", SettingKind::Text, "")
        .fixed()
        .alias("server-cpulist"),
    ignored("set-proc-title", SettingKind::Bool, "yes").fixed(),
    ignored(
        "shutdown-on-sigint",
        SettingKind::Flags(SHUTDOWN),
        "default",
    ),
    ignored(
        "shutdown-on-sigterm",
        SettingKind::Flags(SHUTDOWN),
        "default",
    ),
    ignored("socket-mark-id", int(0, UINT), "0").fixed(),
    ignored("stop-writes-on-bgsave-error", SettingKind::Bool, "yes"),
    ignored("stream-node-max-bytes", bytes(0, LONG), "4096"),
    ignored("syslog-enabled", SettingKind::Bool, "no").fixed(),
    ignored("syslog-facility", SettingKind::Choice(FACILITY), "local0").fixed(),
    ignored("syslog-ident", SettingKind::Text, "redis").fixed(),
    ignored("tls-dh-params-file", SettingKind::Text, ""),
    ignored("tls-replication", SettingKind::Bool, "no"),
    hidden("use-exit-on-panic", SettingKind::Bool, "no"),
    hidden("watchdog-period", int(0, INT), "0"),
];

const fn ignored(name: &'static str, kind: SettingKind, default: &'static str) -> Directive {
    let doc = "A Redis directive that has no effect in redynamo.";
    Directive {
        meaning: Meaning::Ignored,
        doc,
        ..ours(name, kind, default, Mutability::Live)
    }
}

/// Like [`ignored`], but `CONFIG GET` patterns do not match the directive, as in Redis 7.2.
pub(super) const fn hidden(
    name: &'static str,
    kind: SettingKind,
    default: &'static str,
) -> Directive {
    Directive {
        hidden: true,
        ..ignored(name, kind, default)
    }
}

impl Directive {
    /// Makes `CONFIG SET` refuse to change the directive.
    pub(super) const fn fixed(mut self) -> Directive {
        self.change = Mutability::Fixed;
        self
    }
}
