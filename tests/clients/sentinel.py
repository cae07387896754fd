"""Sentinel clients follow while the node that they use is killed or hangs: `sentinel.py NODE libraries|queues|hangs BINARY`.

Job queues are slow to start, so `libraries` runs them only in the usual set-up, and `queues` in the other two.
Each application runs in a process of its own, and finds ports and passwords in its environment. For a line on its standard input
it does some work, and prints the port of the node that it has used. A job that was accepted is not sent again.
"""

import concurrent.futures
import contextlib
import os
import pathlib
import select
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from typing import Any

import certificates
import checks
import nodes
import redis

NODE, GROUP, BINARY = sys.argv[1:]
LIBRARIES = {
    "redis-py": [sys.executable, "sentinel_python.py", "redis-py"],
    "ioredis": [NODE, "sentinel.mjs", "ioredis"],
    "node-redis": [NODE, "sentinel.mjs", "node-redis"],
    "redis-rb": ["ruby", "sentinel.rb"],
}
QUEUES = {
    "celery": [sys.executable, "sentinel_python.py", "celery"],
    "bullmq": [NODE, "sentinel.mjs", "bullmq"],
    "sidekiq": ["sidekiq", "--require", "./sentinel_sidekiq.rb", "--concurrency", "2", "--environment", "production"],
}
# Predis 1 needs `sentinel-port`, and sends no password to it.
PREDIS = {"predis": ["php", "sentinel.php"]}
GROUPS = {"libraries": LIBRARIES, "queues": QUEUES}
PRINTING = threading.Lock()


def check(name: str, function: Callable[..., None], *args: Any) -> None:
    with PRINTING:
        checks.check(name, function, *args)


def until(holds: Callable[[], bool]) -> None:
    deadline = time.monotonic() + nodes.PATIENCE
    while time.monotonic() < deadline:
        with contextlib.suppress(redis.BusyLoadingError):
            if holds():
                return
        time.sleep(0.02)
    raise TimeoutError


def has_used(application: subprocess.Popen, ports: set[int], log: pathlib.Path) -> None:
    line = select.select([application.stdout], [], [], nodes.PATIENCE)[0] and application.stdout.readline()
    assert line, f"it does not get through: {log.read_text()[-1000:]}"
    assert int(line) in ports


def name_the_coordinator(clients: list[redis.Redis], offset: int) -> bool:
    """Whether all these nodes name the one that saves a hop, at `offset` from its regular port."""
    addresses = (client.execute_command("sentinel", "get-master-addr-by-name", "any") for client in clients)
    named = {f"{host}:{int(port) - offset}" for host, port in addresses}
    owners = clients[0].execute_command("DYNAMO.WHERE", "key")["nodes"]
    return named == {owner["address"] for owner in owners if owner["coordinator"]}


def fail_over(title: str, base: int, variables: dict[str, str], commands: dict[str, list[str]], offset: int = 0) -> None:
    """Nodes have `port`, `sentinel-port` 3 further, `tls-port` 6 further, and with an `offset`, `sentinel-data-port` that far."""
    with contextlib.ExitStack() as stack:
        directory = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory()))
        password, cluster, clients = variables.get("DATA_PASSWORD", ""), {}, {}
        for port in range(base, base + 3):
            words = [BINARY, "--port", port, "--dir", directory / str(port), "--node-name", port, "--sentinel-port", port + 3,
                     "--join", f"127.0.0.1:{base + 10000}", "--requirepass", password,
                     "--sentinel-data-port", offset and port + offset]
            words += [] if password else ["--sentinel-master-name", "mymaster"]
            if "AUTHORITY" in variables:
                files = pathlib.Path(variables["AUTHORITY"]).parent
                words += ["--tls-port", port + 6, "--tls-cert-file", files / "tls.crt", "--tls-key-file", files / "tls.key",
                          "--tls-auth-clients no", "--sentinel-port-tls yes", "--sentinel-requirepass", variables["SENTINEL_PASSWORD"]]
            cluster[port] = nodes.Node(list(map(str, words)), port, directory / "log")
            stack.callback(cluster[port].kill)
            clients[port] = redis.Redis("127.0.0.1", port, password=password, protocol=3, decode_responses=True)
        environment = {**os.environ, **variables, "SENTINELS": " ".join(str(port + 3 * bool(password)) for port in cluster)}
        # Compiling Celery takes longer than running it.
        environment.pop("PYTHONDONTWRITEBYTECODE", None)
        applications = {}
        for name, command in commands.items():
            with open(directory / name, "wb") as log:
                applications[name] = stack.enter_context(subprocess.Popen(
                    command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, bufsize=0, env=environment,
                ))
            stack.callback(applications[name].kill)

        def all_work(when: str, live: set[int]) -> None:
            for application in applications.values():
                application.stdin.write(f"{when}\n".encode())
            check(f"the coordinator is named {when}, {title}", until,
                  lambda: name_the_coordinator([clients[at] for at in live], offset))
            for name, application in applications.items():
                check(f"{name} works {when}, {title}", has_used, application, live, directory / name)

        all_work("at first", set(cluster))
        # Each node dies once, whichever one a client has stayed with.
        for victim, node in cluster.items():
            for port in cluster:
                subprocess.run([BINARY, "wait", "--port", str(port), "--requirepass", password], check=True, capture_output=True)
            if GROUP == "hangs":
                node.process.send_signal(signal.SIGSTOP)
            else:
                node.kill()
            all_work(f"without node {victim - base}", cluster.keys() - {victim})
            if GROUP == "hangs":
                node.process.send_signal(signal.SIGCONT)
            else:
                node.start()


# Side by side, since most of the time goes into the libraries' pauses between attempts. More would starve two cores.
with tempfile.TemporaryDirectory() as keys, concurrent.futures.ThreadPoolExecutor(3) as pool:
    authority, first = certificates.issue(pathlib.Path(keys, "tls"), "IP:127.0.0.1") / "ca.crt", nodes.free_base(36)
    tls = {"DATA_PASSWORD": "data", "SENTINEL_PASSWORD": "own", "AUTHORITY": str(authority), "SSL_CERT_FILE": str(authority)}
    if GROUP == "hangs":
        runs = [("sentinel-port", first, {"DATA_PASSWORD": "data", "HANGS": "yes"}, LIBRARIES | PREDIS, 6)]
    else:
        runs = [("plain port", first, {}, GROUPS[GROUP]), ("TLS", first + 15, tls, GROUPS[GROUP], 9)]
    if GROUP == "libraries":
        runs.append(("sentinel-port", first + 6, {"DATA_PASSWORD": "data"}, LIBRARIES | PREDIS | QUEUES, 6))
        runs.append(("default data port", first + 30, {"DATA_PASSWORD": "data"}, PREDIS))
    list(pool.map(lambda run: fail_over(*run), runs))
