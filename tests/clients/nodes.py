"""Nodes as people run them: one by itself, and several by `redynamo local`."""

import contextlib
import os
import random
import re
import shlex
import signal
import socket
import subprocess
import threading
import time

# More than any step takes on a busy machine.
PATIENCE = 60
# The database of a cluster in which locks and counters are exact.
STRICT = 9
DEFAULTS = os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "common", "defaults.conf")
# Connections go out from ports above these, and may hold that of a node that is away for a moment.
# The Rust tests, which may run at the same time, use other ranges: see tests/common/ports.rs.
LOWEST, HIGHEST = 8000, 10000


def free_base(count):
    """A port such that it and the `count - 1` after it are free for clients, nodes (+10000) and metrics (+20000)."""
    while True:
        base = random.randrange(LOWEST, HIGHEST - count)
        wanted = [base + offset + n for offset in (0, 10000, 20000) for n in range(count)]
        if all(is_free(port) for port in wanted):
            return base


def is_free(port):
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True


def ask(port, *lines, host="127.0.0.1"):
    """The raw answers to inline commands, read until the node closes after QUIT."""
    with socket.create_connection((host, port), 5) as connection:
        connection.settimeout(PATIENCE)
        connection.sendall("".join(f"{line}\r\n" for line in [*lines, "QUIT"]).encode())
        answer = b""
        while piece := connection.recv(4096):
            answer += piece
    return answer


def await_answer(port, is_alive, host="127.0.0.1"):
    """Waits until the node at `port` says PONG, or that it wants a password first."""
    deadline = time.monotonic() + PATIENCE
    while time.monotonic() < deadline:
        if not is_alive():
            raise RuntimeError(f"the node of port {port} ended before it answered")
        try:
            if ask(port, "PING", host=host).startswith((b"+PONG", b"-NOAUTH")):
                return
        except OSError:
            pass
        time.sleep(0.02)
    raise RuntimeError(f"port {port} does not answer")


class Node:
    """One node with a directory of its own. It ends with this program, since its standard input then closes."""

    def __init__(self, command, port, log, host="127.0.0.1"):
        self.command, self.port, self.log, self.host = command, port, log, host
        self.process = None
        self.start()

    def start(self):
        with open(self.log, "ab") as log:
            self.process = subprocess.Popen(
                [*self.command, "--exit-with-stdin", "yes"],
                stdin=subprocess.PIPE, stdout=log, stderr=log, env=clean_environment(),
            )
        try:
            await_answer(self.port, lambda: self.process.poll() is None, self.host)
        except RuntimeError as error:
            with open(self.log, errors="replace") as log:
                raise RuntimeError(f"{error} (exit code {self.process.poll()}):\n{''.join(log.readlines()[-20:])}") from None

    def kill(self):
        self.process.kill()
        self.process.wait()

    def stop(self):
        """Asks it to end; its exit code."""
        self.process.terminate()
        try:
            return self.process.wait(PATIENCE)
        except subprocess.TimeoutExpired:
            self.kill()
            return None


def single(binary, directory, log, *directives):
    port = free_base(1)
    return Node([binary, "--port", str(port), "--dir", directory, *directives], port, log)


class Local:
    """`redynamo local`: it says which process is which node, and how to bring back one that died. Others may join."""

    def __init__(self, binary, count, directory, log, cluster_mode=True):
        self.binary, self.directory, self.joined, self.joins = binary, directory, None, 0
        base = free_base(2 * count)
        cluster_base = base + count
        self.ports = [base + n for n in range(count)]
        self.cluster_ports = [cluster_base + n for n in range(count)]
        self.log_path = log
        self.pids, self.commands, self.returned = {}, {}, {}
        self.changed = threading.Condition()
        self.process = subprocess.Popen(
            [binary, "local", str(count), "--port", str(base), "--dir", directory, "--strict-databases", str(STRICT),
             *(["--cluster-port", str(cluster_base)] if cluster_mode else [])],
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, env=clean_environment(),
        )
        self.reader = threading.Thread(target=self.read, daemon=True)
        self.reader.start()
        try:
            for port in self.ports:
                await_answer(port, lambda: self.process.poll() is None)
        except BaseException:
            self.stop()
            raise

    def read(self):
        dead = None
        with open(self.log_path, "ab") as log:
            for raw in self.process.stdout:
                log.write(raw)
                log.flush()
                line = raw.decode(errors="replace").rstrip()
                with self.changed:
                    if found := re.match(r"node-(\d+) is starting, pid (\d+)", line):
                        self.pids[int(found[1])] = int(found[2])
                    elif found := re.match(r"node-(\d+) is dead: .* To bring it back:", line):
                        dead = int(found[1])
                    elif dead is not None:
                        self.commands[dead] = shlex.split(line)
                        dead = None
                    self.changed.notify_all()

    def kill(self, port):
        node = self.ports.index(port) + 1
        if node in self.returned:
            self.returned[node].kill()
            return
        os.kill(self.pids[node], signal.SIGKILL)
        with self.changed:
            if not self.changed.wait_for(lambda: node in self.commands, PATIENCE):
                raise RuntimeError(f"`redynamo local` does not say that node-{node} is dead")

    def start(self, port):
        """Brings a node back by the command that was printed."""
        node = self.ports.index(port) + 1
        if node in self.returned:
            self.returned[node].start()
        else:
            self.returned[node] = Node(self.commands[node], port, self.log_path)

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
                if all(b":%d\r\n" % cluster_port in ask(other, "CLUSTER SLOTS") for other in self.cluster_ports):
                    return

    def join(self, _):
        """One node more, another one each time; returns when it owns its part."""
        self.joins += 1
        port = free_base(2)
        words = ["--port", port, "--cluster-port", port + 1, "--dir", f"{self.directory}/joined-{self.joins}",
                 "--node-name", f"joined-{self.joins}", "--join", f"127.0.0.1:{self.ports[0] + 10000}",
                 "--strict-databases", STRICT]
        layout = self.layout()
        self.joined = Node([self.binary, *map(str, words)], port, self.log_path)
        self.wait_for_a_layout_after(layout)

    def drain(self, _):
        """It gives away what it owns, and stays."""
        layout = self.layout()
        ask(self.ports[0], f"DYNAMO.DRAIN joined-{self.joins}")
        self.wait_for_a_layout_after(layout)

    def leave(self, _):
        """It gives away what it owns, and ends."""
        layout = self.layout()
        ask(self.ports[0], f"DYNAMO.LEAVE joined-{self.joins}")
        self.joined.process.wait(PATIENCE)
        self.wait_for_a_layout_after(layout)

    def layout(self):
        """The version that is in force, and whether a change is on its way."""
        said = ask(self.ports[0], "DYNAMO.LAYOUT")
        return int(re.search(rb"version\r\n:(\d+)", said)[1]), b"change\r\n$-1" not in said

    def wait_for_a_layout_after(self, before):
        deadline = time.monotonic() + PATIENCE
        while (now := self.layout())[0] <= before[0] or now[1]:
            if time.monotonic() > deadline:
                raise RuntimeError(f"the layout does not change: {now}")
            time.sleep(0.05)

    def stop(self):
        if self.joined and self.joined.process.poll() is None:
            self.joined.kill()
        for node in self.returned.values():
            node.stop()
        self.process.send_signal(signal.SIGINT)
        try:
            code = self.process.wait(PATIENCE)
        except subprocess.TimeoutExpired:
            self.process.kill()
            code = None
        self.reader.join(PATIENCE)
        return code


def clean_environment():
    """This environment, with the settings of tests in place of its own."""
    kept = {name: value for name, value in os.environ.items() if not name.startswith("REDYNAMO_")}
    return {**kept, "REDYNAMO_DEFAULTS": DEFAULTS}
