#!/usr/bin/env python3
"""What blocked clients and messages cost: CPU of three nodes, beside a Redis with two replicas in the same run.

    benches/waiting.py --redis REDIS_SERVER [--binary target/release/redynamo] [--rounds 3] [CASE ...]

Clients are spread over the nodes, and all use Redis' primary. Redis has `appendonly yes`. The figures are milliseconds of CPU
of all three processes, and medians of the rounds. The exit code is 1 if a reply is wrong.
"""

import argparse
import contextlib
import dataclasses
import pathlib
import resource
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parent.parent / "tests" / "clients"))
import nodes
import servers

# Time for the servers to finish what a reply does not wait for.
SETTLING = 0.2


@dataclasses.dataclass
class Group:
    """Three processes, and the ports at which they take writes."""

    processes: list[nodes.Server]
    ports: list[int]
    stack: contextlib.ExitStack = dataclasses.field(default_factory=contextlib.ExitStack)
    used: float = 0

    def connect(self, count: int) -> list[nodes.Client]:
        clients = (nodes.Client(self.ports[at % len(self.ports)]) for at in range(count))
        return [self.stack.enter_context(contextlib.closing(client)) for client in clients]

    def cpu(self) -> float:
        # The id of a process' CPU clock, as clock_getcpuclockid(3) makes it on Linux.
        return sum(time.clock_gettime(~server.process.pid << 3 | 2) for server in self.processes)

    @contextlib.contextmanager
    def measured(self) -> Iterator[None]:
        before = self.cpu()
        yield
        time.sleep(SETTLING)
        self.used += self.cpu() - before

    def await_blocked(self, count: int) -> None:
        def blocked(port: int) -> int:
            return int(nodes.ask(port, "INFO clients").split(b"\nblocked_clients:")[1].split()[0])

        self.processes[0].wait_for("blocked clients", lambda: sum(map(blocked, self.ports)) == count)
        time.sleep(SETTLING)


def expect(seen: object, wanted: object) -> None:
    if seen != wanted:
        sys.exit(f"{str(seen)[:200]} instead of {wanted}")


def workers(group: Group) -> None:
    """a transaction wakes 500 workers in `BRPOP high low`"""
    producer, *clients = group.connect(501)
    for client in clients:
        client.send("BRPOP high low 0")
    group.await_blocked(len(clients))
    with group.measured():
        producer.pipeline([["MULTI"], ["LPUSH", "low", "job"], ["LPUSH", "high", *range(len(clients))], ["EXEC"], ["DEL", "low"]])
        expect({client.read()[0] for client in clients}, {"high"})


def readers(group: Group) -> None:
    """ten entries reach 500 readers in `XREAD BLOCK`"""
    producer, *clients = group.connect(501)
    last = producer.ask("XADD", "feed", "*", "field", 0)
    for _ in range(10):
        with group.measured():
            for client in clients:
                client.send(f"XREAD BLOCK 0 STREAMS feed {last}")
            time.sleep(SETTLING)
            last = producer.ask("XADD", "feed", "*", "field", 1)
            expect({client.read()[0][1][0][0] for client in clients}, {last})


def idle(group: Group) -> None:
    """5,000 blocked clients wait for ten seconds"""
    clients = group.connect(5000)
    for at, client in enumerate(clients):
        client.send(f"BLPOP queue:{at % 50} 0")
    group.await_blocked(len(clients))
    with group.measured():
        time.sleep(10)


def nothing(group: Group) -> None:
    """no client, for ten seconds"""
    with group.measured():
        time.sleep(10)


def burst(group: Group) -> None:
    """150 MB are published to a channel without subscribers"""
    publisher, *subscribers = group.connect(4)
    for subscriber in subscribers:
        subscriber.ask("SUBSCRIBE", "quiet")
    with group.measured():
        expect(publisher.pipeline([["PUBLISH", "nobody", b"x" * 1_000_000]] * 150), [0] * 150)
    expect([subscriber.ask("PING")[0] for subscriber in subscribers], ["pong"] * 3)


def subscribes(group: Group) -> None:
    """10,000 `SUBSCRIBE`s in pipelines of 1,000"""
    client = group.connect(2)[1]
    with group.measured():
        for first in range(0, 10_000, 1000):
            expect(client.pipeline([["SUBSCRIBE", f"user:{first + at}"] for at in range(1000)])[-1][2], first + 1000)


def lists(group: Group) -> None:
    """1,000 `CLIENT LIST`s of 30 clients"""
    clients = group.connect(30)
    for client in clients:
        client.ask("CLIENT", "SETNAME", "worker")
    with group.measured():
        for _ in range(1000):
            expect(clients[0].ask("CLIENT", "LIST").count(" name=worker "), len(clients))


def draws(group: Group) -> None:
    """2,000 `RANDOMKEY`s among 5,000 keys, of which 4,500 share a hashtag"""
    client = group.connect(1)[0]
    client.pipeline([["SET", f"{{queue}}:{at}" if at < 4500 else f"other:{at}", 1] for at in range(5000)])
    time.sleep(1)
    with group.measured():
        tagged = sum(client.ask("RANDOMKEY").startswith("{") for _ in range(2000))
    expect(1700 < tagged < 1900, True)


CASES: list[Callable[[Group], None]] = [workers, readers, idle, nothing, burst, subscribes, lists, draws]


def start_redis(stack: contextlib.ExitStack, program: str) -> Group:
    started: list[nodes.Server] = []
    for _ in range(3):
        follows = ["--replicaof", "127.0.0.1", str(started[0].port)] if started else ["--repl-diskless-sync-delay", "0"]
        directory = stack.enter_context(tempfile.TemporaryDirectory())
        started.append(stack.enter_context(nodes.plain(program, directory, "--appendonly", "yes", *follows)))
    port = started[0].port
    started[0].wait_for("two replicas", lambda: nodes.ask(port, "INFO replication").count(b"state=online") == 2)
    return Group(started, [port])


def start_nodes(stack: contextlib.ExitStack, program: str) -> Group:
    started: list[nodes.Server] = []
    for at in range(3):
        joins = ["--join", f"127.0.0.1:{started[0].port + 10000}"] if started else []
        directory = stack.enter_context(tempfile.TemporaryDirectory())
        started.append(stack.enter_context(nodes.plain(program, directory, "--node-name", f"node-{at}", *joins)))
    ports = [node.port for node in started]

    def has_formed(port: int) -> bool:
        return servers.is_ready(port) and nodes.ask(port, "DYNAMO.NODES").count(b"same-layout\r\n:1") == 3

    started[0].wait_for("a cluster", lambda: all(map(has_formed, ports)))
    time.sleep(3)
    return Group(started, ports)


def cost(case: Callable[[Group], None], group: Group) -> float:
    group.used = 0
    nodes.ask(group.ports[0], "FLUSHALL")
    with group.stack:
        case(group)
    group.await_blocked(0)
    return group.used * 1000


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--redis", required=True)
    parser.add_argument("--binary", default="target/release/redynamo")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("cases", nargs="*", metavar="CASE", help=", ".join(case.__name__ for case in CASES))
    options = parser.parse_args()
    if unknown := set(options.cases) - {case.__name__ for case in CASES}:
        parser.error(f"no case is called {', '.join(sorted(unknown))}")
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    print(f"{'':<72}{'Redis':>8}{'redynamo':>10}{'ratio':>7}")
    with contextlib.ExitStack() as stack:
        groups = [start_redis(stack, options.redis), start_nodes(stack, options.binary)]
        for case in CASES:
            if case.__name__ in options.cases or not options.cases:
                rounds = [[cost(case, group) for group in groups] for _ in range(options.rounds)]
                theirs, ours = map(statistics.median, zip(*rounds, strict=True))
                print(f"{case.__doc__:<72}{theirs:>8.0f}{ours:>10.0f}{ours / theirs:>7.1f}", flush=True)


if __name__ == "__main__":
    main()
