#!/usr/bin/env python3
"""What leaving costs: the time of an export, and a node's CPU for a write with and without a replica.

    benches/export.py [--binary target/release/redynamo] [--before OLDER] [--keys 1000000] [--runs 5]

Needs redis-server, redis-benchmark and redis-check-rdb. OLDER is a build to compare the write path with.
"""

import argparse
import contextlib
import os
import pathlib
import statistics
import subprocess
import sys
import tempfile
import time

ROOT = pathlib.Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT / "tests" / "clients"))
import nodes  # noqa: E402

WRITES = 300_000
VALUE = "v" * 100
STRING = f"SET string:# {VALUE}"
MIX = [STRING] * 5 + ["HSET hash:# a 1 b 2 c #", "SADD set:# a b #", "ZADD zset:# 1 a 2 b 3 #", "RPUSH list:# a b #", "XADD stream:# * a #"]


def load(port, command, count, keys):
    words = command.replace("#", "__rand_int__").split()
    benchmark = ["redis-benchmark", "-p", str(port), "-n", str(count), "-r", str(keys), "-P", "16", "-q"]
    subprocess.run(benchmark + words, check=True, capture_output=True)


def cpu_seconds(node):
    fields = pathlib.Path(f"/proc/{node.process.pid}/stat").read_text().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def start_node(stack, binary):
    directory = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory()))
    node = nodes.single(binary, str(directory / "data"), directory / "log")
    stack.callback(node.kill)
    return node, directory


def start_redis(stack, directory, *settings):
    return stack.enter_context(nodes.plain("redis-server", directory, "--enable-debug-command", "yes", *settings)).port


def start_replica(stack, directory, node):
    return start_redis(stack, directory, "--dbfilename", "replica.rdb", "--replicaof", "127.0.0.1", str(node.port))


def await_replica(node):
    time.sleep(1)
    while not all(part in nodes.ask(node.port, "INFO replication") for part in (b"state=online", b"lag=0")):
        time.sleep(0.1)


def exported_digest(stack, binary, node, directory):
    """Of the data that a Redis has after it has loaded an export."""
    file = directory / "dump.rdb"
    before = cpu_seconds(node)
    subprocess.run([binary, "export", file, "--port", str(node.port)], check=True)
    print(f"CPU of the node: {cpu_seconds(node) - before:.1f} s")
    subprocess.run(["redis-check-rdb", file], check=True, capture_output=True)
    loaded = start_redis(stack, directory)
    assert nodes.ask(loaded, "DBSIZE") == nodes.ask(node.port, "DBSIZE")
    return nodes.ask(loaded, "DEBUG DIGEST")


def export(binary, keys):
    with contextlib.ExitStack() as stack:
        node, directory = start_node(stack, binary)
        original = start_redis(stack, directory, "--dbfilename", "original.rdb")
        for at, command in enumerate(MIX):
            load(original, command.replace(":", f":{at}:"), keys // len(MIX), 10**9)
        nodes.ask(original, "SAVE")
        subprocess.run([binary, "import", "original.rdb", "--port", str(node.port)], check=True, cwd=directory)
        assert exported_digest(stack, binary, node, directory) == nodes.ask(original, "DEBUG DIGEST")
        print("The file and the Redis that the keys came from have the same digest", flush=True)
        replica = start_replica(stack, directory, node)
        for command in MIX:
            load(node.port, command, 20_000, 1000)
        await_replica(node)
        assert exported_digest(stack, binary, node, directory) == nodes.ask(replica, "DEBUG DIGEST")
        print("The file and a replica that joined under load have the same digest", flush=True)


def write_cost(binary, followed):
    with contextlib.ExitStack() as stack:
        node, directory = start_node(stack, binary)
        if followed:
            start_replica(stack, directory, node)
            await_replica(node)
        before = cpu_seconds(node)
        load(node.port, STRING, WRITES, 100_000)
        if followed:
            await_replica(node)
        return (cpu_seconds(node) - before) / WRITES * 1e6


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--binary", default=str(ROOT / "target" / "release" / "redynamo"))
    parser.add_argument("--before")
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--runs", type=int, default=5)
    options = parser.parse_args()
    export(os.path.abspath(options.binary), options.keys)
    cases = {"no replica": (options.binary, False), "one replica": (options.binary, True)}
    if options.before:
        cases["the older build"] = (options.before, False)
    runs = [[write_cost(*case) for case in cases.values()] for _ in range(options.runs)]
    for name, costs in zip(cases, zip(*runs)):
        print(f"{name}: {statistics.median(costs):.2f} µs of CPU a SET ({min(costs):.2f} to {max(costs):.2f})")


if __name__ == "__main__":
    main()
