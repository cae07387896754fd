"""Two linked sites of three nodes, 80 ms apart. Clearing CONNECTED cuts the link."""

import contextlib
import pathlib
import queue
import socket
import subprocess
import tempfile
import threading
import time

import nodes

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
        # Connections that were made during a long cut would use up the descriptors.
        if not CONNECTED.is_set():
            near.close()
            continue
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


def start_site(stack, program, directory):
    """Nodes have `port`, `sentinel-port` 3 further, and `sentinel-data-port` 6 further."""
    base, site = nodes.free_base(9), []
    for port in range(base, base + 3):
        words = [*program, "--port", port, "--dir", directory / str(port), "--join", f"127.0.0.1:{base + 10000}",
                 "--sentinel-port", port + 3, "--sentinel-data-port", port + 6]
        site.append(stack.enter_context(nodes.Node(words, port, directory / "log")))
    return site


def order(binary, node, *words):
    """Repeats a subcommand until it succeeds."""
    line = [binary, *words, "--port", str(node.port)]
    node.wait_for(f"success of {words}", lambda: subprocess.run(line, check=False, capture_output=True).returncode == 0)


def linked_sites(stack, binary, launcher=()):
    """Returns the nodes of the home and of the follower. `launcher` precedes the command of the latter."""
    directory = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory()))
    home, follower = start_site(stack, [binary], directory), start_site(stack, [*launcher, binary], directory)
    CONNECTED.set()
    order(binary, follower[0], "link", "add", ",".join(map(far_address, home)), "back", ",".join(map(far_address, follower)))
    return home, follower
