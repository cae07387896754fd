#!/usr/bin/env python3
"""What one user's flood does to another user's latency on three nodes, without a rate and with one.

    benches/sharing.py [--binary target/release/redynamo] [--rate 2000] [--seconds 5] [--rounds 3]

The flood is redis-benchmark, with 50 connections and pipelines of 16 `SET`s. The other user sends a `SET` every two milliseconds.
Latencies are in milliseconds, and medians of the rounds.
"""

import argparse
import contextlib
import pathlib
import statistics
import subprocess
import sys
import time

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parent.parent / "tests" / "clients"))
import nodes
import servers

INTERVAL = 0.002


def flooded_commands(client: nodes.Client) -> int:
    rows = dict(pairs(client.ask("DYNAMO.USAGE")))["users"]
    assert isinstance(rows, list)
    return sum(int(str(row["commands"])) for row in map(pairs, rows) if row["user"] == "flood")


def pairs(flat: list[object]) -> dict[object, object]:
    return dict(zip(flat[::2], flat[1::2], strict=True))


def measure(client: nodes.Client, flood_port: int | None, seconds: float) -> tuple[float, float, float]:
    """Returns the client's p50 and p99, and the flood's commands per second."""
    with contextlib.ExitStack() as stack:
        if flood_port:
            words = f"redis-benchmark -p {flood_port} --user flood -a any --dbnum 1 -t set -r 100000 -d 100 -c 50 -P 16 -n 1000000000"
            flood = stack.enter_context(subprocess.Popen(words.split(), stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL))
            stack.callback(flood.kill)
        time.sleep(2)
        latencies: list[float] = []
        before, began = flooded_commands(client), time.monotonic()
        while (start := time.monotonic()) < began + seconds:
            if (reply := client.ask("SET", f"key:{len(latencies)}", "value")) != "OK":
                sys.exit(str(reply))
            latencies.append((time.monotonic() - start) * 1000)
            time.sleep(INTERVAL)
        rate = (flooded_commands(client) - before) / (time.monotonic() - began)
    return statistics.median(latencies), statistics.quantiles(latencies, n=100)[-1], rate


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--binary", default="target/release/redynamo")
    parser.add_argument("--rate", type=int, default=2000)
    parser.add_argument("--seconds", type=float, default=5)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    with servers.redynamo(options.binary, 3) as cluster, contextlib.closing(nodes.Client(cluster.ports[0])) as client:
        client.ask("ACL", "SETUSER", "flood", "on", "nopass", "~*", "+@all")
        port = cluster.ports[0]
        cases = {"no flood": (None, 0), "a limited flood": (port, options.rate), "an unlimited flood": (port, 0)}
        results: dict[str, list[tuple[float, float, float]]] = {title: [] for title in cases}
        for _ in range(options.rounds):
            for title, (flood_port, rate) in cases.items():
                client.ask("CONFIG", "SET", "user-rate", f"flood {rate}")
                results[title].append(measure(client, flood_port, options.seconds))
    print(f"{'':<20}{'p50':>8}{'p99':>8}{'flood, commands/s':>20}")
    for title, rounds in results.items():
        p50, p99, flooded = map(statistics.median, zip(*rounds, strict=True))
        print(f"{title:<20}{p50:>8.2f}{p99:>8.2f}{flooded:>20,.0f}")


if __name__ == "__main__":
    main()
