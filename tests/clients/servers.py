"""Fresh servers behind one interface, for comparing them: a Redis, a single node or a cluster."""

import collections
import contextlib
import dataclasses
import pathlib
import re
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator

import nodes


@dataclasses.dataclass
class Servers:
    ports: list[int]
    log: pathlib.Path
    # Both take a port. `kill` sends SIGKILL, and `start` brings the server back with its data.
    kill: Callable[[int], None]
    start: Callable[[int], None]

    def coordinator(self, key: str) -> int:
        """The port of the node that coordinates a key."""
        answer = nodes.ask(self.ports[0], f"DYNAMO.WHERE {key}")
        for port, coordinates in re.findall(rb"address\r\n\$\d+\r\n\S+:(\d+)\r\n.*?coordinator\r\n:(\d)", answer, re.DOTALL):
            if coordinates == b"1":
                return int(port)
        raise RuntimeError(f"no node coordinates {key}: {answer!r}")

    def busiest(self, keys: Iterable[str]) -> int:
        """The port of the node that coordinates most of the keys."""
        return collections.Counter(map(self.coordinator, keys)).most_common(1)[0][0]


@contextlib.contextmanager
def redis(program: str, *directives: str) -> Iterator[Servers]:
    """A Redis that logs its writes, as a node does."""
    with tempfile.TemporaryDirectory(prefix="redynamo-redis-") as directory:
        yield from alone(nodes.plain(program, directory, "--appendonly", "yes", *directives, log=f"{directory}/log"))


@contextlib.contextmanager
def redynamo(program: str, count: int) -> Iterator[Servers]:
    with tempfile.TemporaryDirectory(prefix="redynamo-nodes-") as directory:
        data, log = f"{directory}/data", pathlib.Path(directory, "log")
        if count == 1:
            yield from alone(nodes.single(program, data, log))
            return
        local = nodes.Local(program, count, data, log, cluster_mode=False)
        try:
            # Nodes answer PING before the cluster has formed, and until then coordinators still move.
            deadline = time.monotonic() + nodes.PATIENCE
            while not has_formed(local):
                if time.monotonic() > deadline:
                    raise RuntimeError(f"the cluster does not form: {log.read_text()}")
                time.sleep(0.05)
            yield Servers(local.ports, log, local.kill, local.start)
        finally:
            local.stop()


def has_formed(local: nodes.Local) -> bool:
    """Whether every node has caught up and owns partitions, and no change of the layout is under way."""
    return all(is_ready(port) and b"owners" in nodes.ask(port, "DYNAMO.TERMS") for port in local.ports) and not local.layout()[1]


def is_ready(port: int) -> bool:
    return b"\r\nready:1\r\n" in nodes.ask(port, "INFO redynamo")


def alone(node: nodes.Server) -> Iterator[Servers]:
    with node:
        yield Servers([node.port], node.log, lambda _: node.kill(), lambda _: node.start())
