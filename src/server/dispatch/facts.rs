//! Collects this node's state for `INFO`, `MEMORY`, `LATENCY` and similar commands.

use std::cell::LazyCell;
use std::sync::LazyLock;
use std::time::Duration;

use super::Server;
use crate::clients::ClientLoad;
use crate::observe::stats::{CommandStats, Stats, Sum};
use crate::observe::system;
use crate::observe::user_meters::UserTotals;
use crate::observe::{flag, or_empty};
use redynamo_base::id::{Db, Region};
use redynamo_base::memory::index_limit;
use redynamo_base::metrics::{self, BUCKETS_US};
use redynamo_base::program::{BuildInfo, VERSION};
use redynamo_base::sort::IndirectSort;
use redynamo_cluster::DemotionReason;
use redynamo_commands::core::facts::{
    ClientsFacts, CommandFacts, EvictionFacts, FactTopic, Facts, Histogram, KeyspaceFacts,
    MemoryFacts, PersistenceFacts, ReplicationFacts, ReportedRole, ServerFacts, StatsFacts,
};
use redynamo_commands::core::host::Host;
use redynamo_config::Supervised;
use redynamo_node::Node;
use redynamo_replica::HintStats;
use redynamo_storage::FORMAT_VERSION;

/// Gathers only what is `wanted`: many clients ask for one section whenever they connect.
pub fn of(server: &Server, wanted: &[FactTopic]) -> Facts {
    let mut facts = Facts {
        server: server_facts(server),
        hotkeys: server.key_costs.activity(),
        ..Facts::default()
    };
    let keyspace = LazyCell::new(|| server.sampler.keyspace());
    let load = LazyCell::new(|| server.clients.load());
    for topic in wanted {
        match topic {
            FactTopic::Clients => facts.clients = clients(server, &load),
            FactTopic::Memory => {
                facts.memory = memory(server, &load);
                facts.eviction = eviction(server);
            }
            FactTopic::Persistence => facts.persistence = persistence(server),
            FactTopic::Stats => facts.stats = stats(server),
            FactTopic::Replication => facts.replication = followers(server),
            FactTopic::Cpu => facts.cpu = system::cpu(),
            FactTopic::Commands => facts.commands = commands(server),
            FactTopic::Errors => facts.errors = server.stats.errors(),
            FactTopic::Keyspace => facts.keyspace.clone_from(&keyspace),
            FactTopic::Own => facts.own = own(server, &keyspace),
            FactTopic::Usage => facts.usage = usage_lines(server),
        }
    }
    facts
}

/// Returns what each database and user uses at this node.
fn usage_lines(server: &Server) -> Vec<(String, String)> {
    let config = server.settings.config();
    let databases = server.node().evictors.usage_by_database().into_iter();
    let databases = databases.map(|(db, it)| {
        let (max_data, policy) = (it.max_data.unwrap_or(0), config.policy_name_of(db));
        let (keys, bytes, full) = (it.keys, it.bytes, flag(it.is_full));
        let line =
            format!("keys={keys},bytes={bytes},max_data={max_data},policy={policy},full={full}");
        (format!("database_{}", db.0), line)
    });
    let users = server.user_meters.all().into_iter().map(|it| {
        let UserTotals {
            commands,
            usec,
            waited_usec,
        } = it.totals();
        let line = format!(
            "commands={commands},usec={usec},waited_usec={waited_usec},rate={}",
            it.rate()
        );
        (format!("user_{}", it.label()), line)
    });
    databases.chain(users).collect()
}

fn eviction(server: &Server) -> EvictionFacts {
    let config = server.settings.config();
    let fill = server.node().evictors.of_node().data_usage_report();
    let evicts = config.eviction.policy.is_some();
    EvictionFacts {
        policy: evicts.then(|| config.maxmemory_policy.clone()),
        data: fill.data,
        bound: fill.eviction_threshold().unwrap_or(0),
    }
}

fn followers(server: &Server) -> ReplicationFacts {
    let followers = server.clients.all().into_iter().filter_map(|client| {
        let state = client.state.lock();
        Some(state.progress.as_ref()?.facts(&state.session))
    });
    ReplicationFacts {
        role: ReportedRole::Master,
        followers: followers.collect(),
    }
}

fn server_facts(server: &Server) -> ServerFacts {
    fn path(path: &std::path::Path) -> String {
        path.display().to_string()
    }
    static OS: LazyLock<String> = LazyLock::new(system::os);
    static EXECUTABLE: LazyLock<String> =
        LazyLock::new(|| std::env::current_exe().map_or(String::new(), |exe| path(&exe)));
    let config = server.settings.config();
    ServerFacts {
        cluster_mode: false,
        os: OS.clone(),
        supervised: supervised(config.supervised),
        process_id: std::process::id(),
        run_id: server.run_id.clone(),
        tcp_port: config.port.or(config.tls.port).unwrap_or(0),
        now_us: server.now_us(),
        uptime_s: server.started.elapsed().as_secs(),
        executable: EXECUTABLE.clone(),
        config_file: server.settings.file().map(path).unwrap_or_default(),
    }
}

/// Returns the value of `process_supervised` in `INFO`. Upstart is never notified, so it counts as `no`.
fn supervised(by: Supervised) -> &'static str {
    match by {
        Supervised::Systemd => "systemd",
        Supervised::Auto => "unknown",
        Supervised::No | Supervised::Upstart => "no",
    }
}

fn clients(server: &Server, load: &ClientLoad) -> ClientsFacts {
    ClientsFacts {
        connected: server.clients.len() as u64,
        max: server.clients.limit(&server.settings.config()) as u64,
        tracking: server.tracking.stats().clients as u64,
        blocked: load.blocked,
        awaited_keys: server
            .node()
            .executor
            .waiters()
            .queues()
            .blocking_key_counts(),
        max_input_buffer: load.max_input_buffer,
        max_output_buffer: load.max_output_buffer,
    }
}

fn memory(server: &Server, load: &ClientLoad) -> MemoryFacts {
    static TOTAL: LazyLock<u64> = LazyLock::new(system::total_memory);
    let facts = system::allocator();
    let (peak, startup) = {
        let mut samples = server.sampler.samples();
        (samples.note_memory(facts.used), samples.startup)
    };
    let total_system = *TOTAL;
    // Without `maxmemory`, report the machine's total memory as the limit, or the memory in use if the total is unknown.
    let maxmemory = server.settings.config().maxmemory;
    let limit = maxmemory.unwrap_or(total_system.max(facts.used).max(1));
    let executor = server.node().executor.clone();
    let (scripts, script_bytes) = executor.scripts().cached_count_and_bytes();
    let (libraries, functions) = executor.libraries().library_and_function_counts();
    MemoryFacts {
        scripts,
        script_bytes,
        libraries,
        functions,
        peak,
        startup,
        rss: system::resident(),
        total_system,
        limit,
        clients: load.memory,
        dataset: server.node().replica().row_cache().memory_bytes(),
        ..facts
    }
}

fn persistence(server: &Server) -> PersistenceFacts {
    let node = server.node();
    let committer = node.replica().committer();
    let submitted = committer.last_submitted().0;
    PersistenceFacts {
        loading: server.is_starting(),
        unsynced_changes: submitted.saturating_sub(committer.synced().0),
        last_sync_s: server.sampler.synced_s(server.sampler.samples().synced_s),
        writable: node
            .replica()
            .write_acceptance()
            .check_accepts_all_writes()
            .is_ok(),
        disk_bytes: node.replica().store().usage().disk_bytes,
        buffered_bytes: committer.bytes_pending() as u64,
        delayed_syncs: 0,
        save: server.saves.facts(),
    }
}

fn stats(server: &Server) -> StatsFacts {
    let stats = &server.stats;
    let [channels, patterns, shards] = server.pubsub.counts();
    let (commands_per_s, input_per_s, output_per_s) = server.sampler.samples().rates();
    StatsFacts {
        channels,
        patterns,
        shards,
        tracking: server.tracking.stats(),
        evicted_keys: metrics::EVICTED_KEYS.get(),
        migrate_sockets: server.migrator.idle_links(),
        connections: stats.total(|all| &all.connections),
        access_denied: redynamo_base::metrics::ACCESS_DENIED.all().collect(),
        rejected_connections: stats.total(|all| &all.rejected_connections),
        commands: stats.total_calls(),
        commands_per_s,
        net_input_bytes: stats.total(|all| &all.input_bytes),
        net_output_bytes: stats.total(|all| &all.output_bytes),
        peer_input_bytes: metrics::PEER_INPUT_BYTES.get(),
        peer_output_bytes: metrics::PEER_OUTPUT_BYTES.get(),
        input_kbps: input_per_s / 1024.0,
        output_kbps: output_per_s / 1024.0,
        expired_keys: metrics::EXPIRED_KEYS.get(),
        keyspace_hits: stats.total(|all| &all.hits),
        keyspace_misses: stats.total(|all| &all.misses),
        error_replies: stats.errors().into_iter().map(|(_, count)| count).sum(),
        reads: stats.total(|all| &all.reads),
        writes: stats.total(|all| &all.writes),
    }
}

fn commands(server: &Server) -> Vec<CommandFacts> {
    let config = server.settings.config();
    let asked = config
        .latency_tracking
        .then_some(config.latency_percentiles.as_str());
    let called = server
        .stats
        .commands()
        .filter(|(_, stats)| stats.calls.get() + stats.rejected.get() > 0);
    let mut facts: Vec<CommandFacts> = called
        .map(|(spec, stats)| CommandFacts {
            name: spec.full_name(),
            calls: stats.calls.get(),
            usec: stats.usec.get(),
            rejected: stats.rejected.get(),
            failed: stats.failed.get(),
            percentiles: asked.and_then(|asked| percentiles(&stats, asked)),
        })
        .collect();
    facts.sort_indirect_by(|a, b| a.name.cmp(&b.name));
    facts
}

/// Returns a latency histogram for each command that was called, sorted by name. Calls above the last bucket count only in the
/// total.
pub(crate) fn histograms(stats: &Stats) -> Vec<Histogram> {
    let called = stats.commands().filter(|(_, stats)| stats.calls.get() > 0);
    let mut all: Vec<Histogram> = called
        .map(|(spec, stats)| Histogram {
            command: spec.full_name(),
            calls: stats.calls.get(),
            cumulative: grown(cumulative(&stats)),
        })
        .collect();
    all.sort_indirect_by(|a, b| a.command.cmp(&b.command));
    all
}

/// Returns each latency bucket's upper bound in microseconds, with the number of calls that took at most that long.
pub(crate) fn cumulative(stats: &CommandStats) -> impl Iterator<Item = (u64, u64)> {
    let counts = stats
        .buckets
        .iter()
        .map(Sum::get)
        .scan(stats.untimed.get(), |sum, count| {
            *sum = sum.saturating_add(count);
            Some(*sum)
        });
    BUCKETS_US.into_iter().zip(counts)
}

/// Omits the empty buckets of a cumulative histogram.
fn grown(cumulative: impl Iterator<Item = (u64, u64)>) -> Vec<(u64, u64)> {
    let mut before = 0;
    cumulative
        .filter(|(_, count)| std::mem::replace(&mut before, *count) < *count)
        .collect()
}

/// Estimates each latency percentile in `asked`, in microseconds, as the upper bound of its histogram bucket. A latency beyond
/// the last bucket is reported as that bucket's bound.
fn percentiles(stats: &CommandStats, asked: &str) -> Option<Vec<(String, f64)>> {
    let calls = stats.untimed.get() + stats.buckets.iter().map(Sum::get).sum::<u64>();
    if calls == 0 {
        return None;
    }
    let bounds: Vec<(u64, u64)> = cumulative(stats).collect();
    let last = BUCKETS_US.last().copied().unwrap_or_default();
    let usec = |percent: f64| {
        let rank = ((calls as f64 * percent / 100.0).ceil() as u64).max(1);
        let bucket = bounds.iter().find(|(_, count)| *count >= rank);
        bucket.map_or(last, |(bound, _)| *bound) as f64
    };
    let estimate = |part: &str| Some((part.to_owned(), usec(part.parse().ok()?)));
    Some(asked.split_whitespace().filter_map(estimate).collect())
}

/// Returns the redynamo-specific section of `INFO`.
fn own(server: &Server, keyspace: &[KeyspaceFacts]) -> Vec<(&'static str, String)> {
    let node = &server.node();
    let mut facts = identity(server, node);
    facts.extend(place(server, node));
    let siblings = keyspace.iter().map(|db| db.siblings).sum::<u64>();
    facts.push(("keys_with_siblings", siblings.to_string()));
    let tombstones = node.replica().reclaimer().tombstones();
    facts.push((
        "tombstones",
        (tombstones.collections + tombstones.counters).to_string(),
    ));
    facts.extend(disk(server));
    facts.extend(replication());
    facts.extend(health(node));
    facts.extend(server.readiness_facts());
    facts.extend(server.backup_facts());
    facts.extend(super::site_link::link_facts(node));
    facts.extend(background(node));
    facts
}

fn identity(server: &Server, node: &Node) -> Vec<(&'static str, String)> {
    let config = server.settings.config();
    let member = node.own_member();
    let text =
        |get: fn(redynamo_cluster::Member) -> String| member.clone().map(get).unwrap_or_default();
    let seconds_until = |at: u64| at.cast_signed() - system::wall().as_secs().cast_signed();
    let seconds_left = || server.tls.expires().map(seconds_until);
    vec![
        ("redynamo_version", VERSION.to_owned()),
        ("redynamo_commit", BuildInfo::running().commit.to_owned()),
        ("redynamo_data_format", FORMAT_VERSION.to_string()),
        ("node_id", node.me.to_string()),
        ("node_name", text(|member| member.name)),
        ("zone", text(|member| member.zone)),
        ("actor_id", node.replica().actor().to_string()),
        ("cluster_id", node.membership().cluster.to_string()),
        ("cluster_name", config.cluster_name.clone()),
        ("certificate_seconds_left", or_empty(seconds_left())),
    ]
}

fn place(server: &Server, node: &Node) -> Vec<(&'static str, String)> {
    let census = Census::of(node);
    let layout = node.executor.view().load().ring.clone();
    let (left, eta) = to_take_over(node);
    let sickness = node.executor.view().load().active_demotion_reason(node.me);
    let sickness = sickness.filter(|it| DemotionReason::RUNNING_FAULTS.contains(it));
    let change = node.members.roles.changes().pop();
    let seconds_since = |ms| node.executor.env().now_ms().saturating_sub(ms) / 1_000;
    let eta_seconds = eta.unwrap_or_default().as_secs();
    let script = node.executor.step_engine().most_run_cross_node_script();
    let script = script.map(|(name, runs)| format!("{},{runs}", name.escape_ascii()));
    let is_ready = node.is_ready() && !server.is_starting();
    let refusal = node
        .replica()
        .write_acceptance()
        .check_accepts_all_writes()
        .err();
    let changed_ago = change.as_ref().map(|it| seconds_since(it.at_ms));
    let is_lonely = node.members.has_lost_all_peers();
    let disputes = node.gossip.peers_with_other_layout().len();
    let replicas = layout.layout().replicas();
    let is_changing = node.executor.view().load().epoch.is_changing();
    vec![
        ("transfer_partitions_left", left.to_string()),
        ("transfer_eta_seconds", eta_seconds.to_string()),
        ("spanning_script", or_empty(script)),
        ("ready", flag(is_ready)),
        ("writes_refused", or_empty(refusal)),
        ("sick", sickness.map_or("", DemotionReason::name).to_owned()),
        ("coordinator_changed_seconds_ago", or_empty(changed_ago)),
        ("coordinator_changed", or_empty(change.map(|it| it.text))),
        ("nodes", census.nodes.to_string()),
        ("nodes_live", census.live.to_string()),
        ("lonely", flag(is_lonely)),
        ("layout_disputes", disputes.to_string()),
        ("replicas", replicas.default_factor().to_string()),
        ("database_replicas", replicas.format_overrides()),
        ("partitions", layout.partitions().count().to_string()),
        ("partitions_owned", census.owned.to_string()),
        ("partitions_coordinated", census.coordinated.to_string()),
        ("partitions_unsettled", census.catching_up.to_string()),
        ("layout_changing", flag(is_changing)),
        ("layout_version", layout.layout().version().to_string()),
        ("layout_hash", format!("{:032x}", layout.hash())),
    ]
}

fn disk(server: &Server) -> Vec<(&'static str, String)> {
    let replica = server.node().replica().clone();
    let usage = replica.store().usage();
    let (totals, capacity) = (replica.committer().totals(), server.disk.lock().clone());
    let index_limit = index_limit(server.settings.config().maxmemory, usage.index_limit_bytes);
    let committer = replica.committer();
    let numbers = [
        ("open_files", system::open_fds()),
        ("open_files_limit", system::max_fds()),
        ("disk_free_bytes", capacity.free),
        ("disk_size_bytes", capacity.size),
        ("disk_free_limit_bytes", capacity.least),
        ("storage_disk_bytes", usage.disk_bytes),
        ("storage_journal_bytes", usage.wal_bytes),
        ("storage_memtable_bytes", usage.memtable_bytes),
        ("storage_tables", usage.tables),
        ("storage_flushes_pending", usage.flushes_pending),
        ("storage_compactions_running", usage.compactions_running),
        ("storage_cache_bytes", usage.cache_bytes),
        ("storage_index_bytes", usage.index_bytes),
        ("storage_index_limit_bytes", index_limit.unwrap_or(0)),
        ("row_cache_bytes", replica.row_cache().memory_bytes()),
        ("row_cache_misses", replica.row_cache().misses()),
        ("commit_batches", totals.batches),
        ("commit_rows", totals.changes),
        ("commit_syncs", totals.syncs),
        ("commit_pending_bytes", committer.bytes_pending() as u64),
        ("store_recoveries", metrics::STORE_RECOVERIES.get()),
    ];
    numbers
        .into_iter()
        .map(|(name, value)| (name, value.to_string()))
        .chain(server.scrubs.damage_facts())
        .collect()
}

fn replication() -> Vec<(&'static str, String)> {
    let counts = [
        ("forwards", &metrics::FORWARDS),
        ("second_hops", &metrics::SECOND_HOPS),
        ("read_quorum_failures", &metrics::READ_QUORUM_FAILURES),
        ("write_quorum_failures", &metrics::WRITE_QUORUM_FAILURES),
        ("unknown_outcomes", &metrics::UNKNOWN_OUTCOMES),
        ("gaps", &metrics::GAPS),
        ("overloads", &metrics::OVERLOADS),
        ("terms_claimed", &metrics::TERMS_CLAIMED),
        ("terms_lost", &metrics::DEPOSALS),
        ("conflicts", &metrics::CONFLICTS),
        ("hints_sent", &metrics::HINTS_SENT),
        ("hints_skipped", &metrics::HINTS_SKIPPED),
        ("local_steps", &metrics::LOCAL_STEPS),
        ("spanning_steps", &metrics::SPANNING_STEPS),
        ("hedged_reads", &metrics::HEDGED_READS),
        ("hedges_won", &metrics::HEDGES_WON),
        ("sync_missed_rows", &metrics::SYNC_MISSED_ROWS),
        ("synced_regions", &metrics::SYNCED_REGIONS),
        ("hints_delivered", &metrics::HINTS_DELIVERED),
        ("transferred_rows", &metrics::TRANSFERRED_ROWS),
        ("regions_given_back", &metrics::REGIONS_GIVEN_BACK),
    ];
    let names = [
        "repaired_by_read",
        "repaired_by_sync",
        "repaired_by_hint",
        "repaired_by_gap",
    ];
    let rows = metrics::REPAIRED_ROWS.all().map(|(_, count)| count);
    let siblings: u64 = metrics::SIBLINGS_MADE.all().map(|(_, count)| count).sum();
    counts
        .into_iter()
        .map(|(name, count)| (name, count.get()))
        .chain([("siblings_made", siblings)])
        .chain(names.into_iter().zip(rows))
        .map(|(name, count)| (name, count.to_string()))
        .collect()
}

/// Returns the `INFO` fields for node health, pending hints and anti-entropy.
fn health(node: &Node) -> Vec<(&'static str, String)> {
    let stats = node.replica().hints().stats();
    let sum = |of: fn(&HintStats) -> u64| stats.values().map(of).sum::<u64>().to_string();
    let status = node.sync_schedule.sync_status();

    let oldest = oldest_hint_ms(stats.values());
    let age = oldest.map_or(0, |ms| system::now_ms().saturating_sub(ms) / 1000);
    let unverified_s = status.oldest.map_or(0, |pair| pair.age.as_secs());
    let pairs = || node.sync_schedule.sync_ages();
    let never = || pairs().iter().filter(|pair| !pair.once).count();
    vec![
        ("counted", flag(node.health().votes)),
        ("amnesiac", flag(node.replica().identity().is_amnesiac())),
        ("alone", flag(node.members.has_lost_all_peers())),
        ("hints", sum(|stats| stats.count)),
        ("hint_bytes", sum(|stats| stats.bytes)),
        ("hints_oldest_seconds", age.to_string()),
        ("oldest_unverified_seconds", unverified_s.to_string()),
        ("sync_overdue", status.overdue.to_string()),
        ("sync_never", never().to_string()),
    ]
}

fn background(node: &Node) -> Vec<(&'static str, String)> {
    let slice = node.executor.background_throttle().current_rate();
    let micros = |time: Option<Duration>| time.map_or(0, |time| time.as_micros()).to_string();
    let waited = node.executor.background_throttle().total_wait();
    vec![
        ("background_bytes_per_second", slice.bytes_per_s.to_string()),
        ("background_reason", slice.reason.name().to_owned()),
        ("foreground_p99_us", micros(slice.foreground)),
        ("foreground_calm_p99_us", micros(slice.calm)),
        ("foreground_limit_us", micros(slice.limit)),
        ("background_waited_ms", waited.as_millis().to_string()),
    ]
}

/// Counts of nodes and partitions in this node's current view.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Census {
    pub nodes: u64,
    /// The reachable nodes, including this one.
    pub live: u64,
    /// Partitions that this node owns.
    pub owned: u64,
    /// Partitions that this node coordinates.
    pub coordinated: u64,
    /// Coordinated partitions for which this node may still lack acknowledged writes.
    pub catching_up: u64,
}

impl Census {
    pub fn of(node: &Node) -> Census {
        let executor = &node.executor;
        let view = executor.view().load_full();
        let partitions = || view.ring.partitions().iter();
        let coordinated =
            || partitions().filter(|partition| view.coordinator(*partition) == Some(view.me));
        Census {
            nodes: view.nodes.len() as u64,
            live: view.nodes.values().filter(|standing| standing.live).count() as u64,
            owned: partitions().filter(|at| view.owns(*at)).count() as u64,
            coordinated: coordinated().count() as u64,
            catching_up: coordinated()
                .filter(|partition| !executor.terms().is_authoritative(*partition))
                .count() as u64,
        }
    }
}

/// Counts the owned partitions that have an owner that is down or does not count in quorums, and those that have fewer available
/// owners than the write quorum of some database.
pub fn short_partitions(node: &Node) -> (u64, u64) {
    let executor = &node.executor;
    let view = executor.view().load_full();
    let with_fewer_than = |least: &dyn Fn(Db) -> usize| {
        let lacks = |region: Region| {
            let owners = view.ring.owners_of(region);
            let counting = owners.iter().filter(|it| view.counts_in_quorum(**it));
            owners.contains(&view.me) && counting.count() < least(region.db).min(owners.len())
        };
        let databases = || (0..executor.database_count()).map(|db| Db(db as u8));
        let owned = view.ring.partitions().iter().filter(|at| view.owns(*at));
        let fewer = owned.filter(|at| databases().any(|db| lacks(Region { db, partition: *at })));
        fewer.count() as u64
    };
    (
        with_fewer_than(&|_| usize::MAX),
        with_fewer_than(&|db| executor.quorums().configured_w(db).into()),
    )
}

/// Returns the number of partitions that this node has yet to fetch, and the estimated time at the current rate.
pub fn to_take_over(node: &Node) -> (u64, Option<Duration>) {
    let counts = node.membership().gained_and_copied_counts();
    let (due, held) = counts.get(&node.me).copied().unwrap_or_default();
    let eta = node.layout.transfer_time_left((due, held));
    ((due - held) as u64, eta)
}

/// Returns the time of the oldest hint.
pub fn oldest_hint_ms<'a>(stats: impl Iterator<Item = &'a HintStats>) -> Option<u64> {
    stats.map(|it| it.oldest_ms).filter(|ms| *ms > 0).min()
}

#[cfg(test)]
mod tests;
