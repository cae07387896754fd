#!/usr/bin/env python3
"""Time from a start to the first answer, for docs/performance.md: `benches/startup.py [BINARY]`."""

import pathlib
import statistics
import subprocess
import sys
import tempfile
import time

sys.path.append(str(pathlib.Path(__file__).resolve().parent.parent / "tests" / "clients"))

import nodes

BATCH = 200_000
ROUNDS = 5
REQUEST = b"*3\r\n$3\r\nSET\r\n$16\r\nkey:%012d\r\n$100\r\n" + b"v" * 100 + b"\r\n"


def cli(port: int, argument: str, data: bytes = b"") -> bytes:
    return subprocess.run(["redis-cli", "-p", str(port), argument], input=data, check=True, capture_output=True).stdout


binary = sys.argv[1] if sys.argv[1:] else "target/release/redynamo"
with tempfile.TemporaryDirectory() as directory:
    flags = ["--check-invariants", "no"]
    node = nodes.single(binary, f"{directory}/data", f"{directory}/log", *flags)
    keys = 0
    for goal in (1_000_000, 10_000_000):
        while keys < goal:
            cli(node.port, "--pipe", b"".join(REQUEST % number for number in range(keys, keys + BATCH)))
            keys += BATCH
        for name, end in (("kill -9", node.kill), ("an orderly stop", node.stop)):
            seconds = []
            for _ in range(ROUNDS):
                # Each start has fresh writes to replay.
                cli(node.port, "--pipe", b"".join(REQUEST % number for number in range(BATCH)))
                end()
                began = time.monotonic()
                node.start()
                answer = cli(node.port, "DBSIZE")
                seconds.append(time.monotonic() - began)
                if int(answer) != keys:
                    sys.exit(f"{answer!r} keys instead of {keys}")
            print(f"{keys:,} keys after {name}: {statistics.median(seconds):.1f} s ({min(seconds):.1f} to {max(seconds):.1f})")
    node.stop()
