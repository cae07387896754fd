"""Makes the README's picture: `redynamo local 3` under a changing load, after node-2 was killed and brought back."""

import contextlib
import math
import pathlib
import random
import shutil
import subprocess
import sys
import tempfile
import threading
import time

import nodes
from playwright.sync_api import sync_playwright

BINARY, PICTURE = sys.argv[1:]
STAGE_SECONDS = 75


def send(port, done):
    client = nodes.Client(port)
    while not done.wait(0.03 + 0.012 * math.sin(time.time() / 25)):
        key = f"cart:{random.randrange(5000)}"
        for words in (["GET", key], ["SET", key, "x" * 200], ["GET", key]):
            client.ask(*words)


with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as stack:
    cluster = nodes.Local(BINARY, 3, pathlib.Path(directory, "data"), pathlib.Path(directory, "log"), cluster_mode=False)
    stack.callback(cluster.stop)
    cluster.parent.await_log("3 nodes are ready")
    first, second, third = cluster.ports
    done = threading.Event()
    for port in (first, third):
        sender = threading.Thread(target=send, args=(port, done))
        sender.start()
        stack.callback(sender.join)
    stack.callback(done.set)
    time.sleep(STAGE_SECONDS)
    cluster.kill(second)
    time.sleep(STAGE_SECONDS / 3)
    cluster.start(second)
    time.sleep(STAGE_SECONDS)
    subprocess.run([BINARY, "backup", "nightly", "--port", str(first)], check=True, stdout=subprocess.DEVNULL)
    time.sleep(STAGE_SECONDS / 2)
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"), args=["--disable-gpu", "--disable-quic"])
        page = browser.new_page(viewport={"width": 1280, "height": 800})
        page.goto(f"http://127.0.0.1:{first + 20000}/")
        ring = page.get_by_role("region", name="Ring").bounding_box()
        page.screenshot(path=PICTURE, full_page=True, clip={"x": 0, "y": 0, "width": 1280, "height": ring["y"] + ring["height"] + 14})
