//! Declares every metric: name, kind, labels and help. Names follow Prometheus' conventions: the only units are `_seconds` and
//! `_bytes`, `_total` marks counters, and `_info` marks a constant 1.
//!
//! Metrics on the request path are plain atomics ([`COUNTS`], [`SPLITS`], [`TIMES`]); all others ([`FAMILIES`]) are read at
//! scrape time. Each scrape builds a new [`MetricsPage`] from both, so requests never pay for a registry and no stale series
//! remain.
//!
//! No label has values that clients control (keys, clients, addresses), so cardinality is bounded. Users are made by operators.

mod page;
pub mod redis;
mod times;

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

pub use page::{MetricsPage, Timings};
pub(crate) use times::Times;
pub use times::{BUCKETS_US, bucket_of};

/// Whether metrics are recorded on the request path. False only in builds that measure their overhead.
pub const COUNTS_ANYTHING: bool = !cfg!(feature = "unmeasured");

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MetricKind {
    Counter,
    /// A counter with fractional values.
    Fractions,
    Gauge,
    Histogram,
}

#[derive(Debug)]
pub struct Metric {
    pub name: &'static str,
    pub kind: MetricKind,
    pub labels: &'static [&'static str],
    pub help: &'static str,
}

/// An atomic counter without labels.
#[derive(Debug)]
pub struct Count {
    metric: Metric,
    value: AtomicU64,
}

impl Count {
    const fn new(name: &'static str, help: &'static str) -> Count {
        Count {
            metric: Metric {
                name,
                kind: MetricKind::Counter,
                labels: &[],
                help,
            },
            value: AtomicU64::new(0),
        }
    }

    pub fn metric(&self) -> &Metric {
        &self.metric
    }

    pub fn increment(&self) {
        self.add(1);
    }

    pub fn add(&self, n: u64) {
        if COUNTS_ANYTHING {
            self.value.fetch_add(n, Ordering::Relaxed);
        }
    }

    #[inline]
    pub fn get(&self) -> u64 {
        self.value.load(Ordering::Relaxed)
    }

    pub(crate) fn reset(&self) {
        self.value.store(0, Ordering::Relaxed);
    }
}

/// A counter like [`Count`], with one label that has a few fixed values.
#[derive(Debug)]
pub struct Split {
    metric: Metric,
    values: &'static [&'static str],
    counts: [AtomicU64; MOST_VALUES],
}

/// The maximum number of label values of a [`Split`].
const MOST_VALUES: usize = 8;

impl Split {
    const fn new(
        name: &'static str,
        labels: &'static [&'static str],
        values: &'static [&'static str],
        help: &'static str,
    ) -> Split {
        assert!(
            values.len() <= MOST_VALUES && labels.len() == 1,
            "a label with few values"
        );
        let metric = Metric {
            name,
            kind: MetricKind::Counter,
            labels,
            help,
        };
        Split {
            metric,
            values,
            counts: [const { AtomicU64::new(0) }; MOST_VALUES],
        }
    }

    pub fn metric(&self) -> &Metric {
        &self.metric
    }

    /// Returns each label value with its count.
    pub fn all(&self) -> impl Iterator<Item = (&'static str, u64)> + '_ {
        let counts = self.counts.iter().map(|it| it.load(Ordering::Relaxed));
        self.values.iter().copied().zip(counts)
    }

    /// Increments the counter with this label value.
    pub fn increment(&self, value: &str) {
        if let Some(at) = self.values.iter().position(|known| *known == value) {
            self.add(at, 1);
        }
    }

    #[inline]
    fn add(&self, value: usize, n: u64) {
        if let Some(count) = self.counts.get(value).filter(|_| COUNTS_ANYTHING) {
            count.fetch_add(n, Ordering::Relaxed);
        }
    }

    pub(crate) fn reset(&self) {
        self.counts
            .iter()
            .for_each(|count| count.store(0, Ordering::Relaxed));
    }
}

/// How a stale row was detected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    /// A quorum read found the stale row.
    Read,
    /// Anti-entropy found the stale row.
    Sync,
    /// A delivered hint updated the stale row.
    Hint,
    /// A delta revealed that the replica had missed an earlier change of the row.
    Gap,
}

/// Counts stale rows that were repaired.
pub fn repaired(cause: Cause, rows: u64) {
    REPAIRED_ROWS.add(cause as usize, rows);
}

/// The role of a node that acknowledged a write before the client's reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Acknowledged {
    Coordinator,
    Owner,
    /// A node that accepted the write for an unreachable owner.
    StandIn,
    /// A node that does not count in quorums.
    NonVoting,
}

/// Counts a replica's acknowledgement of a write, received before the reply was sent to the client.
#[inline]
pub fn acknowledged(by: Acknowledged) {
    ACKNOWLEDGEMENTS.add(by as usize, 1);
}

/// Counts a row of this data type that went from at most one value to several concurrent values.
pub fn siblings_made(kind: crate::kind::Kind) {
    SIBLINGS_MADE.add(kind as usize, 1);
}

/// Records how long a coordinator waited for `replicas` replicas, itself included, in a read.
pub fn read_waited(replicas: usize, took: Duration) {
    QUORUM_DURATION.note(replicas.clamp(1, 4) - 1, took);
}

/// Records how long a coordinator waited for `replicas` replicas, itself included, in a write.
#[inline]
pub fn write_waited(replicas: usize, took: Duration) {
    QUORUM_DURATION.note(replicas.clamp(1, 4) + 3, took);
}

/// Resets all counters and histograms, for `CONFIG RESETSTAT`.
pub fn reset() {
    COUNTS.iter().for_each(|count| count.reset());
    SPLITS.iter().for_each(|split| split.reset());
    TIMES.iter().for_each(|times| times.reset());
}

macro_rules! counts {
    ($($name:ident = $text:literal, $help:literal;)*) => {
        $(#[doc = $help] pub static $name: Count = Count::new($text, $help);)*

        /// All counters without labels.
        pub static COUNTS: &[&Count] = &[$(&$name),*];
    };
}

macro_rules! splits {
    ($($name:ident = $text:literal $label:literal $values:expr, $help:literal;)*) => {
        $(#[doc = $help] pub static $name: Split = Split::new($text, &[$label], &$values, $help);)*

        /// All counter metrics that are broken down by a single label.
        pub static SPLITS: &[&Split] = &[$(&$name),*];
    };
}

macro_rules! times {
    ($($name:ident = $text:literal $labels:expr, $series:expr, $help:literal;)*) => {
        $(#[doc = $help] pub static $name: Times = Times::new($text, &$labels, &$series, $help);)*

        /// All histograms that are recorded as events occur.
        pub static TIMES: &[&Times] = &[$(&$name),*];
    };
}

macro_rules! families {
    ($($name:ident: $kind:ident = $text:literal $labels:expr, $help:literal;)*) => {
        $(#[doc = $help] pub static $name: Metric =
            Metric { name: $text, kind: MetricKind::$kind, labels: &$labels, help: $help };)*

        /// The metrics whose values are read from the node's state on each Prometheus scrape.
        pub static FAMILIES: &[&Metric] = &[$(&$name),*];
    };
}
use families;

counts! {
    FORWARDS = "redynamo_forwards_total", "Commands forwarded to their coordinator.";
    FORWARDED_BATCHES = "redynamo_forwarded_batches_total", "Batches of pipelined commands forwarded to their coordinator as one request.";
    SECOND_HOPS = "redynamo_second_hops_total", "Commands forwarded a second time because the first node had outdated routing information.";
    SLOT_REFRESHES = "redynamo_nudges_total", "MOVED replies sent to make cluster clients refresh their slot map.";
    TLS_HANDSHAKES_FAILED = "redynamo_tls_handshakes_failed_total", "Connections refused because the TLS handshake failed or only one side used TLS.";
    PUBLISHED = "redynamo_published_total", "Messages published at this node, keyspace events among them.";
    LEASED_READS = "redynamo_leased_reads_total", "Quorum reads that their coordinator answered without asking a replica, because it held read leases from the other owners.";
    STREAM_BATCHES = "redynamo_stream_batches_total", "Batches of changes that replicas acknowledged.";
    STREAM_CHANGES = "redynamo_stream_changes_total", "Changes that this node sent to replicas in batches and that they acknowledged.";
    LOCAL_STEPS = "redynamo_local_steps_total", "Commands, transactions and scripts that locked only keys which this node coordinates.";
    SPANNING_STEPS = "redynamo_spanning_steps_total", "Commands, transactions and scripts that this node ran across coordinators.";
    STEP_WAITS = "redynamo_step_waits_total", "Times that a transaction across coordinators, or a command with its own quorum, waited for locks here.";
    STEP_RESTARTS = "redynamo_step_restarts_total", "Commands, transactions and scripts restarted because a key was locked or a coordinator changed.";
    TAKEOVERS = "redynamo_takeovers_total", "Coordinator takeovers started by this node, one per database and group of partitions with the same owners.";
    COORDINATOR_CHANGES = "redynamo_coordinator_changes_total", "Times that this node saw partitions pass from one coordinator to another.";
    RESENT_COMMANDS = "redynamo_resent_commands_total", "Forwarded writes that were sent again because their coordinator failed before they committed.";
    HEDGED_READS = "redynamo_hedged_reads_total", "Hedged reads: extra requests sent because a replica was slow.";
    HEDGES_WON = "redynamo_hedges_won_total", "Hedged reads that returned before the slow replica did.";
    READ_QUORUM_FAILURES = "redynamo_read_quorum_failures_total", "Reads refused because too few replicas answered.";
    WRITE_QUORUM_FAILURES = "redynamo_write_quorum_failures_total", "Writes refused because too few replicas were reachable.";
    UNKNOWN_OUTCOMES = "redynamo_unknown_outcomes_total", "Writes answered with an unknown outcome.";
    HINTS_SENT = "redynamo_hints_sent_total", "Changes sent to a stand-in node because an owner was unavailable.";
    OVERLOADS = "redynamo_overloads_total", "Commands refused because too many were being coordinated.";
    TERMS_CLAIMED = "redynamo_terms_claimed_total", "Terms that this node claimed in order to coordinate a partition.";
    DEPOSALS = "redynamo_deposals_total", "Writes of this node that found that a newer coordinator had taken over.";
    CONFLICTS = "redynamo_conflicts_total", "Conditional writes of this node that conflicted with versions it had not seen.";
    EXPIRED_KEYS = "redynamo_expired_keys_total", "Keys deleted because they expired.";
    EVICTED_KEYS = "redynamo_evicted_keys_total", "Keys that this node has evicted to free space, as their coordinator.";
    GAPS = "redynamo_gaps_total", "Replicated changes that arrived out of order for their row.";
    HINTS_SKIPPED = "redynamo_hints_skipped_total", "Changes stored for an unreachable owner without a hint, because of the hint limit or their size.";
    HINTS_DELIVERED = "redynamo_hints_delivered_total", "Hints delivered to and acknowledged by their owners.";
    REGIONS_GIVEN_BACK = "redynamo_regions_given_back_total", "Regions that this node held as a stand-in and dropped after their owners fetched them.";
    SYNC_COMPARED_ROWS = "redynamo_sync_compared_rows_total", "Rows compared individually with a peer because their Merkle tree hashes differed.";
    TRANSFERRED_PARTITIONS = "redynamo_transferred_partitions_total", "Partitions transferred to this node as their new owner.";
    TOMBSTONE_SEARCH_ROWS = "redynamo_tombstone_search_rows_total", "Rows read in search of tombstones to remove.";
    TRANSFERRED_ROWS = "redynamo_transferred_rows_total", "Rows received in partition transfers.";
    LAYOUTS_REFUSED = "redynamo_layouts_refused_total", "Proposed layouts that were rejected in favour of a concurrent proposal.";
    SYNC_MISSED_ROWS = "redynamo_sync_missed_rows_total", "Rows that a sync with a peer missed, causing the sync to restart.";
    SYNCED_REGIONS = "redynamo_sync_regions_total", "Regions synchronized with a peer.";
    PEER_REQUESTS_REFUSED = "redynamo_peer_requests_refused_total", "Requests to another node that were dropped because its queue was full.";
    PEER_INPUT_BYTES = "redynamo_peer_input_bytes_total", "Bytes received from other nodes.";
    PEER_OUTPUT_BYTES = "redynamo_peer_output_bytes_total", "Bytes sent to other nodes.";
    TRANSFER_BYTES = "redynamo_transfer_bytes_total", "Bytes of large values and messages that other nodes fetched in parts.";
    STORE_RECOVERIES = "redynamo_store_recoveries_total", "Times that a store which had failed was opened again.";
    DAMAGE_FOUND = "redynamo_damage_found_total", "Files and large values that a read or a scrub found damaged.";
    VALUES_REPAIRED = "redynamo_values_repaired_total", "Damaged large values that were replaced with the copy of another owner.";
    STORES_REPLACED = "redynamo_stores_replaced_total", "Times that a damaged store was set aside, to be refilled from the other owners.";
    SCRUBBED_BYTES = "redynamo_scrubbed_bytes_total", "Bytes of stored data that scrubs have checked for damage.";
    LOG_LINES_LEFT_OUT = "redynamo_log_lines_left_out_total", "Repeated log lines that were suppressed.";
    CLOCK_SKEW_REJECTED = "redynamo_clock_skew_rejected_total", "Peer timestamps ignored because they were too far in the future.";
}

splits! {
    ACCESS_DENIED = "redynamo_access_denied_total" "reason" ["auth", "command", "key", "channel", "database", "tls-cert"], "Failed logins and commands denied by ACLs, by reason.";
    REPAIRED_ROWS = "redynamo_repaired_rows_total" "cause" ["read", "sync", "hint", "gap"], "Stale rows that were repaired, by how they were detected.";
    SIBLINGS_MADE = "redynamo_siblings_made_total" "type" ["string", "hash", "set", "zset", "list", "stream"], "Rows of this node that gained siblings (concurrent values), by key type.";
    ACKNOWLEDGEMENTS = "redynamo_acknowledgements_total" "by" ["coordinator", "owner", "stand-in", "uncounted"], "Replicas that had stored a write when it was acknowledged, by role: coordinator, owner, stand-in, or excluded from quorums.";
}

times! {
    QUORUM_DURATION = "redynamo_quorum_duration_seconds" ["op", "replicas"],
        [&["read", "1"], &["read", "2"], &["read", "3"], &["read", "4+"], &["write", "1"], &["write", "2"], &["write", "3"], &["write", "4+"]],
        "Time that a coordinator waited for other replicas, by how many had to answer, itself included.";
    REPLICA_DURATION = "redynamo_replica_duration_seconds" [], [&[]], "Time that a replica took to store a change after receiving it.";
    SYNC_DURATION = "redynamo_storage_sync_duration_seconds" [], [&[]], "Duration of journal fsyncs.";
}

families! {
    BUILD_INFO: Gauge = "redynamo_build_info" ["version"], "Version of the program, in a label; always 1.";
    NODE_INFO: Gauge = "redynamo_node_info" ["node_id", "node", "zone", "cluster"], "Identity of this node, in labels; always 1.";
    READY: Gauge = "redynamo_ready" [], "1 if the node has caught up and may coordinate its partitions.";
    SICK: Gauge = "redynamo_sick" ["reason"], "1 if the node runs but has given up coordinating, by reason: slow, cut-off, stalled-disk or wrong-clock.";
    WRITABLE: Gauge = "redynamo_writable" [], "1 if the node's store takes writes.";

    COMMANDS: Counter = "redynamo_commands_total" ["cmd", "outcome"], "Commands by name and by outcome: ok, error, or rejected before they ran.";
    COMMAND_DURATION: Histogram = "redynamo_command_duration_seconds" ["class"], "Time from the start of a command to its reply, by class: read, write (with scripts and transactions), other.";
    ERRORS: Counter = "redynamo_error_replies_total" ["code"], "Error replies by error code; custom codes from scripts count as other.";
    KEY_HITS: Counter = "redynamo_key_hits_total" [], "Key lookups by reads that found the key.";
    KEY_MISSES: Counter = "redynamo_key_misses_total" [], "Key lookups by reads that did not find the key.";
    SLOW_COMMANDS: Gauge = "redynamo_slow_log_entries" [], "Commands in the slow log.";

    CONNECTIONS: Gauge = "redynamo_connections" [], "Clients connected.";
    CONNECTIONS_LIMIT: Gauge = "redynamo_connections_limit" [], "Maximum number of connected clients.";
    CONNECTIONS_ACCEPTED: Counter = "redynamo_connections_accepted_total" [], "Connections of clients that were accepted.";
    CERTIFICATE_EXPIRY: Gauge = "redynamo_tls_certificate_expiry_time_seconds" [], "When this node's certificate, its chain or its authority first expires, in seconds since the epoch; 0 without TLS.";
    PLAIN_LINKS: Gauge = "redynamo_unencrypted_links" [], "Connections from other nodes to this one that are not encrypted.";
    CONNECTIONS_REJECTED: Counter = "redynamo_connections_rejected_total" [], "Client connections that were rejected.";
    CLIENT_INPUT_BYTES: Counter = "redynamo_client_input_bytes_total" [], "Bytes received from clients.";
    CLIENT_OUTPUT_BYTES: Counter = "redynamo_client_output_bytes_total" [], "Bytes sent to clients.";

    BACKUP_AGE: Gauge = "redynamo_backup_age_seconds" [], "Time since this node's last verified backup began; since the node started if it has made none.";
    BACKUP_AGE_LIMIT: Gauge = "redynamo_backup_age_limit_seconds" [], "Time since the second most recent scheduled backup time: a greater backup age means that a backup was missed; 0 without a schedule.";
    BACKUP_TIME: Gauge = "redynamo_backup_last_success_time_seconds" [], "When this node's last verified backup began, in seconds since the epoch; 0 if it has made none.";
    BACKUP_FAILED: Gauge = "redynamo_backup_failed" [], "1 if this node's latest attempt at a backup has failed.";
    ARCHIVE_LAG: Gauge = "redynamo_archive_age_seconds" [], "Age of the last moment stored in the archive; 0 on a node that does not write it.";
    ARCHIVE_BYTES: Counter = "redynamo_archive_written_bytes_total" [], "Bytes that this node has written to the archive.";
    ARCHIVE_SCANS: Counter = "redynamo_archive_scans_total" [], "Batches of the archive for which partitions were read in full: bases, and comparisons after a failover or an overflow.";
    LINK_AGE: Gauge = "redynamo_link_age_seconds" [], "Age of the home's state that the following site has, or the time for which this node has known of none; 0 without a link.";
    LINK_FOLLOWER: Gauge = "redynamo_link_follower" [], "1 if this site follows another, and so accepts no writes.";
    LINK_SENT_BYTES: Counter = "redynamo_link_sent_bytes_total" [], "Bytes that this node has sent to another site.";
    LINK_RECEIVED_BYTES: Counter = "redynamo_link_received_bytes_total" [], "Bytes that this node has received from another site.";

    NODES: Gauge = "redynamo_nodes" ["state"], "Members as this node sees them: live or down.";
    LONELY: Gauge = "redynamo_lonely" [], "1 if the node had live peers and now none of the other members answers.";
    LAYOUT_DISPUTES: Gauge = "redynamo_layout_disputes" [], "Members that have the same member list as this node but a different layout.";
    REPLICAS: Gauge = "redynamo_replicas" [], "Configured replicas per key, unless a database overrides it.";
    DATABASE_REPLICAS: Gauge = "redynamo_database_replicas" ["db"], "Configured replicas per key, by database.";
    PARTITIONS: Gauge = "redynamo_partitions" ["role"], "Partitions that this node owns, and those that it coordinates.";
    PARTITIONS_UNSETTLED: Gauge = "redynamo_partitions_unsettled" [], "Partitions that this node coordinates but for which it may lack acknowledged writes, so it must consult the other owners.";
    PARTITIONS_SHORT: Gauge = "redynamo_partitions_short" [], "Under-replicated partitions of this node: another owner is down or excluded from quorums.";
    PARTITIONS_WITHOUT_QUORUM: Gauge = "redynamo_partitions_without_quorum" [], "Partitions of this node with fewer available owners than the write quorum: strict writes fail, others use stand-ins.";
    LAYOUT_VERSION: Gauge = "redynamo_layout_version" [], "Version of this node's active layout (the assignment of partitions to nodes).";
    LAYOUT_LATEST: Gauge = "redynamo_layout_latest_version" [], "Version of the latest layout known to this node, active or pending.";
    TRANSFERS_LEFT: Gauge = "redynamo_transfer_partitions_left" [], "Partitions that remain to be transferred to this node.";
    TRANSFERS_ETA: Gauge = "redynamo_transfer_eta_seconds" [], "Estimated time until partition transfers finish; 0 if done or unknown.";
    LAYOUT_LEFT: Gauge = "redynamo_layout_partitions_left" [], "Partitions with a pending change of owners.";

    SEARCH_BACKLOG: Gauge = "redynamo_search_backlog" [], "Changes of documents that this node's search indexes have yet to follow. Writers are slowed to keep it short.";
    THROTTLE_SLICE: Gauge = "redynamo_admission_slice_bytes" [], "Current rate limit of background work, in bytes per second.";
    THROTTLE_REASON: Gauge = "redynamo_admission_reason" ["reason"], "1 for the reason behind the current background rate limit: idle, growing, latency, floor (at its minimum), listening (paused to measure latency), unlimited.";
    THROTTLE_THROTTLED: Fractions = "redynamo_admission_throttled_seconds_total" [], "Total time for which background work was throttled.";
    FOREGROUND: Gauge = "redynamo_foreground_p99_seconds" [], "Recent p99 command latency; 0 if there were too few commands.";
    FOREGROUND_CALM: Gauge = "redynamo_foreground_calm_p99_seconds" [], "The p99 command latency without background work; 0 if unknown.";
    FOREGROUND_LIMIT: Gauge = "redynamo_foreground_limit_p99_seconds" [], "The p99 command latency above which background work is throttled; 0 if unknown.";
    COUNTED: Gauge = "redynamo_counted" [], "1 if this node counts in quorums: it has lost nothing and its store takes writes.";
    AMNESIAC: Gauge = "redynamo_amnesiac" [], "1 if this node may have lost acknowledged writes and has not caught up yet.";
    DAMAGED: Gauge = "redynamo_damaged" [], "Damaged files and large values that are not replaced yet. A damaged store that is being refilled from other nodes counts as one.";
    ALONE: Gauge = "redynamo_alone" [], "1 if there are other members and this node reaches none of them.";
    HINTS_PENDING: Gauge = "redynamo_hints_pending" ["node"], "Hints (changes) awaiting delivery to another node.";
    HINTS_BYTES: Gauge = "redynamo_hints_bytes" ["node"], "Bytes of hints awaiting delivery to another node.";
    HINTS_OLDEST: Gauge = "redynamo_hints_oldest_age_seconds" ["node"], "Age of the oldest undelivered hint; 0 if there is none.";
    UNVERIFIED_OLDEST: Gauge = "redynamo_unverified_oldest_age_seconds" [], "Longest time since any partition was last compared with one of its other owners.";
    UNVERIFIED_OVERDUE: Gauge = "redynamo_unverified_overdue" ["owner"], "Partition replicas not compared within twice sync-interval-ms, by whether their owner is live or down.";
    PEER_LIVE: Gauge = "redynamo_peer_live" ["node"], "1 if this node reaches another node.";
    PEER_CLOCK_AHEAD: Gauge = "redynamo_peer_clock_offset_seconds" ["node"], "Offset of another node's clock from this node's; negative if behind. Accurate to half a round trip.";
    CLOCK_SKEW_LIMIT: Gauge = "redynamo_clock_offset_limit_seconds" [], "Maximum time by which another node's clock may be ahead before its timestamps are rejected.";
    PEER_PHI: Gauge = "redynamo_peer_phi" ["node"], "Failure detector suspicion level (phi) of another node; at 8 or more the node is considered down.";
    PEER_ROUND_TRIP_MEAN: Gauge = "redynamo_peer_round_trip_mean_seconds" ["node"], "Recent mean response time of another node; 0 if there were no requests.";
    PEER_ROUND_TRIP_P99: Gauge = "redynamo_peer_round_trip_p99_seconds" ["node"], "Recent p99 response time of another node; 0 if there were too few requests.";

    KEYS: Gauge = "redynamo_keys" ["db"], "Keys of the whole cluster by database.";
    KEYS_EXPIRING: Gauge = "redynamo_keys_expiring" ["db"], "Keys of the whole cluster that have an expiry, by database.";
    TOMBSTONES: Gauge = "redynamo_tombstones" ["kind"], "Rows that this node keeps for deleted data until no member needs them, by kind: collection or counter.";
    SIBLING_KEYS: Gauge = "redynamo_sibling_keys" ["db"], "Keys of the whole cluster that have siblings (concurrent values), by database.";

    IN_FLIGHT_BYTES: Gauge = "redynamo_in_flight_bytes" [], "Bytes of large requests, replies and messages in memory: see max-in-flight.";
    ROW_CACHE_BYTES: Gauge = "redynamo_row_cache_bytes" [], "Bytes of decoded rows kept in memory.";
    ROW_CACHE_HITS: Counter = "redynamo_row_cache_hits_total" [], "Reads that were answered from the row cache.";
    ROW_CACHE_MISSES: Counter = "redynamo_row_cache_misses_total" [], "Reads that missed the row cache.";
    MEMORY_ALLOCATED: Gauge = "redynamo_memory_allocated_bytes" [], "Bytes that the program has allocated.";

    COMMIT_BATCHES: Counter = "redynamo_commit_batches_total" [], "Batches of rows (group commits) written to the store.";
    COMMIT_ROWS: Counter = "redynamo_commit_rows_total" [], "Rows written to the store. Divide by the number of commit batches for the mean size of a group commit.";
    COMMIT_SYNCS: Counter = "redynamo_commit_syncs_total" [], "Times the store was forced to disk.";
    COMMIT_PENDING_BYTES: Gauge = "redynamo_commit_pending_bytes" [], "Bytes that wait to be written to the store.";
    COMMIT_PENDING: Gauge = "redynamo_commit_pending_submissions" [], "Changes that are in memory and not in the store yet.";
    COMMIT_UNSYNCED: Gauge = "redynamo_commit_unsynced_submissions" [], "Changes that are in the store and not forced to disk yet.";

    STORAGE_DISK_BYTES: Gauge = "redynamo_storage_disk_bytes" [], "Bytes on disk, journals included.";
    STORAGE_WAL_BYTES: Gauge = "redynamo_storage_journal_bytes" [], "Bytes of journals on disk.";
    STORAGE_WAL_SEGMENTS: Gauge = "redynamo_storage_journals" [], "Journals on disk.";
    STORAGE_MEMTABLE_BYTES: Gauge = "redynamo_storage_memtable_bytes" [], "Bytes of rows in memory that are not in sorted files yet.";
    STORAGE_FLUSHES_PENDING: Gauge = "redynamo_storage_flushes_pending" [], "Full journals whose rows wait to be written into sorted files.";
    STORAGE_TABLES: Gauge = "redynamo_storage_tables" [], "Sorted files on disk.";
    STORAGE_COMPACTIONS_RUNNING: Gauge = "redynamo_storage_compactions_running" [], "Compactions in progress.";
    STORAGE_COMPACTIONS: Counter = "redynamo_storage_compactions_total" [], "Compactions done.";
    STORAGE_COMPACTION_SECONDS: Fractions = "redynamo_storage_compaction_seconds_total" [], "Time spent compacting.";
    STORAGE_CACHE_BYTES: Gauge = "redynamo_storage_cache_bytes" [], "Bytes in the block cache.";
    STORAGE_CACHE_LIMIT_BYTES: Gauge = "redynamo_storage_cache_limit_bytes" [], "Capacity of the block cache in bytes.";
    STORAGE_INDEX_BYTES: Gauge = "redynamo_storage_index_bytes" [], "Bytes of table indexes that must stay in memory.";
    STORAGE_INDEX_LIMIT_BYTES: Gauge = "redynamo_storage_index_limit_bytes" [], "Size of table indexes at which only deletions are accepted; 0 without maxmemory.";

    DATA_BYTES: Gauge = "redynamo_data_bytes" [], "Bytes of the data that this node owns, before compression.";
    DATABASE_BYTES: Gauge = "redynamo_database_bytes" ["db"], "Bytes of the data that this node owns, before compression, by database.";
    DATABASE_LIMIT_BYTES: Gauge = "redynamo_database_limit_bytes" ["db"], "A database's limit on this node, from database-max-data; 0 for none.";
    DATABASE_LIMIT_REACHED: Gauge = "redynamo_database_limit_reached" ["db"], "1 while commands that add data to a database get OOM, because it is at its own limit and can evict nothing.";
    USER_COMMANDS: Counter = "redynamo_user_commands_total" ["user"], "Requests of this node's clients, by user.";
    USER_SECONDS: Fractions = "redynamo_user_command_seconds_total" ["user"], "Time for which the connections of a user had commands in progress.";
    USER_WAIT_SECONDS: Fractions = "redynamo_user_rate_wait_seconds_total" ["user"], "Time for which the connections of a user waited because of user-rate.";
    DATA_LIMIT_REACHED: Gauge = "redynamo_data_limit_reached" [], "1 while commands that add data get OOM, because some node is at max-data and can evict nothing.";
    DATA_LIMIT_BYTES: Gauge = "redynamo_data_limit_bytes" [], "Limit on this node's data size: max-data, or less on a nearly full disk; 0 for none.";
    DISK_FREE_BYTES: Gauge = "redynamo_disk_free_bytes" [], "Bytes that are free on the disk of the data directory.";
    DISK_SIZE_BYTES: Gauge = "redynamo_disk_size_bytes" [], "Size in bytes of the disk that holds the data directory.";
    DISK_LEAST_BYTES: Gauge = "redynamo_disk_free_limit_bytes" [], "Free disk bytes below which the node accepts only deletions; below half of this, no writes.";

    PROCESS_CPU_SECONDS: Fractions = "process_cpu_seconds_total" [], "User and system CPU time.";
    PROCESS_RESIDENT_BYTES: Gauge = "process_resident_memory_bytes" [], "Resident memory.";
    PROCESS_VIRTUAL_BYTES: Gauge = "process_virtual_memory_bytes" [], "Virtual memory size.";
    PROCESS_OPEN_FDS: Gauge = "process_open_fds" [], "Open file descriptors.";
    PROCESS_MAX_FDS: Gauge = "process_max_fds" [], "Maximum number of file descriptors that may be open.";
    PROCESS_START_SECONDS: Gauge = "process_start_time_seconds" [], "When the process started, since the epoch.";
}

pub fn declared() -> impl Iterator<Item = &'static Metric> {
    let counts = COUNTS.iter().map(|count| count.metric());
    counts
        .chain(SPLITS.iter().map(|split| split.metric()))
        .chain(TIMES.iter().map(|times| times.metric()))
        .chain(FAMILIES.iter().copied())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn no_name_is_declared_twice() {
        let names: BTreeSet<_> = declared().map(|metric| metric.name).collect();
        assert_eq!(names.len(), declared().count());
    }

    #[test]
    fn names_follow_the_rules_of_prometheus() {
        for Metric { name, kind, .. } in declared() {
            assert!(
                name.starts_with("redynamo_") || name.starts_with("process_"),
                "{name}"
            );
            assert!(
                name.bytes()
                    .all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_'),
                "{name}"
            );
            let counts = matches!(kind, MetricKind::Counter | MetricKind::Fractions);
            assert_eq!(
                name.ends_with("_total"),
                counts,
                "{name}: counters end in _total, nothing else does"
            );
            for ending in ["_sum", "_count", "_bucket"] {
                assert!(
                    !name.ends_with(ending),
                    "{name}: the parts of histograms end so"
                );
            }
            let odd_units = [
                "ms",
                "us",
                "usec",
                "micros",
                "microseconds",
                "millis",
                "milliseconds",
                "kb",
                "mb",
                "minutes",
                "percent",
            ];
            assert!(
                !name.split('_').any(|word| odd_units.contains(&word)),
                "{name}: base units only"
            );
            // A metric in seconds must be a histogram or a running total, unless its name marks it as a gauge: a timestamp, age
            // or estimate.
            let is_gauge = ["_time_", "_age_", "_mean_", "_p99_", "_offset_", "_eta_"]
                .iter()
                .any(|word| name.contains(word));
            let is_duration = name.contains("_seconds") && !is_gauge;
            assert_eq!(
                is_duration,
                matches!(kind, MetricKind::Histogram | MetricKind::Fractions),
                "{name}"
            );
        }
    }

    #[test]
    fn metric_labels_are_lower_case_and_not_reserved_and_help_texts_are_sentences() {
        for Metric {
            name, labels, help, ..
        } in declared()
        {
            assert!(
                help.ends_with('.')
                    && help.starts_with(|first: char| first.is_ascii_uppercase() || first == '1'),
                "{name}: {help}"
            );
            for label in *labels {
                assert!(
                    label
                        .bytes()
                        .all(|byte| byte.is_ascii_lowercase() || byte == b'_'),
                    "{name}: {label}"
                );
                assert!(
                    !["le", "quantile", "instance", "job", "key", "client"].contains(label),
                    "{name}: {label}"
                );
            }
        }
    }
}
