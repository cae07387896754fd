"""What people bring from Redis, tried on the whole program: their files, their command lines, their habits.

    ordinary.py PROGRAM
"""

import contextlib
import os
import pathlib
import re
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time

import nodes
from checks import Lacking, check, equal
from nodes import ask

PROGRAM = os.path.abspath(sys.argv[1])
SETTINGS = '# The settings\nmaxclients 500\nmaxmemory "100MB"\n'
FILES = {
    "a Latin-1 comment": b"# f\xfcr alle\n" + SETTINGS.encode(),
    "a byte order mark and CRLF": SETTINGS.replace("\n", "\r\n").encode("utf-8-sig"),
    "capitals and tabs": SETTINGS.upper().replace(" ", "\t").encode(),
    "directives of Valkey": SETTINGS.encode() + b"dual-channel-replication-enabled no\nhide-user-data-from-log yes\n",
}
WORDS = {"help": (0, "redynamo local 3"), "version": (0, "redynamo v="), "statsu": (1, "Did you mean 'redynamo status'?"),
         "stop": (1, "redis-cli shutdown"), "start": (1, "alone starts a node")}


def main():
    cases = [(f"a file with {name}", file_is_read, content) for name, content in FILES.items()]
    cases += [(f"redynamo {word}", word_is_answered, word, *answer) for word, answer in WORDS.items()]
    for function in [compose_command, include_flag, eviction_policy, relative_logfile, admin_port_taken, wait_for_a_node,
                     local_without_a_count, health_of_a_full_disk, average_ttl, keepalive_probes, moved_to_ipv6,
                     entries_read, scan_count, cached_cardinality, debug_sleep, active_expire, events_of_a_script,
                     daemonize, host_flag, missing_words, status_without_keys, transfers_after_a_join, advice_for_a_dead_node,
                     control_group, moving_to_ipv6, keys_that_end_at_once, memory_after_unlink, unsynced_journal,
                     order_of_fields, plan_of_a_replacement, flush_during_a_stall, merges, join_under_light_load]:
        cases.append((function.__name__.replace("_", " "), function))
    for case in cases:
        with tempfile.TemporaryDirectory(prefix="redynamo-ordinary-") as directory, contextlib.chdir(directory):
            check(*case)


@contextlib.contextmanager
def node(*words, port=None, before=(), host="127.0.0.1"):
    port = port or nodes.free_base(1)
    directory = [] if "--dir" in words else ["--dir", str(port)]
    running = nodes.Node([*before, PROGRAM, *words, "--port", str(port), *directory], port, "output", host)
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


def figure(port, name):
    return int(re.search(rf"\n{name}:(\d+)", ask(port, "INFO everything").decode())[1])


def await_live(port, count):
    eventually(lambda: run("status", "--port", str(port))[1].count(" live ") == count)


def require_ipv6():
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError as error:
        raise Lacking("IPv6") from error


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
        has(read("output"), "allkeys-lru: keys are evicted only when")


def relative_logfile():
    with node("--logfile", "redis.log") as port:
        eventually(lambda: "Ready to accept" in read(f"{port}/redis.log"))


def admin_port_taken():
    """Sentinel listens on 26379, the default beside 6379."""
    port = nodes.free_base(1)
    with socket.create_server(("127.0.0.1", port + 20000)), node(port=port):
        eventually(lambda: "Cannot serve http" in read("output"))


def wait_for_a_node():
    with node() as port:
        equal(run("wait", "--port", str(port))[0], 0)
    equal(run("wait", "0", "--port", str(port))[0], 1)


def local_without_a_count():
    port = nodes.free_base(3)
    assert nodes.Server([PROGRAM, "local", "--port", port], port + 2, "output").stop() is not None, "it does not stop"


def health_of_a_full_disk():
    def status(path):
        with socket.create_connection(("127.0.0.1", port + 20000)) as connection:
            connection.sendall(f"GET {path} HTTP/1.1\r\n\r\n".encode())
            return int(connection.makefile().readline().split()[1])

    with node() as port:
        ask(port, "CONFIG SET disk-free-min 900000gb")
        eventually(lambda: ask(port, "SET k v").startswith(b"-"))
        equal([status("/health"), status("/ready")], [200, 200])
        eventually(lambda: "'disk-free-min' is" in read("output"))


def average_ttl():
    with node() as port:
        ask(port, "SET k v EX 1000")
        eventually(lambda: re.search(rb"avg_ttl=9\d{5}\b", ask(port, "INFO keyspace")))


def keepalive_probes():
    """A vanished client is dropped after 300 s and three probes of 100 s."""
    strace = ["strace", "-f", "-e", "trace=setsockopt", "-o", "calls"]
    with node(before=strace) as port:
        ask(port, "PING")
    for option in ["TCP_KEEPIDLE, [300]", "TCP_KEEPINTVL, [100]", "TCP_KEEPCNT, [3]"]:
        has(read("calls"), option)


def moved_to_ipv6():
    require_ipv6()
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


def daemonize():
    """As Debian's redis.conf has it."""
    port = nodes.free_base(1)
    pathlib.Path("redis.conf").write_text(f"port {port}\ndaemonize yes\ndir ./\npidfile redis.pid\nlogfile redis.log\n")
    equal(run("redis.conf"), (0, ""))
    try:
        has(ask(port, "PING"), b"+PONG")
    finally:
        os.kill(int(read("redis.pid")), signal.SIGTERM)
        eventually(lambda: not os.path.exists("redis.pid"))


def host_flag():
    """A health check that was written for redis-cli must fail where no node is."""
    with node("--bind", "127.0.0.2", host="127.0.0.2") as port:
        equal(run("ping", "-h", "127.0.0.2", "-p", str(port)), (0, "+PONG\n"))
        has(run("status", "-p", str(port), "--host", "127.0.0.2")[1], "1 of 1 nodes answer")
    equal(run("ping", "-h", "127.0.0.2", "-p", str(port))[0], 1)
    has(run("ping", "-h")[1], "Usage: redynamo ping")


def missing_words():
    with node() as port:
        for words, usage in [(["replace", "node-2"], "replace GONE NODE"), (["leave"], "leave NODE"), (["where"], "where KEY")]:
            has(run(*words, "--port", str(port))[1], f"Usage: redynamo {usage}")


def status_without_keys():
    with node() as port:
        has(run("status", "--port", str(port))[1], ", 0 keys")


def transfers_after_a_join():
    with node("--node-name", "first") as port:
        ask(port, "SET k v")
        with node("--node-name", "second", "--join", f"127.0.0.1:{port + 10000}"):
            has(run("transfers", "--port", str(port))[1], "no change is in progress")
            equal(ask(port, "DYNAMO.LAYOUT").count(b"owned\r\n:256\r\n"), 2)


def advice_for_a_dead_node():
    """What the program says to type works as typed, without the sources at hand."""
    port = nodes.free_base(2)
    local = nodes.Server([PROGRAM, "local", 2, "--port", port, "--dir", "own"], log="output", ready="2 nodes are ready")
    try:
        os.kill(figure(port + 1, "process_id"), signal.SIGKILL)
        hint = eventually(lambda: re.search(r"To bring it back:\n(.*)\n", read("output")))[1].split()
        advice = run("doctor", "--port", str(port))[1]
        equal((hint.count("--port"), hint.count("--dir"), "docs/" in advice), (1, 1, False))
        has(run("help", re.search(r"redynamo help (\w+)", advice)[1])[1], "Is data safe?")
    finally:
        assert local.stop() is not None, "it does not stop"


def control_group():
    """A service of systemd has its limit in a group below the root. Only this node sees the made-up files."""
    pathlib.Path("groups/system.slice/node.service").mkdir(parents=True)
    pathlib.Path("groups/system.slice/node.service/memory.max").write_text(f"{512 << 20}\n")
    pathlib.Path("cgroup").write_text("0::/system.slice/node.service\n")
    mounts = 'mount --bind groups /sys/fs/cgroup && mount --bind cgroup /proc/$$/cgroup && exec "$0" "$@"'
    confined = ["unshare", "--mount", "sh", "-c", mounts]
    with node(before=confined) as port:
        equal(figure(port, "total_system_memory"), 512 << 20)


def moving_to_ipv6():
    """redis-py keeps its port, and takes all before the last colon for the host."""
    require_ipv6()
    with node("--bind", "127.0.0.1", "--node-name", "first", "--dir", "first") as port:
        words = ["--bind", "::1", "--node-name", "second", "--dir", "second", "--join", f"127.0.0.1:{port + 10000}"]
        with node(*words, port=port, host="::1"), socket.create_connection(("127.0.0.1", port), nodes.PATIENCE) as client:
            await_live(port, 2)
            client.sendall(b"HELLO 3\r\nCLIENT SETINFO lib-name redis-py\r\n"
                           b"CLIENT MAINT_NOTIFICATIONS ON moving-endpoint-type internal-ip\r\nPING\r\n")
            lines = client.makefile("rb")
            next(line for line in lines if line == b"+PONG\r\n")
            os.kill(figure(port, "process_id"), signal.SIGTERM)
            equal(next(line for line in lines if line.endswith(b":%d\r\n" % port)).lstrip(b"+"), b"::1:%d\r\n" % port)
            lines.close()


def keys_that_end_at_once():
    """Clients are there meanwhile, so background work is held back."""
    with node() as port, socket.create_connection(("127.0.0.1", port)) as client:
        end = time.time() + 3
        for first in range(0, 40_000, 2_000):
            ask(port, *(f"SET {key} v PXAT {end * 1000:.0f}" for key in range(first, first + 2_000)))
        end = max(end, time.time())
        while figure(port, "expired_keys") < 40_000:
            assert time.time() < end + 2.4, f"{figure(port, 'expired_keys')} keys have expired"
            for _ in range(20):
                client.sendall(b"GET k\r\n")
                client.recv(16)
                time.sleep(0.002)


def memory_after_unlink():
    with node() as port:
        for command in ["UNLINK s", "FLUSHDB ASYNC"]:
            for first in range(0, 20_000, 2_000):
                ask(port, "SADD s " + " ".join(map(str, range(first, first + 2_000))))
            full = figure(port, "row_cache_bytes")
            ask(port, command)
            eventually(lambda: figure(port, "row_cache_bytes") < full / 4)


def unsynced_journal():
    """After a failed sync the kernel shows pages as written that no disk has, so a node must write anew what it reads back."""
    strace = ["strace", "-f", "-y", "-e", "trace=write,pwrite64", "-o", "calls"]
    with node("--appendfsync", "no") as port:
        ask(port, *(f"SET {key} {os.urandom(25_000).hex()}" for key in range(20)))
        os.kill(figure(port, "process_id"), signal.SIGKILL)
    with node(port=port, before=strace):
        has(ask(port, "DBSIZE"), b":20")
    written = sum(map(int, re.findall(r'/journal/[^>]*>, ".*"\.*, (\d+)', read("calls"))))
    assert written > 1_000_000, f"{written} bytes went into the journal"


def order_of_fields():
    """Also after a restart, and for members that are added again."""
    names = ["one", "two", "three", "four", "five", "six"]
    with node() as port:
        ask(port, *(f"HSET h {name} 1" for name in names), "HSET h one 2", "SADD s " + " ".join(names), "SADD s one")
    with node(port=port):
        answer = ask(port, "HSET h two 3", "HKEYS h", "SMEMBERS s")
        equal(re.findall(r"[a-z]+", answer.decode()), names * 2)


def plan_of_a_replacement():
    with node("--node-name", "first") as port:
        join = ["--join", f"127.0.0.1:{port + 10000}"]
        with node("--node-name", "dead", *join) as dead:
            await_live(port, 2)
            os.kill(figure(dead, "process_id"), signal.SIGKILL)
        with node("--node-name", "new", "--join-staged", "yes", *join):
            plan = eventually(lambda: re.search(r"changes +(.*)", run("replace", "dead", "new", "--port", str(port))[1]))
            has(plan[1], "REMOVE dead")


def flush_during_a_stall():
    """Under load the other owners may fall so far behind that they are taken for dead."""
    with node("--node-name", "first") as port, node("--node-name", "second", "--join", f"127.0.0.1:{port + 10000}") as second:
        await_live(port, 2)
        ask(port, *(f"SET {key} v" for key in range(100)))
        stalled = figure(second, "process_id")
        os.kill(stalled, signal.SIGSTOP)
        threading.Timer(2.5, os.kill, [stalled, signal.SIGCONT]).start()
        equal(ask(port, "FLUSHALL"), b"+OK\r\n+OK\r\n")
        has(ask(second, "DBSIZE"), b":0\r\n")


def merges():
    """A clean end leaves tables, which the next start merges. The third has nothing to merge, and must count nothing."""
    def metric(name):
        with socket.create_connection(("127.0.0.1", port + 20000)) as connection:
            connection.sendall(b"GET /metrics HTTP/1.1\r\n\r\n")
            return int(re.search(rf"\nredynamo_storage_{name} (\d+)", connection.makefile().read())[1])

    with node() as port:
        ask(port, *(f"SET {key} v" for key in range(100)))
    with node(port=port):
        eventually(lambda: metric("compactions_total") > 0)
        time.sleep(1)
    with node(port=port):
        time.sleep(1.3)
        equal((metric("tables") > 0, metric("compactions_total")), (True, 0))


def join_under_light_load():
    """At the floor of background work this takes 11 s."""
    with node("--node-name", "first") as port, socket.create_connection(("127.0.0.1", port)) as client:
        def read_for(seconds):
            for _ in range(int(seconds * 300)):
                client.sendall(b"GET k\r\n")
                client.recv(4096)
                time.sleep(0.003)

        for key in range(30):
            ask(port, f"SADD {key} " + " ".join(map(str, range(2_000))))
        read_for(2)
        with node("--node-name", "second", "--join", f"127.0.0.1:{port + 10000}"):
            began = time.monotonic()
            while (layout := ask(port, "DYNAMO.LAYOUT")).count(b"owned\r\n:256") < 2 or b"change\r\n$-1" not in layout:
                assert time.monotonic() < began + 9, "the join takes too long"
                read_for(0.3)


if __name__ == "__main__":
    main()
