"""The launcher of servers and the RESP client that all Python tests and benchmarks share."""

import contextlib
import os
import pathlib
import random
import re
import shlex
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Self

# More than any step takes on a busy machine.
PATIENCE = 60
# The database of a cluster in which locks and counters are exact.
STRICT = 9
DEFAULTS = os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "support", "defaults.conf")
# Connections go out from ports above these, and may hold that of a node that is away for a moment.
# The Rust tests, which may run at the same time, use other ranges: see tests/support/ports.rs.
LOWEST, HIGHEST = 8000, 10000

AnyPath = str | pathlib.Path


def free_base(count: int) -> int:
    """A port such that it and the `count - 1` after it are free for clients, nodes (+10000) and metrics (+20000)."""
    while True:
        base = random.randrange(LOWEST, HIGHEST - count)
        wanted = [base + offset + n for offset in (0, 10000, 20000) for n in range(count)]
        if all(is_free(port) for port in wanted):
            return base


def is_free(port: int) -> bool:
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True


def bulk(word: object) -> bytes:
    data = word if isinstance(word, bytes) else str(word).encode()
    return b"$%d\r\n%s\r\n" % (len(data), data)


def request(*words: object) -> bytes:
    return b"".join([b"*%d\r\n" % len(words), *map(bulk, words)])


class Failure(Exception):
    """An error reply. It is returned, not raised."""


class Client:
    """A RESP2 connection. Replies are text, numbers, lists, None or a Failure."""

    def __init__(self, port: int, host: str = "127.0.0.1", timeout: float | None = PATIENCE) -> None:
        self.socket = socket.create_connection((host, port), 5)
        self.socket.settimeout(timeout)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.replies = self.socket.makefile("rb")

    def ask(self, *words: object) -> Any:
        return self.pipeline([words])[0]

    def pipeline(self, commands: Sequence[Iterable[object]]) -> list[Any]:
        self.socket.sendall(b"".join(request(*words) for words in commands))
        return [self.read() for _ in commands]

    def send(self, *lines: str) -> None:
        """Sends inline commands and leaves their replies unread."""
        self.socket.sendall("".join(f"{line}\r\n" for line in lines).encode())

    def line(self) -> bytes:
        line = self.replies.readline()
        if not line.endswith(b"\r\n"):
            raise ConnectionError("closed by the server")
        return line[:-2]

    def read(self) -> Any:
        line = self.line().decode(errors="replace")
        mark, rest = line[:1], line[1:]
        if line in ("$-1", "*-1"):
            return None
        if mark == "*":
            return [self.read() for _ in range(int(rest))]
        if mark == "$":
            return self.replies.read(int(rest) + 2)[:-2].decode(errors="replace")
        return {"+": str, "-": Failure, ":": int}[mark](rest)

    def close(self) -> None:
        self.replies.close()
        self.socket.close()


def ask(port: int, *lines: str, host: str = "127.0.0.1") -> bytes:
    """The raw answers to inline commands, read until the node closes after QUIT."""
    with contextlib.closing(Client(port, host)) as client:
        client.send(*lines, "QUIT")
        return client.replies.read()


def answers(port: int, host: str = "127.0.0.1") -> bool:
    """Whether the server says PONG, or that it wants a password first."""
    try:
        return ask(port, "PING", host=host).startswith((b"+PONG", b"-NOAUTH"))
    except OSError:
        return False


class Server:
    """The process of a node, a Redis or `redynamo local`. Leaving its `with` kills it.

    A start waits for the pattern `ready` in the log, or else for an answer at the port, if it has one. `options` go to Popen.
    """

    def __init__(self, command: Iterable[object], port: int = 0, log: AnyPath = os.devnull, host: str = "127.0.0.1",
                 ready: str | None = None, **options: Any) -> None:
        self.command, self.port, self.log, self.host = list(map(str, command)), port, pathlib.Path(log), host
        self.ready, self.options = ready, {"stdin": subprocess.DEVNULL, **options}
        self.start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()

    def start(self) -> None:
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(self.command, stdout=log, stderr=log, **self.options)
        if self.ready:
            self.await_log(self.ready)
        elif self.port:
            self.await_answer(self.port)

    def await_answer(self, port: int) -> None:
        self.wait_for(f"answer at port {port}", lambda: answers(port, self.host))

    def await_log(self, pattern: str) -> Any:
        """Returns the first match."""
        return self.wait_for(f"{pattern!r} in the log", lambda: re.search(pattern, self.log.read_text(errors="replace")))

    def wait_for(self, what: str, look: Callable[[], Any]) -> Any:
        """Kills the process if the wait fails, since no caller holds a server that is still starting."""
        deadline = time.monotonic() + PATIENCE
        with contextlib.ExitStack() as on_failure:
            on_failure.callback(self.kill)
            while self.process.poll() is None and time.monotonic() < deadline:
                if found := look():
                    on_failure.pop_all()
                    return found
                time.sleep(0.02)
            tail = self.log.read_text(errors="replace")[-3000:]
            raise RuntimeError(f"no {what} (exit code {self.process.poll()}): {shlex.join(self.command)}\n{tail}")

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def stop(self, how: signal.Signals = signal.SIGTERM) -> int | None:
        """Asks it to end; its exit code, or None if it had to be killed."""
        self.process.send_signal(how)
        try:
            return self.process.wait(PATIENCE)
        except subprocess.TimeoutExpired:
            self.kill()
            return None


class Node(Server):
    """A node with the settings of tests. It ends with this program, since its standard input then closes."""

    def __init__(self, command: Iterable[object], port: int, log: AnyPath, host: str = "127.0.0.1") -> None:
        super().__init__([*command, "--exit-with-stdin", "yes"], port, log, host, stdin=subprocess.PIPE, env=clean_environment())


def single(binary: str, directory: AnyPath, log: AnyPath, *directives: str) -> Node:
    port = free_base(1)
    return Node([binary, "--port", port, "--dir", directory, *directives], port, log)


def plain(program: str, directory: AnyPath, *directives: str, log: AnyPath = os.devnull) -> Server:
    """A Redis without snapshots, or a node that is started like one: without the settings of tests."""
    port = free_base(1)
    return Server([program, "--bind", "127.0.0.1", "--port", port, "--dir", directory, "--save", "", *directives], port, log)


def cluster(stack: contextlib.ExitStack, binary: str, count: int, directory: pathlib.Path) -> list[Node]:
    """Nodes that join the first and end with the stack. `node-0` has its data in `0` and logs to `0.log`, and so on."""
    port, started = free_base(count), []
    for at in range(count):
        words = [binary, "--port", port + at, "--dir", directory / str(at), "--node-name", f"node-{at}"]
        joins = ["--join", f"127.0.0.1:{port + 10000}"] if at else []
        started.append(stack.enter_context(Node([*words, *joins], port + at, directory / f"{at}.log")))
    return started


class Local:
    """`redynamo local`: it says which process is which node, and how to bring back one that died. Others may join."""

    def __init__(self, binary: str, count: int, directory: AnyPath, log: AnyPath, cluster_mode: bool = True) -> None:
        self.binary, self.directory = binary, directory
        base = free_base(2 * count)
        cluster_base = base + count
        self.ports = [base + n for n in range(count)]
        self.cluster_ports = [cluster_base + n for n in range(count)]
        self.commands: dict[int, list[str]] = {}
        self.returned: dict[int, Node] = {}
        self.joined: list[Node] = []
        words = [binary, "local", count, "--port", base, "--dir", directory, "--strict-databases", STRICT]
        words += ["--cluster-port", cluster_base] if cluster_mode else []
        self.parent = Server(words, log=log, env=clean_environment())
        for port in self.ports:
            self.parent.await_answer(port)

    def kill(self, port: int) -> None:
        node = self.ports.index(port) + 1
        if node in self.returned:
            self.returned[node].kill()
            return
        os.kill(int(self.parent.await_log(rf"node-{node} is starting, pid (\d+)")[1]), signal.SIGKILL)
        # The logs of other nodes may come between the two lines.
        advice = self.parent.await_log(rf"node-{node} is dead: .* To bring it back:\n(?:.*\n)*?  (.* --node-name .*)\n")
        self.commands[node] = shlex.split(advice[1])

    def start(self, port: int) -> None:
        """Brings a node back by the command that was printed."""
        node = self.ports.index(port) + 1
        if node in self.returned:
            self.returned[node].start()
        else:
            self.returned[node] = Node(self.commands[node], port, self.parent.log)

    def start_and_reset(self, port: int) -> None:
        """Like `start`. A node that has failed before gets its slots back by request, since it would wait for minutes."""
        has_failed_before = self.ports.index(port) + 1 in self.returned
        self.start(port)
        if has_failed_before:
            threading.Thread(target=self.reset_until_it_has_slots, args=(port,), daemon=True).start()

    def reset_until_it_has_slots(self, port: int) -> None:
        cluster_port = self.cluster_ports[self.ports.index(port)]
        deadline = time.monotonic() + PATIENCE
        # The node may be killed again meanwhile.
        with contextlib.suppress(OSError):
            while time.monotonic() < deadline:
                ask(port, "DYNAMO.FAILOVER RESET")
                time.sleep(0.5)
                if all(b"127.0.0.1\r\n:%d\r\n" % cluster_port in ask(other, "CLUSTER SLOTS") for other in self.cluster_ports):
                    return

    def join(self, _: int) -> None:
        """One node more, another one each time; returns when it owns its part."""
        port, name = free_base(2), f"joined-{len(self.joined) + 1}"
        words = ["--port", port, "--cluster-port", port + 1, "--dir", f"{self.directory}/{name}", "--node-name", name,
                 "--join", f"127.0.0.1:{self.ports[0] + 10000}", "--strict-databases", STRICT]
        layout = self.layout()
        self.joined.append(Node([self.binary, *words], port, self.parent.log))
        self.wait_for_a_layout_after(layout)

    def drain(self, _: int) -> None:
        """It gives away what it owns, and stays."""
        layout = self.layout()
        ask(self.ports[0], f"DYNAMO.DRAIN joined-{len(self.joined)}")
        self.wait_for_a_layout_after(layout)

    def leave(self, _: int) -> None:
        """It gives away what it owns, and ends."""
        layout = self.layout()
        ask(self.ports[0], f"DYNAMO.LEAVE joined-{len(self.joined)}")
        self.joined[-1].process.wait(PATIENCE)
        self.wait_for_a_layout_after(layout)

    def layout(self) -> tuple[bytes, bool]:
        """The hash of the layout in force, and whether a change is on its way.

        The version would not do: until a cluster holds data, a join changes its layout but not the version.
        """
        said = ask(self.ports[0], "DYNAMO.LAYOUT")
        return re.findall(rb"hash\r\n\$32\r\n(\w+)", said)[0], b"change\r\n$-1" not in said

    def wait_for_a_layout_after(self, before: tuple[bytes, bool]) -> None:
        deadline = time.monotonic() + PATIENCE
        while (now := self.layout())[0] == before[0] or now[1]:
            if time.monotonic() > deadline:
                raise RuntimeError(f"the layout does not change: {now}")
            time.sleep(0.05)

    def stop(self) -> int | None:
        for node in self.joined:
            node.kill()
        for node in self.returned.values():
            node.stop()
        return self.parent.stop(signal.SIGINT)


def clean_environment() -> dict[str, str]:
    """This environment, with the settings of tests in place of its own."""
    kept = {name: value for name, value in os.environ.items() if not name.startswith("REDYNAMO_")}
    return {**kept, "REDYNAMO_DEFAULTS": DEFAULTS}
