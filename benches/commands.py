#!/usr/bin/env python3
"""The CPU of every command on keys, with small and large values, on one node and on a Redis in the same run.

    benches/commands.py --redis REDIS_SERVER [--binary target/release/redynamo] [--sizes 10,5000] [PATTERN]

The operations are in commands.txt; PATTERN selects some. Each is repeated in pipelines, on fresh keys of the given sizes. The figures
are microseconds for an operation in the median pipeline, which leaves out flushes and merges. Redis has `appendonly yes`, and no
figure for a command that it lacks. The exit code is 1 if an operation fails on the node, or if a command has none.
"""

import argparse
import contextlib
import itertools
import json
import pathlib
import re
import socket
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator

HERE = pathlib.Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parent / "tests" / "clients"))
import nodes

SECONDS = 0.06
GROUPS = ["string", "hash", "set", "sorted-set", "geo", "list", "stream", "bitmap", "hyperloglog", "json", "bf", "generic"]
# These need another server or a replica, or serve only tools.
LEFT_OUT = {"MIGRATE", "WAIT", "WAITAOF", "PFDEBUG", "BF.DEBUG", "BF.LOADCHUNK"}
END = b"the end of a pipeline"
Words = list[object]


def fill(key: str, size: int) -> list[Words]:
    """Returns the commands that create a key of the operations."""
    members = [f"m{at}" for at in range(size)]
    entries: list[Words] = [["XADD", key, f"{at + 1}-1", "field", "value"] for at in range(size)]
    readers: list[Words] = [["XREADGROUP", "GROUP", "group", it, "COUNT", 2, "STREAMS", key, ">"] for it in members[: size // 2]]
    match key:
        case "text" | "tail":
            return [["SET", key, "x" * 10 * size]]
        case "word":
            return [["SET", key, "x" * min(size, 200)]]
        case "hash":
            return [["HSET", key, *itertools.chain(*((it, 1) for it in members))]]
        case "set" | "popped" | "set2":
            return [["SADD", key, *members[:: 1 + (key == "set2")]]]
        case "scores" | "names":
            return [["ZADD", key, *itertools.chain(*((at * (key == "scores"), it) for at, it in enumerate(members)))]]
        case "places":
            return [["GEOADD", key, *itertools.chain(*((at / 100, 0, it) for at, it in enumerate(members)))]]
        case "list":
            return [["RPUSH", key, *members]]
        case "feed":
            return entries
        case "stream":
            return [*entries, ["XGROUP", "CREATE", key, "group", 0], *readers]
        case "seen" | "seen2" | "growing":
            return [["PFADD", key, *members]]
        case "document":
            return [["JSON.SET", key, "$", json.dumps({"number": 1, "text": "x", "truth": True, "list": list(range(size))})]]
        case "filter":
            return [["BF.RESERVE", key, 0.01, size], ["BF.MADD", key, *members]]
        case "SCAN" | "KEYS" | "RANDOMKEY":
            return [["HSET", f"h:{number}", *itertools.chain(*((it, 1) for it in members[:50]))] for number in range(100)]
        case "DUMPED":
            return fill("set", size)
    return []


def cpu_of(server: nodes.Server) -> float:
    # The id of a process' CPU clock, as clock_getcpuclockid(3) makes it on Linux.
    return time.clock_gettime(~server.process.pid << 3 | 2)


def await_rest(server: nodes.Server) -> None:
    """Waits for the work that a deletion or a filling has left to the background."""
    calm = 0
    while calm < 2:
        before = cpu_of(server)
        time.sleep(0.01)
        calm = calm + 1 if cpu_of(server) - before < 0.001 else 0


def exchange(link: socket.socket, requests: bytes) -> None:
    """Skips the replies, since parsing large ones would take longer than serving them."""
    link.sendall(requests + nodes.request("ECHO", END))
    tail = b""
    while not tail.endswith(END + b"\r\n"):
        tail = tail[-len(END) - 2 :] + link.recv(1 << 20)


def measure(server: nodes.Server, operation: str, size: int) -> float | nodes.Failure:
    with contextlib.closing(nodes.Client(server.port)) as client, socket.create_connection(("127.0.0.1", server.port)) as link:
        # After FLUSHALL a node's writes read the store, until it has purged the flushed rows.
        client.pipeline([["DEL", key] for key in client.ask("KEYS", "*")])
        client.pipeline([it for key in set(operation.split()) for it in fill(key, size)])
        dumped = b""
        if "DUMPED" in operation:
            client.send("DUMP set")
            dumped = client.replies.read(int(client.line()[1:]) + 2)[:-2]
        floats = json.dumps([at / 997 - 3 for at in range(size)])
        values: dict[str, Words] = {"DUMPED": [dumped], "FLOATS": [floats], "MEMBERS": [f"m{at}" for at in range(size)]}
        await_rest(server)

        def commands(number: int) -> Iterator[Words]:
            for line in operation.replace("#", str(number)).replace("~", str(size // 2)).split(" ; "):
                yield [value for word in line.split() for value in values.get(word, [word])]

        began = time.monotonic()
        for reply in client.pipeline(list(commands(1))):
            if isinstance(reply, nodes.Failure):
                return reply
        depth, numbers = max(1, min(128, int(SECONDS / 4 / (time.monotonic() - began)))), itertools.count(2)
        samples: list[float] = []
        began = time.monotonic()
        while len(samples) < 5 or time.monotonic() < began + SECONDS:
            requests = b"".join(nodes.request(*it) for number in itertools.islice(numbers, depth) for it in commands(number))
            before = cpu_of(server)
            exchange(link, requests)
            time.sleep(0.0002)
            samples.append((cpu_of(server) - before) / depth * 1e6)
        return statistics.median(samples)


def missing_commands(operations: list[str]) -> set[str]:
    sections = (HERE.parent / "COMMANDS.md").read_text().split("\n## ")
    listed = {name for it in sections if it.split("\n")[0] in GROUPS for name in re.findall(r"^\| `([A-Z._]+)", it, re.MULTILINE)}
    return listed - LEFT_OUT - {line.split()[0] for it in operations for line in it.split(" ; ")}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--redis", required=True)
    parser.add_argument("--binary", default="target/release/redynamo")
    parser.add_argument("--sizes", default="10,5000")
    parser.add_argument("pattern", nargs="?", default="")
    given = parser.parse_args()
    operations = [it for it in (HERE / "commands.txt").read_text().splitlines() if it and not it.startswith("#")]
    if missing := missing_commands(operations):
        sys.exit(f"no operation uses {', '.join(sorted(missing))}")
    sizes = [int(it) for it in given.sizes.split(",")]
    ratios: dict[int, list[float]] = {size: [] for size in sizes}
    with contextlib.ExitStack() as stack:
        homes = [stack.enter_context(tempfile.TemporaryDirectory()) for _ in range(2)]
        node = stack.enter_context(nodes.plain(given.binary, homes[0]))
        redis = stack.enter_context(nodes.plain(given.redis, homes[1], "--appendonly", "yes", "--save", ""))
        print("".join(f"{f'size {size}: here':>20}{'Redis':>9}{'times':>7}" for size in sizes))
        for operation in filter(re.compile(given.pattern).search, operations):
            for size in sizes:
                here, there = measure(node, operation, size), measure(redis, operation, size)
                if isinstance(here, nodes.Failure):
                    sys.exit(f"\n{operation}: {here}")
                if isinstance(there, nodes.Failure):
                    print(f"{here:20.1f}{'':16}", end="")
                    continue
                ratios[size].append(here / there)
                print(f"{here:20.1f}{there:9.1f}{here / there:7.1f}", end="")
            print(f"  {operation[:70]}", flush=True)
    for size, found in ratios.items():
        if found:
            print(f"size {size}: median {statistics.median(found):.1f} times; {sum(it > 5 for it in found)} of {len(found)} over 5")


if __name__ == "__main__":
    main()
