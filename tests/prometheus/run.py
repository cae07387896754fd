#!/usr/bin/env python3
"""Checks of metrics, dashboards and alerts against a real Prometheus (Debian: prometheus) and a real cluster.

    tests/prometheus/run.py [--binary target/release/redynamo] [--pictures docs/pictures]

Two nodes serve, a third joins, and then what may happen to them does (see FAULTS). Each fault must be named by an alert within a
minute that was not there before, and show on the overview; none may fire when all is well again. At last every expression of
every dashboard must have been above 0 at some time, but for those that say why not (see STILL).
Prints a line for each check: `ok NAME` or `not ok NAME: WHY`; the last is `N passed, N failed`. Takes two minutes. Needs root for
namespaces; with --pictures, matplotlib as well.
"""

import argparse
import contextlib
import json
import os
import pathlib
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request

import arena
import made_for_redis
from load import Load
from server import SHIPPED, Prometheus

ROOT = pathlib.Path(__file__).resolve().parents[2]
BOARDS = ROOT / "grafana" / "dashboards"
# Seconds within which an alert must fire. It takes a tenth of that.
LIMIT = 60
# Seconds after which no alert will go any more, however busy the machine. Some look back over a minute.
PATIENCE = 180
# Keys that both sides of a cut write.
BOTH = 3000
# Two copies of each key on three nodes: so there are stand-ins, and one loss is felt.
WORDS = ["--replicas", "2", "--read-quorum", "1", "--write-quorum", "2", "--sync-interval-ms", "2000", "--disk-free-min", "16mb"]


def above(bound):
    return lambda value: value > bound


def below(bound):
    return lambda value: value < bound


# Where the overview shows what an alert names, and how that looks.
SHOWN = {
    "RedynamoNodeDown": ("Nodes that do not answer", above(0)),
    "RedynamoNodeSilent": ("Nodes that do not answer", above(0)),
    "RedynamoNetworkCut": ("Reachability from peers", below(1)),
    "RedynamoQuorumAtRisk": ("Partitions without a quorum", above(0)),
    "RedynamoStoreFailed": ("Nodes that reject writes", above(0)),
    "RedynamoDiskNearlyFull": ("Disk free", below(0.2)),
    "RedynamoClockSkew": ("Clocks", lambda value: abs(value) > 4),
    "RedynamoHintsPilingUp": ("Hints", above(500)),
    "RedynamoSyncStalled": ("Copies not compared in time", above(0)),
    "RedynamoLayoutDisagreement": ("Layouts that differ", above(0)),
    "RedynamoSlow": ("Command latency", above(2)),
    "RedynamoDataLimitReached": ("Full databases", above(0)),
    "RedynamoTooManySiblings": ("Keys with siblings", above(100)),
}

# Expressions that may stay at 0 in such a run, and why.
STILL = {
    "internals / Hedged reads / asked": "no owner of a key is left to be asked one more",
    "internals / Hedged reads / won": "the same",
    "internals / Reads under leases / reads": "where W is N, a quorum read needs no other replica",
    "internals / Sent and delivered / skipped": "it takes more hints than hint-limit",
    "internals / Changes of coordinator / deposed": "a write has to be on its way at that moment",
    "internals / Failovers / sent again": "the same",
    "internals / Forwards / twice": "two nodes have to take different ones for the coordinator at that moment",
    "internals / Time left / {{instance}}": "a newcomer may have all before that is known",
    "internals / Layout conflicts / {{instance}}": "it passes too soon to be seen",
    "overview / Layouts that differ / {{instance}} disagrees": "the same",
    "overview / Failed commands / overloaded": "it takes 65,536 commands at once",
    "storage / Pending flushes / {{instance}}": "a journal is not full so soon",
    "storage / Reads from disk / {{instance}}": "memory holds all rows",
    "storage / Table indexes / used {{instance}}": "the few rows may not have been flushed",
    "storage / Table indexes / limit {{instance}}": "maxmemory is not set",
}


class Tally:
    def __init__(self):
        self.passed = self.failed = 0

    def check(self, name, why):
        """`why` it failed; nothing if it did not."""
        self.passed, self.failed = self.passed + (not why), self.failed + bool(why)
        print(f"not ok {name}: {why}" if why else f"ok {name}", flush=True)


class Run:
    def __init__(self, cluster, prometheus, tally):
        self.cluster, self.prometheus, self.tally = cluster, prometheus, tally
        self.one, self.two, self.three = cluster.nodes
        self.since = time.monotonic()
        panels = [panel for name in ("clients", "overview") for panel in json.loads((BOARDS / f"{name}.json").read_text())["panels"]]
        self.panels = {panel["title"]: [target["expr"] for target in panel.get("targets", [])] for panel in panels}

    def begin(self, *alerts):
        """Nobody speaks of it before it happens, which it does next."""
        began = time.monotonic()
        while before := {name for name, _ in self.prometheus.alerts() if name in alerts} | {name for name in alerts if self.is_shown(name)}:
            if time.monotonic() - began > PATIENCE:
                break
            time.sleep(0.5)
        if before:
            self.tally.check("alerts wait for their fault", ", ".join(sorted(before)))
        self.broken_now()

    def broken_now(self):
        """From here on the time counts until an alert names it."""
        self.since = time.monotonic()

    def is_shown(self, alert):
        panel, shows = SHOWN[alert]
        return any(shows(value) for expr in self.panels[panel] for _, value in self.prometheus.now(asked(expr)))

    def expect(self, what, *alerts):
        """Each alert, a name and the node that it must name, fires in time, and the overview shows why."""
        missing = dict.fromkeys(alerts)
        while missing and time.monotonic() - self.since < LIMIT:
            firing = {(labels["alertname"], labels.get("instance", "").partition(":")[0]) for labels in self.prometheus.firing()}
            for name, node in list(missing):
                if (name, node.host) in firing and self.is_shown(name):
                    del missing[name, node]
                    self.tally.check(f"{what} is named by {name} after {time.monotonic() - self.since:.0f} s, and seen in '{SHOWN[name][0]}'", None)
            time.sleep(0.5)
        for name, node in missing:
            seen = f"'{SHOWN[name][0]}' shows {'it' if self.is_shown(name) else 'nothing'}"
            self.tally.check(f"{what} is named by {name}", f"not for {node.name} within {LIMIT} s, or {seen}")

    def expect_quiet(self):
        """Nothing fires any more."""
        began = time.monotonic()
        while firing := {f"{labels['alertname']} {labels.get('instance', '')}" for labels in self.prometheus.firing()}:
            if time.monotonic() - began > PATIENCE:
                break
            time.sleep(1)
        self.tally.check(f"alerts end when all is well ({time.monotonic() - began:.0f} s)", ", ".join(sorted(firing)))

    def set_everywhere(self, **settings):
        for node in self.cluster.nodes:
            for name, value in settings.items():
                node.wire().ask("CONFIG", "SET", name.replace("_", "-"), value)

    def write(self, nodes, *prefix):
        """So many keys through each node, each with a value of its own. Gives the replies that there were."""
        replies = set()
        for node in nodes:
            wire = node.wire()
            for first in range(0, BOTH, 100):
                commands = [(*prefix, "SET", f"both:{n}", node.name * 50) for n in range(first, first + 100)]
                replies.update(map(str, wire.pipeline(commands)))
        return replies


def slow(run):
    """Of a hundred clients, all at once."""
    run.begin("RedynamoSlow")
    wires = [run.one.wire() for _ in range(100)]
    run.one.wire().ask("CLIENT", "PAUSE", 2500)
    for wire in wires:
        wire.send("GET visits")
    run.expect("commands that take too long", ("RedynamoSlow", run.one))


def slow_scripts(run):
    """One script is enough once earlier commands have left the minute over which percentiles are taken."""
    deadline = time.monotonic() + PATIENCE
    recent = 'sum(increase(redynamo_command_duration_seconds_count{class=~"read|write"}[1m])) > 100'
    while run.prometheus.now(recent) and time.monotonic() < deadline:
        time.sleep(0.5)
    run.begin("RedynamoSlow")
    wire, turns, took = run.two.wire(), 1e8, 0
    while took < 3.5:
        run.broken_now()
        wire.ask("EVAL", f"for i = 1, {turns} do end return redis.call('INCR', KEYS[1])", 1, "slow")
        took = time.monotonic() - run.since
        turns *= min(4, 4 / took)
    run.expect("scripts that take too long", ("RedynamoSlow", run.two))


def quotas(run):
    """A database reaches its own limit, and a user its rate."""
    run.begin("RedynamoDataLimitReached")
    wire = run.one.wire()
    wire.pipeline([("SELECT", 5), ("SET", "large", "x" * 2000), ("CONFIG", "SET", "database-max-data", "5 1kb noeviction")])
    run.expect("a full database", ("RedynamoDataLimitReached", run.one))
    wire.pipeline([("FLUSHDB",), ("ACL", "SETUSER", "batch", "on", "nopass", "+ping"), ("CONFIG", "SET", "user-rate", "batch 10")])
    wire.pipeline([("AUTH", "batch", "any"), *[("PING",)] * 40])


def crowded(run):
    """No alert is for that, but a panel."""
    wire = run.two.wire()
    wire.ask("CONFIG", "SET", "maxclients", 1)
    with contextlib.suppress(OSError):
        run.two.wire().ask("PING")
    wire.ask("CONFIG", "SET", "maxclients", 10_000)


def refused(run):
    """A login that fails, and the start of a TLS handshake on the plain port: a panel shows both."""
    for sent in (b"AUTH nobody wrong\r\n", b"\x16\x03\x01"):
        with socket.create_connection((run.two.host, arena.PORT), 5) as connection:
            connection.sendall(sent)
            connection.recv(100)


def backups(run):
    """One node makes a backup and another cannot, because a file is in the way: two panels show that."""
    location = run.two.home / "data" / "backups"
    # The archive may have been written there.
    shutil.rmtree(location, ignore_errors=True)
    location.touch()
    run.one.wire().ask("DYNAMO.BACKUP", "nightly")
    # A second backup, or the next fault, could make this one fail.
    deadline = time.monotonic() + PATIENCE
    while not run.prometheus.now("redynamo_backup_last_success_time_seconds > 0") and time.monotonic() < deadline:
        time.sleep(0.5)
    run.two.wire().ask("DYNAMO.BACKUP", "nightly")


def archive(run):
    """The archive is written for a few seconds, which two panels show."""
    run.one.wire().ask("CONFIG", "SET", "archive-keep", "1h")
    deadline = time.monotonic() + PATIENCE
    shown = "redynamo_archive_age_seconds > 0 and rate(redynamo_archive_written_bytes_total[1m]) > 0"
    while not run.prometheus.now(shown) and time.monotonic() < deadline:
        time.sleep(0.5)
    run.one.wire().ask("CONFIG", "SET", "archive-keep", "0")


def link(run):
    """Another site follows, is the home for a few seconds, and is removed again."""
    other = arena.Node(99, run.cluster.binary, run.cluster.directory, run.cluster.words)
    other.start()
    deadline = time.monotonic() + PATIENCE

    def until(holds):
        while not holds() and time.monotonic() < deadline:
            time.sleep(0.5)

    until(other.is_ready)
    other.wire().ask("DYNAMO.LINK", "ADD", f"{run.one.host}:{arena.PORT}")
    for node, shown in [(other, "redynamo_link_follower > 0"), (run.one, "redynamo_link_age_seconds > 0")]:
        until(lambda node=node: node.wire().ask("DYNAMO.LINK", "HOME") == "OK")
        until(lambda shown=shown: run.prometheus.now(shown))
    run.tally.check("the home moves there and back", "" if run.one.info("link_role") == "home" else "it has not")
    run.one.wire().ask("DYNAMO.LINK", "REMOVE")
    other.end()


def dead(run):
    run.begin("RedynamoNodeDown", "RedynamoQuorumAtRisk", "RedynamoHintsPilingUp")
    sets = [f"gone:{n}" for n in range(12)]
    run.one.wire().pipeline([("SADD", key, *range(2000)) for key in sets])
    run.three.kill()
    # Large collections leave tombstones, which stay while the node is down.
    run.one.wire().pipeline([("DYNAMO.WITH", "W", 1, "DEL", key) for key in sets])
    writer = threading.Thread(target=run.write, args=([run.one], "DYNAMO.WITH", "W", 1))
    writer.start()
    run.expect("a node that is dead", ("RedynamoNodeDown", run.three), ("RedynamoQuorumAtRisk", run.one), ("RedynamoHintsPilingUp", run.one))
    writer.join()
    run.three.start()
    run.cluster.wait_until_whole()


def paused(run):
    run.begin("RedynamoNodeSilent")
    run.two.pause()
    run.expect("a node that is paused", ("RedynamoNodeSilent", run.two))
    run.two.go_on()
    run.cluster.wait_until_whole()


def cut(run):
    """One side changes the layout, and both write the same keys; when they meet again, repairs are starved."""
    run.begin("RedynamoNetworkCut", "RedynamoLayoutDisagreement", "RedynamoSyncStalled", "RedynamoTooManySiblings")
    run.cluster.cut([run.one], [run.two, run.three])
    run.one.wire().ask("DYNAMO.WEIGHT", run.one.name, 2)
    run.expect("a network that is cut in two", ("RedynamoNetworkCut", run.one))
    run.expect("a layout of which some have not heard", ("RedynamoLayoutDisagreement", run.two))
    run.write([run.one, run.two], "DYNAMO.WITH", "W", 1)
    run.set_everywhere(background_limit_ms=1, background_floor="1kb")
    run.cluster.cut()
    # The node that was cut off catches up in the background, so it is not ready while repairs are starved.
    run.cluster.wait_until_whole(ready=False)
    run.broken_now()
    run.expect("a sync that is stalled", ("RedynamoSyncStalled", stalled_node(run)))
    run.set_everywhere(background_limit_ms=0, background_floor="16mb")
    run.cluster.wait_until_whole()
    run.broken_now()
    run.expect("too many siblings", ("RedynamoTooManySiblings", run.one))


def stalled_node(run: Run) -> arena.Node:
    """The first whose `INFO` shows overdue comparisons for 8 s. Which one varies, since a coordinator catches up at full speed."""
    fine_at = dict.fromkeys(run.cluster.nodes, time.monotonic())
    while time.monotonic() - min(fine_at.values()) < 8 and time.monotonic() - run.since < LIMIT:
        fine_at.update({node: time.monotonic() for node in fine_at if node.info("sync_overdue") == "0"})
        time.sleep(0.2)
    return min(fine_at, key=fine_at.__getitem__)


def machines(run):
    """Each has a trouble of its own: a wrong clock, a full disk."""
    run.begin("RedynamoClockSkew", "RedynamoDiskNearlyFull", "RedynamoStoreFailed")
    run.two.set_clock(-5)
    run.three.fill_disk(left=24 << 20)
    run.expect("a clock that is 5 s behind", ("RedynamoClockSkew", run.two))
    run.expect("a disk that is nearly full", ("RedynamoDiskNearlyFull", run.three))
    run.two.set_clock(0)
    run.begin("RedynamoClockSkew")
    run.two.set_clock(5)
    run.three.wire().ask("CONFIG", "SET", "disk-free-min", 0)
    run.three.fill_disk(left=0)
    run.expect("a clock that is 5 s ahead", ("RedynamoClockSkew", run.two))
    run.expect("a store that has failed", ("RedynamoStoreFailed", run.three))
    run.two.set_clock(0)
    run.three.free_disk()


FAULTS = [slow, quotas, crowded, refused, archive, link, backups, dead, paused, cut, machines]


def expressions():
    """Every expression of a dashboard, with where it stands."""
    for path in sorted(BOARDS.glob("*.json")):
        board = json.loads(path.read_text())
        for panel in board["panels"]:
            for target in panel.get("targets", []):
                yield f"{path.stem} / {panel['title']} / {target['legendFormat']}", target["expr"]
        for note in board["annotations"]["list"]:
            yield f"{path.stem} / {note['name']}", note["target"]["expr"]


def variables():
    """What each dashboard asks for in order to offer a choice."""
    for path in sorted(BOARDS.glob("*.json")):
        for variable in json.loads(path.read_text())["templating"]["list"]:
            if variable["type"] == "query":
                yield variable["name"], variable["query"]


def asked(expr):
    """As Grafana asks, with what is chosen at first."""
    for name, value in (("$__rate_interval", "1m"), ("$job", "redynamo"), ("$instance", ".+")):
        expr = expr.replace(name, value)
    return expr


def check_expressions(prometheus, tally):
    # Some states last for a single scrape, which a longer step may miss.
    series = {place: prometheus.since_the_start(asked(expr), step=1) for place, expr in expressions()}
    seen = {place: [value for _, points in found for _, value in points] for place, found in series.items()}
    flat = [place for place, values in seen.items() if not any(value > 0 for value in values) and place not in STILL]
    tally.check(f"{len(seen)} expressions of dashboards show what happened", "; ".join(flat))
    tally.check("those that may stay at 0 are there, and at 0", "; ".join(place for place in STILL if not seen.get(place)))
    empty = [f"{place}: {expr}" for place, expr in made_for_redis.expressions() if not prometheus.since_the_start(expr)]
    tally.check("expressions of dashboards and alerts made for Redis give series", "; ".join(empty))
    selectors = sorted(set(re.findall(r'[a-z_]+\{job="redynamo"[^}]*\}', (SHIPPED / "alerts.yml").read_text())))
    empty = [selector for selector in selectors if not prometheus.since_the_start(selector)]
    tally.check(f"{len(selectors)} selectors of alerts give series", "; ".join(empty))


def check_links(prometheus, tally):
    """What can be chosen on a dashboard, and the page of each alert."""
    choices = {"job": ["redynamo"], "instance": sorted(prometheus.targets)}
    wrong = {f"{query}: {found}" for name, query in variables() if (found := prometheus.label_values(asked(query))) != choices[name]}
    tally.check("dashboards offer each job and instance", "; ".join(wrong))
    broken = []
    for rule in prometheus.rules():
        with urllib.request.urlopen(rule["annotations"]["runbook_url"], timeout=30) as page:
            if not page.read().decode().startswith("# Redynamo"):
                broken.append(rule["name"])
    tally.check("each alert links to a page that is there", ", ".join(broken))


def promtool(tally, what, *words, text=None):
    done = subprocess.run(["promtool", *words], input=text, text=True, capture_output=True)
    tally.check(f"promtool: {what}", done.returncode and (done.stdout + done.stderr).replace("\n", " "))


def check_files(tally):
    config = SHIPPED / "prometheus.yml"
    promtool(tally, "the configuration and its rules are sound", "check", "config", config)
    promtool(tally, "alerts fire when they should", "test", "rules", SHIPPED / "alerts_test.yml")
    made = subprocess.run([sys.executable, ROOT / "grafana" / "dashboards.py", "--check"], text=True, capture_output=True)
    tally.check("dashboards are what grafana/dashboards.py makes", made.returncode and made.stderr.strip())


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--binary", default=str(ROOT / "target" / "release" / "redynamo"))
    parser.add_argument("--pictures")
    parser.add_argument("faults", nargs="*", help=f"only these: {', '.join(fault.__name__ for fault in FAULTS)}")
    options = parser.parse_args()
    tally, inside = Tally(), arena.enter()
    check_files(tally)
    if inside:
        with tempfile.TemporaryDirectory(prefix="redynamo-prometheus-") as directory:
            watch(pathlib.Path(directory), options, tally)
    else:
        tally.check("a cluster is watched", "this machine allows no namespaces")
    print(f"{tally.passed} passed, {tally.failed} failed")
    sys.exit(1 if tally.failed else 0)


def watch(directory, options, tally):
    cluster = arena.Cluster(2, str(pathlib.Path(options.binary).resolve()), directory, *WORDS)
    with contextlib.ExitStack() as ends:
        ends.callback(cluster.end)
        cluster.wait_until_whole()
        prometheus = Prometheus(directory, [node.admin for node in cluster.nodes])
        ends.callback(prometheus.end)
        load = Load(cluster.nodes)
        ends.callback(load.stop)
        grow(cluster, prometheus)
        run = Run(cluster, prometheus, tally)
        check(run, options)
        load.stop()
        slow_scripts(run)


def grow(cluster, prometheus):
    """A third node takes over its part of what there is, slowly enough to be seen."""
    wire = cluster.nodes[0].wire()
    for first in range(0, 20_000, 500):
        wire.pipeline([("SET", f"first:{n}", "x" * 100) for n in range(first, first + 500)])
    cluster.add("--background-limit-ms", "1", "--background-floor", "64kb")
    prometheus.watch([node.admin for node in cluster.nodes])
    cluster.wait_until_whole()
    cluster.wait_until_spread()


def index(run):
    """Writes documents at full speed until Prometheus has seen a backlog."""
    wire, text = run.one.wire(), " ".join(f"word{n}" for n in range(300))
    wire.ask("FT.CREATE", "texts", "PREFIX", 1, "text:", "SCHEMA", "body", "TEXT")
    deadline = time.monotonic() + PATIENCE
    while not run.prometheus.since_the_start("redynamo_search_backlog > 0") and time.monotonic() < deadline:
        wire.pipeline([("HSET", f"text:{n}", "body", f"{text} {time.monotonic()}") for n in range(1000)])
    wire.ask("FT.DROPINDEX", "texts", "DD")


def evict(run):
    """Sets a data limit below the stored size, and waits until Prometheus has seen evictions."""
    for node in run.cluster.nodes:
        node.wire().pipeline([("CONFIG", "SET", "maxmemory-policy", "allkeys-random", "max-data", "2mb")])
    expr = asked(dict(expressions())["clients / Evicted / {{instance}}"])
    deadline = time.monotonic() + PATIENCE
    while not run.prometheus.since_the_start(f"({expr}) > 0") and time.monotonic() < deadline:
        time.sleep(1)


def check(run, options):
    page = subprocess.run(["curl", "-sf", f"http://{run.one.admin}/metrics"], capture_output=True, text=True).stdout
    promtool(run.tally, "metrics are named as they should be", "check", "metrics", text=page)
    for fault in FAULTS:
        if not options.faults or fault.__name__ in options.faults:
            fault(run)
    # A write to a key that has siblings replaces them all.
    # It may be refused while a store is opened again.
    run.cluster.wait_until_whole()
    deadline = time.monotonic() + PATIENCE
    while (replies := run.write([run.one])) != {"OK"} and time.monotonic() < deadline:
        print("not yet written:", replies, flush=True)
        time.sleep(1)
    run.expect_quiet()
    check_links(run.prometheus, run.tally)
    if not options.faults:
        index(run)
        evict(run)
        check_expressions(run.prometheus, run.tally)
    if options.pictures:
        import pictures

        pictures.draw(run.prometheus, pathlib.Path(options.pictures))


if __name__ == "__main__":
    main()
