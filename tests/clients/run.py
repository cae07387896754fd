#!/usr/bin/env python3
"""Checks of real client libraries and tools against real nodes: one by itself, and three by `redynamo local`.

    tests/clients/run.py [--binary target/release/redynamo] [--show] [--install] [SUITE ...]

A suite is a script in its library's language. It gets the ports as words and the port of a node with a password in
SECURED_PORT, those of the cluster face in CLUSTER_PORTS, and prints a line for each check: `ok NAME`, `not ok NAME: WHY` or
`skipped NAME: WHY`.
With `!kill PORT` and `!start PORT` it has this program kill a node (SIGKILL) and start it again, with `!join 0` and
`!leave 0` has one more come and go (`!drain 0` between them), and then reads `done`. Libraries are installed below target/;
`--install` does only that.

The last line is `N passed, N failed, N skipped`. With `--show` there is also what the suites measured.
"""

import argparse
import contextlib
import os
import pathlib
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time

import nodes
import servers
from libraries import INSTALLED, install_frameworks, install_node, install_python, install_search, node_programs

HERE = pathlib.Path(__file__).resolve().parent
ROOT = HERE.parent.parent
PASSWORD = "correct horse"
FRAMEWORKS = ["llama-index", "mem0", "langchain-js"]
# They start nodes of their own.
BY_THEMSELVES = [
    "contention", "haproxy", "ordinary", "readme", "readme-restarts", "restarts", "search", "sentinel", "sentinel-hangs",
    "sentinel-queues", "sites", "tls", *FRAMEWORKS,
]
# What is about nodes that die while others go on.
ON_THREE = ["redis-py-cluster", "ioredis-cluster", "iovalkey-cluster", "node-redis-cluster", "applications", "bullmq"]
# They run against redis-server too, which shows that their checks are right.
WITH_CONTROL = ["node-redis-4"]
# Longer than any script takes on a busy machine.
PATIENCE = 600


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--binary", default=str(ROOT / "target" / "release" / "redynamo"))
    parser.add_argument("--show", action="store_true")
    parser.add_argument("--install", action="store_true")
    parser.add_argument("suites", nargs="*")
    options = parser.parse_args()
    suites = {name: command for name, command in all_suites().items() if not options.suites or name in options.suites}
    if unknown := set(options.suites) - set(suites):
        sys.exit(f"no suite is called {', '.join(sorted(unknown))}; there are {', '.join(all_suites())}")
    # A signal ends the run as an error does: with everything stopped.
    for ending in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(ending) != signal.SIG_IGN:
            signal.signal(ending, lambda *_: sys.exit("terminated"))
    install(suites)
    if options.install:
        return
    tally = Tally(options.show)
    with tempfile.TemporaryDirectory(prefix="redynamo-clients-") as directory:
        run_all(suites, os.path.abspath(options.binary), pathlib.Path(directory), tally)
    print(f"{tally.passed} passed, {tally.failed} failed, {tally.skipped} skipped")
    sys.exit(1 if tally.failed or not tally.passed else 0)


def all_suites():
    """Command lines, by name."""
    python, node = str(INSTALLED / "python" / "bin" / "python"), str(node_programs() / "node")
    old = ["env", f"PYTHONPATH={INSTALLED / 'python-old'}", python]
    frameworks = [str(INSTALLED / "python-frameworks" / "bin" / "python"), "search_frameworks.py"]
    suites = {
        "redis-py": [python, "redis_py.py", "redis"],
        "redis-py-old": [*old, "redis_py.py", "redis"],
        "valkey-py": [python, "redis_py.py", "valkey"],
        "ioredis": [node, "ioredis.mjs", "ioredis"],
        "iovalkey": [node, "ioredis.mjs", "iovalkey"],
        "node-redis": [node, "node_redis.mjs"],
        "node-redis-4": [node, "node_redis_4.mjs"],
        "redis-py-scripts": [python, "redis_py_scripts.py"],
        "redis-py-cluster": [python, "redis_py_cluster.py"],
        "ioredis-cluster": [node, "cluster.mjs", "ioredis"],
        "iovalkey-cluster": [node, "cluster.mjs", "iovalkey"],
        "node-redis-cluster": [node, "cluster.mjs", "redis"],
        "applications": [python, "applications.py"],
        "bullmq": [node, "bullmq.mjs"],
        "contention": [sys.executable, "contention.py"],
        "phpredis": ["php", "phpredis.php"],
        "redis-rb": ["ruby", "redis_rb.rb"],
        "redis-cli": [sys.executable, "redis_cli.py"],
        "redis-benchmark": [sys.executable, "redis_benchmark.py"],
        "haproxy": [sys.executable, "haproxy.py"],
        "ordinary": [sys.executable, "ordinary.py"],
        "readme": [sys.executable, "readme.py"],
        "readme-restarts": [sys.executable, "readme.py", "--restart"],
        "restarts": [python, "restarts.py"],
        "search": [str(INSTALLED / "python-search" / "bin" / "python"), "search.py"],
        "llama-index": [*frameworks, "llama-index"],
        "mem0": ["env", f"PYTHONPATH={INSTALLED / 'python-mem0'}", *frameworks, "mem0"],
        "langchain-js": [*frameworks, "langchain-js"],
        "sentinel": [python, "sentinel.py", node, "libraries"],
        "sentinel-hangs": [python, "sentinel.py", node, "hangs"],
        "sentinel-queues": [python, "sentinel.py", node, "queues"],
        "sites": [sys.executable, "sites.py", node],
        "tls": [python, "tls.py", node],
    }
    return suites


def install(suites):
    """Installs the libraries that are not there yet, in the versions that this directory names."""
    suites = [name.removesuffix("-queues").removesuffix("-hangs") for name in suites]
    if any("py" in name.split("-") or name in ("applications", "contention", "restarts", "sentinel", "tls") for name in suites):
        install_python()
    if "search" in suites:
        install_search()
    if set(FRAMEWORKS) & set(suites):
        install_frameworks()
    need_node = {"ioredis", "iovalkey", "node-redis", "node-redis-4", "bullmq", "contention", "sentinel", "sites", "tls"}
    if need_node & {name.removesuffix("-cluster") for name in suites}:
        install_node("node", HERE / "package.json")


def run_all(suites, binary, directory, tally):
    logs = INSTALLED / "logs"
    shutil.rmtree(logs, ignore_errors=True)
    logs.mkdir(parents=True)
    running = []
    try:
        one = nodes.single(binary, str(directory / "one"), logs / "one.log")
        running.append(one)
        secured = nodes.single(binary, str(directory / "secured"), logs / "secured.log", "--requirepass", PASSWORD)
        running.append(secured)
        local = nodes.Local(binary, 3, str(directory / "local"), logs / "local.log")
        running.append(local)
        for name, command in suites.items():
            if name in BY_THEMSELVES:
                run_suite(name, command, [binary], secured.port, {}, tally)
                continue
            if name in WITH_CONTROL:
                with servers.redis("redis-server") as control:
                    run_suite(f"{name}, redis-server", command, control.ports, secured.port, {}, tally)
            one_node = ("one node", [one.port], {"kill": lambda _: one.kill(), "start": lambda _: one.start()})
            orders = {"kill": local.kill, "start": local.start_and_reset, "join": local.join, "drain": local.drain, "leave": local.leave}
            three_nodes = ("three nodes", local.ports, orders)
            faces = " ".join(map(str, local.cluster_ports))
            for title, ports, orders in [three_nodes] if name in ON_THREE else [one_node, three_nodes]:
                nodes.ask(ports[0], "FLUSHALL")
                run_suite(f"{name}, {title}", ["env", f"CLUSTER_PORTS={faces}", *command], ports, secured.port, orders, tally)
    finally:
        codes = [node.stop() for node in reversed(running)]
    tally.note("nodes", "end with code 0 when asked to", codes == [0] * len(codes), f"exit codes {codes}")
    for log in sorted(logs.iterdir()):
        bad = [line for line in log.read_text(errors="replace").splitlines() if "panicked" in line]
        tally.note(log.name, "no thread panicked", not bad, "; ".join(bad))


def run_suite(title, command, ports, secured, orders, tally):
    """Runs a script, does what it orders, counts what it reports."""
    words = [*command, *map(str, ports)]
    environment = {**os.environ, "SECURED_PORT": str(secured), "PASSWORD": PASSWORD, "NODE_MODULES": str(INSTALLED / "node")}
    before, began = (tally.passed, tally.failed), time.monotonic()
    process = subprocess.Popen(
        words, cwd=HERE, env=environment, text=True, errors="replace",
        stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, start_new_session=True,
    )
    watchdog = threading.Timer(PATIENCE, kill_group, [process])
    watchdog.start()
    other = []
    try:
        for line in map(str.rstrip, process.stdout):
            if line.startswith("ok "):
                tally.passed += 1
            elif line.startswith("not ok "):
                name, _, why = line.removeprefix("not ok ").partition(": ")
                tally.note(title, name, False, why)
            elif line.startswith("skipped "):
                tally.skipped += 1
                print(f"{title}: {line}", flush=True)
            elif line.startswith("!"):
                order, port = line[1:].split()
                orders[order](int(port))
                process.stdin.write("done\n")
                process.stdin.flush()
            else:
                other.append(line)
                if tally.shows:
                    print(f"    {line}", flush=True)
        code = process.wait()
    finally:
        watchdog.cancel()
        kill_group(process)
        process.wait()
    passed, failed = tally.passed - before[0], tally.failed - before[1]
    if code != 0 or passed + failed == 0:
        tally.note(title, "the script runs to its end", False, f"exit code {code}: " + "\n    ".join(other[-20:]))
        failed += 1
    took = f" ({time.monotonic() - began:.0f} s)"
    print(f"{title}: {passed} passed" + (f", {failed} FAILED" if failed else "") + took, flush=True)


def kill_group(process):
    """Kills a script and what it started. The nodes of `redynamo local` have their own groups, but end with their parent."""
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)


class Tally:
    """How many checks passed and failed."""

    def __init__(self, shows):
        self.passed = self.failed = self.skipped = 0
        # Whether lines are wanted that are no checks.
        self.shows = shows

    def note(self, title, name, passed, why):
        if passed:
            self.passed += 1
        else:
            self.failed += 1
            print(f"FAILED {title}: {name}: {why}", flush=True)


if __name__ == "__main__":
    main()
