#!/usr/bin/env python3
"""Runs redis-py's own tests against Redis 8.8 and against nodes, which must pass 99 % of those that Redis passes.

    tests/clients/redis_py_suite.py REDIS_SERVER [--binary target/release/redynamo] [--nodes 1 3] [--directory target/clients]

The tests of JSON and Bloom filters are counted apart, since a plain redis-server lacks those modules: none of them may fail.
Redis' results are kept for the next run. Many tests connect to port 6379 whatever they are told, so everything runs in a network
namespace of its own, which needs root.
"""

import argparse
import contextlib
import hashlib
import os
import pathlib
import subprocess
import sys
import tempfile
import xml.etree.ElementTree as xml
from collections.abc import Iterator

import libraries
import nodes

VERSION = "8.2.1"
PORT = 6379
SHARE = 0.99
# The files about a standalone server and the blocking client.
FILES = [
    "cache", "command_metadata", "command_parser", "commands", "connection_pool", "encoding", "function", "hash",
    "keyspace_notifications", "lock", "monitor", "multiprocessing", "pipeline", "pubsub", "scripting",
]
MODULES = ["tests/test_json.py", "tests/test_bloom.py", "-k", "test_json or test_bf_"]
CORE = [
    *(f"tests/test_{name}.py" for name in FILES),
    # Arrays stay out, as do the files of search, vector sets and time series.
    "--deselect", "tests/test_commands.py::TestRedisCommands::test_ar",
    # These need further servers.
    "-m", "not onlycluster and not redismod and not replica and not ssl and not cp_integration",
    "-k", "not UnixSocket and not Sentinel and not TestSSLCache and not RedisDown",
]
SETTINGS = ["--enable-debug-command", "yes", "--enable-module-command", "yes"]


def install(directory: pathlib.Path) -> None:
    """The tests come only with the source distribution."""
    libraries.INSTALLED = directory.parent
    requirements, pip = libraries.HERE / "requirements-suite.txt", directory / "bin" / "pip"
    libraries.install_once(directory.name, requirements, [
        [sys.executable, "-m", "venv", "--clear", directory],
        [pip, "install", *libraries.PIP, "--requirement", requirements],
        [pip, "download", "--quiet", "--no-deps", "--no-binary", "redis", "--dest", directory, f"redis=={VERSION}"],
        ["tar", "-xf", directory / f"redis-{VERSION}.tar.gz", "-C", directory],
    ])


def run_tests(directory: pathlib.Path, selection: list[str], report: pathlib.Path) -> None:
    url, partial = f"redis://localhost:{PORT}/0", report.with_suffix(".partial")
    words = ["-m", "pytest", "-q", "--tb=line", f"--redis-url={url}", f"--redis-mod-url={url}", f"--junitxml={partial}"]
    with open(report.with_suffix(".log"), "wb") as log:
        code = subprocess.call(
            [directory / "bin" / "python", *words, *selection], cwd=directory / f"redis-{VERSION}", stdout=log, stderr=log
        )
    if code not in (0, 1):
        sys.exit(f"pytest ended with {code}: see {log.name}")
    partial.rename(report)


def results(report: pathlib.Path) -> dict[str, str]:
    """Why each test did not pass; empty if it did."""
    found: dict[str, str] = {}
    for case in xml.parse(report).iter("testcase"):
        name = f"{case.get('classname')}::{case.get('name')}"
        problems = [f"{it.tag}: {it.get('message', '')}" for it in case if it.tag in ("error", "failure", "skipped")]
        found[name] = found.get(name, "") + " ".join(" ".join(problems).split())[:160]
    return found


@contextlib.contextmanager
def running(kind: type[nodes.Server], program: str, count: int, log: pathlib.Path) -> Iterator[None]:
    log.unlink(missing_ok=True)
    with contextlib.ExitStack() as stack:
        for port in range(PORT, PORT + 100 * count, 100):
            data = stack.enter_context(tempfile.TemporaryDirectory(prefix="redynamo-suite-"))
            join = ["--node-name", f"node-{port}", "--join", f"127.0.0.1:{PORT + 10000}"] if port != PORT else []
            stack.callback(kind([program, "--port", str(port), "--dir", data, *SETTINGS, *join], port, log).kill)
            if join:
                subprocess.run([program, "wait", "--port", str(port)], check=True, stdout=subprocess.DEVNULL)
        yield


def judge(title: str, due: list[str], found: dict[str, str], share: float) -> bool:
    failed = [name for name in due if found.get(name, "not run")]
    for name in failed:
        print(f"    {name}: {found.get(name, 'not run')}")
    passed = len(due) - len(failed)
    print(f"{title}: {passed} of {len(due)} passed, {passed / max(len(due), 1):.1%}", flush=True)
    return passed > 0 and passed >= share * len(due)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("redis")
    parser.add_argument("--binary", default=str(libraries.INSTALLED.parent / "release" / "redynamo"))
    parser.add_argument("--nodes", type=int, nargs="*", default=[1, 3])
    parser.add_argument("--directory", type=pathlib.Path, default=libraries.INSTALLED)
    parser.add_argument("--isolated", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    directory = options.directory.resolve() / f"suite-{VERSION}"
    if not options.isolated:
        install(directory)
        unshare = ["unshare", "--net", "--pid", "--mount-proc", "--kill-child"]
        os.execvp("unshare", [*unshare, sys.executable, *sys.argv, "--isolated"])
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)

    digest = hashlib.sha256(subprocess.check_output([options.redis, "--version"]) + repr([CORE, SETTINGS]).encode())
    reference = directory / f"redis-{digest.hexdigest()[:12]}.xml"
    if not reference.exists():
        with running(nodes.Server, options.redis, 1, directory / "redis-server.log"):
            run_tests(directory, CORE, reference)
    due = [name for name, problem in results(reference).items() if not problem]
    print(f"Redis passes {len(due)}", flush=True)

    holds = True
    for count in options.nodes:
        core, modules = directory / f"core-{count}.xml", directory / f"modules-{count}.xml"
        with running(nodes.Node, os.path.abspath(options.binary), count, directory / f"nodes-{count}.log"):
            run_tests(directory, MODULES, modules)
            run_tests(directory, CORE, core)
        holds &= judge(f"{count} node(s), what Redis passes", due, results(core), SHARE)
        found = results(modules)
        # Two tests of Bloom filters go on to cuckoo filters when they are through with those.
        ran = [name for name, why in found.items() if not why.startswith("skipped") and "unknown command 'CF." not in why]
        holds &= judge(f"{count} node(s), JSON and Bloom filters ({len(found) - len(ran)} left out)", ran, found, 1)
    sys.exit(0 if holds else 1)


if __name__ == "__main__":
    main()
