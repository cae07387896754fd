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
        stat("Stores that take no writes", "Nodes whose disk has failed or is full. Others coordinate in their place.", "none", "sum(1 - redynamo_writable{S})", NONE),
        stat("Partitions without a quorum", "The most partitions at any node of which fewer owners are there than a write needs. Strict writes fail, others rest on stand-ins.", "none", "max(redynamo_partitions_without_quorum{S})", NONE),
        stat("Partitions short of copies", "The most partitions at any node of which an owner is away. One more loss is harmless as long as there is a quorum.", "none", "max(redynamo_partitions_short{S})", SOME),
        stat("Oldest unverified copy", "How long ago two live copies of some partition were last compared, at worst. It should stay near sync-interval-ms.", "s", "max(redynamo_unverified_oldest_age_seconds{S})", [("green", None), ("orange", 60), ("red", 600)]),
        stat("Disk free", "The least part of a disk that is free on any node.", "percentunit", "min(redynamo_disk_free_bytes{S} / redynamo_disk_size_bytes{S})", [("red", None), ("orange", 0.1), ("green", 0.2)]),
    ],
    "Are clients happy?": [
        graph("Commands", "Commands of clients by what became of them. Rejected ones were wrong, or not allowed; errors ran and failed.", "ops", ("{{outcome}}", "sum by (outcome) (rate(redynamo_commands_total{S}[R]))"), stacked=True),
        graph("Time to a reply", "What so many of 100 commands on keys did not exceed, over all nodes.", "s", *quantiles("redynamo_command_duration_seconds", ', class=~"read|write"')),
        graph("Answered without success", "Reads and writes refused for want of replicas, writes whose outcome is unknown, commands refused because a node had too much to do. 0 on a healthy cluster.", "ops",
              ("reads refused", "sum(rate(redynamo_read_quorum_failures_total{S}[R]))"), ("writes refused", "sum(rate(redynamo_write_quorum_failures_total{S}[R]))"),
              ("outcome unknown", "sum(rate(redynamo_unknown_outcomes_total{S}[R]))"), ("overloaded", "sum(rate(redynamo_overloads_total{S}[R]))")),
    ],
    "Who is ill?": [
        graph("Alerts", "Every alert that fires, with the node it names. docs/runbooks says what each means and what to do.", "none", ("{{alertname}} {{instance}}", 'sum by (alertname, instance) (ALERTS{S, alertstate="firing"})'), width=12, stacked=True),
        graph("Answers to Prometheus", "1 while a node answers. One that is dead refuses at once, one that hangs or is cut off takes its time.", "none", by_instance("up{S}"), width=6),
        graph("Reached by the others", "How many nodes reach each node. Fewer than the others reach: it is dead, hangs, or the network is cut.", "none", ("{{node}}", "sum by (node) (redynamo_peer_live{S})"), width=6),
        graph("Ready to coordinate", "1 while a node holds what it should and coordinates its partitions.", "none", by_instance("redynamo_ready{S}"), width=6),
        signed(graph("Clocks", "By how much each node's clock is ahead of those of the others, on average; below 0 it is behind.", "s", ("{{node}}", "avg by (node) (redynamo_peer_clock_offset_seconds{S})"), width=6)),
        graph("Hints", "Changes that wait for owners that are away, by owner. They are given back when it returns.", "none", ("for {{node}}", "sum by (node) (redynamo_hints_pending{S})"), width=6),
        graph("Keys with siblings", "Keys that were written on two sides at once and still have both values. Whoever reads them should write them together.", "none", ("db {{db}}", "max by (db) (redynamo_sibling_keys{S})"), width=6),
        graph("Layouts that differ", "By how many versions each node is behind the latest layout, and how many others have made another one of the same members. More than 0 for seconds only.", "none",
              ("{{instance}} is behind", "max by (job) (redynamo_layout_latest_version{S}) - on (job) group_right () redynamo_layout_latest_version{S}"), ("{{instance}} disagrees", "redynamo_layout_disputes{S}"), width=12),
        graph("Copies not compared in time", "Pairs of a partition and a live owner that were not compared within twice sync-interval-ms. They may differ without anybody noticing.", "none", by_instance('redynamo_unverified_overdue{S, owner="live"}'), width=12),
    ],
}

NODE = {
    "How it is": [
        stat("Version", "The program's version; several while nodes are being upgraded.", "none", "count by (version) (redynamo_build_info{S})", legend="{{version}}"),
        stat("Up for", "Time since the process started.", "s", "min(time() - process_start_time_seconds{S})"),
        stat("Ready", "1 if it holds what it should and coordinates its partitions.", "none", "min(redynamo_ready{S})", ALL),
        stat("Counts in quorums", "1 if it has lost nothing and its store takes writes.", "none", "min(redynamo_counted{S})", ALL),
        stat("Partitions owned", "Partitions that it keeps a copy of.", "none", 'sum(redynamo_partitions{S, role="owned"})'),
        stat("Partitions coordinated", "Partitions whose commands it evaluates.", "none", 'sum(redynamo_partitions{S, role="coordinated"})'),
    ],
    "Process": [
        graph("Processor", "Cores in use, in the program and in the kernel.", "none", by_instance("rate(process_cpu_seconds_total{S}[R])")),
        graph("Memory", "Resident memory, what of it the program has allocated, and rows kept for reading.", "bytes", ("resident {{instance}}", "process_resident_memory_bytes{S}"), ("allocated {{instance}}", "redynamo_memory_allocated_bytes{S}"), ("rows {{instance}}", "redynamo_row_cache_bytes{S}")),
        graph("File descriptors", "Part of the file descriptors that may be open.", "percentunit", by_instance("process_open_fds{S} / process_max_fds{S}")),
    ],
    "The others, as this node sees them": [
        graph("Suspicion", "How unlikely another node's silence is, as a power of ten. From 8 on it is taken for away.", "none", ("{{instance}} of {{node}}", "redynamo_peer_phi{S}")),
        graph("Round trips", "What 99 of 100 answers of another node did not exceed lately.", "s", ("{{instance}} to {{node}}", "redynamo_peer_round_trip_p99_seconds{S}")),
        graph("Bytes between nodes", "Bytes sent to and received from other nodes.", "Bps", ("sent by {{instance}}", "rate(redynamo_peer_output_bytes_total{S}[R])"), ("received by {{instance}}", "rate(redynamo_peer_input_bytes_total{S}[R])")),
    ],
    "Background work": [
        graph("What it may take", "Bytes a second that repairs, hints and clean-ups may take now. It shrinks when clients wait longer than they should.", "Bps", by_instance("redynamo_admission_slice_bytes{S} < 1e12")),
        graph("Why", "The reason for that: idle, growing, latency, floor, listening, unlimited.", "none", ("{{reason}} {{instance}}", "redynamo_admission_reason{S} == 1"), stacked=True),
        graph("Clients meanwhile", "What 99 of 100 commands did not exceed lately, what they take without background work, and what they are to stay below.", "s",
              ("now {{instance}}", "redynamo_foreground_p99_seconds{S}"), ("calm {{instance}}", "redynamo_foreground_calm_p99_seconds{S}"), ("limit {{instance}}", "redynamo_foreground_limit_p99_seconds{S}")),
    ],
}

INTERNALS = {
    "Coordination": [
        graph("Wait for a write quorum", "Time that coordinators waited until enough replicas had a write, by W.", "s", ("p99, W = {{replicas}}", 'histogram_quantile(0.99, sum by (le, replicas) (rate(redynamo_quorum_duration_seconds_bucket{S, op="write"}[R])))')),
        graph("Wait for a read quorum", "Time that coordinators waited until enough replicas had answered a read, by R.", "s", ("p99, R = {{replicas}}", 'histogram_quantile(0.99, sum by (le, replicas) (rate(redynamo_quorum_duration_seconds_bucket{S, op="read"}[R])))')),
        graph("Time at a replica", "Time from the arrival of a change at another replica until that has stored it.", "s", *quantiles("redynamo_replica_duration_seconds")),
        graph("Who had a write when it was answered", "Acknowledgements that counted or came in time, by who gave them. Stand-ins only while owners are away.", "ops", ("{{by}}", "sum by (by) (rate(redynamo_acknowledgements_total{S}[R]))"), stacked=True),
        graph("Forwards", "Commands sent on to their coordinator, and those that had to be sent on twice.", "ops", ("forwarded", "sum(rate(redynamo_forwards_total{S}[R]))"), ("twice", "sum(rate(redynamo_second_hops_total{S}[R]))")),
        graph("Reads under leases", "Quorum reads that their coordinator answered without asking a replica.", "ops", ("reads", "sum(rate(redynamo_leased_reads_total{S}[R]))")),
        graph("Stream of changes", "Changes that replicas acknowledged, and the batches in which they came.", "ops", ("changes", "sum(rate(redynamo_stream_changes_total{S}[R]))"), ("batches", "sum(rate(redynamo_stream_batches_total{S}[R]))")),
        graph("Steps", "Commands, transactions and scripts by the coordinators of their keys. A hash tag keeps a step at one, which is faster.", "ops",
              ("one coordinator", "sum(rate(redynamo_local_steps_total{S}[R]))"), ("several", "sum(rate(redynamo_spanning_steps_total{S}[R]))")),
        graph("Contention", "Waits for locks, and steps that started over.", "ops",
              ("waits", "sum(rate(redynamo_step_waits_total{S}[R]))"), ("restarts", "sum(rate(redynamo_step_restarts_total{S}[R]))")),
        graph("Failovers", "Takeovers, and forwarded writes that were sent again because their coordinator failed.", "ops",
              ("takeovers", "sum(rate(redynamo_takeovers_total{S}[R]))"), ("sent again", "sum(rate(redynamo_resent_commands_total{S}[R]))")),
        graph("Hedges", "Replicas asked in addition because another took long, and those that answered first.", "ops", ("asked", "sum(rate(redynamo_hedged_reads_total{S}[R]))"), ("won", "sum(rate(redynamo_hedges_won_total{S}[R]))")),
        graph("Changes of coordinator", "Terms claimed, writes that met a later coordinator, and conditional writes that met versions they had not seen.", "ops",
              ("terms claimed", "sum(rate(redynamo_terms_claimed_total{S}[R]))"), ("deposed", "sum(rate(redynamo_deposals_total{S}[R]))"), ("conflicts", "sum(rate(redynamo_conflicts_total{S}[R]))")),
        graph("Partitions that are not settled", "Partitions whose coordinator still asks others before it evaluates: for a moment after a change.", "none", by_instance("redynamo_partitions_unsettled{S}")),
    ],
    "Siblings": [
        graph("Siblings made", "Rows that went from one value, or none, to several, by what their key holds.", "ops", ("{{type}}", "sum by (type) (rate(redynamo_siblings_made_total{S}[R]))")),
        graph("Keys with siblings", "Part of the keys that have several values now.", "percentunit", ("db {{db}}", "max by (db) (redynamo_sibling_keys{S}) / max by (db) (redynamo_keys{S} > 0)")),
    ],
    "Hints": [
        graph("Kept", "Bytes of changes that wait for owners that are away.", "bytes", ("{{instance}} for {{node}}", "redynamo_hints_bytes{S}")),
        graph("Age of the oldest", "How long the oldest of them has waited.", "s", ("{{instance}} for {{node}}", "redynamo_hints_oldest_age_seconds{S}")),
        graph("Sent and delivered", "Changes given to stand-ins, those that their owners have got since, and those that were kept without a hint because there were too many.", "ops",
              ("to stand-ins", "sum(rate(redynamo_hints_sent_total{S}[R]))"), ("delivered", "sum(rate(redynamo_hints_delivered_total{S}[R]))"), ("skipped", "sum(rate(redynamo_hints_skipped_total{S}[R]))")),
    ],
    "Repair": [
        graph("Rows made whole", "Rows that were behind, by what showed it.", "ops", ("{{cause}}", "sum by (cause) (rate(redynamo_repaired_rows_total{S}[R]))"), stacked=True),
        graph("Comparisons overdue", "Pairs of a partition and another owner that were not compared within twice sync-interval-ms. Of owners that are live it should be 0.", "none", ("{{instance}}, {{owner}} owners", "redynamo_unverified_overdue{S}")),
        graph("Syncs", "Regions made equal with a peer, and rows compared one by one for it.", "ops", ("regions", "sum(rate(redynamo_sync_regions_total{S}[R]))"), ("rows compared", "sum(rate(redynamo_sync_compared_rows_total{S}[R]))")),
    ],
    "Layout": [
        graph("Version", "The latest layout that each node has heard of. They differ for seconds while one spreads.", "none", by_instance("redynamo_layout_latest_version{S}")),
        graph("Disputes", "Members that know the same members and have another layout. It should be 0 but for moments.", "none", by_instance("redynamo_layout_disputes{S}")),
        graph("To take over", "Partitions that each node has still to pull in order to own them, after a change of the layout.", "none", by_instance("redynamo_transfer_partitions_left{S}")),
        graph("Time left", "How long that will take if it goes on as it did.", "s", by_instance("redynamo_transfer_eta_seconds{S}")),
        graph("Rows taken over", "Rows that came with partitions pulled.", "ops", by_instance("rate(redynamo_transferred_rows_total{S}[R])")),
        graph("Partitions coordinated", "How evenly the work is spread.", "none", by_instance('redynamo_partitions{S, role="coordinated"}'), stacked=True),
    ],
}

CLIENTS = {
    "Clients": [
        graph("Connections", "Clients connected.", "none", by_instance("redynamo_connections{S}")),
        graph("New connections", "Connections accepted, and those turned away. Many new ones cost more than the commands they bring: use a pool.", "cps", ("accepted {{instance}}", "rate(redynamo_connections_accepted_total{S}[R])"), ("rejected {{instance}}", "rate(redynamo_connections_rejected_total{S}[R])")),
        graph("Refused", "Failed logins, commands that users had no right to, and failed TLS handshakes. ACL LOG and the log say whose.", "cps", ("{{reason}}", "sum by (reason) (rate(redynamo_access_denied_total{S}[R]))"), ("handshake", "sum(rate(redynamo_tls_handshakes_failed_total{S}[R]))")),
        graph("Bytes", "Bytes from and to clients.", "Bps", ("in {{instance}}", "rate(redynamo_client_input_bytes_total{S}[R])"), ("out {{instance}}", "rate(redynamo_client_output_bytes_total{S}[R])")),
    ],
    "Commands": [
        graph("By name", "The ten commands that are called most.", "ops", ("{{cmd}}", "topk(10, sum by (cmd) (rate(redynamo_commands_total{S}[R])))"), width=12, stacked=True),
        graph("Errors by code", "Error replies by their first word.", "ops", ("{{code}}", "sum by (code) (rate(redynamo_error_replies_total{S}[R]))"), width=12),
        graph("Reads", "Time to a reply of commands that read.", "s", *quantiles("redynamo_command_duration_seconds", ', class="read"')),
        graph("Writes", "Time to a reply of commands that write.", "s", *quantiles("redynamo_command_duration_seconds", ', class="write"')),
        graph("Slow log", "Commands in the slow log: SLOWLOG GET shows them, DYNAMO.TRACE explains one.", "none", by_instance("redynamo_slow_log_entries{S}")),
    ],
    "Keys": [
        graph("Keys", "Keys of the whole cluster.", "none", ("db {{db}}", "max by (db) (redynamo_keys{S})")),
        graph("Found", "Part of the keys that reads asked for and found.", "percentunit", by_instance("rate(redynamo_key_hits_total{S}[R]) / (rate(redynamo_key_hits_total{S}[R]) + rate(redynamo_key_misses_total{S}[R]))")),
        graph("Expired", "Keys deleted because their deadline had passed.", "ops", by_instance("rate(redynamo_expired_keys_total{S}[R])")),
        graph("Evicted", "Keys deleted to make room.", "ops", by_instance("rate(redynamo_evicted_keys_total{S}[R])")),
        graph("Data and its bound", "Bytes of data before compression, and the bound above which keys are evicted (0: none).", "bytes", ("{{instance}}", "redynamo_data_bytes{S}"), ("bound {{instance}}", "redynamo_data_limit_bytes{S}")),
        graph("Messages", "Messages published, keyspace events among them.", "ops", by_instance("rate(redynamo_published_total{S}[R])")),
    ],
}

STORAGE = {
    "Disk": [
        graph("Free", "Bytes free on the disk of the data directory, and the bound below which only deletions are taken in.", "bytes", ("{{instance}}", "redynamo_disk_free_bytes{S}"), ("bound {{instance}}", "redynamo_disk_free_limit_bytes{S}")),
        graph("Data", "Bytes on disk, and what of it is journal.", "bytes", ("all {{instance}}", "redynamo_storage_disk_bytes{S}"), ("journal {{instance}}", "redynamo_storage_journal_bytes{S}")),
        graph("Time to force to disk", "Time that forcing the journal to disk took. Under appendfsync always every write waits for it.", "s", *quantiles("redynamo_storage_sync_duration_seconds")),
    ],
    "Commits": [
        graph("Commits", "Batches written to the journal.", "ops", by_instance("rate(redynamo_commit_batches_total{S}[R])")),
        graph("Rows in a commit", "Rows written together: it grows with load by itself.", "none", by_instance("rate(redynamo_commit_rows_total{S}[R]) / rate(redynamo_commit_batches_total{S}[R])")),
        graph("Waiting", "Bytes that wait to be written. At 64 MiB clients are held back.", "bytes", by_instance("redynamo_commit_pending_bytes{S}")),
    ],
    "Tables": [
        graph("Rows not in tables yet", "Bytes of rows that are in the journal and in memory, and not in sorted files.", "bytes", by_instance("redynamo_storage_memtable_bytes{S}"), width=6),
        graph("Full journals that wait", "Journals whose rows wait to be written into sorted files. At three, writes wait as well.", "none", by_instance("redynamo_storage_flushes_pending{S}"), width=6),
        graph("Tables", "Sorted files on disk.", "none", by_instance("redynamo_storage_tables{S}"), width=6),
        graph("Compaction", "Part of the time that compactions run.", "percentunit", by_instance("rate(redynamo_storage_compaction_seconds_total{S}[R])"), width=6),
    ],
    "Memory": [
        graph("Rows found in memory", "Part of the reads of a row that were answered from memory. Below 1 the rows in use do not fit: give the node more of it.", "percentunit",
              by_instance("rate(redynamo_row_cache_hits_total{S}[R]) / (rate(redynamo_row_cache_hits_total{S}[R]) + rate(redynamo_row_cache_misses_total{S}[R]))")),
        graph("Reads from disk", "Rows that were not in memory and were asked of the store.", "ops", by_instance("rate(redynamo_row_cache_misses_total{S}[R])")),
        graph("Cache of blocks", "How full the store's cache of blocks is.", "percentunit", by_instance("redynamo_storage_cache_bytes{S} / redynamo_storage_cache_limit_bytes{S}")),
    ],
    "Backups": [
        graph("Age of the last good backup", "Time since each node's last verified backup began. Nodes that have made none are not shown.", "s",
              by_instance("redynamo_backup_age_seconds{S} and redynamo_backup_last_success_time_seconds{S} > 0"), width=12),
        graph("Failed backups", "1 while a node's latest backup has failed. DYNAMO.BACKUP on the node says why.", "none", by_instance("redynamo_backup_failed{S}"), width=12),
    ],
}

BOARDS = {
    "overview": ("Cluster overview", "Is data safe, are clients happy, who is ill.", OVERVIEW),
    "node": ("Node", "One node, or some of them side by side.", NODE),
    "internals": ("Dynamo internals", "Coordination, siblings, hints, repair, layout.", INTERNALS),
    "clients": ("Clients and commands", "Who asks for what, and how long it takes.", CLIENTS),
    "storage": ("Storage", "Disk, commits, tables.", STORAGE),
}

# Grafana marks where a value is above 0.
ANNOTATIONS = [
    ("Layout changes", "blue", "changes(redynamo_layout_latest_version{S}[1m]) > 0", "{{instance}} has heard of another layout"),
    ("Node deaths", "red", "max by (job, node) (redynamo_peer_live{S}) == bool 0", "nobody reaches {{node}}"),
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
