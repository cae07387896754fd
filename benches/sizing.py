#!/usr/bin/env python3
"""Disk space for each key, for docs/sizing.md: `benches/sizing.py [BINARY]`."""

import os
import pathlib
import subprocess
import sys
import tempfile

sys.path.append(str(pathlib.Path(__file__).resolve().parent.parent / "tests" / "clients"))

import nodes

# What is written, how often, and the bytes of the last argument and of each `~`. Those are random, so that they do not compress.
LOADS = [("SET key:{:016}", 300_000, 100), ("SET key:{:016}", 100_000, 1000), ("HSET hash key:{:016}", 300_000, 100),
         ("ZADD ranks {}", 300_000, 20), ("HSET user:{} " + " ".join(f"field{n} ~" for n in range(19)) + " field19", 200_000, 8)]

binary = sys.argv[1] if sys.argv[1:] else "target/release/redynamo"
for command, count, size in LOADS:
    with tempfile.TemporaryDirectory() as directory:
        flags = ["--maxmemory", "256mb", "--check-invariants", "no"]
        node = nodes.single(binary, f"{directory}/data", f"{directory}/log", *flags)
        lines = ([*command.format(number).split(), "~"] for number in range(count))
        load = b"".join(nodes.request(*(os.urandom(size) if word == "~" else word for word in line)) for line in lines)
        subprocess.run(["redis-cli", "-p", str(node.port), "--pipe"], input=load, check=True, capture_output=True)
        node.stop()
        used = sum(file.stat().st_blocks * 512 for file in pathlib.Path(directory, "data").rglob("*"))
        print(f"{command.split()[0]} with {size} bytes: {used // count} bytes each")
