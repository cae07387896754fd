#!/usr/bin/env python3
"""What TLS and ACL rules cost a request, on one node, with 50 clients and values of 100 bytes.

    benches/security.py [--binary target/release/redynamo] [tls] [acl]

`tls` is the server's CPU over TLS by that over plain TCP at pipeline 1, the median of rounds that take turns, beside
redis-server. `acl` counts the instructions of a connection's task, since the difference is smaller than the noise of a clock.
Needs redis-server, redis-benchmark and redis-cli with TLS, openssl and valgrind.
"""

import argparse
import contextlib
import pathlib
import re
import statistics
import subprocess
import sys
import tempfile

ROOT = pathlib.Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT / "tests" / "clients"))
import nodes  # noqa: E402

ROUNDS, TIMED, COUNTED = 9, 50_000, 10_000
# The last one fits.
PATTERNS = [f"~{name}:*" for name in "user session cart order cache job lock feed rate key".split()]


def run(*words):
    subprocess.run(list(map(str, words)), check=True, capture_output=True)


def load(port, test, requests, *more):
    run("redis-benchmark", "-p", port, "-c", 50, "-r", 1000, "-d", 100, "-t", test, "-n", requests, *more)


@contextlib.contextmanager
def serving(port, *words):
    with tempfile.TemporaryDirectory() as directory:
        words = [*words, "--port", port, "--bind", "127.0.0.1", "--dir", directory, "--save", "", "--appendonly", "yes"]
        with nodes.Server(words, port) as server:
            load(port, "set", COUNTED, "-P", 16)
            yield server.process.pid


def cpu_us(port):
    return sum(map(float, re.findall(rb"used_cpu_(?:sys|user):([\d.]+)", nodes.ask(port, "INFO cpu")))) * 1e6


def tls(binary, work):
    certificate, key = work / "own.crt", work / "own.key"
    run("openssl", "req", "-x509", "-newkey", "ed25519", "-nodes", "-subj", "/CN=own", "-keyout", key, "-out", certificate)
    for server in (binary, "redis-server"):
        port = nodes.free_base(2)
        files = ["--tls-cert-file", certificate, "--tls-key-file", key, "--tls-auth-clients", "no"]
        with serving(port, server, "--tls-port", port + 1, *files):
            for test in ("get", "set"):
                plain, encrypted = [], []
                for _ in range(ROUNDS):
                    for costs, to, more in [(plain, port, []), (encrypted, port + 1, ["--tls", "--cacert", certificate])]:
                        before = cpu_us(port)
                        load(to, test, TIMED, *more)
                        costs.append((cpu_us(port) - before) / TIMED)
                ratio = statistics.median(one / other for one, other in zip(encrypted, plain))
                medians = f"{statistics.median(plain):.1f} µs plain, {statistics.median(encrypted):.1f} µs TLS"
                print(f"{pathlib.Path(server).name} {test}: {medians}, {ratio:.2f} times", flush=True)


def acl(binary, work):
    port = nodes.free_base(1)
    counting = ["valgrind", "--tool=callgrind", "--toggle-collect=*Connection::run::*", f"--callgrind-out-file={work}/count"]
    with serving(port, *counting, binary) as pid:
        run("redis-cli", "-p", port, "acl", "setuser", "app", "on", ">pw", "+@all", "-@admin", *PATTERNS)
        for test, pipeline in [("get", 1), ("set", 1), ("get", 16), ("set", 16)]:
            counts = []
            for user in ("default", "app"):
                run("callgrind_control", "-z", pid)
                load(port, test, COUNTED, "-P", pipeline, "--user", user, "-a", "pw")
                run("callgrind_control", "-d", pid)
                dump = max(work.glob("count.*"), key=lambda path: int(path.suffix[1:]))
                counts.append(int(re.search(r"^totals: (\d+)", dump.read_text(), re.MULTILINE)[1]) / COUNTED)
            shown = f"{counts[0]:.0f} instructions as default, {counts[1]:.0f} with ten patterns"
            print(f"{test}, pipeline {pipeline}: {shown}, {counts[1] / counts[0] - 1:+.1%}", flush=True)


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--binary", default=str(ROOT / "target" / "release" / "redynamo"))
    parser.add_argument("parts", nargs="*", default=["tls", "acl"])
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as work:
        for part in options.parts:
            {"tls": tls, "acl": acl}[part](options.binary, pathlib.Path(work))


if __name__ == "__main__":
    main()
