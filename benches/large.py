#!/usr/bin/env python3
"""What large values and large commands cost, and what they cost others.

    benches/large.py [--program PROGRAM] [--sizes 50,200,512] [--elements 1000000] [--sync] MEASUREMENT ...

edits   SETBIT, SETRANGE and APPEND on a large string against one of 1 KB: CPU and disk writes of all nodes.
others  Small commands on three nodes while one client sends large ones; with --sync, while a node fetches what it missed.
keys    KEYS and SCAN beside large values and after their deletion, and when their disk space is free again.
memory  Each node's peak resident memory for a SET and for a GET of the largest size.

An MB is 2^20 bytes, so 512 MB is the longest string there can be. The temporary directory must lie on a disk (see TMPDIR):
writes to a file system in memory are not counted.
"""

import argparse
import collections
import contextlib
import itertools
import math
import multiprocessing
import os
import pathlib
import random
import statistics
import sys
import tempfile
import threading
import time

ROOT = pathlib.Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT / "tests" / "clients"))
import nodes  # noqa: E402
from nodes import Failure, bulk  # noqa: E402

KB, MB = 1 << 10, 1 << 20
LONGEST_STRING = 512 * MB
CAUGHT_UP = "This node has caught up"
# Seconds after which a reply, or a state that is waited for, counts as never coming.
TIMEOUT = 300
# Random, so that nothing compresses it, and of odd length, so that a page in the wrong place is noticed.
BLOCK = memoryview(random.Random(0).randbytes(MB + 7))
CONNECTIONS_PER_NODE = 3
INCREMENTS = "for n = 1, tonumber(ARGV[1]) do redis.call('HINCRBY', KEYS[1], 'field:' .. n, n) end return redis.call('HLEN', KEYS[1])"


class Content:
    """So many bytes of BLOCK repeated. They are sent and compared in pieces, and never held whole."""

    def __init__(self, length):
        self.length = length

    def pieces(self):
        return (BLOCK[: self.length - at] for at in range(0, self.length, len(BLOCK)))


def request(*words):
    """A request as pieces to send in turn. Only the last word may be a Content."""
    head, last = b"*%d\r\n" % len(words), words[-1]
    if isinstance(last, Content):
        return [b"".join([head, *map(bulk, words[:-1]), b"$%d\r\n" % last.length]), *last.pieces(), b"\r\n"]
    return [nodes.request(*words)]


class Client:
    """One connection. It is opened anew after it broke."""

    def __init__(self, port):
        self.port, self.connection = port, None

    def call(self, *words):
        return self.send(request(*words))

    def must(self, *words):
        reply = self.call(*words)
        if isinstance(reply, Failure):
            sys.exit(f"{words[0]}: {reply}")
        return reply

    def send(self, pieces, read=None):
        try:
            self.connection = self.connection or nodes.Client(self.port, timeout=TIMEOUT)
            for piece in pieces:
                self.connection.socket.sendall(piece)
            return (read or self.connection.read)()
        except OSError as error:
            self.connection = None
            return Failure(f"CONNECTION {error}")

    def get(self, key, *contents):
        """GET, whose reply is compared with these contents in a row while it arrives."""

        def compare():
            line = self.connection.line()
            mark, rest = line[:1], line[1:].decode(errors="replace")
            if mark != b"$" or rest == "-1":
                return Failure(rest if mark == b"-" else "MISSING")
            if int(rest) != sum(content.length for content in contents):
                self.connection.replies.read(int(rest) + 2)
                return Failure(f"WRONG length {rest}")
            # As bytes: a memoryview is compared item by item.
            same = [self.connection.replies.read(len(piece)) == bytes(piece) for content in contents for piece in content.pieces()]
            self.connection.line()
            return "the right bytes" if all(same) else Failure("WRONG bytes")

        return self.send(request("GET", key), compare)


def fields(reply):
    return dict(zip(reply[::2], reply[1::2]))


def wait_until(is_so):
    """Seconds until it was so, or None if it never became so."""
    began = time.monotonic()
    while not is_so():
        if time.monotonic() - began > TIMEOUT:
            return None
        time.sleep(0.1)
    return time.monotonic() - began


def after(seconds):
    return f"not within {TIMEOUT} s" if seconds is None else f"after {seconds:.1f} s"


def proc(node, name):
    return pathlib.Path(f"/proc/{node.process.pid}/{name}")


def figure(node, name, label):
    return next(int(line.split()[1]) for line in proc(node, name).read_text().splitlines() if line.startswith(label))


class Cluster(contextlib.ExitStack):
    """Nodes that end, and whose directories go, when the `with` is left."""

    def __init__(self, program, count):
        super().__init__()
        with contextlib.ExitStack() as stack:
            self.directory = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory()))
            self.nodes = nodes.cluster(stack, program, count, self.directory)
            self.clients = [Client(node.port) for node in self.nodes]
            self.wait_until_whole()
            self.push(stack.pop_all())

    def __str__(self):
        return "one node" if len(self.nodes) == 1 else f"{len(self.nodes)} nodes"

    def coordinator(self, key, asked=0):
        """The number of the node that coordinates a key, if any does."""
        place = self.clients[asked].call("DYNAMO.WHERE", key)
        owners = [] if isinstance(place, Failure) else map(fields, fields(place)["nodes"])
        return next((int(owner["name"].removeprefix("node-")) for owner in owners if owner["coordinator"]), None)

    def wait_until_whole(self):
        everyone = set(range(len(self.nodes)))

        def is_whole():
            return all(
                b"change\r\n$-1" in nodes.ask(self.nodes[at].port, "DYNAMO.LAYOUT")
                and {self.coordinator(f"probe:{number}", at) for number in range(40)} == {0}
                and not isinstance(self.clients[at].call("DYNAMO.WITH", "R", len(everyone), "GET", "probe"), Failure)
                for at in everyone
            )

        if wait_until(is_whole) is None:
            sys.exit("the cluster does not become whole")

    def running(self):
        return [node for node in self.nodes if node.process.returncode is None]

    def cpu_seconds(self):
        stats = (proc(node, "stat").read_text().split() for node in self.running())
        return sum(int(stat[13]) + int(stat[14]) for stat in stats) / os.sysconf("SC_CLK_TCK")

    def written(self):
        return sum(figure(node, "io", "write_bytes:") for node in self.running())

    def settle(self):
        """Waits until the nodes are nearly idle, so that work that was put off counts for what caused it."""
        for _ in range(40):
            cpu, written = self.cpu_seconds(), self.written()
            time.sleep(0.5)
            if self.cpu_seconds() - cpu < 0.025 * len(self.nodes) and self.written() - written < 256 * KB:
                return

    def disk_bytes(self):
        total = 0
        for folder, _, names in os.walk(self.directory):
            for name in names:
                with contextlib.suppress(FileNotFoundError):
                    total += os.stat(os.path.join(folder, name)).st_blocks * 512
        return total


def cost(cluster, options, edit):
    """CPU seconds and bytes written per edit. Edits go one at a time, so that none shares a write with another."""
    cluster.settle()
    cpu, written, began, done = cluster.cpu_seconds(), cluster.written(), time.monotonic(), 0
    while done < options.edits and time.monotonic() - began < options.seconds:
        cluster.clients[done % len(cluster.clients)].must(*edit(done))
        done += 1
    cluster.settle()
    return (cluster.cpu_seconds() - cpu) / done, (cluster.written() - written) / done, done


def edits(options):
    chance = random.Random(1)
    large = options.string * MB
    # Five appends to each: they grow from 750 to 1,250 bytes.
    logs = math.ceil(options.edits / 5)
    kinds = {
        "SETBIT": lambda key, length: ("SETBIT", key, chance.randrange(8 * length), chance.randrange(2)),
        "SETRANGE": lambda key, length: ("SETRANGE", key, chance.randrange(length - 100), chance.randbytes(100)),
        "APPEND": lambda key, _: ("APPEND", key, chance.randbytes(100)),
    }
    for count in (1, 3):
        with Cluster(options.program, count) as cluster:
            client = cluster.clients[0]
            client.must("SET", "small", Content(KB))
            client.must("SET", "large", Content(large))
            for number in range(logs):
                client.must("SET", f"log:{number}", chance.randbytes(750))
            for name, kind in kinds.items():
                small = cost(cluster, options, lambda done: kind(f"log:{done // 5}" if name == "APPEND" else "small", KB))
                big = cost(cluster, options, lambda _: kind("large", large))
                cpu, disk = (f"{big[at] / small[at]:.2f}" if small[at] else "?" for at in (0, 1))
                print(
                    f"{cluster}, {name} on {options.string} MB against 1 KB: "
                    f"CPU {big[0] * 1e6:,.0f} against {small[0] * 1e6:,.0f} us ({cpu} times), "
                    f"disk {big[1]:,.0f} against {small[1]:,.0f} bytes ({disk} times); {big[2]:,} and {small[2]:,} edits"
                )


def send_small_commands(port, pause, pipe):
    """A process of its own: sends until it is told to stop, then hands over (began, ended, error) of each command."""
    samples, stop = [], threading.Event()

    def converse():
        client, chance = Client(port), random.Random()
        client.call("PING")
        while not stop.wait(chance.uniform(0, 2 * pause)):
            number = chance.randrange(10_000)
            choices = [("SET", f"small:{number}", "v" * 100), ("GET", f"small:{number}"), ("INCR", f"counter:{number}")]
            pieces = request(*chance.choice(choices))
            began = time.monotonic()
            reply = client.send(pieces)
            samples.append((began, time.monotonic(), str(reply) if isinstance(reply, Failure) else None))

    threads = [threading.Thread(target=converse, daemon=True) for _ in range(CONNECTIONS_PER_NODE)]
    for thread in threads:
        thread.start()
    pipe.send("started")
    pipe.recv()
    stop.set()
    for thread in threads:
        thread.join()
    pipe.send(samples)


class Bystanders:
    """Small commands, and the phases by which they are reported."""

    def __init__(self, pause):
        self.pause, self.pipes, self.phases = pause, [], []

    def begin(self, node):
        # Not forked: a copy of a node's standard input would keep the node alive after this program.
        context = multiprocessing.get_context("spawn")
        ours, theirs = context.Pipe()
        context.Process(target=send_small_commands, args=(node.port, self.pause, theirs), daemon=True).start()
        theirs.close()
        ours.recv()
        self.pipes.append(ours)

    @contextlib.contextmanager
    def phase(self, name):
        began = time.monotonic()
        yield
        self.phases.append((name, began, time.monotonic()))

    def report(self):
        """A command counts for every phase that it overlaps. The first phase is for comparison and no part of the total."""
        for pipe in self.pipes:
            pipe.send("stop")
        samples = [sample for pipe in self.pipes for sample in pipe.recv()]
        print(f"{'small commands, ms':<24}{'count':>8}{'p50':>9}{'p99':>9}{'p99.9':>9}{'max':>9}{'errors':>8}")
        for name, first, last in [*self.phases, ("overall", self.phases[1][1], self.phases[-1][2])]:
            within = [(ended - began, error) for began, ended, error in samples if ended >= first and began <= last]
            times = sorted(seconds * 1000 for seconds, _ in within) or [math.nan]
            ranks = "".join(f"{times[math.ceil(share * len(times)) - 1]:9.1f}" for share in (0.5, 0.99, 0.999, 1))
            print(f"{name:<24}{len(within):>8}{ranks}{sum(error is not None for _, error in within):>8}")
        for error, count in collections.Counter(error for _, _, error in samples if error).most_common(5):
            print(f"{count} times: {error}")


def timed(what, action, *arguments):
    began = time.monotonic()
    reply = action(*arguments)
    print(f"{what}: {reply} in {time.monotonic() - began:.2f} s")


def many(command, elements):
    """The request that writes so many elements at once."""
    each = {
        "RPUSH": lambda n: (f"element:{n}",),
        "SADD": lambda n: (f"member:{n}",),
        "HSET": lambda n: (f"field:{n}", n),
        "ZADD": lambda n: (n, f"member:{n}"),
        "MSET": lambda n: (f"key:{n}", n),
    }[command]
    head = [command] if command == "MSET" else [command, command.lower()]
    return request(*head, *(word for n in range(elements) for word in each(n)))


def write_read_and_delete(cluster, size, turn):
    """Each step goes through the next node. What is appended must leave the string within the longest there can be."""
    tail = [Content(100), Content(min(50, size) * MB)]
    whole = Content(size * MB)
    base = Content(min(whole.length, LONGEST_STRING - sum(content.length for content in tail)))
    key = f"large:{size}"

    def step(what, method, *arguments):
        at = next(turn) % len(cluster.clients)
        timed(f"{what} through node {at}", method, cluster.clients[at], *arguments)

    step(f"SET of {size} MB", Client.call, "SET", key, whole)
    step(f"GET of {size} MB", Client.get, key, whole)
    if base.length < whole.length:
        step(f"SET of {base.length / MB:.0f} MB over it", Client.call, "SET", key, base)
    step("APPEND of 100 bytes", Client.call, "APPEND", key, tail[0])
    step(f"APPEND of {tail[1].length // MB} MB", Client.call, "APPEND", key, tail[1])
    step("GET of all that", Client.get, key, base, *tail)
    step("DEL", Client.call, "DEL", key)


def beside_large_commands(cluster, bystanders, options):
    # Made beforehand: making them takes a core for seconds.
    requests = {name: many(name, options.elements) for name in ("RPUSH", "SADD", "HSET", "ZADD", "MSET")}
    requests["EVAL"] = request("EVAL", INCREMENTS, 1, "increments", options.increments)
    for node in cluster.nodes:
        bystanders.begin(node)
    with bystanders.phase("nothing large"):
        time.sleep(3)
    turn = itertools.count()
    for size in options.sizes:
        with bystanders.phase(f"{size} MB"):
            write_read_and_delete(cluster, size, turn)
    for name, pieces in requests.items():
        at = next(turn) % len(cluster.clients)
        what = f"{options.increments:,} HINCRBY" if name == "EVAL" else f"{options.elements:,} elements"
        with bystanders.phase(name):
            timed(f"{name} of {what} through node {at}", cluster.clients[at].send, pieces)
    # The third replica, flushes and merges go on after the last reply.
    with bystanders.phase("afterwards"):
        time.sleep(5)


def beside_a_sync(cluster, bystanders, options):
    third = cluster.nodes[2]
    third.stop()
    third.log.unlink()
    for at, size in enumerate(options.sizes):
        timed(f"SET of {size} MB", cluster.clients[at % 2].call, "SET", f"large:{size}", Content(size * MB))
    timed(f"HSET of {options.elements:,} elements", cluster.clients[1].send, many("HSET", options.elements))
    cluster.settle()
    for node in cluster.nodes[:2]:
        bystanders.begin(node)
    with bystanders.phase("a node is away"):
        time.sleep(3)
    with bystanders.phase("it catches up"):
        third.start()
        bystanders.begin(third)
        print(f"node 2 has caught up {after(wait_until(lambda: CAUGHT_UP in third.log.read_text()))}")
    with bystanders.phase("afterwards"):
        time.sleep(5)
    client = Client(third.port)
    for size in options.sizes:
        timed(f"GET of {size} MB through node 2", client.get, f"large:{size}", Content(size * MB))
    timed("HLEN through node 2", client.call, "HLEN", "hset")


def others(options):
    with Cluster(options.program, 3) as cluster:
        bystanders = Bystanders(options.pause / 1000)
        (beside_a_sync if options.sync else beside_large_commands)(cluster, bystanders, options)
        bystanders.report()


def time_listings(client, when):
    def scan():
        cursor, found = client.must("SCAN", 0, "COUNT", 100)
        while cursor != "0":
            cursor, more = client.must("SCAN", cursor, "COUNT", 100)
            found += more
        return found

    said = []
    for name, listing in (("KEYS", lambda: client.must("KEYS", "*")), ("a whole SCAN", scan)):
        times = []
        while len(times) < 15 and sum(times) < 3000:
            began = time.monotonic()
            found = listing()
            times.append((time.monotonic() - began) * 1000)
        said.append(f"{name} {statistics.median(times):.1f} ms (at most {max(times):.1f}, {len(found):,} keys)")
    print(f"{when}: {', '.join(said)}")


def keys(options):
    with Cluster(options.program, 1) as cluster:
        client = cluster.clients[0]
        for number in range(1000):
            client.must("SET", f"key:{number}", "v" * 100)
        time_listings(client, "without large values")
        before = cluster.disk_bytes()
        # Named so that they lie among the small ones.
        sizes = {f"key:{number * 10}:large": 10 for number in range(options.values)} | {"key:500:largest": options.largest}
        for key, size in sizes.items():
            client.must("SET", key, Content(size * MB))
        cluster.settle()
        time_listings(client, f"with {options.values} of 10 MB and one of {options.largest}")
        full = cluster.disk_bytes()
        client.must("DEL", *sizes)
        deleted = time.monotonic()
        time_listings(client, "just after their deletion")
        shrunk = wait_until(lambda: cluster.disk_bytes() <= before + sum(sizes.values()) * MB / 20)
        seconds = None if shrunk is None else time.monotonic() - deleted
        print(
            f"95 % of their space is free {after(seconds)}: "
            f"{before / MB:,.0f} MB on disk before, {full / MB:,.0f} with them, {cluster.disk_bytes() / MB:,.0f} now"
        )
        time_listings(client, "after that")


def memory(options):
    size = max(options.sizes)
    content = Content(size * MB)
    for count, beside, way in ((1, 0, ""), (3, 0, " through the coordinator"), (3, 1, " through another node")):
        # Nodes of its own for each way: an allocator keeps for a while what an earlier one has freed.
        with Cluster(options.program, count) as cluster:
            coordinator = cluster.coordinator("large")
            entry = (coordinator + beside) % count
            client = cluster.clients[entry]
            roles = {entry: " (asked)", coordinator: " (coordinator)"}
            for name, action in (("SET", lambda: client.call("SET", "large", content)), ("GET", lambda: client.get("large", content))):
                for node in cluster.nodes:
                    # Sets the peak back to what is resident now.
                    proc(node, "clear_refs").write_text("5")
                before = [figure(node, "status", "VmRSS:") // KB for node in cluster.nodes]
                timed(f"{cluster}, {name} of {size} MB{way}", action)
                cluster.settle()
                peaks = (figure(node, "status", "VmHWM:") // KB for node in cluster.nodes)
                print("  peak " + ", ".join(f"{peak} MB from {before[at]}{roles.get(at, '')}" for at, peak in enumerate(peaks)))


def main():
    measurements = {measure.__name__: measure for measure in (edits, others, keys, memory)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--program", default=str(ROOT / "target" / "release" / "redynamo"))
    parser.add_argument("--string", type=int, default=100, help="edits: MB of the large string")
    parser.add_argument("--edits", type=int, default=10_000, help="edits: how many of each kind")
    parser.add_argument("--seconds", type=float, default=10, help="edits: the longest that one kind may take")
    parser.add_argument("--sizes", type=lambda text: [*map(int, text.split(","))], default=[50, 200, 512], help="others, memory: MB")
    parser.add_argument("--elements", type=int, default=1_000_000, help="others: of each large command")
    parser.add_argument("--increments", type=int, default=20_000, help="others: HINCRBY in the script")
    parser.add_argument("--pause", type=float, default=10, help="others: mean ms between a connection's small commands")
    parser.add_argument("--sync", action="store_true", help="others: during the sync of a node that was away")
    parser.add_argument("--values", type=int, default=100, help="keys: how many values of 10 MB")
    parser.add_argument("--largest", type=int, default=200, help="keys: MB of the one beside them")
    parser.add_argument("measurements", nargs="+", choices=measurements)
    options = parser.parse_intermixed_args()
    sys.stdout.reconfigure(line_buffering=True)
    for name in options.measurements:
        measurements[name](options)


if __name__ == "__main__":
    main()
