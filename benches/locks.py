#!/usr/bin/env python3
"""A load for compare.sh: `locks.py PORT CALLS CLIENTS KEYS`.

Each client takes a lock (SET NX PX) and lets it go (the usual script, by EVALSHA), over and over, one call at a time. Every
lock is free when it is taken and held when it is let go. Prints what redis-benchmark would.
"""

import os
import pathlib
import select
import sys
import time

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parent.parent / "tests" / "clients"))
import nodes  # noqa: E402

UNLOCK = "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) else return 0 end"
TOKEN = "0123456789abcdef0123456789abcdef"


def main():
    port, calls, clients, keys = map(int, sys.argv[1:])
    sha = nodes.Client(port).ask("SCRIPT", "LOAD", UNLOCK)
    began = time.perf_counter()
    times = sorted(run(port, calls, [Client(port, sha, at, max(keys // clients, 1)) for at in range(clients)]))
    print(f"throughput summary: {calls / (time.perf_counter() - began):.2f} requests per second")
    for percent in (50, 99, 99.9):
        print(f"{percent}% <= {times[min(int(len(times) * percent / 100), len(times) - 1)] * 1000:.3f} milliseconds")


class Client:
    """A connection with locks of its own."""

    def __init__(self, port, sha, number, keys):
        # A timeout would add a system call to each send and receive.
        self.socket = nodes.Client(port, timeout=None).socket
        # A run leaves some locks taken: the next one has others.
        names = [f"lock:{os.getpid()}:{number}:{key}" for key in range(min(keys, 2000))]
        self.requests = [
            pair for name in names for pair in (
                (nodes.request("SET", name, TOKEN, "NX", "PX", "30000"), b"+OK\r\n"),
                (nodes.request("EVALSHA", sha, "1", name, TOKEN), b":1\r\n"),
            )
        ]
        self.at = -1

    def ask(self):
        self.at = (self.at + 1) % len(self.requests)
        self.sent = time.perf_counter()
        self.socket.send(self.requests[self.at][0])

    def take(self):
        """The time that the reply took."""
        reply, due = self.socket.recv(100), self.requests[self.at][1]
        if reply != due:
            sys.exit(f"{reply} instead of {due}")
        return time.perf_counter() - self.sent


def run(port, calls, clients):
    times, by_number, ready = [], {client.socket.fileno(): client for client in clients}, select.epoll()
    for number, client in by_number.items():
        ready.register(number, select.EPOLLIN)
        client.ask()
    while len(times) < calls:
        for number, _ in ready.poll():
            times.append(by_number[number].take())
            by_number[number].ask()
    return times


if __name__ == "__main__":
    main()
