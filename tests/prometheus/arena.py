"""A private world: network, mounts and processes of its own. Nodes live in namespaces on a bridge, so that they can be cut off
from each other while clients and Prometheus reach them all; each has a clock that can be wrong and a disk that can fill
up. When the process that began it ends, the kernel ends and removes everything in it."""

import glob
import os
import pathlib
import signal
import socket
import subprocess
import sys
import time

INSIDE = "REDYNAMO_TEST_ARENA"
NAMESPACES = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
DEFAULTS = pathlib.Path(__file__).resolve().parent.parent / "common" / "defaults.conf"
DISK = "size=200m"
PATIENCE = 60
PORT, PEER_PORT, ADMIN_PORT = 6379, 16379, 26379


def enter():
    """Starts this program anew in an arena, unless it is in one. False where the machine allows none."""
    if os.environ.pop(INSIDE, None):
        return True
    if subprocess.run([*NAMESPACES, "ip", "link", "add", "probe", "type", "bridge"], capture_output=True).returncode:
        return False
    sys.stdout.flush()
    os.execvpe(NAMESPACES[0], [*NAMESPACES, sys.executable, *sys.argv], {**os.environ, INSIDE: "1"})


def tool(*words, text=None):
    subprocess.run([str(word) for word in words], check=True, input=text, text=True, capture_output=True)


class Wire:
    """A client: one command, one reply, as text, numbers and lists; errors are raised."""

    def __init__(self, host, patience=5):
        self.socket = socket.create_connection((host, PORT), patience)
        self.input = self.socket.makefile("rb")

    def ask(self, *words):
        return self.pipeline([words])[0]

    def pipeline(self, commands):
        """All replies; an error is among them."""
        self.send(commands)
        return [self.read() for _ in commands]

    def send(self, commands):
        parts = [b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(w), w) for w in map(encoded, words)) for words in commands]
        self.socket.sendall(b"".join(parts))

    def read(self):
        line = self.input.readline()
        if not line:
            raise ConnectionError("closed")
        mark, rest = line[:1], line[1:-2].decode(errors="replace")
        if mark == b"$":
            return None if rest == "-1" else self.input.read(int(rest) + 2)[:-2].decode(errors="replace")
        if mark == b"*":
            return [self.read() for _ in range(int(rest))]
        if mark == b"-":
            return RuntimeError(rest)
        return int(rest) if mark == b":" else rest


def encoded(word):
    return str(word).encode()


class Node:
    """One node: its place, its words, and what can be done to it."""

    def __init__(self, number, binary, directory, words):
        self.name, self.host = f"node-{number}", f"10.78.0.{number}"
        self.admin = f"{self.host}:{ADMIN_PORT}"
        self.binary, self.words, self.process = binary, words, None
        self.home, self.log = directory / self.name, directory / f"{self.name}.log"
        self.home.mkdir()
        tool("mount", "-t", "tmpfs", "-o", DISK, "disk", self.home)
        self.holder = subprocess.Popen(["unshare", "--net", "sleep", "infinity"])
        self.namespace = f"/proc/{self.holder.pid}/ns/net"
        while os.readlink(self.namespace) == os.readlink("/proc/self/ns/net"):
            time.sleep(0.01)
        link = f"link{number}"
        tool("ip", "link", "add", link, "type", "veth", "peer", "name", "eth0", "netns", self.holder.pid)
        tool("ip", "link", "set", link, "master", "bridge", "up")
        for words in (["addr", "add", f"{self.host}/24", "dev", "eth0"], ["link", "set", "eth0", "up"], ["link", "set", "lo", "up"]):
            self.within("ip", *words)
        self.set_clock(0)

    def within(self, *words, text=None):
        tool("nsenter", f"--net={self.namespace}", *words, text=text)

    def start(self, *more):
        environment = {name: value for name, value in os.environ.items() if not name.startswith("REDYNAMO_")}
        environment["REDYNAMO_DEFAULTS"] = str(DEFAULTS)
        if library := next(iter(glob.glob("/usr/lib/*/faketime/libfaketimeMT.so.1")), None):
            environment |= {"LD_PRELOAD": library, "FAKETIME_TIMESTAMP_FILE": str(self.clock), "FAKETIME_NO_CACHE": "1", "FAKETIME_DONT_FAKE_MONOTONIC": "1"}
        with open(self.log, "ab") as log:
            self.process = subprocess.Popen(
                ["nsenter", f"--net={self.namespace}", self.binary, "--bind", self.host, "--node-name", self.name,
                 "--protected-mode", "no", "--cluster-secret", "between ourselves", "--dir", str(self.home / "data"), *self.words, *more],
                stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=environment)

    def wire(self):
        return Wire(self.host)

    def info(self, name):
        lines = self.wire().ask("INFO", "everything").splitlines()
        return next((line.partition(":")[2] for line in lines if line.startswith(name + ":")), "")

    def is_ready(self):
        try:
            return self.info("ready") == "1"
        except OSError:
            return False

    def kill(self):
        self.process.kill()
        self.process.wait()

    def pause(self):
        self.process.send_signal(signal.SIGSTOP)

    def go_on(self):
        self.process.send_signal(signal.SIGCONT)

    @property
    def clock(self):
        return self.home.with_suffix(".clock")

    def set_clock(self, seconds):
        self.clock.with_suffix(".next").write_text(f"{seconds:+.3f}\n")
        self.clock.with_suffix(".next").rename(self.clock)

    def fill_disk(self, left):
        """Takes all room but so many bytes."""
        with open(self.home / "ballast", "ab", buffering=0) as ballast:
            while (room := self.room() - left) > 0:
                try:
                    ballast.write(bytes(min(room, 1 << 16)))
                except OSError:
                    return

    def room(self):
        stat = os.statvfs(self.home)
        return stat.f_bavail * stat.f_frsize

    def free_disk(self):
        (self.home / "ballast").unlink()


class Cluster:
    """As many nodes, that know each other."""

    def __init__(self, count, binary, directory, *words):
        tool("ip", "link", "set", "lo", "up")
        tool("ip", "link", "add", "bridge", "type", "bridge")
        tool("ip", "addr", "add", "10.78.0.254/24", "dev", "bridge")
        tool("ip", "link", "set", "bridge", "up")
        self.binary, self.directory, self.words, self.nodes = binary, pathlib.Path(directory), words, []
        for _ in range(count):
            self.add()

    def add(self, *more):
        """Starts another node, which joins the first."""
        join = ["--join", f"{self.nodes[0].host}:{PEER_PORT}"] if self.nodes else []
        node = Node(len(self.nodes) + 1, self.binary, self.directory, [*self.words, *join])
        self.nodes.append(node)
        node.start(*more)

    def wait_until_whole(self, ready=True):
        deadline = time.monotonic() + PATIENCE
        count = str(len(self.nodes))
        while not all((not ready or node.is_ready()) and node.info("nodes_live") == count for node in self.nodes):
            for node in self.nodes:
                if node.process.poll() is not None:
                    raise RuntimeError(f"{node.name} has ended:\n{node.log.read_text(errors='replace')[-2000:]}")
            if time.monotonic() > deadline:
                raise RuntimeError("the nodes do not come together")
            time.sleep(0.2)

    def wait_until_spread(self):
        """Until each node has what it is to own."""
        deadline = time.monotonic() + PATIENCE
        while any(node.info("partitions_owned") == "0" or node.info("transfer_partitions_left") != "0" for node in self.nodes):
            if time.monotonic() > deadline:
                raise RuntimeError("the newcomer does not get what it is to own")
            time.sleep(0.2)

    def end(self):
        """Their directories can be removed afterwards."""
        for node in self.nodes:
            node.kill()
            node.holder.kill()
            tool("umount", "--lazy", node.home)

    def cut(self, *groups):
        """Only nodes of one group reach each other; without groups all do."""
        for node in self.nodes:
            own = next((group for group in groups if node in group), self.nodes)
            rules = "".join(f"-A INPUT -s {other.host} -j DROP\n" for other in self.nodes if other not in own)
            node.within("iptables-restore", text=f"*filter\n:INPUT ACCEPT\n:FORWARD ACCEPT\n:OUTPUT ACCEPT\n{rules}COMMIT\n")
