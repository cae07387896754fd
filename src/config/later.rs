//! Directives of Valkey and of Redis after 7.2. They are accepted and ignored, so that a
//! configuration for those servers starts a node. No `CONFIG GET` pattern lists them, because
//! clients of Redis 7.2 do not expect them. Defaults are those of Redis 8.8 and Valkey 9.1.

use super::redis::hidden;
use super::table::{Directive, LONG, PORT, bytes, int};
use super::value::SettingKind::{Bool, Text};

/// Directives that are accepted and ignored, sorted by name.
pub(super) const IGNORED: &[Directive] = &[
    hidden("active-defrag-cycle-us", int(0, LONG), "500"),
    hidden("aof-load-corrupt-tail-max-size", bytes(0, LONG), "0"),
    hidden("array-slice-size", int(0, LONG), "4096"),
    hidden("array-sparse-kmax", int(0, LONG), "10"),
    hidden("array-sparse-kmin", int(0, LONG), "5"),
    hidden("availability-zone", Text, ""),
    hidden("cluster-announce-client-ipv4", Text, ""),
    hidden("cluster-announce-client-ipv6", Text, ""),
    hidden("cluster-announce-client-port", PORT, "0"),
    hidden("cluster-announce-client-tls-port", PORT, "0"),
    hidden("cluster-blacklist-ttl", int(0, LONG), "60"),
    hidden("cluster-compatibility-sample-ratio", int(0, 100), "0"),
    hidden("cluster-config-save-behavior", Text, "sync"),
    hidden("cluster-databases", int(1, LONG), "1").fixed(),
    hidden("cluster-manual-failover-timeout", int(0, LONG), "5000"),
    hidden(
        "cluster-slot-migration-handoff-max-lag-bytes",
        bytes(0, LONG),
        "1048576",
    ),
    hidden("cluster-slot-migration-log-max-len", int(0, LONG), "1000"),
    hidden(
        "cluster-slot-migration-write-pause-timeout",
        int(0, LONG),
        "10000",
    ),
    hidden("cluster-slot-stats-enabled", Text, "no"),
    hidden("commandlog-large-reply-max-len", int(0, LONG), "128"),
    hidden("commandlog-large-request-max-len", int(0, LONG), "128"),
    hidden("commandlog-reply-larger-than", int(-1, LONG), "1048576"),
    hidden("commandlog-request-larger-than", int(-1, LONG), "1048576"),
    hidden("dual-channel-replication-enabled", Bool, "no"),
    hidden("events-per-io-thread", int(0, LONG), "2"),
    hidden("extended-redis-compatibility", Bool, "no"),
    hidden("hash-seed", Text, "").fixed(),
    hidden("hide-user-data-from-log", Bool, "yes"),
    hidden("import-mode", Bool, "no"),
    hidden("key-memory-histograms", Bool, "no"),
    hidden("log-timestamp-format", Text, "legacy"),
    hidden("lookahead", int(0, LONG), "16"),
    hidden("max-new-connections-per-cycle", int(1, 1000), "10"),
    hidden("max-new-tls-connections-per-cycle", int(1, 1000), "1"),
    hidden("mptcp", Bool, "no").fixed(),
    hidden("prefetch-batch-max-size", int(0, 128), "16"),
    hidden("rdb-version-check", Text, "strict"),
    hidden("rdma-bind", Text, "").fixed(),
    hidden("rdma-completion-vector", int(-1, LONG), "-1").fixed(),
    hidden("rdma-port", PORT, "0").fixed(),
    hidden("rdma-rx-size", bytes(0, LONG), "1048576").fixed(),
    hidden("repl-mptcp", Bool, "no"),
    hidden("repl-rdb-channel", Bool, "no"),
    hidden("replica-full-sync-buffer-limit", bytes(0, LONG), "0"),
    hidden("slot-migration-max-failover-repl-bytes", int(-1, LONG), "0"),
    hidden("slowlog-entry-max-argc", int(0, LONG), "32"),
    hidden("slowlog-entry-max-string-len", int(0, LONG), "128"),
    hidden("tcp-keepalive-probes", int(1, LONG), "3"),
    hidden("tls-auto-reload-interval", int(0, LONG), "0"),
    hidden("unixsocketgroup", Text, "").fixed(),
    hidden("vset-force-single-threaded-execution", Bool, "no"),
];

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::super::{Sources, Supervised};

    /// Directives of Redis 8 and Valkey 8 and 9 that Redis 7.2 lacks. Each line has a name, a tab, and a valid non-default value.
    const LATER: &str = include_str!("later.txt");

    #[test]
    fn redis_8_and_valkey_directives_are_accepted_and_reported_as_ignored() {
        let settings = Sources {
            stdin: Some(LATER.to_owned()),
            ..Sources::default()
        }
        .load()
        .unwrap();
        let names: Vec<&str> = LATER
            .lines()
            .filter_map(|line| Some(line.split_once('\t')?.0))
            .collect();
        assert_eq!(
            settings.notes(),
            [format!(
                "Directives with no effect in redynamo, ignored: {}",
                names.join(", ")
            )]
        );
    }

    /// Debian's `valkey.conf` for Valkey 8 must load without warnings, although it sets `daemonize` and two directives that Redis
    /// 7.2 lacks.
    #[test]
    fn packaged_valkey_conf_loads() {
        let text = "bind 127.0.0.1 -::1\nprotected-mode yes\nport 6379\ndaemonize yes\nsupervised auto\n\
                    pidfile /run/valkey/valkey-server.pid\nlogfile /var/log/valkey/valkey-server.log\n\
                    dir /var/lib/valkey\ndual-channel-replication-enabled no\nhide-user-data-from-log yes\n";
        let settings = Sources {
            stdin: Some(text.to_owned()),
            ..Sources::default()
        }
        .load()
        .unwrap();
        let config = settings.config();
        assert!(config.daemonize && config.supervised == Supervised::Auto);
        assert_eq!(config.dir, Path::new("/var/lib/valkey"));
        assert!(
            settings.notes().is_empty(),
            "what stands at its default is not worth a line: {:?}",
            settings.notes()
        );
    }
}
