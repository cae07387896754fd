//! Directives of Redis 7.2 that have no effect here. Most are accepted, validated and shown by
//! `CONFIG GET`, so that an existing redis.conf and the `CONFIG SET` of tools work. Those that
//! would be dangerous to ignore are refused. Names, bounds and defaults are those of Redis 7.2.

use super::special;
use super::table::{Directive, INT, LONG, Meaning, Mutability, bytes, int, ours};
use super::value::SettingKind::{self, Bool, BytesOrPercent, Choice, Flags, Text, Words};

const UINT: i128 = u32::MAX as i128;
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
    ..ignored("replicaof", Words(special::replica_of), "")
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
    ignored("activedefrag", Bool, "no"),
    ignored("activerehashing", Bool, "yes"),
    ignored("always-show-logo", Bool, "no").fixed(),
    hidden("aof-disable-auto-gc", Bool, "no"),
    ignored("aof-rewrite-incremental-fsync", Bool, "yes"),
    ignored("aof-timestamp-enabled", Bool, "no"),
    ignored("aof-use-rdb-preamble", Bool, "yes"),
    ignored("aof_rewrite_cpulist", Text, "")
        .fixed()
        .alias("aof-rewrite-cpulist"),
    ignored("auto-aof-rewrite-min-size", bytes(0, LONG), "67108864"),
    ignored("auto-aof-rewrite-percentage", int(0, INT), "100"),
    ignored("bgsave_cpulist", Text, "")
        .fixed()
        .alias("bgsave-cpulist"),
    ignored("bind-source-addr", Text, ""),
    ignored("bio_cpulist", Text, "")
        .fixed()
        .alias("bio-cpulist"),
    ignored("cluster-allow-pubsubshard-when-down", Bool, "yes"),
    ignored("cluster-allow-reads-when-down", Bool, "no"),
    ignored("cluster-allow-replica-migration", Bool, "yes"),
    ignored("cluster-announce-bus-port", int(0, 65535), "0"),
    ignored("cluster-announce-hostname", Words(special::host_name), ""),
    ignored("cluster-announce-human-nodename", Text, ""),
    ignored("cluster-announce-tls-port", int(0, 65535), "0"),
    ignored("cluster-config-file", Text, "nodes.conf").fixed(),
    ignored("cluster-enabled", Bool, "no").fixed(),
    ignored("cluster-link-sendbuf-limit", bytes(0, UNSIGNED), "0"),
    ignored("cluster-migration-barrier", int(0, INT), "1"),
    ignored("cluster-node-timeout", int(0, LONG), "15000"),
    hidden("cluster-ping-interval", int(0, LONG), "0"),
    ignored("cluster-preferred-endpoint-type", Choice(ENDPOINT), "ip"),
    ignored("cluster-replica-no-failover", Bool, "no").alias("cluster-slave-no-failover"),
    ignored("cluster-replica-validity-factor", int(0, INT), "10")
        .alias("cluster-slave-validity-factor"),
    ignored("cluster-require-full-coverage", Bool, "yes"),
    ignored("crash-log-enabled", Bool, "yes"),
    ignored("crash-memcheck-enabled", Bool, "yes"),
    ignored("disable-thp", Bool, "yes").fixed(),
    ignored("dynamic-hz", Bool, "yes"),
    ignored("enable-module-command", Choice(PROTECTED_ACTION), "no").fixed(),
    ignored("enable-protected-configs", Choice(PROTECTED_ACTION), "no").fixed(),
    ignored("hll-sparse-max-bytes", bytes(0, LONG), "3000"),
    ignored("hz", int(0, INT), "10"),
    ignored("ignore-warnings", Text, ""),
    ignored("io-threads-do-reads", Bool, "no").fixed(),
    ignored("jemalloc-bg-thread", Bool, "yes"),
    hidden("key-load-delay", int(-INT - 1, INT), "0"),
    ignored("lazyfree-lazy-eviction", Bool, "no"),
    ignored("lazyfree-lazy-expire", Bool, "no"),
    ignored("lazyfree-lazy-server-del", Bool, "no"),
    ignored("lazyfree-lazy-user-del", Bool, "no"),
    ignored("lazyfree-lazy-user-flush", Bool, "no"),
    ignored("list-compress-depth", int(0, INT), "0"),
    ignored("list-max-listpack-size", int(-INT - 1, INT), "-2").alias("list-max-ziplist-size"),
    hidden(
        "loading-process-events-interval-bytes",
        int(1024, INT),
        "2097152",
    ),
    ignored("locale-collate", Text, ""),
    ignored("masterauth", Text, "")
        .alias("primaryauth")
        .concealed(),
    ignored("masteruser", Text, "")
        .redacted()
        .alias("primaryuser"),
    ignored("maxmemory-clients", BytesOrPercent, "0"),
    ignored("maxmemory-eviction-tenacity", int(0, 100), "10"),
    ignored("min-replicas-max-lag", int(0, INT), "10").alias("min-slaves-max-lag"),
    ignored("min-replicas-to-write", int(0, INT), "0").alias("min-slaves-to-write"),
    ignored("no-appendfsync-on-rewrite", Bool, "no"),
    ignored("oom-score-adj", Choice(OOM_ADJUST), "no"),
    ignored(
        "oom-score-adj-values",
        Words(special::oom_scores),
        "0 200 800",
    ),
    ignored(
        "proc-title-template",
        Text,
        "{title} {listen-addr} {server-mode}",
    ),
    ignored("propagation-error-behavior", Choice(PROPAGATION), "ignore"),
    ignored("rdb-del-sync-files", Bool, "no"),
    hidden("rdb-key-save-delay", int(-INT - 1, INT), "0"),
    ignored("rdb-save-incremental-fsync", Bool, "yes"),
    ignored("rdbchecksum", Bool, "yes").fixed(),
    ignored("rdbcompression", Bool, "yes"),
    ignored("repl-backlog-size", bytes(1, LONG), "1048576"),
    ignored("repl-backlog-ttl", int(0, LONG), "3600"),
    ignored("repl-disable-tcp-nodelay", Bool, "no"),
    ignored("repl-diskless-load", Choice(DISKLESS_LOAD), "disabled"),
    ignored("repl-diskless-sync", Bool, "yes"),
    ignored("repl-diskless-sync-delay", int(0, INT), "5"),
    ignored("repl-diskless-sync-max-replicas", int(0, INT), "0"),
    ignored("repl-ping-replica-period", int(1, INT), "10").alias("repl-ping-slave-period"),
    ignored("repl-timeout", int(1, INT), "60"),
    ignored("replica-announce-ip", Text, "").alias("slave-announce-ip"),
    ignored("replica-announce-port", int(0, 65535), "0").alias("slave-announce-port"),
    ignored("replica-announced", Bool, "yes"),
    ignored("replica-ignore-disk-write-errors", Bool, "no"),
    ignored("replica-ignore-maxmemory", Bool, "yes").alias("slave-ignore-maxmemory"),
    ignored("replica-lazy-flush", Bool, "no").alias("slave-lazy-flush"),
    ignored("replica-priority", int(0, INT), "100").alias("slave-priority"),
    ignored("replica-read-only", Bool, "yes").alias("slave-read-only"),
    ignored("replica-serve-stale-data", Bool, "yes").alias("slave-serve-stale-data"),
    ignored("sanitize-dump-payload", Choice(SANITIZE), "no"),
    ignored("save", Words(special::save), "3600 1 300 100 60 10000")
        .accumulates()
        .may_be_bare()
        .words_per_line(2),
    ignored("server_cpulist", Text, "")
        .fixed()
        .alias("server-cpulist"),
    ignored("set-proc-title", Bool, "yes").fixed(),
    ignored("shutdown-on-sigint", Flags(SHUTDOWN), "default"),
    ignored("shutdown-on-sigterm", Flags(SHUTDOWN), "default"),
    ignored("socket-mark-id", int(0, UINT), "0").fixed(),
    ignored("stop-writes-on-bgsave-error", Bool, "yes"),
    ignored("stream-node-max-bytes", bytes(0, LONG), "4096"),
    ignored("syslog-enabled", Bool, "no").fixed(),
    ignored("syslog-facility", Choice(FACILITY), "local0").fixed(),
    ignored("syslog-ident", Text, "redis").fixed(),
    ignored("tls-dh-params-file", Text, ""),
    ignored("tls-replication", Bool, "no"),
    hidden("use-exit-on-panic", Bool, "no"),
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
    ignored(name, kind, default).hidden()
}

impl Directive {
    /// Makes `CONFIG SET` refuse to change the directive.
    pub(super) const fn fixed(mut self) -> Directive {
        self.change = Mutability::Fixed;
        self
    }
}
