#!/usr/bin/env python3
"""The CPU time of each command family on one node: sent plainly, in MULTI and in a script, on new keys and on worn ones.

    benches/forms.py [--binary target/release/redynamo] [FAMILY ...]

A worn key has had 20,000 elements added and removed. Needs Linux.
"""

import argparse
import pathlib
import sys
import tempfile
from collections.abc import Callable

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parent.parent / "tests" / "clients"))
import nodes

Commands = list[list[str]]

# K and L stand for two keys, and N for a number that grows. Each family leaves its keys as it found them.
FAMILIES = {
    "string": "SET K N; APPEND K x; GET K; DEL K",
    "hash": "HSET K N v; HGETALL K; HDEL K N",
    "hash-del": "HSET K N v; HVALS K; DEL K",
    "hash-expiry": "HSET K N v; HEXPIRE K 100 FIELDS 1 N; HLEN K; HDEL K N",
    "set": "SADD K N; SMEMBERS K; SMOVE K L N; SPOP L",
    "sorted": "ZADD K N N; ZRANK K N; ZRANGEBYSCORE K 0 N; ZPOPMIN K",
    "window": "ZADD K N N; ZCARD K; ZREMRANGEBYSCORE K 0 N",
    "list": "LPUSH K N; RPOPLPUSH K L; LREM L -1 N",
    "list-range": "RPUSH K N; LRANGE K 0 -1; LPOS K N; LTRIM K 1 -1",
    "stream": "XADD K N f v; XRANGE K - +; XDEL K N",
    "json": "JSON.SET K $ []; JSON.ARRAPPEND K $ N; JSON.GET K; DEL K",
}
ROUNDS, WEAR, AT_ONCE = 2_000, 20_000, 50


def plain(text: str, key: str, number: int) -> Commands:
    names = {"K": key, "L": f"{key}:other", "N": str(number)}
    return [[names.get(word, word) for word in line.split()] for line in text.split(";")]


def multi(text: str, key: str, number: int) -> Commands:
    return [["MULTI"], *plain(text, key, number), ["EXEC"]]


def script(text: str, key: str, number: int) -> Commands:
    names = {"K": "KEYS[1]", "L": "KEYS[2]", "N": "ARGV[1]"}
    calls = (",".join(names.get(word, repr(word)) for word in line.split()) for line in text.split(";"))
    return [["EVAL", " ".join(f"redis.call({call})" for call in calls), "2", key, f"{key}:other", str(number)]]


def cpu_us(node: nodes.Server, form: Callable[[str, str, int], Commands], text: str, key: str, numbers: range) -> float:
    """Microseconds for one pass through a family's commands."""
    def used() -> int:
        return sum(int(task.read_text().split()[0]) for task in pathlib.Path(f"/proc/{node.process.pid}/task").glob("*/schedstat"))

    client, before = nodes.Client(node.port), used()
    for first in numbers[::AT_ONCE]:
        for reply in client.pipeline([command for number in range(first, first + AT_ONCE) for command in form(text, key, number)]):
            if isinstance(reply, nodes.Failure):
                raise reply
    client.close()
    return (used() - before) / len(numbers) / 1000


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--binary", default="target/release/redynamo")
    parser.add_argument("families", nargs="*", default=FAMILIES)
    options, forms = parser.parse_args(), (plain, multi, script)
    print(f"{'µs':<12}", *(f"{f'{state} {form.__name__}':>12}" for state in ("new", "worn") for form in forms))
    for family in options.families:
        text = FAMILIES[family]
        with tempfile.TemporaryDirectory() as home, nodes.single(options.binary, f"{home}/data", f"{home}/log") as node:
            costs = [cpu_us(node, form, text, form.__name__, range(1, 1 + ROUNDS)) for form in forms]
            cpu_us(node, plain, text, "worn", range(1, 1 + WEAR))
            for at, form in enumerate(forms, 2):
                costs.append(cpu_us(node, form, text, "worn", range(at * WEAR, at * WEAR + ROUNDS)))
        print(f"{family:<12}", *(f"{cost:>12.0f}" for cost in costs), flush=True)


if __name__ == "__main__":
    main()
