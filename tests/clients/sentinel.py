"""Sentinel clients follow while the node that they use is killed: `sentinel.py NODE BINARY`.

Each application runs in a process of its own. For a line on its standard input it does some work, and prints the port of the
node that it has used.
"""

import contextlib
import os
import select
import subprocess
import sys
import tempfile
import time

import nodes
import redis
from checks import check
from redis.sentinel import Sentinel


def redis_py(ports):
    sentinel = Sentinel([("127.0.0.1", int(port)) for port in ports])
    client = sentinel.master_for("mymaster", password=os.environ["DATA_PASSWORD"] or None)
    for line in sys.stdin:
        while True:
            with contextlib.suppress(redis.RedisError):
                client.set("redis-py", line)
                print(client.info("server")["tcp_port"], flush=True)
                break
            time.sleep(0.05)


def works_on(application, ports):
    """Has the application work once, and checks that it has used one of these nodes."""
    application.stdin.write(b"work\n")
    assert select.select([application.stdout], [], [], nodes.PATIENCE)[0], "it does not get through"
    assert int(application.stdout.readline()) in ports


def master(port):
    deadline = time.monotonic() + nodes.PATIENCE
    while (reply := nodes.ask(port, "SENTINEL get-master-addr-by-name mymaster")).startswith(b"-"):
        assert time.monotonic() < deadline, reply
        time.sleep(0.01)
    return int(reply.split()[4])


def fail_over(stack, node_program, binary, password):
    """With a password the clients ask `sentinel-port`, without one the plain port."""
    directory, base = stack.enter_context(tempfile.TemporaryDirectory()), nodes.free_base(6)
    title, offset = ("sentinel-port", 3) if password else ("plain port", 0)
    cluster = {}
    for port in range(base, base + 3):
        words = [binary, "--port", port, "--dir", f"{directory}/{port}", "--node-name", port, "--sentinel-port", port + 3,
                 "--join", f"127.0.0.1:{base + 10000}", "--requirepass", password]
        words += [] if password else ["--sentinel-master-name", "mymaster"]
        cluster[port] = nodes.Node(list(map(str, words)), port, f"{directory}/log")
        stack.callback(cluster[port].kill)
    commands = {"redis-py": [sys.executable, __file__, "redis-py"], "redis-rb": ["ruby", "sentinel.rb"]}
    commands |= {name: [node_program, "sentinel.mjs", name] for name in ("ioredis", "node-redis", "bullmq")}
    applications = {}
    for name, command in commands.items():
        applications[name] = stack.enter_context(subprocess.Popen(
            [*command, *(str(port + offset) for port in cluster)],
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0, env={**os.environ, "DATA_PASSWORD": password},
        ))
        stack.callback(applications[name].kill)
        check(f"{name} finds a node, {title}", works_on, applications[name], cluster)
    # Each node dies once, whichever one a client has stayed with.
    for victim, node in cluster.items():
        for port in cluster:
            wait = [binary, "wait", "--port", str(port), "--requirepass", password]
            subprocess.run(wait, check=True, capture_output=True)
        others = cluster.keys() - {victim}
        was_master, began = master(victim + offset) == victim, time.monotonic()
        node.kill()
        while any(master(port + offset) == victim for port in others):
            assert time.monotonic() < began + nodes.PATIENCE
            time.sleep(0.01)
        if was_master:
            print(f"another master after {time.monotonic() - began:.2f} s")
        for name, application in applications.items():
            check(f"{name} goes on without node {victim - base}, {title}", works_on, application, others)
        node.start()


if sys.argv[1] == "redis-py":
    redis_py(sys.argv[2:])
else:
    for secret in ("", "correct horse"):
        with contextlib.ExitStack() as running:
            fail_over(running, sys.argv[1], sys.argv[2], secret)
