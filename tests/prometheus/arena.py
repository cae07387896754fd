"""A private world: network, mounts and processes of its own. Nodes live in namespaces on a bridge, so that they can be cut off
from each other while clients and Prometheus reach them all; each has a clock that can be wrong and a disk that can fill
up. When the process that began it ends, the kernel ends and removes everything in it."""

import glob
import os
import pathlib
import signal
import subprocess
import sys
import time

sys.path.append(str(pathlib.Path(__file__).resolve().parent.parent / "clients"))
import nodes  # noqa: E402

INSIDE = "REDYNAMO_TEST_ARENA"
NAMESPACES = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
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


class Node:
    """One node: its place, its words, and what can be done to it."""

    def __init__(self, number, binary, directory, words):
        self.name, self.host = f"node-{number}", f"10.78.0.{number}"
        self.admin = f"{self.host}:{ADMIN_PORT}"
        self.binary, self.words, self.server = binary, words, None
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
        environment = nodes.clean_environment()
        if library := next(iter(glob.glob("/usr/lib/*/faketime/libfaketimeMT.so.1")), None):
            environment |= {"LD_PRELOAD": library, "FAKETIME_TIMESTAMP_FILE": str(self.clock), "FAKETIME_NO_CACHE": "1", "FAKETIME_DONT_FAKE_MONOTONIC": "1"}
        self.server = nodes.Server(
            ["nsenter", f"--net={self.namespace}", self.binary, "--bind", self.host, "--node-name", self.name,
             "--protected-mode", "no", "--cluster-secret", "between ourselves", "--dir", str(self.home / "data"), *self.words, *more],
            log=self.log, env=environment)

    def wire(self):
        return nodes.Client(PORT, self.host, timeout=5)

    def info(self, name):
        lines = self.wire().ask("INFO", "everything").splitlines()
        return next((line.partition(":")[2] for line in lines if line.startswith(name + ":")), "")

    def is_ready(self):
        try:
            return self.info("ready") == "1"
        except OSError:
            return False

    def kill(self):
        self.server.kill()

    def end(self):
        self.kill()
        self.holder.kill()
        tool("umount", "--lazy", self.home)

    def pause(self):
        self.server.process.send_signal(signal.SIGSTOP)

    def go_on(self):
        self.server.process.send_signal(signal.SIGCONT)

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
                if node.server.process.poll() is not None:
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
            node.end()

    def cut(self, *groups):
        """Only nodes of one group reach each other; without groups all do."""
        for node in self.nodes:
            own = next((group for group in groups if node in group), self.nodes)
            rules = "".join(f"-A INPUT -s {other.host} -j DROP\n" for other in self.nodes if other not in own)
            node.within("iptables-restore", text=f"*filter\n:INPUT ACCEPT\n:FORWARD ACCEPT\n:OUTPUT ACCEPT\n{rules}COMMIT\n")
