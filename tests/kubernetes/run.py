#!/usr/bin/env python3
"""Runs the Helm chart on a Kubernetes of its own: `tests/kubernetes/run.py [BINARY]`.

It needs root, iproute2, iptables, openssl, promtool and micromamba. Logs are left in target/kubernetes-logs.
"""

import os
import pathlib
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time

sys.path.append(str(pathlib.Path(__file__).resolve().parent.parent / "clients"))

import scenarios
import values
from control_plane import ControlPlane, shell
from kubelet import Kubelet

ROOT = pathlib.Path(__file__).resolve().parents[2]
TOOLS, LOGS = ROOT / "target/kubernetes", ROOT / "target/kubernetes-logs"
PACKAGES = "kubernetes-server=1.34 kubernetes-client=1.34 kubernetes-helm=4.2 etcd"


def isolate(binary: pathlib.Path) -> int:
    """Starts this program again in new namespaces. All its processes, mounts and networks end with it."""
    if not (TOOLS / "bin/helm").exists():
        shell(f"micromamba create --quiet --yes --prefix {TOOLS} --channel conda-forge {PACKAGES}")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    shutil.rmtree(LOGS, ignore_errors=True)
    LOGS.mkdir()
    with tempfile.TemporaryDirectory(prefix="redynamo-kubernetes-") as directory:
        unshare = ["unshare", "--net", "--pid", "--mount-proc", "--kill-child"]
        environment = {"PATH": f"{TOOLS}/bin:{os.environ['PATH']}", "HOME": directory}
        words = [*unshare, sys.executable, "-u", "tests/kubernetes/run.py", "--isolated", binary]
        return subprocess.call(words, cwd=ROOT, env=environment, umask=0o022)


def end_on_error(failure: threading.ExceptHookArgs) -> None:
    threading.__excepthook__(failure)
    os._exit(1)


def run(binary: pathlib.Path) -> None:
    threading.excepthook = end_on_error
    # `ip netns` keeps its names there.
    shell("mount -t tmpfs none /run")
    values.check()
    print("ok wrong values")
    directory = pathlib.Path.home()
    shop = scenarios.Release(Kubelet(ControlPlane(directory, LOGS), directory, binary), "shop")
    for step in scenarios.STEPS:
        began = time.monotonic()
        step(shop)
        print(f"ok {step.__name__.replace('_', ' ')} ({time.monotonic() - began:.0f} s)")
    assert not [log for log in LOGS.glob("*redynamo*") if "panicked" in log.read_text()]


if sys.argv[1:2] == ["--isolated"] and os.getpid() == 1:
    run(pathlib.Path(sys.argv[2]))
else:
    sys.exit(isolate(pathlib.Path(sys.argv[1] if sys.argv[1:] else ROOT / "target/release/redynamo").resolve()))
