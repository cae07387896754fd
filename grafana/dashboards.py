#!/usr/bin/env python3
"""Makes the dashboards: grafana/dashboards/*.json. A panel is one entry here, so that all are alike.

    grafana/dashboards.py            writes them
    grafana/dashboards.py --check    fails if they are not what this makes

In expressions `{S}` stands for the chosen job and instances, `[R]` for the range that fits the scrape interval.
"""

import json
import pathlib
import sys

HERE = pathlib.Path(__file__).resolve().parent / "dashboards"
DATASOURCE = {"type": "prometheus", "uid": "${datasource}"}
WIDTH = 24

# What is good, by a threshold from which it no longer is. Colours are Grafana's.
NONE = [("green", None), ("red", 1)]
SOME = [("green", None), ("orange", 1)]
ALL = [("red", None), ("green", 1)]
PLAIN = [("text", None)]


def stat(title, description, unit, expr, good=PLAIN, width=4, legend=""):
    """One number; with a legend, the name that this gives."""
    steps = [{"color": color, "value": value} for color, value in good]
    return {
        "type": "stat", "title": title, "description": description, "size": (width, 4),
        "targets": [(legend, expr)],
        "fieldConfig": {"defaults": {"unit": unit, "thresholds": {"mode": "absolute", "steps": steps}}, "overrides": []},
        "options": {
            "colorMode": "value", "graphMode": "none" if legend else "area", "textMode": "name" if legend else "value",
            "reduceOptions": {"calcs": ["lastNotNull"]}, "orientation": "auto", "justifyMode": "auto", "wideLayout": True,
            "showPercentChange": False, "percentChangeColorMode": "standard",
        },
    }


def graph(title, description, unit, *targets, width=8, stacked=False):
    custom = {"fillOpacity": 20 if stacked else 5, "lineWidth": 1, "showPoints": "never"}
    if stacked:
        custom["stacking"] = {"mode": "normal"}
    return {
        "type": "timeseries", "title": title, "description": description, "size": (width, 8),
        "targets": targets,
        "fieldConfig": {"defaults": {"unit": unit, "min": 0, "custom": custom}, "overrides": []},
        "options": {
            "legend": {"displayMode": "list", "placement": "bottom", "showLegend": True, "calcs": []},
            "tooltip": {"mode": "multi", "sort": "desc"},
        },
    }


def signed(panel):
    """A graph of what may be below 0."""
    del panel["fieldConfig"]["defaults"]["min"]
    return panel


def quantiles(metric, labels="", by=""):
    """The usual three, of a histogram."""
    buckets = f"sum by ({by}le) (rate({metric}_bucket{{S{labels}}}[R]))"
    return [(f"p{name}", f"histogram_quantile({part}, {buckets})") for name, part in [("50", 0.5), ("99", 0.99), ("99.9", 0.999)]]


def by_instance(expr, legend="{{instance}}"):
    return (legend, expr)


OVERVIEW = {
    "Is data safe?": [
        stat("Nodes that do not answer", "Nodes that Prometheus cannot scrape now. Their keys have other owners; see which one and why below.", "none", "sum(1 - up{S})", NONE),
        stat("Nodes that reject writes", "Nodes whose disk has failed or is full. Others coordinate in their place.", "none", "sum(1 - redynamo_writable{S})", NONE),
        stat("Partitions without a quorum", "Partitions with fewer available owners than the write quorum, on the worst node. Strict writes fail, others use stand-ins.", "none", "max(redynamo_partitions_without_quorum{S})", NONE),
        stat("Under-replicated partitions", "Partitions with an unavailable owner, on the worst node. One more failure is harmless as long as a quorum remains.", "none", "max(redynamo_partitions_short{S})", SOME),
        stat("Oldest unverified copy", "How long ago two live copies of some partition were last compared, at worst. It should stay near sync-interval-ms.", "s", "max(redynamo_unverified_oldest_age_seconds{S})", [("green", None), ("orange", 60), ("red", 600)]),
        stat("Disk free", "The lowest share of free disk space on any node.", "percentunit", "min(redynamo_disk_free_bytes{S} / redynamo_disk_size_bytes{S})", [("red", None), ("orange", 0.1), ("green", 0.2)]),
    ],
    "Client requests": [
        graph("Commands", "Client commands by outcome. Rejected commands were invalid or not permitted; errors ran and failed.", "ops", ("{{outcome}}", "sum by (outcome) (rate(redynamo_commands_total{S}[R]))"), stacked=True),
        graph("Command latency", "Latency percentiles of commands on keys, scripts and transactions, over all nodes.", "s", *quantiles("redynamo_command_duration_seconds", ', class=~"read|write"')),
        graph("Failed commands", "Reads and writes refused for lack of replicas, writes with an unknown outcome, and commands refused due to overload. 0 on a healthy cluster.", "ops",
              ("reads refused", "sum(rate(redynamo_read_quorum_failures_total{S}[R]))"), ("writes refused", "sum(rate(redynamo_write_quorum_failures_total{S}[R]))"),
              ("outcome unknown", "sum(rate(redynamo_unknown_outcomes_total{S}[R]))"), ("overloaded", "sum(rate(redynamo_overloads_total{S}[R]))")),
    ],
    "Node health": [
        graph("Alerts", "Every alert that fires, with the node it names. docs/runbooks says what each means and what to do.", "none", ("{{alertname}} {{instance}}", 'sum by (alertname, instance) (ALERTS{S, alertstate="firing"})'), width=12, stacked=True),
        graph("Prometheus scrape status", "1 while Prometheus can scrape the node. A stopped node refuses connections; a hung or unreachable node times out.", "none", by_instance("up{S}"), width=6),
        graph("Reachability from peers", "How many nodes can reach each node. A low value means that the node is down, hung or partitioned.", "none", ("{{node}}", "sum by (node) (redynamo_peer_live{S})"), width=6),
        graph("Ready to coordinate", "1 while a node has caught up and coordinates its partitions.", "none", by_instance("redynamo_ready{S}"), width=6),
        signed(graph("Clocks", "By how much each node's clock is ahead of those of the others, on average; below 0 it is behind.", "s", ("{{node}}", "avg by (node) (redynamo_peer_clock_offset_seconds{S})"), width=6)),
        graph("Hints", "Changes held for unreachable owners, by owner. They are delivered when the owner returns.", "none", ("for {{node}}", "sum by (node) (redynamo_hints_pending{S})"), width=6),
        graph("Keys with siblings", "Keys with conflicting values from concurrent writes. The application should merge the values and write the result.", "none", ("db {{db}}", "max by (db) (redynamo_sibling_keys{S})"), width=6),
        graph("Layouts that differ", "How many versions each node is behind the latest layout, and how many members have a conflicting layout. Should return to 0 within seconds.", "none",
              ("{{instance}} is behind", "max by (job) (redynamo_layout_latest_version{S}) - on (job) group_right () redynamo_layout_latest_version{S}"), ("{{instance}} disagrees", "redynamo_layout_disputes{S}"), width=12),
        graph("Copies not compared in time", "Partition replicas on live owners that were not compared within twice sync-interval-ms. Differences may go undetected.", "none", by_instance('redynamo_unverified_overdue{S, owner="live"}'), width=12),
    ],
}

NODE = {
    "Status": [
        stat("Version", "The program's version; several while nodes are being upgraded.", "none", "count by (version) (redynamo_build_info{S})", legend="{{version}}"),
        stat("Uptime", "Time since the process started.", "s", "min(time() - process_start_time_seconds{S})"),
        stat("Ready", "1 if the node has caught up and coordinates its partitions.", "none", "min(redynamo_ready{S})", ALL),
        stat("Counts in quorums", "1 if the node has lost no data and its store accepts writes.", "none", "min(redynamo_counted{S})", ALL),
        stat("Partitions owned", "Partitions of which the node stores a replica.", "none", 'sum(redynamo_partitions{S, role="owned"})'),
        stat("Partitions coordinated", "Partitions whose commands the node executes.", "none", 'sum(redynamo_partitions{S, role="coordinated"})'),
    ],
    "Process": [
        graph("Processor", "Cores in use, in the program and in the kernel.", "none", by_instance("rate(process_cpu_seconds_total{S}[R])")),
        graph("Memory", "Resident memory, allocated memory, and the row cache.", "bytes", ("resident {{instance}}", "process_resident_memory_bytes{S}"), ("allocated {{instance}}", "redynamo_memory_allocated_bytes{S}"), ("rows {{instance}}", "redynamo_row_cache_bytes{S}")),
        graph("File descriptors", "Open file descriptors as a share of the limit.", "percentunit", by_instance("process_open_fds{S} / process_max_fds{S}")),
    ],
    "Peers, as seen by this node": [
        graph("Failure detector (phi)", "Suspicion level of each peer. At 8 or more the peer is considered down.", "none", ("{{instance}} of {{node}}", "redynamo_peer_phi{S}")),
        graph("Round trips", "Recent p99 response time of each peer.", "s", ("{{instance}} to {{node}}", "redynamo_peer_round_trip_p99_seconds{S}")),
        graph("Bytes between nodes", "Bytes sent to and received from other nodes.", "Bps", ("sent by {{instance}}", "rate(redynamo_peer_output_bytes_total{S}[R])"), ("received by {{instance}}", "rate(redynamo_peer_input_bytes_total{S}[R])")),
    ],
    "Background work": [
        graph("Background rate limit", "Bytes per second allowed for repairs, hints and clean-ups. The limit falls when client latency exceeds its target.", "Bps", by_instance("redynamo_admission_slice_bytes{S} < 1e12")),
        graph("Backlog of search", "Changes of documents that the search indexes have yet to follow. Searches wait for them, and writers are slowed to keep them few.", "none", by_instance("redynamo_search_backlog{S}")),
        graph("Reason for the rate limit", "The reason for the background rate limit: idle, growing, latency, floor, listening, unlimited.", "none", ("{{reason}} {{instance}}", "redynamo_admission_reason{S} == 1"), stacked=True),
        graph("Client p99 latency", "Recent p99 command latency, its baseline without background work, and its target.", "s",
              ("now {{instance}}", "redynamo_foreground_p99_seconds{S}"), ("baseline {{instance}}", "redynamo_foreground_calm_p99_seconds{S}"), ("limit {{instance}}", "redynamo_foreground_limit_p99_seconds{S}")),
    ],
}

INTERNALS = {
    "Coordination": [
        graph("Wait for a write quorum", "Time that coordinators waited until enough replicas had a write, by W.", "s", ("p99, W = {{replicas}}", 'histogram_quantile(0.99, sum by (le, replicas) (rate(redynamo_quorum_duration_seconds_bucket{S, op="write"}[R])))')),
        graph("Wait for a read quorum", "Time that coordinators waited until enough replicas had answered a read, by R.", "s", ("p99, R = {{replicas}}", 'histogram_quantile(0.99, sum by (le, replicas) (rate(redynamo_quorum_duration_seconds_bucket{S, op="read"}[R])))')),
        graph("Replica write latency", "Time that a replica took to store a change after receiving it.", "s", *quantiles("redynamo_replica_duration_seconds")),
        graph("Write acknowledgements by role", "Acknowledgements received before the reply, by replica role. Stand-ins appear only while owners are unreachable.", "ops", ("{{by}}", "sum by (by) (rate(redynamo_acknowledgements_total{S}[R]))"), stacked=True),
        graph("Forwards", "Commands forwarded to their coordinator, the batches in which pipelines travelled, and commands forwarded twice.", "ops", ("forwarded", "sum(rate(redynamo_forwards_total{S}[R]))"), ("batches", "sum(rate(redynamo_forwarded_batches_total{S}[R]))"), ("twice", "sum(rate(redynamo_second_hops_total{S}[R]))")),
        graph("Reads under leases", "Quorum reads that their coordinator answered without asking a replica.", "ops", ("reads", "sum(rate(redynamo_leased_reads_total{S}[R]))")),
        graph("Stream of changes", "Changes that replicas acknowledged, and the batches in which they came.", "ops", ("changes", "sum(rate(redynamo_stream_changes_total{S}[R]))"), ("batches", "sum(rate(redynamo_stream_batches_total{S}[R]))")),
        graph("Operations by number of coordinators", "Commands, transactions and scripts with one coordinator or several. A hash tag keeps keys on one coordinator, which is faster.", "ops",
              ("one coordinator", "sum(rate(redynamo_local_steps_total{S}[R]))"), ("several", "sum(rate(redynamo_spanning_steps_total{S}[R]))")),
        graph("Contention", "Lock waits, and operations that were restarted.", "ops",
              ("waits", "sum(rate(redynamo_step_waits_total{S}[R]))"), ("restarts", "sum(rate(redynamo_step_restarts_total{S}[R]))")),
        graph("Failovers", "Takeovers, and forwarded writes that were sent again because their coordinator failed.", "ops",
              ("takeovers", "sum(rate(redynamo_takeovers_total{S}[R]))"), ("sent again", "sum(rate(redynamo_resent_commands_total{S}[R]))")),
        graph("Hedged reads", "Extra reads sent because a replica was slow, and those that returned first.", "ops", ("asked", "sum(rate(redynamo_hedged_reads_total{S}[R]))"), ("won", "sum(rate(redynamo_hedges_won_total{S}[R]))")),
        graph("Changes of coordinator", "Coordinator terms claimed, writes that found a newer coordinator, and conditional writes that conflicted with unseen versions.", "ops",
              ("terms claimed", "sum(rate(redynamo_terms_claimed_total{S}[R]))"), ("deposed", "sum(rate(redynamo_deposals_total{S}[R]))"), ("conflicts", "sum(rate(redynamo_conflicts_total{S}[R]))")),
        graph("Partitions changing coordinator", "Partitions whose new coordinator must still consult the other owners before it executes commands.", "none", by_instance("redynamo_partitions_unsettled{S}")),
    ],
    "Tombstones": [
        graph("Tombstones", "Rows kept for deleted collections and counters. They stay while a node is down.", "none", ("{{kind}}", "sum by (kind) (redynamo_tombstones{S})")),
        graph("Search for tombstones", "Rows read in search of tombstones to remove.", "ops", ("{{instance}}", "rate(redynamo_tombstone_search_rows_total{S}[R])")),
    ],
    "Siblings": [
        graph("Siblings created", "Rows that gained siblings (concurrent values), by key type.", "ops", ("{{type}}", "sum by (type) (rate(redynamo_siblings_made_total{S}[R]))")),
        graph("Keys with siblings", "Share of keys that have siblings (concurrent values).", "percentunit", ("db {{db}}", "max by (db) (redynamo_sibling_keys{S}) / max by (db) (redynamo_keys{S} > 0)")),
    ],
    "Hints": [
        graph("Pending hints", "Bytes of changes held for unreachable owners.", "bytes", ("{{instance}} for {{node}}", "redynamo_hints_bytes{S}")),
        graph("Age of the oldest hint", "How long the oldest undelivered hint has waited.", "s", ("{{instance}} for {{node}}", "redynamo_hints_oldest_age_seconds{S}")),
        graph("Sent and delivered", "Changes sent to stand-ins, delivered to their owners, or stored without a hint because of the hint limit.", "ops",
              ("to stand-ins", "sum(rate(redynamo_hints_sent_total{S}[R]))"), ("delivered", "sum(rate(redynamo_hints_delivered_total{S}[R]))"), ("skipped", "sum(rate(redynamo_hints_skipped_total{S}[R]))")),
    ],
    "Repair": [
        graph("Rows repaired", "Stale rows that were repaired, by how they were detected.", "ops", ("{{cause}}", "sum by (cause) (rate(redynamo_repaired_rows_total{S}[R]))"), stacked=True),
        graph("Comparisons overdue", "Partition replicas not compared within twice sync-interval-ms. Should be 0 for live owners.", "none", ("{{instance}}, {{owner}} owners", "redynamo_unverified_overdue{S}")),
        graph("Syncs", "Regions synchronized with a peer, and rows compared individually.", "ops", ("regions", "sum(rate(redynamo_sync_regions_total{S}[R]))"), ("rows compared", "sum(rate(redynamo_sync_compared_rows_total{S}[R]))")),
    ],
    "Layout": [
        graph("Version", "The latest layout known to each node. Versions differ briefly while a change propagates.", "none", by_instance("redynamo_layout_latest_version{S}")),
        graph("Layout conflicts", "Members with the same member list but a different layout. Should exceed 0 only briefly.", "none", by_instance("redynamo_layout_disputes{S}")),
        graph("Partitions left to transfer", "Partitions that remain to be transferred to each node after a layout change.", "none", by_instance("redynamo_transfer_partitions_left{S}")),
        graph("Time left", "Estimated time until partition transfers finish.", "s", by_instance("redynamo_transfer_eta_seconds{S}")),
        graph("Rows transferred", "Rows received in partition transfers.", "ops", by_instance("rate(redynamo_transferred_rows_total{S}[R])")),
        graph("Partitions coordinated", "How evenly the work is spread.", "none", by_instance('redynamo_partitions{S, role="coordinated"}'), stacked=True),
    ],
}

CLIENTS = {
    "Clients": [
        graph("Connections", "Clients connected.", "none", by_instance("redynamo_connections{S}")),
        graph("New connections", "Connections accepted and rejected. Opening connections is expensive: use a pool.", "cps", ("accepted {{instance}}", "rate(redynamo_connections_accepted_total{S}[R])"), ("rejected {{instance}}", "rate(redynamo_connections_rejected_total{S}[R])")),
        graph("Access denied", "Failed logins, commands denied by ACLs, and failed TLS handshakes. ACL LOG and the log identify the clients.", "cps", ("{{reason}}", "sum by (reason) (rate(redynamo_access_denied_total{S}[R]))"), ("handshake", "sum(rate(redynamo_tls_handshakes_failed_total{S}[R]))")),
        graph("Bytes", "Bytes from and to clients.", "Bps", ("in {{instance}}", "rate(redynamo_client_input_bytes_total{S}[R])"), ("out {{instance}}", "rate(redynamo_client_output_bytes_total{S}[R])")),
    ],
    "Commands": [
        graph("By name", "The ten commands that are called most.", "ops", ("{{cmd}}", "topk(10, sum by (cmd) (rate(redynamo_commands_total{S}[R])))"), width=12, stacked=True),
        graph("Errors by code", "Error replies by their first word.", "ops", ("{{code}}", "sum by (code) (rate(redynamo_error_replies_total{S}[R]))"), width=12),
        graph("Reads", "Latency of read commands.", "s", *quantiles("redynamo_command_duration_seconds", ', class="read"')),
        graph("Writes", "Latency of write commands, scripts and transactions.", "s", *quantiles("redynamo_command_duration_seconds", ', class="write"')),
        graph("Commands by user", "The ten users that send most commands.", "ops", ("{{user}}", "topk(10, sum by (user) (rate(redynamo_user_commands_total{S}[R])))"), stacked=True),
        graph("Time by user", "Mean number of a user's connections that have commands in progress, or wait because of user-rate.", "none", ("{{user}}", "topk(10, sum by (user) (rate(redynamo_user_command_seconds_total{S}[R])))"), ("waiting {{user}}", "topk(10, sum by (user) (rate(redynamo_user_rate_wait_seconds_total{S}[R])))")),
        graph("Slow log", "Commands in the slow log: SLOWLOG GET shows them, DYNAMO.TRACE explains one.", "none", by_instance("redynamo_slow_log_entries{S}")),
    ],
    "Keys": [
        graph("Keys", "Keys of the whole cluster.", "none", ("db {{db}}", "max by (db) (redynamo_keys{S})")),
        graph("Keyspace hit ratio", "Share of key lookups that found the key.", "percentunit", by_instance("rate(redynamo_key_hits_total{S}[R]) / (rate(redynamo_key_hits_total{S}[R]) + rate(redynamo_key_misses_total{S}[R]))")),
        graph("Expired", "Keys deleted because they expired.", "ops", by_instance("rate(redynamo_expired_keys_total{S}[R])")),
        graph("Evicted", "Keys evicted to free space.", "ops", by_instance("rate(redynamo_evicted_keys_total{S}[R])")),
        graph("Data size and limit", "Bytes of data before compression, and the bound above which keys are evicted (0: none).", "bytes", ("{{instance}}", "redynamo_data_bytes{S}"), ("limit {{instance}}", "redynamo_data_limit_bytes{S}")),
        graph("Data by database", "Bytes of each database on the fullest node, and its own limit (0: none).", "bytes", ("db {{db}}", "max by (db) (redynamo_database_bytes{S})"), ("limit of db {{db}}", "max by (db) (redynamo_database_limit_bytes{S})")),
        graph("Full databases", "1 while a database refuses new data because of database-max-data.", "none", ("db {{db}}", "max by (db) (redynamo_database_limit_reached{S})")),
        graph("Messages", "Messages published, keyspace events among them.", "ops", by_instance("rate(redynamo_published_total{S}[R])")),
    ],
}

STORAGE = {
    "Disk": [
        graph("Free", "Free space on the data disk, and the threshold below which only deletions are accepted.", "bytes", ("{{instance}}", "redynamo_disk_free_bytes{S}"), ("limit {{instance}}", "redynamo_disk_free_limit_bytes{S}")),
        graph("Data", "Total bytes on disk, and bytes in the journal.", "bytes", ("all {{instance}}", "redynamo_storage_disk_bytes{S}"), ("journal {{instance}}", "redynamo_storage_journal_bytes{S}")),
        graph("Fsync latency", "Duration of journal fsyncs. With appendfsync always, every write waits for one.", "s", *quantiles("redynamo_storage_sync_duration_seconds")),
    ],
    "Commits": [
        graph("Commits", "Batches written to the journal.", "ops", by_instance("rate(redynamo_commit_batches_total{S}[R])")),
        graph("Rows in a commit", "Rows per group commit. The number grows with load.", "none", by_instance("rate(redynamo_commit_rows_total{S}[R]) / rate(redynamo_commit_batches_total{S}[R])")),
        graph("Write queue", "Bytes that wait to be written. At 64 MiB clients are held back.", "bytes", by_instance("redynamo_commit_pending_bytes{S}")),
    ],
    "Tables": [
        graph("Rows not in tables yet", "Bytes of rows that are in the journal and in memory, and not in sorted files.", "bytes", by_instance("redynamo_storage_memtable_bytes{S}"), width=6),
        graph("Pending flushes", "Journals whose rows wait to be written into sorted files. At three, writes wait as well.", "none", by_instance("redynamo_storage_flushes_pending{S}"), width=6),
        graph("Tables", "Sorted files on disk.", "none", by_instance("redynamo_storage_tables{S}"), width=6),
        graph("Compaction", "Share of time spent in compaction.", "percentunit", by_instance("rate(redynamo_storage_compaction_seconds_total{S}[R])"), width=6),
    ],
    "Memory": [
        graph("Row cache hit ratio", "Share of row reads served from memory. Below 1, the working set does not fit: give the node more memory.", "percentunit",
              by_instance("rate(redynamo_row_cache_hits_total{S}[R]) / (rate(redynamo_row_cache_hits_total{S}[R]) + rate(redynamo_row_cache_misses_total{S}[R]))")),
        graph("Reads from disk", "Row reads that missed the cache.", "ops", by_instance("rate(redynamo_row_cache_misses_total{S}[R])")),
        graph("Block cache", "How full the store's cache of blocks is.", "percentunit", by_instance("redynamo_storage_cache_bytes{S} / redynamo_storage_cache_limit_bytes{S}")),
        graph("Table indexes", "Memory of table indexes. At the limit only deletions are accepted; a limit of 0 means none.", "bytes",
              ("used {{instance}}", "redynamo_storage_index_bytes{S}"), ("limit {{instance}}", "redynamo_storage_index_limit_bytes{S}"), width=24),
    ],
    "Backups": [
        graph("Age of the last good backup", "Time since each node's last verified backup began. Nodes that have made none are not shown.", "s",
              by_instance("redynamo_backup_age_seconds{S} and redynamo_backup_last_success_time_seconds{S} > 0"), width=12),
        graph("Failed backups", "1 while a node's latest backup has failed. DYNAMO.BACKUP on the node says why.", "none", by_instance("redynamo_backup_failed{S}"), width=12),
        graph("Lag of the archive", "Age of the last moment that is stored. An idle cluster stores one every five seconds.", "s",
              by_instance("redynamo_archive_age_seconds{S}"), width=12),
        graph("Archived bytes", "Bytes written to the archive each second.", "Bps", by_instance("rate(redynamo_archive_written_bytes_total{S}[$__rate_interval])"), width=12),
    ],
    "The other site": [
        graph("Lag of the link", "Age of the home's state that the following site has. 0 without a link.", "s", by_instance("redynamo_link_age_seconds{S}"), width=8),
        graph("Bytes over the link", "What each node sends to the other site, and receives from it.", "Bps",
              ("sent {{instance}}", "rate(redynamo_link_sent_bytes_total{S}[$__rate_interval])"),
              ("received {{instance}}", "rate(redynamo_link_received_bytes_total{S}[$__rate_interval])"), width=8),
        graph("Followers", "1 for a node whose site follows the other, and accepts no writes.", "none", by_instance("redynamo_link_follower{S}"), width=8),
    ],
}

BOARDS = {
    "overview": ("Cluster overview", "Data safety, client requests and node health.", OVERVIEW),
    "node": ("Node", "One node, or some of them side by side.", NODE),
    "internals": ("Dynamo internals", "Coordination, siblings, hints, repair, layout.", INTERNALS),
    "clients": ("Clients and commands", "Client connections, command rates and latency.", CLIENTS),
    "storage": ("Storage", "Disk, commits, tables.", STORAGE),
}

# Grafana marks where a value is above 0.
ANNOTATIONS = [
    ("Layout changes", "blue", "changes(redynamo_layout_latest_version{S}[1m]) > 0", "{{instance}} received a new layout"),
    ("Node deaths", "red", "max by (job, node) (redynamo_peer_live{S}) == bool 0", "no node can reach {{node}}"),
]


def spelt(expr):
    return expr.replace("{S", '{job=~"$job", instance=~"$instance"').replace("[R]", "[$__rate_interval]")


def variable(name, label, query, chosen="$__all"):
    current = {"text": ["All" if chosen == "$__all" else chosen], "value": [chosen]}
    return {
        "name": name, "label": label, "type": "query", "datasource": DATASOURCE, "query": query, "definition": query,
        "refresh": 2, "sort": 1, "multi": True, "includeAll": True, "allValue": ".+", "current": current,
    }


def placed(rows):
    """Panels with their places, rows one below the other."""
    panels, top = [], 0

    def put(panel, x, y, width, height):
        panels.append({"id": len(panels) + 1, **panel, "gridPos": {"x": x, "y": y, "w": width, "h": height}})

    for title, row in rows.items():
        put({"type": "row", "title": title, "collapsed": False, "panels": []}, 0, top, WIDTH, 1)
        x, y, height = 0, top + 1, 0
        for panel in row:
            width, height_here = panel["size"]
            if x + width > WIDTH:
                x, y, height = 0, y + height, 0
            targets = [
                {"refId": chr(ord("A") + at), "datasource": DATASOURCE, "expr": spelt(expr), "legendFormat": legend or "__auto"}
                for at, (legend, expr) in enumerate(panel["targets"])
            ]
            shown = {key: value for key, value in panel.items() if key not in ("size", "targets")}
            put({**shown, "datasource": DATASOURCE, "targets": targets}, x, y, width, height_here)
            x, height = x + width, max(height, height_here)
        top = y + height
    return panels


def board(name, title, description, rows):
    annotations = [
        {
            "name": what, "datasource": DATASOURCE, "enable": True, "iconColor": color, "titleFormat": what, "textFormat": text,
            "target": {"refId": "Anno", "datasource": DATASOURCE, "expr": spelt(expr), "interval": "15s"},
        }
        for what, color, expr, text in ANNOTATIONS
    ]
    return {
        "uid": f"redynamo-{name}", "title": f"redynamo / {title}", "description": description, "tags": ["redynamo"],
        "schemaVersion": 41, "version": 1, "editable": False, "graphTooltip": 1, "refresh": "10s",
        "time": {"from": "now-1h", "to": "now"}, "timezone": "browser",
        "links": [{
            "type": "dashboards", "title": "redynamo", "tags": ["redynamo"], "asDropdown": False, "includeVars": True, "keepTime": True,
            "icon": "external link", "targetBlank": False, "tooltip": "",
        }],
        "annotations": {"list": annotations},
        "templating": {"list": [
            {"name": "datasource", "label": "Data source", "type": "datasource", "query": "prometheus", "refresh": 1, "current": {"text": "default", "value": "default"}},
            variable("job", "Job", "label_values(redynamo_build_info, job)", chosen="redynamo"),
            variable("instance", "Instance", 'label_values(redynamo_build_info{job=~"$job"}, instance)'),
        ]},
        "panels": placed(rows),
    }


def text(dashboard):
    """A line for each panel: what changes is seen at a glance."""
    panels = ",\n    ".join(json.dumps(panel) for panel in dashboard["panels"])
    head = [f"  {json.dumps(key)}: {json.dumps(value)}" for key, value in dashboard.items() if key != "panels"]
    return "{\n" + ",\n".join(head) + f',\n  "panels": [\n    {panels}\n  ]\n}}\n'


def main():
    stale = []
    for name, (title, description, rows) in BOARDS.items():
        path, made = HERE / f"{name}.json", text(board(name, title, description, rows))
        if "--check" not in sys.argv:
            path.write_text(made)
        elif not path.exists() or path.read_text() != made:
            stale.append(path.name)
    if stale:
        sys.exit(f"{', '.join(stale)}: not what grafana/dashboards.py makes. Run it")


if __name__ == "__main__":
    main()
