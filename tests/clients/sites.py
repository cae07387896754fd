"""BullMQ runs through ten moves of the home between two sites 80 ms apart, kills at both and a cut link: `sites.py NODE BINARY`."""

import contextlib
import pathlib
import queue
import socket
import subprocess
import sys
import tempfile
import threading
import time

import nodes
from checks import check, equal, say

NODE, BINARY = sys.argv[1:]
ONE_WAY = 0.04
CONNECTED = threading.Event()


def in_background(function, *args):
    threading.Thread(target=function, args=args, daemon=True).start()


def receive(source, chunks):
    with contextlib.suppress(OSError):
        while chunk := source.recv(1 << 16):
            chunks.put((time.monotonic() + ONE_WAY, chunk))
    chunks.put(None)


def send_late(sink, chunks):
    with contextlib.suppress(OSError):
        sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for due, chunk in iter(chunks.get, None):
            time.sleep(max(0, due - time.monotonic()))
            CONNECTED.wait()
            sink.sendall(chunk)
        sink.shutdown(socket.SHUT_RDWR)


def relay(listener, port):
    while near := listener.accept()[0]:
        try:
            far = socket.create_connection(("127.0.0.1", port))
        except OSError:
            near.close()
            continue
        for source, sink in [(near, far), (far, near)]:
            chunks = queue.Queue()
            in_background(receive, source, chunks)
            in_background(send_late, sink, chunks)


def far_address(node):
    listener = socket.create_server(("127.0.0.1", 0))
    in_background(relay, listener, node.port)
    return f"127.0.0.1:{listener.getsockname()[1]}"


def start_site(stack, directory):
    """Nodes have `port`, `sentinel-port` 3 further, and `sentinel-data-port` 6 further."""
    base, site = nodes.free_base(9), []
    for port in range(base, base + 3):
        words = [BINARY, "--port", port, "--dir", directory / str(port), "--join", f"127.0.0.1:{base + 10000}",
                 "--sentinel-port", port + 3, "--sentinel-data-port", port + 6]
        site.append(stack.enter_context(nodes.Node(words, port, directory / "log")))
    return site


def order(node, *words):
    """Repeats a subcommand until it succeeds."""
    line = [BINARY, *words, "--port", str(node.port)]
    node.wait_for(f"success of {words}", lambda: subprocess.run(line, check=False, capture_output=True).returncode == 0)


def restart(node):
    node.kill()
    time.sleep(1)
    node.start()
    order(node, "wait")


def run_queue():
    with contextlib.ExitStack() as stack:
        directory = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory()))
        home, follower = start_site(stack, directory), start_site(stack, directory)
        CONNECTED.set()
        order(follower[0], "link", "add", ",".join(map(far_address, home)), "back", ",".join(map(far_address, follower)))
        sentinels = [str(node.port + 3) for node in home + follower]
        program = stack.enter_context(
            subprocess.Popen([NODE, "sites.mjs", *sentinels], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True))
        stack.callback(program.kill)

        def ask(line):
            print(line, file=program.stdin, flush=True)
            return list(map(int, program.stdout.readline().split()))

        pauses = []
        for move in range(10):
            if move in (2, 3, 6, 7):
                restart((home, follower)[move % 2][move // 6])
            if move == 5:
                CONNECTED.clear()
                time.sleep(5)
                CONNECTED.set()
            time.sleep(1)
            ask("pause")
            order(follower[move % 3], "link", "home")
            time.sleep(0.5)
            pauses += ask("pause")
            home, follower = follower, home
        added, *lost_and_repeated = ask("end")
        say(f"{added} jobs; the longest pause of each move, in ms: {pauses}")
        equal(lost_and_repeated, [0, 0])
        assert added > 100 and len(pauses) == 10


check("BullMQ loses and repeats no job", run_queue)
