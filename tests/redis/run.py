#!/usr/bin/env python3
"""Redis' own test suite, run from outside against one node, and against a redis-server for comparison.

    tests/redis/run.py REDIS [--binary target/release/redynamo] [--server redis-server] [UNIT ...]

REDIS is a checkout of Redis 7.2 (`git clone --branch 7.2 https://github.com/redis/redis`). If it was built, its own server
is the one to compare with. Needs tclsh, and for `unit/tls` tcl-tls, openssl and a server with TLS. A unit is a file of its suite without the ending, such as `unit/type/string`.

Printed are the tests that the redis-server passes and the node does not, with what the suite says of each, and the share
of those that pass. `tests/redis/failures.md` has the reasons; a test that fails and is not named there is an error, as is one
that is named there and passes, unless its reason begins with `at times`.
"""

import argparse
import collections
import hashlib
import json
import pathlib
import re
import shlex
import shutil
import subprocess
import sys
import tempfile

HERE = pathlib.Path(__file__).resolve().parent
ROOT = HERE.parent.parent
sys.path.insert(0, str(HERE.parent / "clients"))
import nodes  # noqa: E402

REASONS = ROOT / "tests" / "redis" / "failures.md"
RESULTS = ROOT / "target" / "redis-suite"
# Those of which something can be said of a foreign server.
UNITS = """
    unit/protocol unit/keyspace unit/scan unit/info-command unit/type/string unit/type/incr unit/type/list unit/type/list-2
    unit/type/list-3 unit/type/set unit/type/zset unit/type/hash unit/type/stream unit/type/stream-cgroups unit/sort unit/expire
    unit/other unit/multi unit/quit unit/pubsub unit/slowlog unit/scripting unit/functions unit/introspection
    unit/introspection-2 unit/bitops unit/bitfield unit/geo unit/hyperloglog unit/lazyfree unit/wait unit/pause unit/querybuf
    unit/networking unit/replybufsize unit/tracking integration/redis-cli
""".split()
# These start servers of their own, with their own settings.
STARTING = ["unit/auth", "unit/acl", "unit/acl-v2", "unit/tls", "unit/dump"]
# These start them with an RDB file, which preload.py imports for a node.
LOADING = ["integration/rdb", *(f"integration/convert-{form}-on-load" for form in ("zipmap-hash", "ziplist-hash", "ziplist-zset"))]
STARTING += LOADING
# The other tests of integration/rdb are about Redis' own persistence: forks, DEBUG RELOAD, its start.
RDB_TESTS = ["test old version rdb file", "RDB encoding loading test"]
DENIED = "-needs:debug -needs:pfdebug -needs:repl -needs:save -needs:config-maxmemory -needs:config-resetstat -needs:latency"
OPTIONS = ["--durable", "--ignore-encoding", "--ignore-digest", "--no-latency", "--tags", DENIED, "--clients", "1"]
UNREACHED = "was not reached"
# More than any unit takes on a busy machine.
PATIENCE = 900


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("redis", type=pathlib.Path)
    parser.add_argument("--binary", default=str(ROOT / "target" / "release" / "redynamo"))
    parser.add_argument("--server")
    parser.add_argument("units", nargs="*")
    options = parser.parse_intermixed_args()
    own = options.redis / "src" / "redis-server"
    server = options.server or (str(own) if own.exists() else "redis-server")
    RESULTS.mkdir(parents=True, exist_ok=True)
    reasons, expected, failed, unexplained = named(), 0, 0, []
    for unit in options.units or UNITS + STARTING:
        real = run_real(options.redis, unit, server)
        log = RESULTS / f"{unit.replace('/', '-')}.log"
        if unit in STARTING:
            ours = run_starting(options.redis, unit, options.binary, log)
        else:
            ours = run_unit(options.redis, unit, lambda directory: node(options.binary, directory), log)
        wanted = [test for test, outcome in real.items() if outcome is None]
        failing = {test: ours.get(test, UNREACHED) for test in wanted if ours.get(test, UNREACHED) is not None}
        expected, failed = expected + len(wanted), failed + len(failing)
        print(f"{unit}: {len(wanted) - len(failing)} of {len(wanted)}", flush=True)
        if missing := list(failing.values()).count(UNREACHED):
            print(f"    {missing} tests were not reached: {log}")
        for (name, _), why in failing.items():
            explained = name in reasons[unit]
            if why != UNREACHED:
                print(f"    {'' if explained else 'NOT NAMED: '}{name}: {why}", flush=True)
            if not explained:
                unexplained.append(name)
        always = {name for name, why in reasons[unit].items() if not why.startswith("at times")}
        for name in always - {name for name, _ in failing}:
            print(f"    PASSES, although it is named in {REASONS.name}: {name}", flush=True)
            unexplained.append(name)
    if not expected:
        sys.exit("the redis-server passes nothing")
    print(f"{expected - failed} of {expected} tests pass that a redis-server passes: {100 * (1 - failed / expected):.1f} %")
    sys.exit(1 if unexplained else 0)


def named():
    """Tests that have a reason to fail, and it, by unit: rows of tables below headings that name the unit."""
    found, unit = collections.defaultdict(dict), None
    for line in REASONS.read_text().splitlines():
        if heading := re.match(r"## `(.+)`", line):
            unit = heading[1]
        elif row := re.match(r"\| `(.+?)` \| (.+) \|", line):
            found[unit][row[1].replace("\\|", "|")] = row[2]
    return found


def run_real(redis, unit, binary):
    """What a redis-server says, kept for the next run."""
    version = subprocess.run([binary, "--version"], capture_output=True, text=True, check=True).stdout
    kept = RESULTS / f"{unit.replace('/', '-')}-{hashlib.sha256(version.encode()).hexdigest()[:8]}.json"
    if not kept.exists():
        if unit in STARTING:
            found = run_starting(redis, unit, binary)
        else:
            found = run_unit(redis, unit, lambda directory: real_server(binary, directory))
        kept.write_text(json.dumps([[*test, why] for test, why in found.items()]))
    return {(name, number): why for name, number, why in json.loads(kept.read_text())}


def real_server(binary, directory):
    return nodes.plain(binary, directory, "--enable-debug-command", "yes")


def node(binary, directory):
    return nodes.single(binary, directory, RESULTS / "node.log", "--redis-version", "7.2")


def run_unit(redis, unit, start, log=None):
    """What became of each test of a file: None if it passed, else what the suite says. Tests of one name are numbered."""
    with tempfile.TemporaryDirectory() as directory, start(directory) as server:
        try:
            command = ["tclsh", "tests/test_helper.tcl", "--host", "127.0.0.1", "--port", str(server.port), "--single", unit, *OPTIONS]
            # The suite's own, so that several can run on one machine.
            command += ["--baseport", str(nodes.free_base(100))]
            done = subprocess.run(command, cwd=redis, capture_output=True, text=True, errors="replace", timeout=PATIENCE)
            output = done.stdout
        except subprocess.TimeoutExpired as expired:
            output = (expired.stdout or b"").decode(errors="replace")
    if log:
        log.write_text(output)
    return outcomes(re.sub(r"\x1b\[[0-9;]*m", "", output), unit)


def run_starting(redis, unit, binary, log=None):
    """As run_unit, in a copy of the suite in which `binary` is the server that it starts."""
    with tempfile.TemporaryDirectory() as directory:
        copy = pathlib.Path(directory)
        shutil.copytree(redis / "tests", copy / "tests")
        (copy / "src").mkdir()
        server = copy / "src" / "redis-server"
        program = shlex.quote(str(pathlib.Path(shutil.which(binary)).resolve()))
        preloads = unit in LOADING and log is not None
        preload = f'{shlex.quote(str(HERE / "preload.py"))} {program} "$1"\n' if preloads else ""
        # The suite waits for this line of a Redis.
        defaults = f"export REDYNAMO_DEFAULTS={shlex.quote(nodes.DEFAULTS)} REDYNAMO_REDIS_VERSION=7.2\n"
        server.write_text(f'#!/bin/sh\n{defaults}{preload}echo " PID: $$ Server initialized"\nexec {program} "$@" --pidfile ""\n')
        server.chmod(0o755)
        command = ["tclsh", "tests/test_helper.tcl", "--single", unit, "--durable", "--clients", "1"]
        command += ["--baseport", str(nodes.free_base(100)), "--portcount", "100"]
        if unit in LOADING:
            command += ["--ignore-encoding"]
        if unit == "integration/rdb":
            command += [word for test in RDB_TESTS for word in ("--only", test)]
        if unit == "unit/dump":
            # One test names the default port, where somebody else's server may be.
            tests = copy / "tests" / "unit" / "dump.tcl"
            tests.write_text(tests.read_text().replace("127.0.0.1 6379", "[srv 0 host] [srv 0 port]"))
        if unit == "unit/tls":
            (copy / "tests" / "tls").mkdir(exist_ok=True)
            # A known group, since making one takes minutes.
            group = "openssl genpkey -genparam -algorithm DH -pkeyopt group:ffdhe2048 -out tests/tls/redis.dh"
            for words in (group.split(), [redis.resolve() / "utils" / "gen-test-certs.sh"]):
                subprocess.run(words, cwd=copy, check=True, capture_output=True)
            # It needs REPLICAOF, and its failure leaves the suite without a server for the tests behind it.
            command += ["--tls", "--skiptest", "TLS: Verify tls-cert-file is also used as a client cert if none specified"]
        output = subprocess.run(command, cwd=copy, capture_output=True, text=True, errors="replace", timeout=PATIENCE).stdout
    if log:
        log.write_text(output)
    return outcomes(re.sub(r"\x1b\[[0-9;]*m", "", output), unit)


def outcomes(output, unit):
    found, numbers = {}, collections.Counter()

    def note(name, outcome):
        numbers[name] += 1
        found[name, numbers[name]] = outcome

    # An error's text goes on until the next line that begins with a bracket.
    for mark, text in re.findall(r"^\[(ok|err)\]: (.*?)(?=^\[|\Z)", output, re.MULTILINE | re.DOTALL):
        if mark == "ok":
            note(re.sub(r" \(\d+ ms\)$", "", text.strip()), None)
        else:
            name, _, why = text.partition(f" in tests/{unit}.tcl")
            note(name.strip(), " ".join(why.split())[:300] or "an error")
    return found


if __name__ == "__main__":
    main()
