//! Directives of Redis 7.2 that have no effect here. Most are accepted, validated and shown by
//! `CONFIG GET`, so that an existing redis.conf and the `CONFIG SET` of tools work. Those that
//! would be dangerous to ignore are refused. Names, bounds and defaults are those of Redis 7.2.

use super::special;
use super::table::{
    Directive, Meaning, Mutability, Mutability::Fixed, Mutability::Live, bytes, int, ours,
};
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

/// Directives whose harmless value is accepted and whose other values are refused with a reason.
pub(super) const REFUSED: &[Directive] = &[refused(
    "replicaof",
    SettingKind::Words(special::replica_of),
    "",
    Fixed,
    "every node is the same here, none replicates another: use 'join host:peer-port' to make a cluster",
)
.alias("slaveof")];

/// Directives that are accepted and ignored, sorted by name.
pub(super) const IGNORED: &[Directive] = &[
    ignored("active-defrag-cycle-max", int(1, 99), "25", Live),
    ignored("active-defrag-cycle-min", int(1, 99), "1", Live),
    ignored(
        "active-defrag-ignore-bytes",
        bytes(1, LONG),
        "104857600",
        Live,
    ),
    ignored("active-defrag-max-scan-fields", int(1, LONG), "1000", Live),
    ignored("active-defrag-threshold-lower", int(0, 1000), "10", Live),
    ignored("active-defrag-threshold-upper", int(0, 1000), "100", Live),
    ignored("active-expire-effort", int(1, 10), "1", Live),
    ignored("activedefrag", SettingKind::Bool, "no", Live),
    ignored("activerehashing", SettingKind::Bool, "yes", Live),
    ignored("always-show-logo", SettingKind::Bool, "no", Fixed),
    hidden("aof-disable-auto-gc", SettingKind::Bool, "no", Live),
    ignored(
        "aof-rewrite-incremental-fsync",
        SettingKind::Bool,
        "yes",
        Live,
    ),
    ignored("aof-timestamp-enabled", SettingKind::Bool, "no", Live),
    ignored("aof-use-rdb-preamble", SettingKind::Bool, "yes", Live),
    ignored("aof_rewrite_cpulist", SettingKind::Text, "", Fixed).alias("aof-rewrite-cpulist"),
    ignored(
        "auto-aof-rewrite-min-size",
        bytes(0, LONG),
        "67108864",
        Live,
    ),
    ignored("auto-aof-rewrite-percentage", int(0, INT), "100", Live),
    ignored("bgsave_cpulist", SettingKind::Text, "", Fixed).alias("bgsave-cpulist"),
    ignored("bind-source-addr", SettingKind::Text, "", Live),
    ignored("bio_cpulist", SettingKind::Text, "", Fixed).alias("bio-cpulist"),
    ignored(
        "cluster-allow-pubsubshard-when-down",
        SettingKind::Bool,
        "yes",
        Live,
    ),
    ignored(
        "cluster-allow-reads-when-down",
        SettingKind::Bool,
        "no",
        Live,
    ),
    ignored(
        "cluster-allow-replica-migration",
        SettingKind::Bool,
        "yes",
        Live,
    ),
    ignored("cluster-announce-bus-port", int(0, 65535), "0", Live),
    ignored(
        "cluster-announce-hostname",
        SettingKind::Words(special::host_name),
        "",
        Live,
    ),
    ignored(
        "cluster-announce-human-nodename",
        SettingKind::Text,
        "",
        Live,
    ),
    ignored("cluster-announce-tls-port", int(0, 65535), "0", Live),
    ignored(
        "cluster-config-file",
        SettingKind::Text,
        "nodes.conf",
        Fixed,
    ),
    ignored("cluster-enabled", SettingKind::Bool, "no", Fixed),
    ignored("cluster-link-sendbuf-limit", bytes(0, UNSIGNED), "0", Live),
    ignored("cluster-migration-barrier", int(0, INT), "1", Live),
    ignored("cluster-node-timeout", int(0, LONG), "15000", Live),
    hidden("cluster-ping-interval", int(0, LONG), "0", Live),
    ignored(
        "cluster-preferred-endpoint-type",
        SettingKind::Choice(ENDPOINT),
        "ip",
        Live,
    ),
    ignored("cluster-replica-no-failover", SettingKind::Bool, "no", Live)
        .alias("cluster-slave-no-failover"),
    ignored("cluster-replica-validity-factor", int(0, INT), "10", Live)
        .alias("cluster-slave-validity-factor"),
    ignored(
        "cluster-require-full-coverage",
        SettingKind::Bool,
        "yes",
        Live,
    ),
    ignored("crash-log-enabled", SettingKind::Bool, "yes", Live),
    ignored("crash-memcheck-enabled", SettingKind::Bool, "yes", Live),
    ignored("disable-thp", SettingKind::Bool, "yes", Fixed),
    ignored("dynamic-hz", SettingKind::Bool, "yes", Live),
    ignored(
        "enable-module-command",
        SettingKind::Choice(PROTECTED_ACTION),
        "no",
        Fixed,
    ),
    ignored(
        "enable-protected-configs",
        SettingKind::Choice(PROTECTED_ACTION),
        "no",
        Fixed,
    ),
    ignored("hll-sparse-max-bytes", bytes(0, LONG), "3000", Live),
    ignored("hz", int(0, INT), "10", Live),
    ignored("ignore-warnings", SettingKind::Text, "", Live),
    ignored("io-threads-do-reads", SettingKind::Bool, "no", Fixed),
    ignored("jemalloc-bg-thread", SettingKind::Bool, "yes", Live),
    hidden("key-load-delay", int(-INT - 1, INT), "0", Live),
    ignored("lazyfree-lazy-eviction", SettingKind::Bool, "no", Live),
    ignored("lazyfree-lazy-expire", SettingKind::Bool, "no", Live),
    ignored("lazyfree-lazy-server-del", SettingKind::Bool, "no", Live),
    ignored("lazyfree-lazy-user-del", SettingKind::Bool, "no", Live),
    ignored("lazyfree-lazy-user-flush", SettingKind::Bool, "no", Live),
    ignored("list-compress-depth", int(0, INT), "0", Live),
    ignored("list-max-listpack-size", int(-INT - 1, INT), "-2", Live)
        .alias("list-max-ziplist-size"),
    hidden(
        "loading-process-events-interval-bytes",
        int(1024, INT),
        "2097152",
        Live,
    ),
    ignored("locale-collate", SettingKind::Text, "", Live),
    ignored("masterauth", SettingKind::Text, "", Live)
        .alias("primaryauth")
        .concealed(),
    ignored("masteruser", SettingKind::Text, "", Live)
        .redacted()
        .alias("primaryuser"),
    ignored("maxmemory-clients", SettingKind::BytesOrPercent, "0", Live),
    ignored("maxmemory-eviction-tenacity", int(0, 100), "10", Live),
    ignored("min-replicas-max-lag", int(0, INT), "10", Live).alias("min-slaves-max-lag"),
    ignored("min-replicas-to-write", int(0, INT), "0", Live).alias("min-slaves-to-write"),
    ignored("no-appendfsync-on-rewrite", SettingKind::Bool, "no", Live),
    ignored("oom-score-adj", SettingKind::Choice(OOM_ADJUST), "no", Live),
    ignored(
        "oom-score-adj-values",
        SettingKind::Words(special::oom_scores),
        "0 200 800",
        Live,
    ),
    ignored(
        "proc-title-template",
        SettingKind::Text,
        "{title} {listen-addr} {server-mode}",
        Live,
    ),
    ignored(
        "propagation-error-behavior",
        SettingKind::Choice(PROPAGATION),
        "ignore",
        Live,
    ),
    ignored("rdb-del-sync-files", SettingKind::Bool, "no", Live),
    hidden("rdb-key-save-delay", int(-INT - 1, INT), "0", Live),
    ignored("rdb-save-incremental-fsync", SettingKind::Bool, "yes", Live),
    ignored("rdbchecksum", SettingKind::Bool, "yes", Fixed),
    ignored("rdbcompression", SettingKind::Bool, "yes", Live),
    ignored("repl-backlog-size", bytes(1, LONG), "1048576", Live),
    ignored("repl-backlog-ttl", int(0, LONG), "3600", Live),
    ignored("repl-disable-tcp-nodelay", SettingKind::Bool, "no", Live),
    ignored(
        "repl-diskless-load",
        SettingKind::Choice(DISKLESS_LOAD),
        "disabled",
        Live,
    ),
    ignored("repl-diskless-sync", SettingKind::Bool, "yes", Live),
    ignored("repl-diskless-sync-delay", int(0, INT), "5", Live),
    ignored("repl-diskless-sync-max-replicas", int(0, INT), "0", Live),
    ignored("repl-ping-replica-period", int(1, INT), "10", Live).alias("repl-ping-slave-period"),
    ignored("repl-timeout", int(1, INT), "60", Live),
    ignored("replica-announce-ip", SettingKind::Text, "", Live).alias("slave-announce-ip"),
    ignored("replica-announce-port", int(0, 65535), "0", Live).alias("slave-announce-port"),
    ignored("replica-announced", SettingKind::Bool, "yes", Live),
    ignored(
        "replica-ignore-disk-write-errors",
        SettingKind::Bool,
        "no",
        Live,
    ),
    ignored("replica-ignore-maxmemory", SettingKind::Bool, "yes", Live)
        .alias("slave-ignore-maxmemory"),
    ignored("replica-lazy-flush", SettingKind::Bool, "no", Live).alias("slave-lazy-flush"),
    ignored("replica-priority", int(0, INT), "100", Live).alias("slave-priority"),
    ignored("replica-read-only", SettingKind::Bool, "yes", Live).alias("slave-read-only"),
    ignored("replica-serve-stale-data", SettingKind::Bool, "yes", Live)
        .alias("slave-serve-stale-data"),
    ignored(
        "sanitize-dump-payload",
        SettingKind::Choice(SANITIZE),
        "no",
        Live,
    ),
    ignored(
        "save",
        SettingKind::Words(special::save),
        "3600 1 300 100 60 10000",
        Live,
    )
    .accumulates()
    .may_be_bare()
    .words_per_line(2),
    ignored("server_cpulist", SettingKind::Text, "", Fixed).alias("server-cpulist"),
    ignored("set-proc-title", SettingKind::Bool, "yes", Fixed),
    ignored(
        "shutdown-on-sigint",
        SettingKind::Flags(SHUTDOWN),
        "default",
        Live,
    ),
    ignored(
        "shutdown-on-sigterm",
        SettingKind::Flags(SHUTDOWN),
        "default",
        Live,
    ),
    ignored("socket-mark-id", int(0, UINT), "0", Fixed),
    ignored(
        "stop-writes-on-bgsave-error",
        SettingKind::Bool,
        "yes",
        Live,
    ),
    ignored("stream-node-max-bytes", bytes(0, LONG), "4096", Live),
    ignored("syslog-enabled", SettingKind::Bool, "no", Fixed),
    ignored(
        "syslog-facility",
        SettingKind::Choice(FACILITY),
        "local0",
        Fixed,
    ),
    ignored("syslog-ident", SettingKind::Text, "redis", Fixed),
    ignored("tls-dh-params-file", SettingKind::Text, "", Live),
    ignored("tls-replication", SettingKind::Bool, "no", Live),
    hidden("use-exit-on-panic", SettingKind::Bool, "no", Live),
    hidden("watchdog-period", int(0, INT), "0", Live),
];

const fn ignored(
    name: &'static str,
    kind: SettingKind,
    default: &'static str,
    change: Mutability,
) -> Directive {
    let doc = "A Redis directive that has no effect in redynamo.";
    Directive {
        meaning: Meaning::Ignored,
        doc,
        ..ours(name, kind, default, change)
    }
}

/// Like [`ignored`], but `CONFIG GET` patterns do not match the directive, as in Redis 7.2.
pub(super) const fn hidden(
    name: &'static str,
    kind: SettingKind,
    default: &'static str,
    change: Mutability,
) -> Directive {
    Directive {
        hidden: true,
        ..ignored(name, kind, default, change)
    }
}

const fn refused(
    name: &'static str,
    kind: SettingKind,
    default: &'static str,
    change: Mutability,
    why: &'static str,
) -> Directive {
    Directive {
        meaning: Meaning::Refused,
        doc: why,
        ..ignored(name, kind, default, change)
    }
}
