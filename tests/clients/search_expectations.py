#!/usr/bin/env python3
"""Runs the tests of RediSearch 8.8 and the search tests of node-redis against nodes.

    tests/clients/search_expectations.py [SUITE ...] [--binary target/release/redynamo] [--nodes 1] [-k EXPRESSION] [--verbose]

A test counts by the worst that it finds: a different answer; a command that only Redis refuses; an error that Redis does not give,
or words differently; or something that is not offered. A different answer fails the run, unless `search_differences.txt` explains
it. So does a line there that is no longer needed.

The tests come from git: REDISEARCH_GIT and NODE_REDIS_GIT name other places to clone from. They run in a network namespace of their
own, which needs root.
"""

import argparse
import collections
import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

import libraries
import servers
from search_suites import NOT_OFFERED

SOURCES = {
    "redisearch": (os.environ.get("REDISEARCH_GIT", "https://github.com/RediSearch/RediSearch"), "v8.8.0", "tests/pytests",
                   "tests/ctests/genesis.txt"),
    "node-redis": (os.environ.get("NODE_REDIS_GIT", "https://github.com/redis/node-redis"), "redis@6.4.0", "packages/search/lib"),
}
DIRECTORY = libraries.INSTALLED / "search-expectations"
# RediSearch's files that test its insides, its own cluster, its limits of time and memory, or only what is not offered.
INTERNAL = re.compile(
    r"acl|aof|asm|async|aux_save|barrier|blocked|burst|command_info|common|config|coordinator|crash|debug|doctable|early_bailout"
    r"|empty_reply|error_stats|existing|_ext$|flex|fuzz$|_gc|info|internal|iterators|multithread|oom|optimizer|profile|rdb|replicate"
    r"|rof|shard|short_read|stats|svs|timeout|tracing|while_flush|_dist$|_cn$|spell_check|suggest|synonyms|geometry|phonetics|mod_11610|raw_docid"
)
OUTCOMES = {
    "different": "differ", "accepted": "have a command accepted that Redis refuses", "error": "get another error than from Redis",
    "not offered": "need what is not offered", "passed": "pass",
}
Findings = list[dict[str, Any]]


def install(suite: str) -> None:
    (git, tag, *paths), source = SOURCES[suite], DIRECTORY / suite
    commands: list[list[object]] = [
        ["git", "init", "--quiet", source],
        ["git", "-C", source, "fetch", "--quiet", "--depth=1", git, tag],
        ["git", "-C", source, "checkout", "--quiet", "FETCH_HEAD", "--", *paths],
    ]
    if suite == "node-redis":
        libraries.install_once("node-redis-tests", libraries.HERE / "node_redis_suite" / "package.json", commands)
        libraries.install_node("search-expectations/node-redis", libraries.HERE / "node_redis_suite" / "package.json")
        return
    requirements = libraries.HERE / "requirements-redisearch.txt"
    libraries.install_once("redisearch-tests", requirements, [
        *commands,
        [sys.executable, "-m", "venv", "--clear", DIRECTORY / "python"],
        [DIRECTORY / "python" / "bin" / "pip", "install", *libraries.PIP, "--requirement", requirements],
    ])


def redisearch(port: int, expression: str) -> Iterator[tuple[str, Findings]]:
    tests, (files, _, names) = DIRECTORY / "redisearch" / SOURCES["redisearch"][2], expression.partition(":")
    for file in sorted(tests.glob("test*.py")):
        if INTERNAL.search(file.stem) or not re.search(files, file.stem):
            continue
        words = [DIRECTORY / "python" / "bin" / "python", libraries.HERE / "search_rltest.py", str(port), file, names]
        environment = os.environ | {"REJSON": "1", "QUICK": "1"}
        done = subprocess.run(words, check=False, cwd=tests, env=environment, capture_output=True, text=True)
        yield from ((it["name"], it["findings"]) for it in map(json.loads, done.stdout.splitlines()))
        if done.returncode:
            yield file.stem, [{"outcome": "different", "text": done.stderr[-600:]}]


def node_redis(port: int, expression: str) -> Iterator[tuple[str, Findings]]:
    source, utilities = DIRECTORY / "node-redis", libraries.HERE / "node_redis_suite" / "utilities.cjs"
    words = [
        libraries.node_programs() / "node", "node_modules/mocha/bin/mocha.js", "-r", "tsx/cjs", "-r", utilities, "--exit",
        "--timeout=30000", "--reporter=json", f"--grep=with a server: .*{expression}", f"{SOURCES['node-redis'][2]}/**/*.spec.ts",
    ]
    environment = os.environ | {"NODE_PORT": str(port), "NODE_PATH": str(source / "node_modules")}
    done = subprocess.run(words, check=False, cwd=source, env=environment, stdout=subprocess.PIPE)
    for test in json.loads(done.stdout)["tests"]:
        text, is_assertion = test["err"].get("message"), test["err"].get("code") == "ERR_ASSERTION"
        is_accepted = (text or "").startswith("Missing expected rejection")
        outcome = "accepted" if is_accepted else "different" if is_assertion else "error"
        outcome = "not offered" if NOT_OFFERED.search(text or "") else outcome
        yield test["fullTitle"].replace("with a server: ", ""), [{"outcome": outcome, "text": text}] if test["err"] else []


def explained() -> dict[str, set[int]]:
    """The tests that are known to differ, each with the lines of its checks that fail."""
    lines = (libraries.HERE / "search_differences.txt").read_text().splitlines()
    return {name: set(map(int, numbers)) for name, *numbers in (it.split() for it in lines if it and not it.startswith("#"))}


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("suites", nargs="*", default=list(SOURCES))
    parser.add_argument("--binary", default=str(libraries.INSTALLED.parent / "release" / "redynamo"))
    parser.add_argument("--nodes", type=int, default=1)
    parser.add_argument("-k", dest="expression", default="", help="for RediSearch: FILE:TEST")
    parser.add_argument("--verbose", action="store_true", help="show every finding")
    parser.add_argument("--isolated", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if not options.isolated:
        for suite in options.suites:
            install(suite)
        unshare = ["unshare", "--net", "--pid", "--mount-proc", "--kill-child"]
        os.execvp("unshare", [*unshare, sys.executable, *sys.argv, "--isolated"])
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)

    known, has_failed = explained(), False
    for suite in options.suites:
        counts = collections.Counter[str]()
        with servers.redynamo(os.path.abspath(options.binary), options.nodes) as running:
            for name, findings in {"redisearch": redisearch, "node-redis": node_redis}[suite](running.ports[0], options.expression):
                found = {it["outcome"] for it in findings} | {"passed"}
                counts[outcome := next(it for it in OUTCOMES if it in found)] += 1
                lines = {it.get("line", 0) for it in findings if it["outcome"] == "different"}
                is_news = lines != known.get(name, set())
                has_failed |= is_news
                if is_news or options.verbose and findings:
                    print(f"{name}: {outcome}{f', NOT AS LISTED: {sorted(lines)}' if is_news else ''}", flush=True)
                    for it in findings:
                        print(f"    {it['outcome']}, line {it.get('line', '?')}: {it.get('command', '')!r}\n        {it['text']!r}")
        print(f"{suite}: of {counts.total()} tests, {', '.join(f'{counts[it]} {text}' for it, text in reversed(OUTCOMES.items()))}")
        has_failed |= not counts["passed"]
    sys.exit(has_failed)


if __name__ == "__main__":
    main()
