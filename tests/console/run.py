#!/usr/bin/env python3
"""Tests the console in headless Chromium, directly and through nginx. Both must be installed.

    tests/console/run.py [BINARY]              runs browser.py, and leaves screenshots in target/console
    tests/console/run.py --picture [BINARY]    makes docs/pictures/console.png anew
    tests/console/run.py --lint                only runs ESLint and TypeScript's checker over the console's scripts
"""

import os
import pathlib
import subprocess
import sys

HERE = pathlib.Path(__file__).resolve().parent
ROOT = HERE.parent.parent
sys.path.append(str(ROOT / "tests" / "clients"))

from libraries import INSTALLED, PIP, install_node, install_once, node_programs

modules = install_node("console-node", HERE / "package.json") / "node_modules"
environment = {**os.environ, "NODE_PATH": str(modules), "PYTHONPATH": str(ROOT / "tests" / "clients")}
if sys.argv[1:] == ["--lint"]:
    node, scripts = node_programs() / "node", sorted((ROOT / "src/admin/port/console/assets").glob("*.js"))
    commands = [
        [node, modules / ".bin/eslint", "--config", HERE / "eslint.config.cjs", *scripts],
        [node, modules / ".bin/tsc", "--noEmit", "--checkJs", "--strict", "--skipLibCheck", "--target", "es2023", *scripts],
    ]
else:
    python = INSTALLED / "console-python"
    install_once("console-python", HERE / "requirements.txt", [
        [sys.executable, "-m", "venv", "--clear", python],
        [python / "bin/pip", "install", *PIP, "--requirement", HERE / "requirements.txt"],
    ])
    named = [it for it in sys.argv[1:] if it != "--picture"]
    binary = os.path.abspath(named[0]) if named else ROOT / "target/release/redynamo"
    script, output = ("picture.py", "docs/pictures/console.png") if "--picture" in sys.argv else ("browser.py", "target/console")
    commands = [[python / "bin/python", HERE / script, binary, ROOT / output]]
sys.exit(any(subprocess.run(command, cwd=ROOT, env=environment, check=False).returncode for command in commands))
