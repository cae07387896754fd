#!/usr/bin/env python3
"""Two sites write one database while their link is cut and their clocks are 5 s apart: `long_cut.py BINARY [SECONDS]`.

Within a minute of the cut's end, both must hold every write and increment, and nothing that was deleted.
"""

import collections
import concurrent.futures
import contextlib
import glob
import itertools
import sys
import time

import nodes
from wan import CONNECTED, linked_sites, order

BINARY, SECONDS = sys.argv[1], float(sys.argv[2]) if sys.argv[2:] else 600
SHARED, OLD_KEYS, COUNTERS, LOGIN_MS = 1, 2000, 50, 10_000


def connect(node):
    client = nodes.Client(node.port)
    client.ask("SELECT", SHARED)
    return client


def run(client, commands):
    replies = client.pipeline(commands)
    assert not any(isinstance(reply, nodes.Failure) for reply in replies), replies
    return replies


def write(site, name, end):
    """Returns the reply that each read must get afterwards, and what was added to each counter."""
    clients, expected, sums = itertools.cycle(list(map(connect, site))), {}, collections.Counter()
    for number in itertools.takewhile(lambda _: time.monotonic() < end, itertools.count()):
        key, member, counter = f"{name}:{number}", f"{name}{number}", number % COUNTERS
        commands = [("SET", key, number), ("SADD", f"set:{counter}", member), ("INCRBY", f"sum:{counter}", 3),
                    ("HINCRBY", "sums", counter, 2), ("PEXPIRE", f"login:{name}", LOGIN_MS)]
        expected |= {("GET", key): str(number), ("SISMEMBER", f"set:{counter}", member): 1}
        sums.update({("GET", f"sum:{counter}"): 3, ("HGET", "sums", counter): 2})
        if number % 3 == 0:
            commands += [("DEL", f"{name}:{number // 2}"), ("DEL", f"old:{name}:{number % OLD_KEYS}"), ("SREM", "old", member)]
            expected |= {("GET", f"{name}:{number // 2}"): None, ("GET", f"old:{name}:{number % OLD_KEYS}"): None, ("SISMEMBER", "old", member): 0}
        run(next(clients), commands)
        time.sleep(0.01)
    run(next(clients), [("PERSIST", f"login:{name}")])
    return expected | {("GET", f"login:{name}"): name}, sums


def wrong_reads(client, expected):
    reads, wrong = list(expected), []
    for first in range(0, len(reads), 1000):
        part = reads[first:first + 1000]
        wrong += [(read, reply) for read, reply in zip(part, run(client, part), strict=True) if reply != expected[read]]
    return wrong


def await_reads(sites, expected):
    """Returns the seconds until a pass over both sites began in which all reads were right."""
    began = time.monotonic()
    while (waited := time.monotonic() - began) < 60:
        if not (wrong := next(filter(None, (wrong_reads(connect(site[0]), expected) for site in sites)), None)):
            return waited
    sys.exit(f"{len(wrong)} reads are still wrong after a minute, such as {wrong[:5]}")


def main():
    [library] = glob.glob("/usr/lib/*/faketime/libfaketimeMT.so.1")
    with contextlib.ExitStack() as stack:
        sites = linked_sites(stack, BINARY, ["env", f"LD_PRELOAD={library}", "FAKETIME=+5", "FAKETIME_DONT_FAKE_MONOTONIC=1"])
        order(BINARY, sites[0][0], "link", "share", str(SHARED))
        west, east = (int(connect(site[0]).ask("TIME")[0]) for site in sites)
        assert east - west >= 4, "the clocks are not apart"
        names, client = ["west", "east"], connect(sites[0][0])
        old = {("GET", f"old:{name}:{number}"): "old" for name in names for number in range(OLD_KEYS)}
        run(client, [("SET", key, value) for (_, key), value in old.items()])
        run(client, [("SADD", "old", f"{name}{number}") for name in names for number in range(OLD_KEYS)])
        run(client, [("SET", f"login:{name}", name) for name in names])
        await_reads(sites, old | {("GET", "login:east"): "east"})
        with concurrent.futures.ThreadPoolExecutor() as pool:
            end = time.monotonic() + 1 + SECONDS
            writers = [pool.submit(write, site, name, end) for site, name in zip(sites, names, strict=True)]
            # Each site is to hold a deadline of the other's login, which passes during the cut.
            time.sleep(1)
            CONNECTED.clear()
            (wests, west_sums), (easts, east_sums) = (writer.result() for writer in writers)
        expected = old | wests | easts | {read: str(total) for read, total in (west_sums + east_sums).items()}
        assert SECONDS < 20 or connect(sites[0][0]).ask("GET", "login:east") is None, "the link was not cut"
        CONNECTED.set()
        waited = await_reads(sites, expected)
        print(f"{len(expected)} reads were right at both sites {waited:.1f} s after a cut of {SECONDS:.0f} s")


main()
