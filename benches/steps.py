#!/usr/bin/env python3
"""What atomic steps over any keys cost, beside one Redis in the same run.

    benches/steps.py --redis REDIS_SERVER [--binary target/release/redynamo] [--seconds 5] [--rounds 3] [PART ...]

queues    jobs per second of BullMQ, Bull and bee-queue with and without a hash tag, on one to five nodes
multi     the latency of a MULTI of two keys on five nodes: within a slot, and on two coordinators
failover  what INCR clients of the other two nodes notice when the coordinator is killed

Nodes have their default settings, and Redis has `appendonly yes`. The exit code is 1 if a client saw an error or the counter
is not exact.
"""

import argparse
import concurrent.futures
import contextlib
import dataclasses
import os
import pathlib
import signal
import statistics
import subprocess
import sys
import threading
import time

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parent.parent / "tests" / "clients"))
import libraries
import nodes
import servers

HERE = pathlib.Path(__file__).resolve().parent
# The default of BullMQ and Bull, and the same as a hash tag.
PREFIXES = ["bull", "{bull}"]
KEY_PAIRS = 50
CLIENTS_PER_NODE = 4


def start(options: argparse.Namespace, count: int | None) -> contextlib.AbstractContextManager[servers.Servers]:
    """That many nodes, or Redis."""
    return servers.redynamo(options.binary, count) if count else servers.redis(options.redis)


def queues(options: argparse.Namespace) -> bool:
    modules = libraries.install_node("node", libraries.HERE / "package.json")
    print(f"{'jobs per second, median':<24}{'default names':>15}{'hash tag':>10}{'ratio':>7}{'errors':>8}")
    clean = True
    for library in ("BullMQ", "Bull", "bee-queue"):
        for title, count in (("Redis", None), ("one node", 1), ("three nodes", 3), ("four nodes", 4), ("five nodes", 5)):
            rates: dict[str, list[float]] = {prefix: [] for prefix in PREFIXES}
            errors = 0
            # They take turns, so that a change in the machine's load affects both.
            for prefix in PREFIXES * options.rounds:
                with start(options, count) as running:
                    words = [libraries.node_programs() / "node", HERE / "steps.mjs", library.lower(), prefix, options.seconds]
                    rate, failed, _ = subprocess.check_output(
                        [str(word) for word in [*words, *running.ports]],
                        env={**os.environ, "NODE_MODULES": str(modules)}, timeout=options.seconds + nodes.PATIENCE,
                    ).split()
                rates[prefix].append(float(rate))
                errors += int(failed)
            plain, tagged = map(statistics.median, rates.values())
            ratio = f"{plain / tagged:.2f}" if tagged else "-"
            print(f"{f'{library}, {title}':<24}{plain:>15,.0f}{tagged:>10,.0f}{ratio:>7}{errors:>8}", flush=True)
            clean &= errors == 0
    return clean


def multi(options: argparse.Namespace) -> bool:
    print(f"{'MULTI, median in ms':<32}{'one slot':>10}{'two coordinators':>18}{'ratio':>7}")
    with start(options, 5) as cluster, start(options, None) as redis:
        at = {key: cluster.coordinator(key) for key in (f"key:{number}" for number in range(KEY_PAIRS * 4))}
        keys = list(at)
        pairs = [(one, other) for one, other in zip(keys[::2], keys[1::2], strict=True) if at[one] != at[other]][:KEY_PAIRS]
        if not pairs:
            sys.exit("one node coordinates all keys")
        # Forwarding adds a hop, so the client's place is part of the result.
        places = {
            "Redis, same keys": [redis.ports[0]] * len(pairs),
            "five nodes, at a coordinator": [at[one] for one, _ in pairs],
            "five nodes, at another node": [min(set(cluster.ports) - {at[one], at[other]}) for one, other in pairs],
        }
        for title, ports in places.items():
            near, far = time_pairs(ports, pairs, options.seconds)
            print(f"{title:<32}{near * 1000:>10.3f}{far * 1000:>18.3f}{far / near:>7.2f}", flush=True)
    return True


def time_pairs(ports: list[int], pairs: list[tuple[str, str]], seconds: float) -> tuple[float, float]:
    """Median seconds for the first key of a pair with another of its slot, and for the pair itself."""
    near, far = [], []
    with contextlib.ExitStack() as stack:
        connections = {port: stack.enter_context(contextlib.closing(nodes.Client(port))) for port in set(ports)}
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            for port, (one, other) in zip(ports, pairs, strict=True):
                near.append(time_multi(connections[port], one, f"{{{one}}}:beside"))
                far.append(time_multi(connections[port], one, other))
    return statistics.median(near), statistics.median(far)


def time_multi(connection: nodes.Client, one: str, other: str) -> float:
    began = time.perf_counter()
    connection.send("MULTI", f"SET {one} value", f"SET {other} value", "EXEC")
    for expected in (b"+OK", b"+QUEUED", b"+QUEUED", b"*2", b"+OK", b"+OK"):
        if (line := connection.line()) != expected:
            sys.exit(f"MULTI of {one} and {other}: {line!r} instead of {expected!r}")
    return time.perf_counter() - began


@dataclasses.dataclass
class Counted:
    values: list[int] = dataclasses.field(default_factory=list)
    errors: list[bytes] = dataclasses.field(default_factory=list)
    # From one success to the next, so that quick refusals do not pass for a short wait.
    longest_wait: float = 0


def count_up(port: int, stop: threading.Event) -> Counted:
    counted, last = Counted(), time.monotonic()
    with contextlib.closing(nodes.Client(port)) as connection:
        while time.monotonic() - last < nodes.PATIENCE:
            connection.send("INCR counter")
            reply, now = connection.line(), time.monotonic()
            counted.longest_wait = max(counted.longest_wait, now - last)
            if not reply.startswith(b":"):
                counted.errors.append(reply)
                continue
            counted.values.append(int(reply[1:]))
            last = now
            if stop.is_set():
                break
    return counted


def failover(options: argparse.Namespace) -> bool:
    print(f"{'kill -9':<10}{'longest wait':>14}{'errors':>8}{'acknowledged':>14}{'counter':>9}  exact")
    clean = True
    for number in range(1, options.rounds + 1):
        with start(options, 3) as cluster, concurrent.futures.ThreadPoolExecutor(2 * CLIENTS_PER_NODE) as pool:
            victim, stop = cluster.coordinator("counter"), threading.Event()
            survivors = [port for port in cluster.ports if port != victim]
            try:
                clients = [pool.submit(count_up, port, stop) for port in survivors * CLIENTS_PER_NODE]
                time.sleep(options.seconds / 2)
                cluster.kill(victim)
                time.sleep(options.seconds / 2)
            finally:
                stop.set()
            results = [client.result() for client in clients]
            with contextlib.closing(nodes.Client(survivors[0])) as connection:
                connection.send("INCRBY counter 0")
                counter = int(connection.line().removeprefix(b":"))
        values = sorted(value for result in results for value in result.values)
        errors = [error for result in results for error in result.errors]
        # The total alone would let a lost increment hide a repeated one.
        exact = values == list(range(1, counter + 1))
        wait = max(result.longest_wait for result in results)
        print(f"round {number:<4}{wait:>12.3f} s{len(errors):>8}{len(values):>14,}{counter:>9,}  {'yes' if exact else 'NO'}")
        if errors:
            print(f"    the first error: {errors[0].decode()}")
        clean &= exact and not errors
    return clean


def main() -> None:
    parts = {"queues": queues, "multi": multi, "failover": failover}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--redis", required=True, help="the redis-server to compare with")
    parser.add_argument("--binary", default=str(HERE.parent / "target" / "release" / "redynamo"))
    parser.add_argument("--seconds", type=float, default=5, help="the length of one measurement")
    parser.add_argument("--rounds", type=int, default=3, help="of queues and failover")
    parser.add_argument("parts", nargs="*", metavar="PART")
    options = parser.parse_args()
    if unknown := set(options.parts) - set(parts):
        parser.error(f"no part is called {', '.join(sorted(unknown))}; there are {', '.join(parts)}")
    if options.seconds <= 0 or options.rounds <= 0:
        parser.error("--seconds and --rounds must be positive")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    # The settings of tests would add assertions and threads.
    nodes.DEFAULTS = os.devnull
    for program in (options.binary, options.redis):
        subprocess.run([program, "--version"], check=True)
    clean = True
    for name in options.parts or parts:
        print()
        clean &= parts[name](options)
    sys.exit(0 if clean else 1)


if __name__ == "__main__":
    main()
