#!/usr/bin/env python3
"""Imports the RDB file that a redis.conf names into its directory, since only a new node loads one, and the
suite uses a directory more than once.

    tests/redis/preload.py BINARY CONFIG
"""

import pathlib
import subprocess
import sys

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parent.parent / "clients"))
import nodes  # noqa: E402

binary, config = sys.argv[1:3]
settings = dict(line.split(" ", 1) for line in pathlib.Path(config).read_text().splitlines() if " " in line)
directory = pathlib.Path(settings["dir"])
file = directory / settings.get("dbfilename", "dump.rdb")
if file.exists():
    node = nodes.single(binary, str(directory), directory / "preload.log")
    try:
        nodes.ask(node.port, "FLUSHALL")
        subprocess.run([binary, "import", file, "--port", str(node.port)], check=True, stderr=subprocess.STDOUT)
    finally:
        node.stop()
