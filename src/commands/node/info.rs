//! `INFO`: formats node statistics as sections of `name:value`, with the names that libraries, exporters and dashboards expect.
//!
//! Fields for Redis features that redynamo lacks (forks, the backlog) have the values of a Redis that does not use them, so tools
//! still find numbers. `maxmemory` is never 0, because dashboards divide by it.

use std::fmt::{Display, Write};

use crate::core::call::Call;
use crate::core::errors::Answer;
use crate::core::facts::{CommandFacts, FactTopic, Facts, FollowerFacts, ReportedRole, RoleQuery};
use crate::core::host::Host;
use crate::core::modules::{MODULE_VERSION, MODULES};
use crate::core::session::{ClientMode, Session};
use redynamo_base::program::VERSION;
use redynamo_base::version::redis_version;
use redynamo_resp::Reply;

pub(super) fn info(call: &Call, session: &Session, host: &dyn Host) -> Answer {
    if session.is_sentinel {
        return Ok(super::sentinel::info(&host.sentinel(session)));
    }
    let asked: Vec<String> = call.args[1..]
        .iter()
        .map(|section| String::from_utf8_lossy(section).to_ascii_lowercase())
        .collect();
    let mut facts = host.facts(&topics(&asked));
    facts.server.cluster_mode = session.mode == ClientMode::Cluster;
    facts.replication.role = host.role(session, RoleQuery::InPassing);
    Ok(Reply::text(render(&facts, &asked)))
}

/// A section of the `INFO` reply: its title, what must be gathered for it, and the function that writes its fields.
type Section = (&'static str, Option<FactTopic>, fn(&Facts, &mut Lines));

/// The sections that `INFO` omits by default.
const ON_REQUEST: [&str; 4] = ["Commandstats", "Latencystats", "Usage", "Search"];

const SECTIONS: [Section; 16] = [
    ("Server", None, server),
    ("Clients", Some(FactTopic::Clients), clients),
    ("Memory", Some(FactTopic::Memory), memory),
    ("Persistence", Some(FactTopic::Persistence), persistence),
    ("Stats", Some(FactTopic::Stats), stats),
    ("Replication", Some(FactTopic::Replication), replication),
    ("CPU", Some(FactTopic::Cpu), cpu),
    ("Modules", None, modules),
    ("Commandstats", Some(FactTopic::Commands), command_stats),
    ("Errorstats", Some(FactTopic::Errors), error_stats),
    ("Latencystats", Some(FactTopic::Commands), latency_stats),
    ("Cluster", None, cluster),
    ("Keyspace", Some(FactTopic::Keyspace), keyspace),
    ("Redynamo", Some(FactTopic::Own), own),
    ("Usage", Some(FactTopic::Usage), usage),
    ("Search", None, |_, lines| {
        lines.add(
            "search_version",
            format_args!(
                "{}.{}.{}",
                MODULE_VERSION / 10_000,
                MODULE_VERSION / 100 % 100,
                MODULE_VERSION % 100
            ),
        )
    }),
];

/// Returns whether the lower-case names in `asked` select a section. An empty list means `default`.
fn is_selected(title: &str, asked: &[String]) -> bool {
    let by_default = !ON_REQUEST.contains(&title);
    (asked.is_empty() && by_default)
        || asked.iter().any(|word| match word.as_str() {
            "default" => by_default,
            "all" => title != "Search",
            "everything" => true,
            "module_list" => title == "Modules",
            word => word.eq_ignore_ascii_case(title),
        })
}

/// Returns what must be gathered to [`render`] the sections in `asked`.
pub fn topics(asked: &[String]) -> Vec<FactTopic> {
    let mut topics = Vec::new();
    for (title, topic, _) in SECTIONS {
        topics.extend(topic.filter(|it| is_selected(title, asked) && !topics.contains(it)));
    }
    topics
}

/// The `Hotkeys` section of `INFO`, shown only while `HOTKEYS` is measuring or has results.
const HOTKEYS: Section = ("Hotkeys", None, |facts, lines| {
    let is_active = facts.hotkeys == Some(true);
    lines.add("hotkeys-tracking-active", u8::from(is_active));
});

/// Renders the sections named in `asked` (lower case), in Redis' order.
pub fn render(facts: &Facts, asked: &[String]) -> String {
    let mut lines = Lines(String::with_capacity(8 * 1024));
    for (title, _, fill) in SECTIONS.into_iter().chain(facts.hotkeys.and(Some(HOTKEYS))) {
        if is_selected(title, asked) {
            lines.begin(title);
            fill(facts, &mut lines);
        }
    }
    lines.0
}

/// The output buffer for `INFO`.
struct Lines(String);

impl Lines {
    fn begin(&mut self, title: &str) {
        let gap = if self.0.is_empty() { "" } else { "\r\n" };
        // Writing to a String cannot fail.
        let _ = write!(self.0, "{gap}# {title}\r\n");
    }

    fn add(&mut self, name: impl Display, value: impl Display) {
        let _ = write!(self.0, "{name}:{value}\r\n");
    }

    fn zeros(&mut self, names: &[&str]) {
        names.iter().for_each(|name| self.add(name, 0));
    }

    /// Adds a number with two decimal places.
    fn decimal(&mut self, name: impl Display, value: f64) {
        self.add(name, format_args!("{value:.2}"));
    }

    /// Adds a byte count and its `_human` form.
    fn bytes(&mut self, name: &str, bytes: u64) {
        self.add(name, bytes);
        self.add(format_args!("{name}_human"), human(bytes));
    }
}

fn modules(_: &Facts, lines: &mut Lines) {
    for (name, _) in MODULES {
        let rest = "api=1,filters=0,usedby=[],using=[],options=[]";
        lines.add(
            "module",
            format_args!("name={name},ver={MODULE_VERSION},{rest}"),
        );
    }
}

fn cluster(facts: &Facts, lines: &mut Lines) {
    lines.add("cluster_enabled", u8::from(facts.server.cluster_mode));
}

fn server(facts: &Facts, lines: &mut Lines) {
    let server = &facts.server;
    lines.add("redis_version", redis_version());
    lines.add("redynamo_version", VERSION);
    lines.add("redis_git_sha1", "00000000");
    lines.add("redis_git_dirty", 0);
    lines.add("redis_build_id", 0);
    let mode = if server.cluster_mode {
        "cluster"
    } else {
        "standalone"
    };
    lines.add("redis_mode", mode);
    lines.add("os", &server.os);
    lines.add("arch_bits", usize::BITS);
    lines.add("monotonic_clock", "POSIX clock_gettime");
    lines.add("multiplexing_api", "tokio");
    lines.add("process_id", server.process_id);
    lines.add("process_supervised", server.supervised);
    lines.add("run_id", &server.run_id);
    lines.add("tcp_port", server.tcp_port);
    lines.add("server_time_usec", server.now_us);
    lines.add("uptime_in_seconds", server.uptime_s);
    lines.add("uptime_in_days", server.uptime_s / 86_400);
    lines.add("hz", 10);
    lines.add("configured_hz", 10);
    lines.add("lru_clock", (server.now_us / 1_000_000) & 0xff_ffff);
    lines.add("executable", &server.executable);
    lines.add("config_file", &server.config_file);
    lines.add("io_threads_active", 0);
}

fn clients(facts: &Facts, lines: &mut Lines) {
    let clients = &facts.clients;
    lines.add("connected_clients", clients.connected);
    lines.add("cluster_connections", 0);
    lines.add("maxclients", clients.max);
    lines.add("client_recent_max_input_buffer", clients.max_input_buffer);
    lines.add("client_recent_max_output_buffer", clients.max_output_buffer);
    lines.add("blocked_clients", clients.blocked);
    lines.add("tracking_clients", clients.tracking);
    lines.zeros(&["clients_in_timeout_table"]);
    lines.add("total_blocking_keys", clients.awaited_keys.0);
    lines.add("total_blocking_keys_on_nokey", clients.awaited_keys.1);
}

fn memory(facts: &Facts, lines: &mut Lines) {
    let memory = &facts.memory;
    lines.bytes("used_memory", memory.used);
    lines.bytes("used_memory_rss", memory.rss);
    lines.bytes("used_memory_peak", memory.peak);
    lines.add("used_memory_peak_perc", percent(memory.used, memory.peak));
    let overhead = memory.used.saturating_sub(memory.dataset);
    lines.add("used_memory_overhead", overhead);
    lines.add("used_memory_startup", memory.startup);
    lines.add("used_memory_dataset", memory.dataset);
    let dataset_share = percent(memory.dataset, memory.used.saturating_sub(memory.startup));
    lines.add("used_memory_dataset_perc", dataset_share);
    lines.add("allocator_allocated", memory.used);
    lines.add("allocator_active", memory.active);
    lines.add("allocator_resident", memory.resident);
    lines.bytes("total_system_memory", memory.total_system);
    lines.bytes("used_memory_lua", 0);
    // Reported as 0, because Lua interpreters live only as long as the threads that run scripts.
    lines.add("used_memory_vm_eval", 0);
    lines.add("used_memory_scripts_eval", memory.script_bytes);
    lines.add("number_of_cached_scripts", memory.scripts);
    lines.add("number_of_functions", memory.functions);
    lines.add("number_of_libraries", memory.libraries);
    lines.add("used_memory_vm_functions", 0);
    lines.bytes("used_memory_vm_total", 0);
    lines.add("used_memory_functions", 0);
    lines.bytes("used_memory_scripts", memory.script_bytes);
    lines.bytes("maxmemory", memory.limit);
    lines.add("maxmemory_policy", facts.eviction.policy_name());
    lines.bytes("used_data", facts.eviction.data);
    lines.bytes("max_data", facts.eviction.bound);
    fragmentation(facts, lines);
    lines.zeros(&[
        "mem_not_counted_for_evict",
        "mem_replication_backlog",
        "mem_total_replication_buffers",
    ]);
    lines.add("mem_clients_slaves", 0);
    lines.add("mem_clients_normal", memory.clients);
    lines.zeros(&["mem_cluster_links", "mem_aof_buffer"]);
    lines.add("mem_allocator", &memory.allocator);
    lines.zeros(&[
        "active_defrag_running",
        "lazyfree_pending_objects",
        "lazyfreed_objects",
    ]);
}

fn fragmentation(facts: &Facts, lines: &mut Lines) {
    let memory = &facts.memory;
    let mut pair = |name: &str, more: u64, less: u64| {
        lines.decimal(format_args!("{name}_ratio"), ratio(more, less));
        let difference = i128::from(more).saturating_sub(i128::from(less));
        lines.add(format_args!("{name}_bytes"), difference);
    };
    pair("allocator_frag", memory.active, memory.used);
    pair("allocator_rss", memory.resident, memory.active);
    pair("rss_overhead", memory.rss, memory.resident);
    pair("mem_fragmentation", memory.rss, memory.used);
}

/// Reports the write-ahead log as Redis' append-only file, and disk syncs as Redis' automatic saves.
fn persistence(facts: &Facts, lines: &mut Lines) {
    let disk = &facts.persistence;
    let status = if disk.writable { "ok" } else { "err" };
    lines.add("loading", u8::from(disk.loading));
    lines.zeros(&[
        "async_loading",
        "current_cow_peak",
        "current_cow_size",
        "current_cow_size_age",
    ]);
    lines.add("current_fork_perc", "0.00");
    lines.zeros(&["current_save_keys_processed", "current_save_keys_total"]);
    lines.add("rdb_changes_since_last_save", disk.unsynced_changes);
    let save = &disk.save;
    let seconds = |it: Option<u64>| it.map_or(-1, u64::cast_signed);
    let now_s = facts.server.now_us / 1_000_000;
    let running_s = save.running_since_s.map(|it| now_s.saturating_sub(it));
    lines.add("rdb_bgsave_in_progress", u8::from(running_s.is_some()));
    // Jobs wait for this time to change after `BGSAVE`, so it stands still until the file is written.
    let saved_s = save.pending_after_s.unwrap_or(disk.last_sync_s);
    lines.add("rdb_last_save_time", saved_s);
    let save_status = if save.has_failed { "err" } else { status };
    lines.add("rdb_last_bgsave_status", save_status);
    lines.add("rdb_last_bgsave_time_sec", seconds(save.took_s));
    lines.add("rdb_current_bgsave_time_sec", seconds(running_s));
    lines.add("rdb_saves", save.count);
    lines.zeros(&[
        "rdb_last_cow_size",
        "rdb_last_load_keys_expired",
        "rdb_last_load_keys_loaded",
    ]);
    lines.add("aof_enabled", 1);
    lines.zeros(&["aof_rewrite_in_progress", "aof_rewrite_scheduled"]);
    lines.add("aof_last_rewrite_time_sec", -1);
    lines.add("aof_current_rewrite_time_sec", -1);
    lines.add("aof_last_bgrewrite_status", "ok");
    lines.zeros(&["aof_rewrites", "aof_rewrites_consecutive_failures"]);
    lines.add("aof_last_write_status", status);
    lines.zeros(&[
        "aof_last_cow_size",
        "module_fork_in_progress",
        "module_fork_last_cow_size",
    ]);
    lines.add("aof_current_size", disk.disk_bytes);
    lines.add("aof_base_size", disk.disk_bytes);
    lines.add("aof_pending_rewrite", 0);
    lines.add("aof_buffer_length", disk.buffered_bytes);
    lines.add("aof_pending_bio_fsync", 0);
    lines.add("aof_delayed_fsync", disk.delayed_syncs);
}

fn stats(facts: &Facts, lines: &mut Lines) {
    let stats = &facts.stats;
    lines.add("total_connections_received", stats.connections);
    lines.add("total_commands_processed", stats.commands);
    lines.add("instantaneous_ops_per_sec", stats.commands_per_s);
    lines.add("total_net_input_bytes", stats.net_input_bytes);
    lines.add("total_net_output_bytes", stats.net_output_bytes);
    lines.add("total_net_repl_input_bytes", stats.peer_input_bytes);
    lines.add("total_net_repl_output_bytes", stats.peer_output_bytes);
    lines.decimal("instantaneous_input_kbps", stats.input_kbps);
    lines.decimal("instantaneous_output_kbps", stats.output_kbps);
    lines.add("instantaneous_input_repl_kbps", "0.00");
    lines.add("instantaneous_output_repl_kbps", "0.00");
    lines.add("rejected_connections", stats.rejected_connections);
    lines.zeros(&["sync_full", "sync_partial_ok", "sync_partial_err"]);
    lines.add("expired_keys", stats.expired_keys);
    lines.add("expired_stale_perc", "0.00");
    lines.zeros(&[
        "expired_time_cap_reached_count",
        "expire_cycle_cpu_milliseconds",
    ]);
    lines.add("evicted_keys", stats.evicted_keys);
    lines.zeros(&[
        "evicted_clients",
        "total_eviction_exceeded_time",
        "current_eviction_exceeded_time",
    ]);
    lines.add("keyspace_hits", stats.keyspace_hits);
    lines.add("keyspace_misses", stats.keyspace_misses);
    lines.add("pubsub_channels", stats.channels);
    lines.add("pubsub_patterns", stats.patterns);
    lines.add("pubsubshard_channels", stats.shards);
    lines.zeros(&["latest_fork_usec", "total_forks"]);
    lines.add("migrate_cached_sockets", stats.migrate_sockets);
    lines.zeros(&[
        "slave_expires_tracked_keys",
        "active_defrag_hits",
        "active_defrag_misses",
        "active_defrag_key_hits",
        "active_defrag_key_misses",
        "total_active_defrag_time",
        "current_active_defrag_time",
    ]);
    lines.add("tracking_total_keys", stats.tracking.keys);
    lines.add("tracking_total_items", stats.tracking.items);
    lines.add("tracking_total_prefixes", stats.tracking.prefixes);
    lines.zeros(&["unexpected_error_replies"]);
    lines.add("total_error_replies", stats.error_replies);
    lines.add("dump_payload_sanitizations", 0);
    lines.add("total_reads_processed", stats.reads);
    lines.add("total_writes_processed", stats.writes);
    lines.zeros(&[
        "io_threaded_reads_processed",
        "io_threaded_writes_processed",
        "reply_buffer_shrinks",
        "reply_buffer_expands",
    ]);
    for (field, reason) in [
        ("auth", "auth"),
        ("cmd", "command"),
        ("key", "key"),
        ("channel", "channel"),
    ] {
        let denied = stats.access_denied.iter().find(|(why, _)| *why == reason);
        let count = denied.map_or(0, |(_, count)| *count);
        lines.add(format!("acl_access_denied_{field}"), count);
    }
}

fn role(facts: &Facts, lines: &mut Lines) {
    let ReportedRole::Replica {
        host,
        port,
        is_linked,
        is_read_only,
    } = &facts.replication.role
    else {
        return lines.add("role", "master");
    };
    lines.add("role", "slave");
    lines.add("master_host", host);
    lines.add("master_port", port);
    lines.add("master_link_status", if *is_linked { "up" } else { "down" });
    lines.add(
        "master_last_io_seconds_ago",
        if *is_linked { 0 } else { -1 },
    );
    lines.zeros(&[
        "master_sync_in_progress",
        "slave_read_repl_offset",
        "slave_repl_offset",
    ]);
    lines.add("slave_priority", 100);
    lines.add("slave_read_only", u8::from(*is_read_only));
    lines.add("replica_announced", 1);
}

/// Reports the role and the attached Redis replicas. Other nodes are not listed, because a client may pass their number to `WAIT`,
/// and only some of them own a key. Replication between nodes is in the `Redynamo` section.
fn replication(facts: &Facts, lines: &mut Lines) {
    role(facts, lines);
    lines.add("connected_slaves", facts.replication.followers.len());
    for (at, follower) in facts.replication.followers.iter().enumerate() {
        let FollowerFacts {
            ip, port, state, ..
        } = follower;
        let offset = facts.replication.offset_of(follower);
        let lag = follower.lag.as_secs();
        lines.add(
            format!("slave{at}"),
            format_args!("ip={ip},port={port},state={state},offset={offset},lag={lag}"),
        );
    }
    lines.add("master_failover_state", "no-failover");
    lines.add("master_replid", &facts.server.run_id);
    lines.add("master_replid2", "0".repeat(40));
    lines.add("master_repl_offset", facts.replication.offset());
    lines.add("second_repl_offset", -1);
    lines.zeros(&[
        "repl_backlog_active",
        "repl_backlog_size",
        "repl_backlog_first_byte_offset",
        "repl_backlog_histlen",
    ]);
    // `redynamo import` reads these to know when it has all writes.
    let streams = facts
        .replication
        .followers
        .iter()
        .filter(|it| !it.replication_id.is_empty());
    lines.add("replication_streams", streams.clone().count());
    for it in streams {
        lines.add(
            format!("stream_{}", it.replication_id),
            format_args!("rounds={},sent={}", it.rounds, it.sent),
        );
    }
}

fn cpu(facts: &Facts, lines: &mut Lines) {
    let seconds = |us: u64| format!("{}.{:06}", us / 1_000_000, us % 1_000_000);
    lines.add("used_cpu_sys", seconds(facts.cpu.system_us));
    lines.add("used_cpu_user", seconds(facts.cpu.user_us));
    lines.add("used_cpu_sys_children", "0.000000");
    lines.add("used_cpu_user_children", "0.000000");
}

fn command_stats(facts: &Facts, lines: &mut Lines) {
    for command in &facts.commands {
        let CommandFacts { calls, usec, .. } = *command;
        let each = ratio_or_zero(usec, calls);
        lines.add(
            format_args!("cmdstat_{}", command.name),
            format_args!(
                "calls={calls},usec={usec},usec_per_call={each:.2},rejected_calls={},failed_calls={}",
                command.rejected, command.failed
            ),
        );
    }
}

fn error_stats(facts: &Facts, lines: &mut Lines) {
    for (code, count) in &facts.errors {
        lines.add(
            format_args!("errorstat_{code}"),
            format_args!("count={count}"),
        );
    }
}

fn latency_stats(facts: &Facts, lines: &mut Lines) {
    for command in &facts.commands {
        if let Some(percentiles) = &command.percentiles {
            let shown: Vec<String> = percentiles
                .iter()
                .map(|(part, usec)| format!("p{part}={usec:.3}"))
                .collect();
            lines.add(
                format_args!("latency_percentiles_usec_{}", command.name),
                shown.join(","),
            );
        }
    }
}

fn keyspace(facts: &Facts, lines: &mut Lines) {
    for db in facts.keyspace.iter().filter(|db| db.keys > 0) {
        lines.add(
            format_args!("db{}", db.db.0),
            format_args!(
                "keys={},expires={},avg_ttl={}",
                db.keys, db.expires, db.avg_ttl_ms
            ),
        );
    }
}

fn own(facts: &Facts, lines: &mut Lines) {
    for (name, value) in &facts.own {
        lines.add(name, value);
    }
}

fn usage(facts: &Facts, lines: &mut Lines) {
    for (name, value) in &facts.usage {
        lines.add(name, value);
    }
}

/// Returns `part / whole`, or 1 if `whole` is 0.
pub(super) fn ratio(part: u64, whole: u64) -> f64 {
    if whole == 0 {
        1.0
    } else {
        part as f64 / whole as f64
    }
}

fn ratio_or_zero(part: u64, whole: u64) -> f64 {
    if whole == 0 { 0.0 } else { ratio(part, whole) }
}

fn percent(part: u64, whole: u64) -> String {
    format!("{:.2}%", ratio_or_zero(part, whole) * 100.0)
}

/// Formats a byte count as Redis does: `512B`, `1.50K`, `23.54G`.
fn human(bytes: u64) -> String {
    const UNITS: [&str; 5] = ["K", "M", "G", "T", "P"];
    if bytes < 1024 {
        return format!("{bytes}B");
    }
    let mut size = bytes as f64 / 1024.0;
    let mut unit = 0;
    while size >= 1024.0 && unit + 1 < UNITS.len() {
        size /= 1024.0;
        unit += 1;
    }
    format!("{size:.2}{}", UNITS[unit])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::facts::{KeyspaceFacts, MemoryFacts};
    use crate::testing::Bench;
    use redynamo_base::id::Db;

    fn facts() -> Facts {
        let get = CommandFacts {
            name: "get".into(),
            calls: 4,
            usec: 10,
            failed: 1,
            ..CommandFacts::default()
        };
        let percentiles =
            [("50", 1.0), ("99", 2.5), ("99.9", 3.007)].map(|(part, usec)| (part.to_owned(), usec));
        Facts {
            memory: MemoryFacts {
                used: 1536,
                limit: 25_276_510_208,
                ..MemoryFacts::default()
            },
            commands: vec![CommandFacts {
                percentiles: Some(percentiles.to_vec()),
                ..get
            }],
            errors: vec![("WRONGTYPE".into(), 2)],
            keyspace: vec![KeyspaceFacts {
                db: Db(3),
                keys: 7,
                expires: 2,
                siblings: 1,
                avg_ttl_ms: 50,
            }],
            own: vec![("partitions", "256".into())],
            ..Facts::default()
        }
    }

    fn titles(asked: &[&str]) -> Vec<String> {
        let asked: Vec<String> = asked.iter().map(|word| (*word).to_owned()).collect();
        let text = render(&facts(), &asked);
        text.lines()
            .filter_map(|line| line.strip_prefix("# ").map(str::to_owned))
            .collect()
    }

    #[test]
    fn info_selects_default_named_or_all_sections() {
        assert_eq!(titles(&[]), titles(&["default"]));
        assert_eq!(
            (
                titles(&[]).len(),
                titles(&["all"]).len(),
                titles(&["everything"]).len()
            ),
            (12, 15, 16)
        );
        assert_eq!(titles(&["keyspace", "server"]), ["Server", "Keyspace"]);
        assert_eq!(titles(&["default", "commandstats"]).len(), 13);
        assert!(titles(&["nosuch"]).is_empty());
    }

    #[test]
    fn info_separates_sections_with_blank_lines_and_uses_crlf() {
        let text = render(
            &facts(),
            &["cluster".into(), "keyspace".into(), "redynamo".into()],
        );
        let keyspace =
            "# Keyspace\r\ndb3:keys=7,expires=2,avg_ttl=50\r\n\r\n# Redynamo\r\npartitions:256\r\n";
        assert_eq!(
            text,
            format!("# Cluster\r\ncluster_enabled:0\r\n\r\n{keyspace}")
        );
    }

    #[test]
    fn info_has_the_fields_that_client_libraries_use() {
        let text = render(&facts(), &["all".into()]);
        for line in [
            "redis_version:8.8.0",
            "redis_mode:standalone",
            "loading:0",
            "role:master",
            "connected_slaves:0",
            "maxmemory_policy:noeviction",
            "used_memory_human:1.50K",
            "maxmemory_human:23.54G",
            "cluster_enabled:0",
            "uptime_in_days:0",
            "cmdstat_get:calls=4,usec=10,usec_per_call=2.50,rejected_calls=0,failed_calls=1",
            "errorstat_WRONGTYPE:count=2",
            "latency_percentiles_usec_get:p50=1.000,p99=2.500,p99.9=3.007",
        ] {
            assert!(text.lines().any(|shown| shown == line), "{line}");
        }
    }

    #[test]
    fn info_reply_is_a_verbatim_string_in_resp3() {
        let mut bench = Bench::new();
        bench.check("INFO nosuch", "$0\r\n\r\n");
        bench.run("HELLO 3");
        bench.check(
            "INFO CLUSTER",
            "=34\r\ntxt:# Cluster\r\ncluster_enabled:0\r\n\r\n",
        );
    }

    #[test]
    fn sizes_are_printed_as_redis_prints_them() {
        let cases = [
            (0, "0B"),
            (1023, "1023B"),
            (1024, "1.00K"),
            (987_912, "964.76K"),
            (25_276_510_208, "23.54G"),
        ];
        for (bytes, text) in cases {
            assert_eq!(human(bytes), text);
        }
        assert_eq!(human(u64::MAX), "16384.00P");
    }
}
