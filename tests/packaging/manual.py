"""Runs shell commands, and types the dialogues of docs/deploying.md."""

import re
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
TIMEOUT = 1800


class Shell:
    """A place to type commands: bash, behind the words that lead there."""

    def __init__(self, *way: str) -> None:
        self.way = way

    def __call__(self, script: str, fails: bool = False) -> str:
        """All that the script prints. It must succeed, or else fail, as `fails` says."""
        words = [*self.way, "bash", "-e", "-c", script]
        done = subprocess.run(words, input="", stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=TIMEOUT,
                              check=False)
        assert (done.returncode != 0) == fails, f"{script}\nexited with {done.returncode}:\n{done.stdout}"
        return done.stdout.strip()

    def shows(self, script: str, expected: str, fails: bool = False) -> None:
        """Three dots stand for any text."""
        shown = self(script, fails)
        pattern = ".*".join(re.escape(part.strip()) for part in expected.split("..."))
        assert re.fullmatch(pattern, shown, re.DOTALL), f"{script}\nshowed:\n{shown}\ninstead of:\n{expected}"

    def follow(self, name: str) -> None:
        """Types the block that opens with `console NAME`."""
        page = (ROOT / "docs/deploying.md").read_text()
        lines = page.split(f"```console {name}\n")[1].split("```")[0].splitlines()
        typed = [line for line in lines if line.startswith(("$ ", "> "))]
        self.shows("\n".join(line[2:] for line in typed), "\n".join(line for line in lines if line not in typed))


def eventually(check: Callable[[], object]) -> None:
    until = time.monotonic() + 120
    while True:
        try:
            check()
            return
        except AssertionError:
            if time.monotonic() > until:
                raise
            time.sleep(0.5)


here = Shell()
