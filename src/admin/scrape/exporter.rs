//! Exposes the fields of `INFO` under redis_exporter's metric names.

use redynamo_base::id::Db;
use redynamo_base::metrics::{MetricsPage, redis as r};
use redynamo_base::version::redis_version;
use redynamo_commands::core::facts::{FactTopic, Facts};
use redynamo_ring::slot::SLOTS;
use redynamo_server::Server;

/// The topics that Redis has too.
const TOPICS: [FactTopic; 9] = [
    FactTopic::Clients,
    FactTopic::Memory,
    FactTopic::Persistence,
    FactTopic::Stats,
    FactTopic::Replication,
    FactTopic::Cpu,
    FactTopic::Commands,
    FactTopic::Errors,
    FactTopic::Keyspace,
];

/// Adds all redis_exporter-compatible metrics to the page.
pub fn show(server: &Server, page: &mut MetricsPage) {
    let facts = redynamo_server::facts::of(server, &TOPICS);
    identity(server, &facts, page);
    clients(&facts, page);
    commands(&facts, page);
    memory(&facts, page);
    keyspace(server, &facts, page);
    persistence(&facts, page);
    cluster(server, page);
    page.set(&r::SLOWLOG_LENGTH, server.slow_log().len());
}

fn identity(server: &Server, facts: &Facts, page: &mut MetricsPage) {
    let mode = if server.settings().config().cluster_port.is_some() {
        "cluster"
    } else {
        "standalone"
    };
    let (os, port) = (facts.server.os.as_str(), facts.server.tcp_port.to_string());
    page.set(&r::UP, 1);
    let policy = facts.eviction.policy_name();
    let labels = ["master", redis_version(), mode, os, policy, &port];
    page.whole(&r::INSTANCE_INFO, &labels, 1);
    page.set(&r::UPTIME, facts.server.uptime_s);
    let now_s = facts.server.now_us / 1_000_000;
    page.set(&r::START_TIME, now_s.saturating_sub(facts.server.uptime_s));
    page.set(&r::CONNECTED_SLAVES, 0);
}

fn clients(Facts { clients, stats, .. }: &Facts, page: &mut MetricsPage) {
    page.set(&r::CONNECTED_CLIENTS, clients.connected);
    page.set(&r::BLOCKED_CLIENTS, clients.blocked);
    page.set(&r::MAXCLIENTS, clients.max);
    page.set(&r::CONNECTIONS, stats.connections);
    page.set(&r::REJECTED_CONNECTIONS, stats.rejected_connections);
    page.set(&r::NET_INPUT, stats.net_input_bytes);
    page.set(&r::NET_OUTPUT, stats.net_output_bytes);
}

fn commands(facts: &Facts, page: &mut MetricsPage) {
    let (commands, stats) = (&facts.commands, &facts.stats);
    page.set(&r::COMMANDS_PROCESSED, stats.commands);
    page.set(&r::KEYSPACE_HITS, stats.keyspace_hits);
    page.set(&r::KEYSPACE_MISSES, stats.keyspace_misses);
    for command in commands {
        page.count(&r::COMMANDS, &[&command.name], command.calls);
        page.count(&r::COMMANDS_FAILED, &[&command.name], command.failed);
        page.count(&r::COMMANDS_REJECTED, &[&command.name], command.rejected);
    }
    let took = commands
        .iter()
        .map(|command| ([command.name.as_str()], command.usec as f64 / 1e6));
    page.fractions_by(&r::COMMANDS_DURATION, took);
}

fn memory(Facts { memory, .. }: &Facts, page: &mut MetricsPage) {
    page.set(&r::MEMORY_USED, memory.used);
    page.set(&r::MEMORY_RSS, memory.rss);
    page.set(&r::MEMORY_PEAK, memory.peak);
    page.set(&r::MEMORY_MAX, memory.limit);
    page.set(&r::MEMORY_SYSTEM, memory.total_system);
    let fragmentation = memory.rss as f64 / memory.used.max(1) as f64;
    page.gauge(&r::FRAGMENTATION, &[], fragmentation);
}

/// Adds the key counts, always including database 0 as redis_exporter does. Dashboards sum over nodes, so each node counts only
/// the keys that it coordinates.
fn keyspace(server: &Server, Facts { stats, .. }: &Facts, page: &mut MetricsPage) {
    let mut keyspace = server.sampler().coordinated_keyspace();
    keyspace.entry(Db(0)).or_default();
    for (db, tally) in keyspace {
        let db = format!("db{}", db.0);
        page.whole(&r::DB_KEYS, &[&db], tally.keys);
        page.whole(&r::DB_KEYS_EXPIRING, &[&db], tally.expiring);
    }
    page.set(&r::EXPIRED_KEYS, stats.expired_keys);
    page.set(&r::EVICTED_KEYS, redynamo_base::metrics::EVICTED_KEYS.get());
}

fn persistence(Facts { persistence, .. }: &Facts, page: &mut MetricsPage) {
    page.set(&r::LAST_SAVE, persistence.last_sync_s);
    page.set(&r::LAST_SAVE_STATUS, persistence.writable);
}

/// Adds the slot coverage metrics, whether or not cluster mode is enabled.
fn cluster(server: &Server, page: &mut MetricsPage) {
    let view = server.node().executor.view().load_full();
    let partitions = view.ring.partitions();
    let covered = partitions
        .iter()
        .filter(|partition| view.coordinator(*partition).is_some())
        .count() as u64;
    let (all, slots) = (u64::from(partitions.count()), u64::from(SLOTS));
    let is_enabled = server.settings().config().cluster_port.is_some();
    page.set(&r::CLUSTER_ENABLED, is_enabled);
    page.set(&r::CLUSTER_STATE, covered == all);
    page.set(&r::CLUSTER_SLOTS_OK, slots * covered / all.max(1));
    page.set(&r::CLUSTER_SLOTS_PFAIL, 0);
    page.set(&r::CLUSTER_SLOTS_FAIL, slots * (all - covered) / all.max(1));
    page.set(&r::CLUSTER_KNOWN_NODES, view.nodes.len());
}

#[cfg(test)]
mod tests {
    use crate::scrape::metrics;
    use crate::testing::{run, server};
    use redynamo_base::metrics::redis::FAMILIES;

    #[test]
    fn redis_exporter_metrics_are_present_unless_disabled() {
        let server = server();
        for command in ["set k 1 ex 100", "get k", "get none", "lcs"] {
            run(&server, command);
        }
        let page = metrics(&server);
        for metric in FAMILIES {
            let shown = |line: &str| {
                line.strip_prefix(metric.name)
                    .is_some_and(|rest| rest.starts_with(['{', ' ']))
            };
            assert!(page.lines().any(shown), "{} has no value", metric.name);
        }
        for line in [
            "redis_commands_total{cmd=\"get\"} 2",
            "redis_db_keys{db=\"db0\"} 1",
            "redis_db_keys_expiring{db=\"db0\"} 1",
            "redis_keyspace_hits_total 1",
            "redis_cluster_slots_ok 16384",
        ] {
            assert!(page.lines().any(|shown| shown == line), "{line} in\n{page}");
        }
        assert!(
            !page.lines().any(|line| line == "redis_memory_max_bytes 0"),
            "dashboards divide by it"
        );
        server
            .settings()
            .set(&[("metrics-redis-compat", "no")])
            .unwrap();
        assert!(!metrics(&server).contains("redis_up"));
    }
}
