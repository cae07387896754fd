#!/usr/bin/env python3
"""The figures of docs/import.md.

    benches/import.py [--binary target/release/redynamo] [--server PROGRAM ...] [--keys 1000000] [exact] [speed] [memory]

`exact` runs the two tests "under_load" with 5,000 writes a second for each --server; cargo builds their binary.
`speed` times an import until it has caught up against `redis-cli --pipe` with the same keys, taking turns, each into a new node.
`memory` is the importer's peak for a string of 512 MB and for a list of that size.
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

ROUNDS, VALUE = 3, "v" * 100
SHAPES = {
    "strings": [f"SET key:# {VALUE}"],
    "strings that expire": [f"SET key:# {VALUE} EX 90000"],
    "all types": [f"SET key:# {VALUE}", "HSET hash:# a 1 b 2 c #", "SADD set:# a b #", "ZADD zset:# 1 a 2 b 3 #",
                  "RPUSH list:# a b #", "XADD stream:# 1-1 a #"],
}


@contextlib.contextmanager
def serving(program):
    with tempfile.TemporaryDirectory() as directory:
        port = nodes.free_base(1)
        words = [program, "--port", str(port), "--bind", "127.0.0.1", "--dir", directory, "--repl-diskless-sync-delay", "0"]
        process = subprocess.Popen([*words, "--save", ""], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        try:
            nodes.await_answer(port, lambda: process.poll() is None)
            yield port
        finally:
            process.kill()
            process.wait()


def cli(port, *words, **more):
    return subprocess.run(["redis-cli", "-p", str(port), *words], check=True, capture_output=True, **more).stdout.strip()


def piped(port, commands):
    commands.seek(0)
    began = time.monotonic()
    cli(port, "--pipe", stdin=commands)
    return time.monotonic() - began


def imported(binary, source, target):
    """Seconds from its start until it has caught up, and its peak memory in MiB."""
    with tempfile.TemporaryDirectory() as state:
        began = time.monotonic()
        words = [binary, "import", f"redis://127.0.0.1:{source}", "--port", str(target), "--state", state]
        with subprocess.Popen(words, stdout=subprocess.PIPE, text=True) as process:
            assert any(line.startswith("Caught up") for line in process.stdout)
            took, status = time.monotonic() - began, pathlib.Path(f"/proc/{process.pid}/status").read_text()
            process.terminate()
            assert "Safe to switch" in process.stdout.read()
    assert cli(source, "DBSIZE") == cli(target, "DBSIZE")
    return took, int(status.split("VmHWM:")[1].split()[0]) // 1024


def exact(options):
    for server in options.server:
        print(server, flush=True)
        settings = {"SERVER": server, "KEYS": str(options.keys), "RATE": "5000"}
        environment = os.environ | {f"REDYNAMO_IMPORT_{name}": value for name, value in settings.items()}
        words = "cargo test --release --test cluster -- under_load_is_copied --nocapture --test-threads 1"
        subprocess.run(words.split(), check=True, cwd=ROOT, env=environment)


def speed(options):
    for name, lines in SHAPES.items():
        with tempfile.TemporaryFile("w+", newline="") as commands, serving(options.server[0]) as source:
            for number in range(options.keys):
                words = lines[number % len(lines)].replace("#", str(number)).split()
                commands.write(f"*{len(words)}\r\n" + "".join(f"${len(word)}\r\n{word}\r\n" for word in words))
            piped(source, commands)
            rounds = []
            for _ in range(ROUNDS):
                with serving(options.binary) as target:
                    pipe = piped(target, commands)
                with serving(options.binary) as target:
                    rounds.append((pipe, *imported(options.binary, source, target)))
            pipe, took, peak = map(statistics.median, zip(*rounds))
            ratios = " ".join(f"{one[0] / one[1]:.2f}" for one in rounds)
            print(f"{name}: --pipe {pipe:.1f} s, import {took:.1f} s and {peak} MiB; ratios {ratios}", flush=True)


def memory(options):
    makers = {
        "STRLEN": "for n = 0, 511 do redis.call('setrange', 'big', n * 2^20, ARGV[1]) end",
        "LLEN": "for n = 1, 2^19 do redis.call('rpush', 'big', ARGV[1]:sub(n, n + 1023)) end",
    }
    for size, script in makers.items():
        with serving(options.server[0]) as source, serving(options.binary) as target:
            cli(source, "-x", "EVAL", script, "0", input=os.urandom(1 << 20))
            took, peak = imported(options.binary, source, target)
            assert cli(source, size, "big") == cli(target, size, "big")
            print(f"{size} {cli(target, size, 'big').decode()}: {took:.1f} s, {peak} MiB", flush=True)


def main():
    parts = {part.__name__: part for part in (exact, speed, memory)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--binary", default=str(ROOT / "target" / "release" / "redynamo"))
    parser.add_argument("--server", action="append")
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("parts", nargs="*", default=list(parts))
    options = parser.parse_args()
    options.server = options.server or ["redis-server"]
    for name in options.parts:
        parts[name](options)


if __name__ == "__main__":
    main()
