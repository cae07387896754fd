#!/usr/bin/env python3
"""How long a node of three needs to fetch all its rows, until it coordinates again.

    benches/catch_up.py [--rows 1000000] [--rounds 5] [PROGRAM ...]

Each program gets a cluster of its own, and they take turns. Half of the rows are strings of 100 bytes, the rest are members of
sets of very different sizes. In each round the third node is killed and comes back with an empty directory.
"""

import argparse
import contextlib
import os
import pathlib
import shutil
import statistics
import subprocess
import sys
import tempfile
import time

ROOT = pathlib.Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT / "tests" / "clients"))
import nodes  # noqa: E402

CAUGHT_UP = "This node has caught up"
SET_SIZES = [3, 40, 300, 300, 5_000, 3, 40, 50_000]
MEMBERS_AT_ONCE = 500


def commands(rows):
    for number in range(rows // 2):
        yield ["SET", f"key:{number}", "v" * 100]
    left = rows - rows // 2
    for number in range(rows):
        size = min(left, SET_SIZES[number % len(SET_SIZES)])
        for first in range(0, size, MEMBERS_AT_ONCE):
            members = range(first, min(size, first + MEMBERS_AT_ONCE))
            yield ["SADD", f"set:{number}", *(f"member:{member}" for member in members)]
        left -= size


def cpu_seconds(running):
    stats = (pathlib.Path(f"/proc/{node.process.pid}/stat").read_text().split() for node in running)
    return sum(int(stat[13]) + int(stat[14]) for stat in stats) / os.sysconf("SC_CLK_TCK")


class Cluster:
    """Three nodes of one program."""

    def __init__(self, program, stack):
        self.directory = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.nodes = nodes.cluster(stack, program, 3, self.directory)
        self.port = self.nodes[0].port
        while b"change\r\n$-1" not in nodes.ask(self.port, "DYNAMO.LAYOUT"):
            time.sleep(0.1)

    def fill(self, rows):
        lines = "".join(" ".join(words) + "\r\n" for words in commands(rows))
        subprocess.run(["redis-cli", "-p", str(self.port), "--pipe"], input=lines.encode(), check=True, capture_output=True)

    def catch_up(self):
        """Seconds until the third node has caught up, and the CPU seconds of all three."""
        third = self.nodes[2]
        third.kill()
        shutil.rmtree(self.directory / "2")
        third.log.unlink()
        # Until the others have noticed, it would be taken for a twin.
        time.sleep(5)
        began, before = time.monotonic(), cpu_seconds(self.nodes[:2])
        third.start()
        while CAUGHT_UP not in third.log.read_text():
            time.sleep(0.05)
        return time.monotonic() - began, cpu_seconds(self.nodes) - before


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", type=int, default=1_000_000)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("programs", nargs="*", default=[str(ROOT / "target" / "release" / "redynamo")])
    options = parser.parse_args()
    with contextlib.ExitStack() as stack:
        clusters = [Cluster(program, stack) for program in options.programs]
        for cluster in clusters:
            cluster.fill(options.rows)
        rounds = [[cluster.catch_up() for cluster in clusters] for _ in range(options.rounds)]
    for program, results in zip(options.programs, zip(*rounds)):
        seconds, cpu = map(statistics.median, zip(*results))
        each = " ".join(f"{seconds:.1f}" for seconds, _ in results)
        print(f"{program}: {seconds:.1f} s and {cpu:.1f} s of CPU; rounds {each}")


if __name__ == "__main__":
    main()
