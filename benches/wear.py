#!/usr/bin/env python3
"""What a key's history and blocked clients add to a command's time, for docs/performance.md: `benches/wear.py [BINARY]`.

Each case prepares a new node and a worn one, and then sends both the same commands in turn.
"""

import contextlib
import pathlib
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from typing import NamedTuple

sys.path.append(str(pathlib.Path(__file__).resolve().parent.parent / "tests" / "clients"))

import nodes

NEW, WORN, MEASURED = 500, 100_000, 1_000


def run(client: nodes.Client, lines: list[str]) -> None:
    """Skips the replies, since parsing them would add to the measured time."""
    for at in range(0, len(lines), 500):
        client.send(*lines[at:at + 500], "PING")
        while (reply := client.replies.readline()) != b"+PONG\r\n":
            if not reply or reply.startswith(b"-"):
                sys.exit(f"{reply!r} after {lines[at]}")


class Case(NamedTuple):
    name: str
    commands: Callable[[int], str]
    """The commands of one round, separated by semicolons."""
    first: str = "DEL k"
    wear: Callable[[], list[str]] | None = None
    """The worn node's history, if it is not more rounds of the commands."""
    blocked: str = ""
    """The command in which 3 clients of the new node wait, and 500 of the worn one."""


GROUP = "XGROUP CREATE k g 0 MKSTREAM"
READ = "XREADGROUP GROUP g c STREAMS k >"
CASES = [
    Case("rate limiter", lambda n: f"ZREMRANGEBYSCORE k -inf {n - 100}; ZADD k {n} {n}; ZCARD k"),
    Case("scheduler", lambda n: f"ZADD k {n} {n}; ZRANGEBYSCORE k -inf {n - 100} LIMIT 0 1; ZREM k {n - 100}"),
    Case("top 500", lambda n: f"ZADD k {n} {n}; ZREMRANGEBYRANK k 0 -501; ZREVRANGE k 0 2"),
    Case("HGETALL", lambda n: f"HSET k {n} v; HDEL k {n - 11}; HGETALL k"),
    Case("SMEMBERS", lambda n: f"SADD k m{n}; SREM k m{n - 11}; SMEMBERS k"),
    Case("SPOP", lambda n: f"SADD k m{n}; SPOP k", first="SADD k a b c d e f g h i j"),
    Case("XPENDING", lambda n: f"XADD k {n + 2} f v; {READ}; XACK k g {n + 2}; XPENDING k g", f"{GROUP}; XADD k 1 f v; {READ}"),
    Case("reused list name", lambda _: "RPUSH k v; LRANGE k 0 -1; LPOP k", wear=lambda: ["RPUSH k" + " v" * 500] * 1000 + ["DEL k"]),
    Case("script", lambda _: "EVAL \"return redis.call('INCR', KEYS[1])\" 1 k", wear=list, blocked="BLPOP other{} 0"),
    Case("XADD", lambda _: "XADD k * f v", GROUP, wear=list, blocked="XREADGROUP GROUP g c{} COUNT 1 BLOCK 0 NOACK STREAMS k >"),
]


def prepare(case: Case, port: int, is_worn: bool) -> list[nodes.Client]:
    """Returns the client to measure, followed by the blocked ones."""
    clients = [nodes.Client(port)]
    run(clients[0], case.first.split(";"))
    rounds = WORN if is_worn and not case.wear else NEW
    run(clients[0], [line for n in range(WORN - rounds, WORN) for line in case.commands(n).split(";")])
    if is_worn and case.wear:
        run(clients[0], case.wear())
    if case.blocked:
        count = 500 if is_worn else 3
        for number in range(count):
            clients.append(nodes.Client(port))
            # A client that is served blocks again in its next command.
            clients[-1].send(*[case.blocked.format(number)] * ((NEW + MEASURED) // count + NEW // 10))
        time.sleep(1)
    return clients


def measure(case: Case, binary: str) -> list[float]:
    """Returns the median microseconds of a round on the new node and on the worn one."""
    with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as running:
        prepared = []
        for is_worn in (False, True):
            flags = ["--check-invariants", "no", "--io-threads", "1"]
            node = nodes.single(binary, f"{directory}/{is_worn}", f"{directory}/log", *flags)
            running.callback(node.kill)
            prepared.append(prepare(case, node.port, is_worn))
        seconds: list[list[float]] = [[], []]
        for n in range(WORN, WORN + MEASURED):
            for clients, times in zip(prepared, seconds, strict=True):
                began = time.perf_counter()
                run(clients[0], case.commands(n).split(";"))
                times.append(time.perf_counter() - began)
        return [statistics.median(times) * 1e6 for times in seconds]


for case in CASES:
    new, worn = measure(case, sys.argv[1] if sys.argv[1:] else "target/release/redynamo")
    print(f"{case.name:17} {new:5.0f} µs new, {worn:5.0f} µs worn: {worn / new:.2f}")
