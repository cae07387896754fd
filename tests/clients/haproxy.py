"""The HAProxy configuration of docs/connecting.md, in front of nodes that die, hang and cannot serve: `haproxy.py BINARY`."""

import contextlib
import pathlib
import re
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable

import nodes
from checks import check, equal

BINARY = sys.argv[1]
PAGE = pathlib.Path(__file__).resolve().parents[2] / "docs/connecting.md"
FRONT = nodes.free_base(4)
PORTS = {FRONT + 1, FRONT + 2, FRONT + 3}


def configuration() -> str:
    text = re.search(r"```haproxy\n(.*?)```", PAGE.read_text(), re.DOTALL)[1].replace("bind :6379", f"bind 127.0.0.1:{FRONT}")
    for port in PORTS:
        text = text.replace(f"10.0.0.{port - FRONT}:6379 check port 26379", f"127.0.0.1:{port} check port {port + 20000}")
    assert "10.0.0." not in text and ":6379" not in text
    return text


def connect() -> socket.socket:
    return socket.create_connection(("127.0.0.1", FRONT), nodes.PATIENCE)


def node_behind(connection: socket.socket) -> int | str | None:
    """The port of the node that takes a write, or its error. None if HAProxy closes the connection."""
    with contextlib.suppress(ConnectionError), connection.makefile() as replies:
        connection.sendall(b"AUTH secret\r\nSET key value\r\nCONFIG GET port\r\n")
        for line in replies:
            if line.startswith("-"):
                return line
            if line.strip().isdigit():
                return int(line)
    return None


def leads_to(expected: Iterable[int | None]) -> None:
    deadline, found = time.monotonic() + nodes.PATIENCE, set()
    while found != set(expected):
        assert time.monotonic() < deadline, f"connections lead to {found}"
        time.sleep(0.1)
        with contextlib.suppress(ConnectionError), contextlib.ExitStack() as stack:
            found = {node_behind(stack.enter_context(connect())) for _ in range(6)}


def frees_the_clients_of_a_hanging_node(cluster: dict[int, nodes.Node]) -> None:
    with connect() as connection:
        node = cluster[node_behind(connection)]
        node.process.send_signal(signal.SIGSTOP)
        equal(connection.recv(1), b"")
    leads_to(PORTS - {node.port})
    node.process.send_signal(signal.SIGCONT)
    leads_to(PORTS)


def main(stack: contextlib.ExitStack) -> None:
    directory, cluster = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory())), {}
    for port in sorted(PORTS):
        words = f"--port {port} --node-name {port} --join 127.0.0.1:{min(PORTS) + 10000} --requirepass secret".split()
        cluster[port] = nodes.Node([BINARY, *words, "--dir", f"{directory}/{port}"], port, directory / "log")
        stack.callback(cluster[port].kill)
    (directory / "haproxy.cfg").write_text(configuration())
    stack.callback(stack.enter_context(subprocess.Popen(["haproxy", "-db", "-dW", "-f", directory / "haproxy.cfg"])).kill)
    check("all nodes get clients", leads_to, PORTS)
    check("a node hangs, and returns", frees_the_clients_of_a_hanging_node, cluster)
    first, second, _ = cluster.values()
    first.kill()
    check("a node dies", leads_to, PORTS - {first.port})
    second.kill()
    check("a node that cannot serve gets no clients", leads_to, [None])
    first.start()
    check("a node returns beside a dead one", leads_to, PORTS - {second.port})


with contextlib.ExitStack() as running:
    main(running)
