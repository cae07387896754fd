#!/usr/bin/env python3
"""The figures of docs/import.md.

    benches/import.py [--binary target/release/redynamo] [--tests PROGRAM] [--server PROGRAM ...] [--keys 1000000]
                      [--rounds 3] [--shape NAME ...] [exact] [cluster] [speed] [memory]

`exact` imports from each --server while a client writes 5,000 commands a second, and compares both sides. `cluster` does so
from three primaries of the first --server into three nodes, and kills nodes. Both are tests of tests/cluster/import; cargo
builds their program unless --tests names it.
`speed` times an import until it has caught up against `redis-cli --pipe` with the same keys, taking turns, each into a new node.
`memory` is the peak of the importer and of the node for values of 512 MB.
"""

import argparse
import contextlib
import os
import pathlib
import resource
import statistics
import subprocess
import sys
import tempfile
import time

ROOT = pathlib.Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT / "tests" / "clients"))
import nodes  # noqa: E402

VALUE = "v" * 100
SHAPES = {
    "strings": [f"SET key:# {VALUE}"],
    "strings that expire": [f"SET key:# {VALUE} EX 90000"],
    "all types": [f"SET key:# {VALUE}", "HSET hash:# a 1 b 2 c #", "SADD set:# a b #", "ZADD zset:# 1 a 2 b 3 #",
                  "RPUSH list:# a b #", "XADD stream:# 1-1 a #"],
}


@contextlib.contextmanager
def serving(program):
    with tempfile.TemporaryDirectory() as directory:
        with nodes.plain(program, directory, "--repl-diskless-sync-delay", "0") as server:
            yield server


def cli(server, *words, **more):
    return subprocess.run(["redis-cli", "-p", str(server.port), *words], check=True, capture_output=True, **more).stdout.strip()


def peak_mib(pid):
    return int(pathlib.Path(f"/proc/{pid}/status").read_text().split("VmHWM:")[1].split()[0]) // 1024


def cpu_of_children():
    """Seconds of CPU of all processes that have ended."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def piped(server, commands):
    commands.seek(0)
    began = time.monotonic()
    cli(server, "--pipe", stdin=commands)
    return time.monotonic() - began


def imported(binary, source, target, change=lambda: None):
    """Seconds from its start until it has caught up, and its peak memory in MiB once `change` has returned."""
    with tempfile.TemporaryDirectory() as state:
        began = time.monotonic()
        words = [binary, "import", f"redis://127.0.0.1:{source.port}", "--port", str(target.port), "--state", state]
        with subprocess.Popen(words, stdout=subprocess.PIPE, text=True) as process:
            try:
                assert any(line.startswith("Caught up") for line in process.stdout)
                took = time.monotonic() - began
                change()
                peak = peak_mib(process.pid)
            finally:
                process.terminate()
            assert "Safe to switch" in process.stdout.read()
    assert cli(source, "DBSIZE") == cli(target, "DBSIZE")
    return took, peak


def run_test(options, name, server):
    print(subprocess.run([server, "--version"], check=True, capture_output=True, text=True).stdout.strip(), flush=True)
    settings = {"SERVER": server, "KEYS": str(options.keys), "RATE": "5000"}
    environment = os.environ | {f"REDYNAMO_IMPORT_{name}": value for name, value in settings.items()}
    environment["REDYNAMO"] = os.path.abspath(options.binary)
    tests = [os.path.abspath(options.tests)] if options.tests else "cargo test --release --test cluster --".split()
    subprocess.run([*tests, name, "--include-ignored", "--nocapture"], check=True, cwd=ROOT, env=environment)


def exact(options):
    for server in options.server:
        run_test(options, "a_server_under_load_is_copied", server)


def cluster(options):
    run_test(options, "a_cluster_under_load_is_copied", options.server[0])


def speed(options):
    for name in options.shape or SHAPES:
        lines = SHAPES[name]
        with tempfile.TemporaryFile() as commands, serving(options.server[0]) as source:
            for number in range(options.keys):
                words = lines[number % len(lines)].replace("#", str(number)).split()
                commands.write(nodes.request(*words))
            piped(source, commands)
            rounds = []
            for _ in range(options.rounds):
                before = cpu_of_children()
                with serving(options.binary) as target:
                    pipe = piped(target, commands)
                between = cpu_of_children()
                with serving(options.binary) as target:
                    took, peak = imported(options.binary, source, target)
                rounds.append((pipe, took, between - before, cpu_of_children() - between, peak))
            pipe, took, pipe_cpu, cpu, peak = map(statistics.median, zip(*rounds))
            by_time, by_cpu = (" ".join(f"{one[at] / one[at + 1]:.2f}" for one in rounds) for at in (0, 2))
            print(f"{name}: --pipe {pipe:.1f} s, import {took:.1f} s and {peak} MiB; ratios {by_time}")
            print(f"    CPU of node and client: --pipe {pipe_cpu:.1f} s, import {cpu:.1f} s; ratios {by_cpu}", flush=True)


def memory(options):
    # ARGV[1] is a megabyte of noise, which Redis cannot compress.
    cases = {
        "a string": ("STRLEN", "for n = 0, 511 do redis.call('setrange', 'big', n * 2^20, ARGV[1]) end"),
        "a compressed string": ("STRLEN", "redis.call('setrange', 'big', 2^29 - 1, 'x')"),
        "a list": ("LLEN", "for n = 1, 2^19 do redis.call('rpush', 'big', ARGV[1]:sub(n, n + 1023)) end"),
    }
    for name, (size, script) in cases.items():
        with serving(options.server[0]) as source, serving(options.binary) as target:
            cli(source, "-x", "EVAL", script, "0", input=os.urandom(1 << 20))
            took, peak = imported(options.binary, source, target)
            print(f"{name}: {took:.1f} s, the importer {peak} MiB, the node {peak_mib(target.process.pid)} MiB", flush=True)
            assert cli(source, size, "big") == cli(target, size, "big")
    with serving(options.server[0]) as source, serving(options.binary) as target:

        def change():
            # By default a Redis drops a replica that has 256 MB waiting, which would bring a snapshot instead.
            cli(source, "CONFIG", "SET", "client-output-buffer-limit", "replica 0 0 0")
            cli(source, "-x", "SET", "big", input=os.urandom(1 << 20) * 512)
            deadline = time.monotonic() + nodes.PATIENCE
            while cli(target, "DBSIZE") != b"1":
                assert time.monotonic() < deadline
                time.sleep(0.2)

        _, peak = imported(options.binary, source, target, change)
        print(f"a SET among the changes: the importer {peak} MiB, the node {peak_mib(target.process.pid)} MiB", flush=True)
        assert cli(source, "STRLEN", "big") == cli(target, "STRLEN", "big")


def main():
    parts = {part.__name__: part for part in (exact, cluster, speed, memory)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--binary", default=str(ROOT / "target" / "release" / "redynamo"))
    parser.add_argument("--tests")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--shape", action="append", choices=SHAPES)
    parser.add_argument("--server", action="append")
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("parts", nargs="*", default=list(parts))
    options = parser.parse_args()
    options.server = options.server or ["redis-server"]
    for name in options.parts:
        parts[name](options)


if __name__ == "__main__":
    main()
