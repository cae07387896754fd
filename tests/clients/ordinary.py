"""What people bring from Redis, tried on the whole program: their files, their command lines, their habits.

    ordinary.py PROGRAM
"""

import contextlib
import os
import pathlib
import re
import socket
import subprocess
import sys
import tempfile
import time

import nodes
from checks import check, equal
from nodes import ask

PROGRAM = os.path.abspath(sys.argv[1])
SETTINGS = '# The settings\nmaxclients 500\nmaxmemory "100MB"\n'
FILES = {
    "a Latin-1 comment": b"# f\xfcr alle\n" + SETTINGS.encode(),
    "a byte order mark and CRLF": SETTINGS.replace("\n", "\r\n").encode("utf-8-sig"),
    "capitals and tabs": SETTINGS.upper().replace(" ", "\t").encode(),
    "directives of Valkey": SETTINGS.encode() + b"dual-channel-replication-enabled no\nhide-user-data-from-log yes\n",
}
WORDS = {"help": (0, "redynamo local 3"), "version": (0, "redynamo v="), "statsu": (1, "Did you mean 'redynamo status'?")}


def main():
    cases = [(f"a file with {name}", file_is_read, content) for name, content in FILES.items()]
    cases += [(f"redynamo {word}", word_is_answered, word, *answer) for word, answer in WORDS.items()]
    for function in [compose_command, include_flag, eviction_policy, relative_logfile, admin_port_taken, wait_for_a_node,
                     local_without_a_count, health_of_a_full_disk, average_ttl, keepalive_probes, moved_to_ipv6,
                     entries_read, scan_count, cached_cardinality, debug_sleep, active_expire, events_of_a_script]:
        cases.append((function.__name__.replace("_", " "), function))
    for case in cases:
        with tempfile.TemporaryDirectory(prefix="redynamo-ordinary-") as directory, contextlib.chdir(directory):
            check(*case)


@contextlib.contextmanager
def node(*words, port=None, before=(), host="127.0.0.1"):
    port = port or nodes.free_base(1)
    running = nodes.Node([*before, PROGRAM, *words, "--port", str(port), "--dir", str(port)], port, "output", host)
    try:
        yield port
    finally:
        running.process.stdin.close()
        running.process.wait(nodes.PATIENCE)


def run(*words):
    done = subprocess.run([PROGRAM, *words], capture_output=True, text=True, timeout=nodes.PATIENCE)
    return done.returncode, done.stdout + done.stderr


def has(text, part):
    assert part in text, f"no {part!r} in {text[-300:]!r}"


def eventually(look):
    deadline = time.monotonic() + nodes.PATIENCE
    while not (found := look()):
        assert time.monotonic() < deadline, "it never happens"
        time.sleep(0.05)
    return found


def read(path):
    return pathlib.Path(path).read_text()


def file_is_read(content):
    pathlib.Path("redis.conf").write_bytes(content)
    with node("redis.conf") as port:
        has(ask(port, "CONFIG GET maxmemory"), b"104857600")


def word_is_answered(word, code, part):
    answer = run(word)
    equal(answer[0], code)
    has(answer[1], part)


def compose_command():
    with node("redis-server", "--appendonly", "yes", "--maxclients", "500") as port:
        has(ask(port, "CONFIG GET maxclients"), b"500")


def include_flag():
    pathlib.Path("more.conf").write_text(SETTINGS)
    with node("--include", "more.conf") as port:
        has(ask(port, "CONFIG GET maxclients"), b"500")


def eviction_policy():
    with node("--maxmemory", "100mb", "--maxmemory-policy", "allkeys-lru"):
        has(read("output"), "allkeys-lru: nothing is ever evicted")


def relative_logfile():
    with node("--logfile", "redis.log") as port:
        eventually(lambda: "Ready to accept" in read(f"{port}/redis.log"))


def admin_port_taken():
    """Sentinel listens on 26379, the default beside 6379."""
    port = nodes.free_base(1)
    with socket.create_server(("127.0.0.1", port + 20000)), node(port=port):
        eventually(lambda: "There is nothing at http" in read("output"))


def wait_for_a_node():
    with node() as port:
        equal(run("wait", "--port", str(port))[0], 0)
    equal(run("wait", "0", "--port", str(port))[0], 1)


def local_without_a_count():
    port = nodes.free_base(3)
    with subprocess.Popen([PROGRAM, "local", "--port", str(port)], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as local:
        try:
            nodes.await_answer(port + 2, lambda: local.poll() is None)
        finally:
            local.terminate()


def health_of_a_full_disk():
    def status(path):
        with socket.create_connection(("127.0.0.1", port + 20000)) as connection:
            connection.sendall(f"GET {path} HTTP/1.1\r\n\r\n".encode())
            return int(connection.makefile().readline().split()[1])

    with node() as port:
        ask(port, "CONFIG SET disk-free-min 900000gb")
        eventually(lambda: ask(port, "SET k v").startswith(b"-") and status("/ready") == 503)
        equal(status("/health"), 200)
        eventually(lambda: "'disk-free-min' is" in read("output"))


def average_ttl():
    with node() as port:
        ask(port, "SET k v EX 1000")
        eventually(lambda: re.search(rb"avg_ttl=9\d{5}\b", ask(port, "INFO keyspace")))


def keepalive_probes():
    """A vanished client is dropped after 300 s and three probes of 100 s."""
    strace = ["strace", "-f", "-e", "trace=setsockopt", "-o", "calls"]
    if subprocess.run([*strace, "true"]).returncode:
        assert not os.environ.get("REDYNAMO_NO_SKIPS"), "strace does not work"
        return
    with node(before=strace) as port:
        ask(port, "PING")
    for option in ["TCP_KEEPIDLE, [300]", "TCP_KEEPINTVL, [100]", "TCP_KEEPCNT, [3]"]:
        has(read("calls"), option)


def moved_to_ipv6():
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        return
    port = nodes.free_base(4)
    words = lambda at: ["--bind", "::1", "--node-name", f"node-{at}", "--cluster-port", str(port + 2 + at)]
    with node(*words(0), port=port, host="::1"), socket.create_connection(("::1", port + 2)) as connection:
        replies, keys = connection.makefile("rb"), iter(range(1 << 20))

        def redirection():
            connection.sendall(b"GET %d\r\n" % next(keys))
            return re.match(rb"-MOVED \d+ (\S+)", replies.readline())

        redirection()
        with node(*words(1), "--join", f"[::1]:{port + 10000}", port=port + 1, host="::1"):
            equal(eventually(redirection)[1].rpartition(b":")[0], b"::1")


def entries_read():
    with node() as port:
        answer = ask(port, "XADD s * f v", "XGROUP CREATE s g 0 ENTRIESREAD 7", "XINFO GROUPS s")
        has(answer, b"entries-read\r\n:1\r\n$3\r\nlag\r\n:1\r\n")


def scan_count():
    """One long member makes a table of a small set."""
    with node() as port:
        ask(port, "SADD s " + " ".join(f"member{at}" for at in range(100)) + " " + "x" * 100)
        assert ask(port, "SSCAN s 0 COUNT 5").count(b"member") <= 10


def cached_cardinality():
    with node() as port:
        has(ask(port, "PFADD h a b c", "PFCOUNT h", "PFADD h 1 2 3", "GETRANGE h 15 15"), b"$1\r\n\x80")


def debug_sleep():
    with node("--enable-debug-command", "yes") as port, socket.create_connection(("127.0.0.1", port)) as sleeper:
        began = time.monotonic()
        sleeper.sendall(b"DEBUG SLEEP 3\r\n")
        time.sleep(1)
        has(ask(port, "PING"), b"+PONG")
        assert time.monotonic() - began > 2.9, "another client was served meanwhile"


def active_expire():
    with node("--enable-debug-command", "yes") as port:
        ask(port, "DEBUG SET-ACTIVE-EXPIRE 0", "SET k v PX 100")
        time.sleep(1)
        has(ask(port, "INFO stats"), b"expired_keys:0")
        ask(port, "DEBUG SET-ACTIVE-EXPIRE 1")
        eventually(lambda: b"expired_keys:1" in ask(port, "INFO stats"))


def events_of_a_script():
    with node("--notify-keyspace-events", "KA") as port, socket.create_connection(("127.0.0.1", port), nodes.PATIENCE) as listener:
        listener.sendall(b"SUBSCRIBE __keyspace@0__:k\r\n")
        heard = listener.recv(4096)
        ask(port, """EVAL "redis.call('hset', KEYS[1], 'f', 1) redis.call('hget', KEYS[1], 'f')" 1 k""", "DEL k")
        while not heard.endswith(b"del\r\n"):
            heard += listener.recv(4096)
        equal(re.findall(rb":k\r\n\$\d+\r\n(\w+)", heard), [b"hset", b"del"])


if __name__ == "__main__":
    main()
