//! Collects the value of every declared metric for a scrape.

mod exporter;

use std::collections::BTreeMap;
use std::time::Duration;

use redynamo_base::id::Db;
use redynamo_base::memory::index_limit;
use redynamo_base::metrics as m;
use redynamo_base::metrics::{BUCKETS_US, MetricsPage, Timings};
use redynamo_base::program::VERSION;
use redynamo_cluster::DemotionReason;
use redynamo_commands::Spec;
use redynamo_commands::core::session::DEFAULT_USER;
use redynamo_commands::core::spec::Flags;
use redynamo_config::Config;
use redynamo_node::Node;
use redynamo_replication::shared::throttle::ThrottleReason;
use redynamo_server::facts::{Census, short_partitions, to_take_over};
use redynamo_server::observe::sampler::Sampler;
use redynamo_server::observe::slow::SlowLog;
use redynamo_server::observe::stats::{Stats, Sum, ThreadCounts};
use redynamo_server::observe::system::{self, Process, now_ms};
use redynamo_server::observe::user_meters::{UserMeters, UserTotals};
use redynamo_server::{DiskSpace, Server};
use redynamo_storage::StoreUsage;

/// The values of the `class` label in the command duration histogram.
const CLASSES: [&str; 3] = ["read", "write", "other"];

/// Renders all metrics. It reads files and takes locks, so it must not run on an I/O thread.
pub(crate) fn metrics(server: &Server) -> String {
    let (node, mut page) = (&server.node(), MetricsPage::new());
    m::COUNTS
        .iter()
        .for_each(|count| page.count(count.metric(), &[], count.get()));
    for split in m::SPLITS {
        split
            .all()
            .for_each(|(value, count)| page.count(split.metric(), &[value], count));
    }
    m::TIMES
        .iter()
        .for_each(|times| page.histogram(times.metric(), times.all()));
    identity(node, &server.settings().config(), &mut page);
    commands(server.stats(), server.slow_log(), &mut page);
    connections(server, &mut page);
    cluster(node, &mut page);
    background(node, &mut page);
    standing(node, &mut page);
    peers(node, &mut page);
    keys(server.sampler(), &mut page);
    databases(node, &mut page);
    users(server.user_meters(), &mut page);
    commits(node, &mut page);
    let usage = server.node().replica().store().usage();
    storage(&usage, &server.settings().config(), &mut page);
    let space = server.disk();
    disk(node, space, &mut page);
    backup_age(server, &mut page);
    link(node, &mut page);
    process(&Process::read(), &mut page);
    if server.settings().config().metrics_redis_compat {
        exporter::show(server, &mut page);
    }
    page.render()
}

fn connections(server: &Server, page: &mut MetricsPage) {
    let total = |counter: fn(&ThreadCounts) -> &Sum| server.stats().total(counter);
    page.set(&m::CONNECTIONS, server.client_register().len());
    let limit = server.client_register().limit(&server.settings().config());
    page.set(&m::CONNECTIONS_LIMIT, limit);
    page.set(&m::CONNECTIONS_ACCEPTED, total(|all| &all.connections));
    let rejected = total(|all| &all.rejected_connections);
    page.set(&m::CONNECTIONS_REJECTED, rejected);
    page.set(&m::CERTIFICATE_EXPIRY, server.tls().expires().unwrap_or(0));
    page.set(&m::PLAIN_LINKS, server.tls().plain_links());
    page.set(&m::CLIENT_INPUT_BYTES, total(|all| &all.input_bytes));
    page.set(&m::CLIENT_OUTPUT_BYTES, total(|all| &all.output_bytes));
}

fn backup_age(server: &Server, page: &mut MetricsPage) {
    let last = server.node().backups.last_backup();
    let (age, limit) = server.backup_age_and_limit();
    page.set(&m::BACKUP_AGE, age);
    page.set(&m::BACKUP_AGE_LIMIT, limit);
    page.set(&m::BACKUP_TIME, last.good_ms.unwrap_or(0) / 1000);
    page.set(&m::BACKUP_FAILED, last.failed || last.incomplete);
    let archive = server.node().backups.archive_status();
    page.gauge(&m::ARCHIVE_LAG, &[], archive.lag(now_ms()).as_secs_f64());
    page.set(&m::ARCHIVE_BYTES, archive.bytes);
    page.set(&m::ARCHIVE_SCANS, archive.scans);
}

fn link(node: &Node, page: &mut MetricsPage) {
    let age = node
        .sites
        .status()
        .map(|it| it.lag.unwrap_or(it.watched_for));
    page.gauge(&m::LINK_AGE, &[], age.unwrap_or_default().as_secs_f64());
    page.set(&m::LINK_FOLLOWER, !node.executor.site().is_writable());
    let [sent, received] = node.sites.traffic();
    page.set(&m::LINK_SENT_BYTES, sent);
    page.set(&m::LINK_RECEIVED_BYTES, received);
}

fn disk(node: &Node, space: DiskSpace, page: &mut MetricsPage) {
    let DiskSpace { free, size, least } = space;
    page.set(&m::DISK_FREE_BYTES, free);
    page.set(&m::DISK_SIZE_BYTES, size);
    page.set(&m::DISK_LEAST_BYTES, least);
    let fill = node.evictors.of_node().data_usage_report();
    let is_reached = node
        .executor
        .write_credits()
        .of_node()
        .is_data_limit_reached();
    page.set(&m::DATA_LIMIT_REACHED, u64::from(is_reached));
    page.set(&m::DATA_BYTES, fill.data);
    page.set(&m::DATA_LIMIT_BYTES, fill.eviction_threshold().unwrap_or(0));
}

fn identity(node: &Node, config: &Config, page: &mut MetricsPage) {
    let member = node.own_member();
    let (name, zone) = member
        .map(|member| (member.name, member.zone))
        .unwrap_or_default();
    let id = node.me.to_string();
    page.whole(&m::BUILD_INFO, &[VERSION], 1);
    page.whole(&m::NODE_INFO, &[&id, &name, &zone, &config.cluster_name], 1);
    page.set(&m::READY, node.is_ready());
    let sickness = node.executor.view().load().active_demotion_reason(node.me);
    for reason in DemotionReason::RUNNING_FAULTS {
        let applies = sickness == Some(reason);
        page.whole(&m::SICK, &[reason.name()], applies.into());
    }
    let is_writable = node
        .replica()
        .write_acceptance()
        .check_accepts_all_writes()
        .is_ok();
    page.set(&m::WRITABLE, is_writable);
    page.set(&m::MEMORY_ALLOCATED, system::allocated());
}

fn commands(stats: &Stats, slow: &SlowLog, page: &mut MetricsPage) {
    for (spec, stats) in stats.commands() {
        let (name, failed) = (spec.full_name(), stats.failed.get());
        let outcomes = [
            ("ok", stats.calls.get().saturating_sub(failed)),
            ("error", failed),
            ("rejected", stats.rejected.get()),
        ];
        for (outcome, count) in outcomes.into_iter().filter(|(_, count)| *count > 0) {
            page.count(&m::COMMANDS, &[&name, outcome], count);
        }
    }
    let unknown = stats.total(|all| &all.unknown_commands);
    page.count(&m::COMMANDS, &["unknown", "rejected"], unknown);
    for (code, count) in stats.known_errors() {
        page.count(&m::ERRORS, &[code], count);
    }
    let durations = CLASSES.map(|class| ([class], timings(stats, class)));
    page.histogram(&m::COMMAND_DURATION, durations);
    page.set(&m::KEY_HITS, stats.total(|all| &all.hits));
    page.set(&m::KEY_MISSES, stats.total(|all| &all.misses));
    page.set(&m::SLOW_COMMANDS, slow.len());
}

/// Returns the duration histogram of one class of commands: `read`, `write` or `other`.
fn timings(stats: &Stats, class: &str) -> Timings {
    let mut counts = [0; BUCKETS_US.len() + 1];
    let mut micros = 0;
    for (_, stats) in stats.commands().filter(|(spec, _)| class_of(spec) == class) {
        for (count, more) in counts.iter_mut().zip(&stats.buckets) {
            *count += more.get();
        }
        micros += stats.usec.get();
    }
    Timings::of(&counts, micros)
}

/// Adds the key counts. Database 0 is always included, so that an empty store reports 0.
fn keys(sampler: &Sampler, page: &mut MetricsPage) {
    let keyspace = sampler.keyspace();
    let lacks_first = keyspace.iter().all(|facts| facts.db.0 != 0);
    let empty = lacks_first.then_some((0, 0, 0, 0));
    let known = keyspace
        .iter()
        .map(|facts| (facts.db.0, facts.keys, facts.expires, facts.siblings));
    for (db, keys, expiring, siblings) in known.chain(empty) {
        page.whole(&m::KEYS, &[&db.to_string()], keys);
        page.whole(&m::KEYS_EXPIRING, &[&db.to_string()], expiring);
        page.whole(&m::SIBLING_KEYS, &[&db.to_string()], siblings);
    }
}

/// Adds the size and limit of each database. Database 0 is always included.
fn databases(node: &Node, page: &mut MetricsPage) {
    let mut all = node.evictors.usage_by_database();
    all.entry(Db(0)).or_default();
    for (db, usage) in all {
        let db = [&*db.0.to_string()];
        page.whole(&m::DATABASE_BYTES, &db, usage.bytes);
        page.whole(&m::DATABASE_LIMIT_BYTES, &db, usage.max_data.unwrap_or(0));
        page.whole(&m::DATABASE_LIMIT_REACHED, &db, usage.is_full.into());
    }
}

/// Adds what each user has done. The user `default` is always included.
fn users(meters: &UserMeters, page: &mut MetricsPage) {
    let mut all = BTreeMap::from_iter(meters.all().iter().map(|it| (it.label(), it.totals())));
    all.entry(DEFAULT_USER.to_owned()).or_default();
    for (user, totals) in &all {
        page.count(&m::USER_COMMANDS, &[user], totals.commands);
    }
    let seconds = |of: fn(&UserTotals) -> u64| {
        all.iter()
            .map(move |(user, it)| ([user], of(it) as f64 / 1e6))
    };
    page.fractions_by(&m::USER_SECONDS, seconds(|it| it.usec));
    page.fractions_by(&m::USER_WAIT_SECONDS, seconds(|it| it.waited_usec));
}

fn cluster(node: &Node, page: &mut MetricsPage) {
    let census = Census::of(node);
    let ring = node.executor.view().load().ring.clone();
    page.whole(&m::NODES, &["live"], census.live);
    let down = census.nodes.saturating_sub(census.live);
    page.whole(&m::NODES, &["down"], down);
    let tombstones = node.replica().reclaimer().tombstones();
    page.whole(
        &m::TOMBSTONES,
        &["collection"],
        tombstones.collections.unsigned_abs(),
    );
    page.whole(
        &m::TOMBSTONES,
        &["counter"],
        tombstones.counters.unsigned_abs(),
    );
    page.set(&m::LONELY, node.members.has_lost_all_peers());
    let disputes = node.gossip.peers_with_other_layout().len();
    page.set(&m::LAYOUT_DISPUTES, disputes);
    page.set(&m::REPLICAS, ring.layout().replicas().default_factor());
    for db in (0..node.options().databases).map(|db| db as u8) {
        let replicas = ring.layout().replicas().of(Db(db));
        page.whole(&m::DATABASE_REPLICAS, &[&db.to_string()], replicas.into());
    }
    page.whole(&m::PARTITIONS, &["owned"], census.owned);
    page.whole(&m::PARTITIONS, &["coordinated"], census.coordinated);
    page.set(&m::PARTITIONS_UNSETTLED, census.catching_up);
    let (short, without_quorum) = short_partitions(node);
    page.set(&m::PARTITIONS_SHORT, short);
    page.set(&m::PARTITIONS_WITHOUT_QUORUM, without_quorum);
    page.set(&m::LAYOUT_VERSION, ring.layout().version());
    let (left, eta) = to_take_over(node);
    page.set(&m::TRANSFERS_LEFT, left);
    page.gauge(&m::TRANSFERS_ETA, &[], seconds(eta));
    let members = node.membership();
    page.set(&m::LAYOUT_LATEST, members.latest_layout().version());
    page.set(&m::LAYOUT_LEFT, members.unswitched_partitions().len());
}

fn background(node: &Node, page: &mut MetricsPage) {
    let throttle = node.executor.background_throttle();
    let slice = throttle.current_rate();

    page.set(&m::SEARCH_BACKLOG, node.replica().change_log().backlog());
    page.set(&m::THROTTLE_SLICE, slice.bytes_per_s);
    for reason in ThrottleReason::ALL {
        let applies = slice.reason == reason;
        page.whole(&m::THROTTLE_REASON, &[reason.name()], applies.into());
    }
    page.fractions(&m::THROTTLE_THROTTLED, throttle.total_wait().as_secs_f64());
    page.gauge(&m::FOREGROUND, &[], seconds(slice.foreground));
    page.gauge(&m::FOREGROUND_CALM, &[], seconds(slice.calm));
    page.gauge(&m::FOREGROUND_LIMIT, &[], seconds(slice.limit));
}

/// Adds the metrics of this node's own state.
fn standing(node: &Node, page: &mut MetricsPage) {
    page.set(&m::COUNTED, node.health().votes);
    page.set(&m::AMNESIAC, node.replica().identity().is_amnesiac());
    let damage = node.replica().known_damage();
    let damaged = damage.parts().len() as u64 + u64::from(damage.is_refilling());
    page.set(&m::DAMAGED, damaged);
    page.set(&m::ALONE, node.members.has_lost_all_peers());
    let max_skew = node.options().max_skew;
    page.gauge(&m::CLOCK_SKEW_LIMIT, &[], max_skew.as_secs_f64());
    let status = node.sync_schedule.sync_status();
    let oldest = status.oldest.map_or(0.0, |pair| pair.age.as_secs_f64());
    page.gauge(&m::UNVERIFIED_OLDEST, &[], oldest);
    let live = status.overdue_live as u64;
    page.whole(&m::UNVERIFIED_OVERDUE, &["live"], live);
    let down = status.overdue.saturating_sub(status.overdue_live) as u64;
    page.whole(&m::UNVERIFIED_OVERDUE, &["down"], down);
}

/// Adds one series per peer, labelled with its node name.
fn peers(node: &Node, page: &mut MetricsPage) {
    let view = node.executor.view().load_full();
    let hints = node.replica().hints().stats();
    let opinions = BTreeMap::from_iter(node.liveness.peer_diagnoses());
    for standing in view.nodes.values().filter(|it| it.member.id != view.me) {
        let (id, name) = (standing.member.id, standing.member.name.as_str());
        let hints = hints.get(&id).copied().unwrap_or_default();
        page.whole(&m::HINTS_PENDING, &[name], hints.count);
        page.whole(&m::HINTS_BYTES, &[name], hints.bytes);
        page.gauge(&m::HINTS_OLDEST, &[name], age_s(hints.oldest_ms, now_ms()));
        page.whole(&m::PEER_LIVE, &[name], standing.live.into());
        let opinion = opinions.get(&id);
        page.gauge(&m::PEER_PHI, &[name], opinion.map_or(0.0, |it| it.phi));
        let ahead_ms = opinion.and_then(|opinion| opinion.ahead_ms).unwrap_or(0);
        page.gauge(&m::PEER_CLOCK_AHEAD, &[name], ahead_ms as f64 / 1e3);
        let pace = node.executor.peer_latencies().for_peer(id);
        page.gauge(&m::PEER_ROUND_TRIP_MEAN, &[name], seconds(pace.mean()));
        page.gauge(&m::PEER_ROUND_TRIP_P99, &[name], seconds(pace.p99()));
    }
}

fn commits(node: &Node, page: &mut MetricsPage) {
    let replica = node.replica().clone();
    let committer = replica.committer();
    let totals = committer.totals();
    let synced = committer.synced().0;
    let committed = committer.committed().0;
    let last = committer.last_submitted().0;
    page.set(&m::COMMIT_BATCHES, totals.batches);
    page.set(&m::COMMIT_ROWS, totals.changes);
    page.set(&m::COMMIT_SYNCS, totals.syncs);
    page.set(&m::COMMIT_PENDING_BYTES, committer.bytes_pending());
    page.set(&m::COMMIT_PENDING, last.saturating_sub(committed));
    page.set(&m::COMMIT_UNSYNCED, committed.saturating_sub(synced));
    page.set(
        &m::IN_FLIGHT_BYTES,
        replica.large_values().memory_budget().used(),
    );
    page.set(&m::ROW_CACHE_BYTES, replica.row_cache().memory_bytes());
    page.set(&m::ROW_CACHE_HITS, replica.row_cache().hits());
    page.set(&m::ROW_CACHE_MISSES, replica.row_cache().misses());
}

/// Returns the seconds since `since_ms`, or 0 if that is unset (0).
fn age_s(since_ms: u64, now_ms: u64) -> f64 {
    if since_ms == 0 {
        0.0
    } else {
        now_ms.saturating_sub(since_ms) as f64 / 1e3
    }
}

fn storage(usage: &StoreUsage, config: &Config, page: &mut MetricsPage) {
    page.set(&m::STORAGE_DISK_BYTES, usage.disk_bytes);
    page.set(&m::STORAGE_WAL_BYTES, usage.wal_bytes);
    page.set(&m::STORAGE_WAL_SEGMENTS, usage.wal_segments);
    page.set(&m::STORAGE_MEMTABLE_BYTES, usage.memtable_bytes);
    page.set(&m::STORAGE_FLUSHES_PENDING, usage.flushes_pending);
    page.set(&m::STORAGE_TABLES, usage.tables);
    page.set(&m::STORAGE_COMPACTIONS_RUNNING, usage.compactions_running);
    page.set(&m::STORAGE_CACHE_BYTES, usage.cache_bytes);
    page.set(&m::STORAGE_CACHE_LIMIT_BYTES, usage.cache_limit_bytes);
    page.set(&m::STORAGE_INDEX_BYTES, usage.index_bytes);
    let index_limit = index_limit(config.maxmemory, usage.index_limit_bytes);
    page.set(&m::STORAGE_INDEX_LIMIT_BYTES, index_limit.unwrap_or(0));

    page.set(&m::STORAGE_COMPACTIONS, usage.compactions_done);
    let compaction_s = usage.compaction_micros as f64 / 1e6;
    page.fractions(&m::STORAGE_COMPACTION_SECONDS, compaction_s);
}

fn process(process: &Process, page: &mut MetricsPage) {
    let cpu_us = process.user_us.saturating_add(process.system_us);
    page.fractions(&m::PROCESS_CPU_SECONDS, cpu_us as f64 / 1e6);
    page.set(&m::PROCESS_RESIDENT_BYTES, process.resident);
    page.set(&m::PROCESS_VIRTUAL_BYTES, process.virtual_memory);
    page.set(&m::PROCESS_OPEN_FDS, process.open_fds);
    page.set(&m::PROCESS_MAX_FDS, process.max_fds);
    page.gauge(&m::PROCESS_START_SECONDS, &[], process.started_s);
}

fn class_of(spec: &Spec) -> &'static str {
    if spec.flags.has(Flags::READONLY) {
        "read"
    } else if spec.flags.has(Flags::WRITE) || spec.is_work_on_keys() {
        "write"
    } else {
        "other"
    }
}

fn seconds(time: Option<Duration>) -> f64 {
    time.unwrap_or_default().as_secs_f64()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{run, server, server_among};
    use std::io::Write;
    use std::process::{Command, Stdio};
    use std::sync::Arc;

    fn busy() -> Arc<Server> {
        let server = server();
        for command in [
            "set k 1",
            "get k",
            "get none",
            "incr k",
            "lcs",
            "config get port",
            "nonsense",
        ] {
            run(&server, command);
        }
        server
    }

    #[test]
    fn every_declared_metric_is_shown_with_help_type_and_a_value() {
        let among = server_among(2, "").0;
        for command in ["config get port", "nonsense"] {
            run(&among, command);
        }
        let page = metrics(&among);
        for metric in m::declared() {
            let name = metric.name;
            assert!(
                page.contains(&format!("# HELP {name} {}\n", metric.help)),
                "{name} has no help"
            );
            assert!(
                page.contains(&format!("# TYPE {name} ")),
                "{name} has no type"
            );
            let shown = |line: &str| {
                line.strip_prefix(name)
                    .is_some_and(|rest| rest.starts_with(['{', ' ', '_']))
            };
            assert!(page.lines().any(shown), "{name} has no value");
        }
    }

    #[test]
    fn metrics_count_the_executed_commands() {
        let page = metrics(&busy());
        for line in [
            "redynamo_commands_total{cmd=\"get\",outcome=\"ok\"} 2",
            "redynamo_commands_total{cmd=\"lcs\",outcome=\"rejected\"} 1",
            "redynamo_commands_total{cmd=\"config|get\",outcome=\"ok\"} 1",
            "redynamo_commands_total{cmd=\"unknown\",outcome=\"rejected\"} 1",
            "redynamo_command_duration_seconds_bucket{class=\"read\",le=\"0.00005\"} 0",
            "redynamo_command_duration_seconds_bucket{class=\"read\",le=\"0.0001\"} 2",
            "redynamo_command_duration_seconds_bucket{class=\"write\",le=\"+Inf\"} 2",
            "redynamo_command_duration_seconds_count{class=\"other\"} 1",
            "redynamo_error_replies_total{code=\"ERR\"} 2",
            "redynamo_keys{db=\"0\"} 1",
            "redynamo_partitions{role=\"owned\"} 16",
            "redynamo_nodes{state=\"live\"} 1",
            "redynamo_ready 1",
            "redynamo_commit_pending_submissions 2",
        ] {
            assert!(page.lines().any(|shown| shown == line), "{line} in\n{page}");
        }
    }

    #[test]
    fn unknown_error_codes_are_counted_under_one_label() {
        let server = server();
        (0..200).for_each(|n| server.stats().error(format!("CODE{n} made up").as_bytes()));
        server.stats().error(b"WRONGTYPE of a key");
        let long = "X".repeat(1 << 16);
        server.stats().error(long.as_bytes());
        let page = metrics(&server);
        let shown: Vec<&str> = page
            .lines()
            .filter(|line| line.starts_with("redynamo_error_replies_total{"))
            .collect();
        let (other, known) = ("{code=\"other\"} 201", "{code=\"WRONGTYPE\"} 1");
        assert_eq!(shown.len(), 2, "{shown:?}");
        assert!(
            shown.iter().any(|line| line.ends_with(other))
                && shown.iter().any(|line| line.ends_with(known))
        );
        assert!(server.stats().errors().len() < 160);
    }

    #[test]
    fn keys_with_siblings_are_counted_until_overwritten() {
        let server = server();
        let shows = |line: &str| metrics(&server).lines().any(|shown| shown == line);
        for command in [
            "set k a",
            "set other b",
            "dynamo put k - b",
            "dynamo put k - c",
        ] {
            run(&server, command);
        }
        assert!(shows("redynamo_sibling_keys{db=\"0\"} 1"));
        run(&server, "set k d");
        assert!(shows("redynamo_sibling_keys{db=\"0\"} 0"));
    }

    #[test]
    #[ignore = "needs promtool"]
    fn metrics_output_passes_promtool_check() {
        let mut command = Command::new("promtool");
        command
            .args(["check", "metrics"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut promtool = command
            .spawn()
            .expect("promtool (Debian: prometheus) is not installed");
        promtool
            .stdin
            .take()
            .unwrap()
            .write_all(metrics(&busy()).as_bytes())
            .unwrap();
        let output = promtool.wait_with_output().unwrap();
        assert!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
    }
}
