"""Types the dialogues of README.md and docs/, each page in an empty directory, and compares what is shown.

Blocks are marked in the line that opens them: `console` is typed into one shell, command by command; `console server` is
started in place of the servers before, `console server beside` beside them. Three dots stand for any text.

`readme.py [--restart] PROGRAM [PAGE ...]`. With `--restart`, each node in turn is restarted after each section, with the command
line that it had, and must come back with the same peers and data.
"""

import argparse
import contextlib
import itertools
import os
import pathlib
import re
import select
import signal
import subprocess
import tempfile
import time

import nodes
from checks import check, equal

ROOT = pathlib.Path(__file__).resolve().parent.parent.parent
PATIENCE = 60
# Nobody types faster; nodes that have just met take a part of it to know that all are there.
PAUSE = 1
WAITING = "Not founding a cluster yet"


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--restart", action="store_true")
    parser.add_argument("binary", type=pathlib.Path)
    parser.add_argument("pages", nargs="*", type=pathlib.Path)
    options = parser.parse_args()
    for page in options.pages or [ROOT / "README.md", *sorted(ROOT.glob("docs/*.md"))]:
        # A page that starts no server has nothing to type its commands into.
        if "```console server" in page.read_text():
            follow_page(page, options.binary.resolve(), options.restart)


def follow_page(page, binary, restarts):
    text = translated(page.read_text(), nodes.free_base(8))
    with tempfile.TemporaryDirectory(prefix="redynamo-readme-") as directory:
        reader = Reader(binary, directory)
        try:
            for section in text.split("\n## "):
                name, examples = f"{page.name}, {section.splitlines()[0]}", list(blocks(section))
                for kind, lines in examples:
                    check(f"{name}, {lines[0]}", reader.follow, kind, lines)
                if examples and restarts:
                    check(f"{name}, restarts", reader.restart_nodes)
        finally:
            reader.stop()


def translated(text, base):
    """The same on ports of which this machine has some to spare, with other addresses of its own for other machines."""
    ports = {str(port + n): str(base + port - 6379 + n) for port in (6379, 16379, 26379) for n in range(4)}
    ports |= {str(26880 + n): str(base + 20004 + n) for n in range(4)}
    text = re.sub(r"\b\d{4,5}\b", lambda found: ports.get(found[0], found[0]), text)
    text = re.sub(r"\b10\.0\.0\.(\d)\b", lambda found: f"127.0.0.{int(found[1]) + 1}", text)
    text = text.replace("cargo run --release -- ", "redynamo ").replace("cargo run --release\n", "redynamo\n")
    text = text.replace("target/release/redynamo", "redynamo")
    # The default port is one of those.
    text = re.sub(r"redis-cli (?!-p)", f"redis-cli -p {base} ", text)
    # A reader has a terminal, for which redis-cli writes otherwise than for a pipe.
    text = re.sub(r"^\$ redis-cli (?!.*\|)", "$ redis-cli --no-raw ", text, flags=re.MULTILINE)
    text = re.sub(r"\$ (.*\b)?redynamo(?= |\n)(?!.*--port)(?!.*\.conf)(.*)", rf"$ \1redynamo\2 --port {base}", text)
    # Nodes of several machines are called as these are.
    return re.sub(r"--bind (\S+)", r"--bind \1 --node-name at-\1", text)


def blocks(text):
    for kind, body in re.findall(r"^```(console[^\n]*)\n(.*?)^```$", text, re.MULTILINE | re.DOTALL):
        yield kind, body.splitlines()


def entries(lines):
    """Commands, each with what it shows."""
    for line in lines:
        if line.startswith("$ "):
            entry = (line[2:], [])
            yield entry
        else:
            entry[1].append(line)


def words_of(pid, file):
    return pathlib.Path(f"/proc/{pid}/{file}").read_text().split("\0")[:-1]


def nodes_under(pid, binary):
    """The running nodes among a process and its descendants."""
    found = []
    # A process may have ended.
    with contextlib.suppress(OSError):
        for children in pathlib.Path(f"/proc/{pid}").glob("task/*/children"):
            found += [node for child in children.read_text().split() for node in nodes_under(int(child), binary)]
        if pathlib.Path(f"/proc/{pid}/exe").readlink() == binary and "local" not in words_of(pid, "cmdline"):
            found.append(pid)
    return found


def address_of(pid):
    """The flags with which redis-cli reaches a node."""
    words = words_of(pid, "cmdline")
    flags = dict(itertools.pairwise(words))
    return f"-h {flags.get('--bind', '127.0.0.1')} -p {flags['--port']}"


def eventually(look, expected):
    deadline = time.monotonic() + PATIENCE
    while (seen := look()) != expected and time.monotonic() < deadline:
        time.sleep(0.1)
    equal(seen, expected)


class Reader:
    """Someone who types."""

    def __init__(self, binary, directory):
        self.binary, self.directory = binary, directory
        self.environment = {**nodes.clean_environment(), "PATH": f"{binary.parent}:{os.environ['PATH']}"}
        self.servers = []
        self.sites = 1
        self.shell = None

    def open_shell(self):
        self.close_shell()
        self.shell = subprocess.Popen(
            ["bash"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
            cwd=self.directory, env=self.environment,
        )

    def close_shell(self):
        if self.shell:
            self.shell.stdin.close()
            self.shell.wait(PATIENCE)

    def follow(self, kind, lines):
        if kind == "console server":
            self.stop_servers()
            self.open_shell()
        # A generator would hand out a command before its output has been collected.
        for command, expected in list(entries(lines)):
            shown = self.type(command) if kind == "console" else self.serve(command, expected)
            pattern = r".*".join(map(re.escape, "\n".join(expected).split("...")))
            found = (re.fullmatch if kind == "console" else re.search)(pattern, shown.strip(), re.DOTALL)
            assert found, f"`{command}` shows {shown!r}"

    def type(self, command):
        self.shell.stdin.write(f"{command}\necho end of output\n")
        self.shell.stdin.flush()
        shown = ""
        while not shown.endswith("end of output\n"):
            line = self.shell.stdout.readline()
            assert line, f"the shell ended after {shown!r}"
            shown += line
        return shown.removesuffix("end of output\n")

    def serve(self, command, expected):
        """Starts a server; what it says until it is ready, or waits for others as expected, and nothing more comes."""
        log = pathlib.Path(self.directory) / f"server-{time.monotonic_ns()}.log"
        ready = "nodes are ready" if " local " in command else "Ready to accept connections"
        if any(WAITING in line for line in expected):
            ready = WAITING
        if sites := re.search(r"--sites (\d+)", command):
            self.sites = int(sites[1])
        words = ["bash", "-c", f"exec env {command}"]
        self.servers.append(nodes.Server(words, log=log, ready=ready, cwd=self.directory, env=self.environment).process)
        time.sleep(PAUSE)
        return log.read_text()

    def restart_nodes(self):
        """One at a time: restarting all at once would hide that a node comes back different from the others."""
        running = [pid for server in self.servers if server.poll() is None for pid in nodes_under(server.pid, self.binary)]
        assert running, "no node runs"
        if self.sites > 1:
            # The last write may still be on its way to the follower.
            eventually(lambda: len({self.read_all(f"redis-cli {address_of(pid)}") for pid in running}), 1)
        for pid in running:
            self.restart_node(pid, len(running) // self.sites)

    def restart_node(self, pid, count):
        client, command = f"redis-cli {address_of(pid)}", words_of(pid, "cmdline")
        environment = dict(variable.split("=", 1) for variable in words_of(pid, "environ"))

        def count_live():
            return re.findall(r"nodes_live:(\d+)", self.type(f"{client} info redynamo"))

        eventually(count_live, [str(count)])
        data = self.read_all(client)
        with open(os.pidfd_open(pid), "rb", buffering=0) as process:
            os.kill(pid, signal.SIGTERM)
            assert select.select([process], [], [], PATIENCE)[0], "the node does not stop"
        log = pathlib.Path(self.directory) / f"restart-{time.monotonic_ns()}.log"
        # A node of `redynamo local` ends when its standard input closes.
        node = nodes.Server(command, log=log, executable=self.binary, stdin=subprocess.PIPE, cwd=self.directory, env=environment)
        self.servers.append(node.process)
        eventually(count_live, [str(count)])
        eventually(lambda: self.read_all(client), data)

    def read_all(self, client):
        shown = self.type(f'{client} --scan | sort | while read -r key; do echo "$key"; {client} --no-raw dump "$key"; done')
        # An example may end without a majority, and the refusal then says whom it has tried.
        return re.sub("NOREPLICAS.*", "NOREPLICAS", shown)

    def stop_servers(self):
        for server in reversed(self.servers):
            server.send_signal(signal.SIGINT)
        for server in self.servers:
            server.wait(PATIENCE)
        self.servers.clear()
        self.sites = 1

    def stop(self):
        self.close_shell()
        for server in self.servers:
            server.terminate()
        for server in self.servers:
            try:
                server.wait(PATIENCE)
            except subprocess.TimeoutExpired:
                server.kill()


if __name__ == "__main__":
    main()
