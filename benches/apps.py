#!/usr/bin/env python3
"""What applications send, with their usual key names, on several stores in turn.

    benches/apps.py --on redis1,1 cache logins       one node beside Redis
    benches/apps.py --on redis3,3 --rate 6000 steady three beside Redis with two replicas, at a fixed rate
    benches/apps.py --on waiting3,kvrocks1,3         beside Redis whose clients WAIT for one replica, and Kvrocks from the PATH
    benches/apps.py --on kvrocks1,1 --memory 128 hgetall hset    with hashes of ten times the memory
    benches/apps.py --on 3,3+threads record          with four serving threads
    benches/apps.py --on 3,4,5 --apart 450 jobs      what further nodes cost, with 1 ms between them
    benches/apps.py --on 3,3+archive cache           what the archive costs
    benches/apps.py --on 3,3+link --rate 6000 cache  what a site that follows, 80 ms away, costs the home; and its lag

Prints medians, and their ratios to those of the first store. CPU is in microseconds an operation: of all processes, of the
busiest, and of the busiest thread. Nodes have their default settings, and clients use all of them. Redis has `appendonly yes`.
The loads are in benches/apps.rs; bullmq, bull and bee-queue are those of benches/steps.mjs.
"""

import argparse
import contextlib
import os
import pathlib
import random
import re
import signal
import statistics
import subprocess
import sys
import tempfile
import threading
import time

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parent.parent / "tests" / "clients"))
import libraries
import nodes

ROOT = pathlib.Path(__file__).resolve().parent.parent
LOADS = ["cache", "mget", "logins", "limiter", "lock", "jobs", "board", "stream", "counter", "record", "tags", "bullmq"]
PREFIXES = {"bullmq": "bull", "bull": "bull", "bee-queue": "bq"}
PROFILE_FIELDS, FIELD_BYTES = 20, 100
COLUMNS = ["a second", "CPU", "busiest", "thread", "p50 ms", "p99 ms", "p99.9 ms"]


class Store:
    def __init__(self, name: str, stack: contextlib.ExitStack, options: argparse.Namespace) -> None:
        self.name, self.options = name, options
        self.kind, number = re.findall(r"([a-z]*)(\d+)", name)[0]
        count = int(number)
        folders = [stack.enter_context(tempfile.TemporaryDirectory(prefix="redynamo-apps-")) for _ in range(count)]
        self.follower: Store | None = None
        self.lags_ms: list[float] = []
        self.servers: list[nodes.Server] = []
        start = {"redis": self.start_redis, "waiting": self.start_redis, "kvrocks": self.start_kvrocks, "": self.start_nodes}
        self.ports = start[self.kind](stack, folders)
        self.profiles = 10 * (options.memory << 20) // (PROFILE_FIELDS * FIELD_BYTES)
        if self.profiles:
            self.store_profiles()
        if "+archive" in name:
            nodes.ask(self.ports[0], "CONFIG SET archive-keep 1d")
        if "+link" in name:
            self.link(stack, Store(str(count), stack, options))

    def store_profiles(self) -> None:
        """Their values are random, so that they do not compress."""
        for first in range(0, self.profiles, 10_000):
            requests = []
            for number in range(first, min(first + 10_000, self.profiles)):
                fields = (word for at in range(PROFILE_FIELDS) for word in (f"field{at}", os.urandom(FIELD_BYTES)))
                requests.append(nodes.request("HSET", f"profile:{number}", *fields))
            subprocess.run(["redis-cli", "-p", str(self.ports[0]), "--pipe"], input=b"".join(requests), check=True, capture_output=True)

    def link(self, stack: contextlib.ExitStack, follower: "Store") -> None:
        relay = [self.options.generator, "--delay", 40_000, "--ports", ",".join(map(str, self.ports + follower.ports))]
        stack.enter_context(nodes.Server(relay, follower.ports[-1], host="127.0.0.2", stdin=subprocess.PIPE))
        here, there = (",".join(f"127.0.0.2:{port}" for port in site.ports) for site in (self, follower))
        add = [self.options.binary, "link", "add", here, "back", there, "--port", str(follower.ports[0])]
        subprocess.run(add, check=True, capture_output=True)
        self.follower = follower

    def probe_lag(self, follower: "Store", end: float) -> None:
        """Writes the time now and then, and notes how long after its reply the follower shows it."""
        home, copy = nodes.Client(self.ports[0]), nodes.Client(follower.ports[0])
        while (began := time.monotonic()) < end:
            home.ask("SET", "probe", began)
            confirmed = time.monotonic()
            while copy.ask("GET", "probe") != str(began):
                time.sleep(0.005)
            self.lags_ms.append(1000 * (time.monotonic() - confirmed))
            time.sleep(random.random() / 10)

    def start_redis(self, stack: contextlib.ExitStack, folders: list[str]) -> list[int]:
        for folder in folders:
            role = ["--replicaof", "127.0.0.1", str(self.servers[0].port)] if self.servers else ["--repl-diskless-sync-delay", "0"]
            self.servers.append(stack.enter_context(nodes.plain(self.options.redis, folder, "--appendonly", "yes", *role)))
        primary = self.servers[0]
        primary.wait_for("replicas", lambda: nodes.ask(primary.port, "INFO replication").count(b"online") == len(folders) - 1)
        return [primary.port]

    def start_kvrocks(self, stack: contextlib.ExitStack, folders: list[str]) -> list[int]:
        port, [folder] = nodes.free_base(1), folders
        # It would start eight workers, and refuse the keys that the scripts of queues make up.
        settings = ["--workers", os.cpu_count(), "--lua-strict-key-accessing", "no"]
        if memory := self.options.memory:
            settings += ["--rocksdb.block_cache_size", memory // 2, "--rocksdb.write_buffer_size", memory // 8]
        words = ["kvrocks", "--bind", "127.0.0.1", "--port", port, "--dir", folder, *settings]
        self.servers.append(stack.enter_context(nodes.Server(words, port)))
        return [port]

    def start_nodes(self, stack: contextlib.ExitStack, folders: list[str]) -> list[int]:
        first, options = nodes.free_base(len(folders)), self.options
        ports, host = list(range(first, first + len(folders))), "127.0.0.2" if options.apart else "127.0.0.1"
        if options.apart:
            relay = [options.generator, "--delay", options.apart, "--ports", ",".join(str(port + 10000) for port in ports)]
            stack.enter_context(nodes.Server(relay, stdin=subprocess.PIPE))
        for port, folder in zip(ports, folders, strict=True):
            words = [options.binary, "--bind", "127.0.0.1", "--port", port, "--dir", folder, "--cluster-announce-ip", host]
            joins = ["--join", f"{host}:{first + 10000}"] if self.servers else []
            threads = ["--io-threads", "4"] if "+threads" in self.name else []
            memory = ["--maxmemory", f"{options.memory}mb"] if options.memory else []
            self.servers.append(stack.enter_context(nodes.Node([*words, *joins, *threads, *memory], port, os.devnull)))
        for port in ports:
            subprocess.run([options.binary, "wait", "--port", str(port)], check=True, capture_output=True, timeout=nodes.PATIENCE)
            time.sleep(0.5)
        return ports

    def proc(self, file: str) -> list[str]:
        return [pathlib.Path(f"/proc/{server.process.pid}/{file}").read_text() for server in self.servers]

    def cpu_micros(self) -> list[float]:
        return [sum(map(int, stat.rpartition(")")[2].split()[11:13])) * 1e6 / os.sysconf("SC_CLK_TCK") for stat in self.proc("stat")]

    def thread_micros(self) -> dict[pathlib.Path, float]:
        micros = {}
        for server in self.servers:
            for file in pathlib.Path(f"/proc/{server.process.pid}/task").glob("*/schedstat"):
                # A thread may end meanwhile.
                with contextlib.suppress(OSError):
                    micros[file] = int(file.read_text().split()[0]) / 1000
        return micros

    def measure(self, load: str) -> list[float]:
        """Returns a figure for each of COLUMNS; none for the latencies of a queue library."""
        options, before, threads = self.options, self.cpu_micros(), self.thread_micros()
        latencies: list[float] = []
        probe = threading.Thread(target=self.probe_lag, args=(self.follower, time.monotonic() + options.seconds), daemon=True)
        if self.follower:
            probe.start()
        if load in PREFIXES:
            modules = libraries.install_node("node", libraries.HERE / "package.json")
            words = [libraries.node_programs() / "node", ROOT / "benches/steps.mjs", load, PREFIXES[load], options.seconds, *self.ports]
            rate, errors, count = self.figures_of(words, NODE_MODULES=str(modules), CONCURRENCY=str(max(1, options.clients // 3)))
            if errors:
                sys.exit(f"{load} had {errors:.0f} errors on {self.name}")
        else:
            words = [options.generator, "--ports", ",".join(map(str, self.ports)), "--load", load, "--seconds", options.seconds]
            clients = options.clients * (len(self.ports) if options.each else 1)
            words += ["--wait", 1] if self.kind == "waiting" else []
            words += ["--profiles", self.profiles] if self.profiles else []
            count, *latencies = self.figures_of([*words, "--clients", clients, *(["--rate", options.rate] if options.rate else [])])
            rate = count / options.seconds
        spent = [(after - earlier) / count for earlier, after in zip(before, self.cpu_micros(), strict=True)]
        thread = max(micros - threads.get(file, 0) for file, micros in self.thread_micros().items()) / count
        if self.follower:
            probe.join(nodes.PATIENCE)
        return [rate, sum(spent), max(spent), thread, *latencies]

    def figures_of(self, words: list[object], **variables: str) -> list[float]:
        limit = self.options.seconds + nodes.PATIENCE
        return list(map(float, subprocess.check_output(list(map(str, words)), env=os.environ | variables, timeout=limit).split()))


def build_generator() -> str:
    built = subprocess.run(["cargo", "bench", "--no-run", "--bench", "apps"], cwd=ROOT, check=True, capture_output=True, text=True)
    return str(ROOT / re.findall(r"Executable .*\((.*)\)", built.stderr)[0])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("loads", nargs="*", default=LOADS)
    parser.add_argument("--on", default="redis1,1", help="numbers of nodes, with `redis`, `waiting` or `kvrocks` before those of a peer")
    parser.add_argument("--redis", default="redis-server")
    parser.add_argument("--binary", default=str(ROOT / "target/release/redynamo"))
    parser.add_argument("--generator", help="a build of benches/apps.rs")
    parser.add_argument("--seconds", type=float, default=5)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--clients", type=int, default=50, help="for a queue library, the jobs that run at once")
    parser.add_argument("--each", action="store_true", help="that many clients for each node")
    parser.add_argument("--rate", type=int, help="operations a second")
    parser.add_argument("--memory", type=int, default=0, help="MB for each node and for Kvrocks, which get hashes of ten times that")
    parser.add_argument("--apart", type=int, help="the delay of a message between nodes, in microseconds")
    options = parser.parse_args()
    if "waiting" in options.on and PREFIXES.keys() & options.loads:
        parser.error("queue libraries do not WAIT: name other loads for `waiting`")
    options.generator = options.generator or build_generator()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    # The settings of tests would add assertions and threads.
    nodes.DEFAULTS = os.devnull
    with contextlib.ExitStack() as stack:
        stores = [Store(name, stack, options) for name in options.on.split(",")]
        for store in stores:
            nodes.ask(store.ports[0], "XGROUP CREATE feed readers $ MKSTREAM")
        print(" " * 20, *(f"{column:>16}" for column in COLUMNS))
        for load in options.loads:
            rounds = [[store.measure(load) for store in stores] for _ in range(options.rounds)]
            medians = [list(map(statistics.median, zip(*runs, strict=True))) for runs in zip(*rounds, strict=True)]
            for store, figures in zip(stores, medians, strict=True):
                cells = (f"{own:10.1f} {own / (first or 1):5.2f}" for own, first in zip(figures, medians[0], strict=True))
                print(f"{load:<10}{store.name:<10}", *cells, flush=True)
                if len(lags := sorted(store.lags_ms)) > 1:
                    print(f"{'':20} lag of {len(lags)} writes: p50 {lags[len(lags) // 2]:.0f} ms, p99 {lags[len(lags) * 99 // 100]:.0f} ms")
                    store.lags_ms.clear()
        for store in stores:
            peak = sum(int(re.findall(r"VmHWM:\s*(\d+)", status)[0]) for status in store.proc("status"))
            print(f"peak memory of {store.name}: {peak >> 10} MB")


if __name__ == "__main__":
    main()
