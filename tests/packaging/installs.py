#!/usr/bin/env python3
"""Installs the program with Cargo outside the checkout, and has it serve three nodes: `installs.py [--debug] [git] [crates]`.

`git` installs the last commit from a file:// URL, and `crates` the working tree from the output of `cargo package`. Each compiles
the program; `--debug` does so without optimization.
"""

import contextlib
import re
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

from manual import ROOT, eventually, here

sys.path.append(str(ROOT / "tests/clients"))
import nodes


def git(_: Path) -> str:
    return f"--git {ROOT.as_uri()} redynamo"


def crates(work: Path) -> str:
    """No registry has this version of the crates, so their unpacked files stand in for one."""
    here(f"cd {ROOT}; cargo package --locked --no-verify --allow-dirty --package 'redynamo*' --target-dir {work}")
    patches = ["[patch.crates-io]"]
    for crate in (work / "package").glob("*.crate"):
        assert crate.stat().st_size < 1 << 20, f"{crate.name} holds more than its sources"
        here(f"tar -xf {crate} -C {work}")
        unpacked = work / crate.stem
        assert (unpacked / "LICENSE").read_text() == (ROOT / "LICENSE").read_text(), crate.name
        name = re.sub(r"-\d.*", "", crate.stem)
        if name != "redynamo":
            patches.append(f'{name} = {{ path = "{unpacked}" }}')
    [top] = work.glob("redynamo-[0-9]*")
    (top / ".cargo").mkdir()
    (top / ".cargo/config.toml").write_text("\n".join(patches))
    # This enters the patches in the packed Cargo.lock, and keeps all other versions.
    here(f"cd {top}; cargo fetch --target $(rustc --print host-tuple)")
    return f"--path {top}"


def replies(port: int, command: str, expected: str) -> None:
    with contextlib.closing(nodes.Client(port)) as client:
        reply = client.ask(*command.split())
    assert reply == expected, f"{command}: {reply!r}"


def serve_three_nodes(program: Path, work: Path) -> None:
    cluster = nodes.Local(str(program), 3, work / "data", work / "log", cluster_mode=False)
    try:
        cluster.parent.await_log("3 nodes are ready")
        first, second, third = cluster.ports
        eventually(lambda: replies(first, "SET greeting hello", "OK"))
        cluster.kill(first)
        eventually(lambda: replies(second, "GET greeting", "hello"))
        eventually(lambda: replies(third, "EVAL return(redis.call('SET',KEYS[1],'again')) 1 greeting", "OK"))
        eventually(lambda: replies(second, "GET greeting", "again"))
    finally:
        cluster.stop()


def main() -> None:
    sources = {source.__name__: source for source in (git, crates)}
    profile = "--debug" if "--debug" in sys.argv else ""
    names = [word for word in sys.argv[1:] if word != "--debug"] or list(sources)
    if set(names) - set(sources):
        sys.exit(f"usage: installs.py [--debug] [{' '.join(sources)}]")
    # So that nodes and files are cleaned up.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory() as directory:
        for name in names:
            work = Path(directory, name)
            work.mkdir()
            install = f"cargo install --locked {profile} --root {work} --target-dir {directory}/target {sources[name](work)}"
            # Not `here`, whose time limit is too short for a build beside other tests.
            subprocess.run(["bash", "-c", install], cwd=work, check=True)
            serve_three_nodes(work / "bin/redynamo", work)
            print(f"ok {name}", flush=True)


if __name__ == "__main__":
    main()
