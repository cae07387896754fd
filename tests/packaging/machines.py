"""Bare Debian systems that boot systemd, on a network that reaches nothing else."""

import os
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from manual import ROOT, Shell, eventually, here

CACHE = ROOT / "target/packaging"
# Debian's essential packages and systemd; and a copy with the tools of checks.
BARE, EQUIPPED = CACHE / "bare", CACHE / "equipped"
TOOLS = "redis-tools python3-redis rpm mandoc zsh fish dnsmasq-base libnss-myhostname"


def bootstrap() -> None:
    CACHE.mkdir(parents=True, exist_ok=True)
    new = CACHE / "new"
    here(f"rm -rf --one-file-system {new}")
    if not BARE.exists():
        here(f"unshare --mount debootstrap --variant=minbase --include=systemd,systemd-sysv,dbus bookworm {new}")
        here(f"chroot {new} apt-get clean; rm -r {new}/var/lib/apt/lists/* {new}/etc/hostname; mv {new} {BARE}")
    if not EQUIPPED.exists():
        here(f"cp -a {BARE} {new}; cp /etc/hosts /etc/resolv.conf {new}/etc")
        Shell("chroot", str(new))(f"apt-get update; apt-get install --yes --no-install-recommends {TOOLS}; apt-get clean")
        here(f"rm -r {new}/var/lib/apt/lists/*; mv {new} {EQUIPPED}")


@contextmanager
def network(name: str) -> Iterator[str]:
    """A network namespace with nothing but loopback."""
    name = f"redynamo-{os.getpid()}-{name}"
    here(f"ip netns add {name}; ip -n {name} link set lo up")
    try:
        yield name
    finally:
        here(f"ip netns delete {name}")


@contextmanager
def control_group(name: str) -> Iterator[Path]:
    """A group below that of this process, since each systemd needs one to itself."""
    top = here("findmnt --noheadings --first-only --types cgroup2 --output TARGET")
    group = Path(top + here("sed -n 's/^0:://p' /proc/self/cgroup"), name)
    group.mkdir()
    try:
        yield group
    finally:
        eventually(lambda: here(f"find {group} -depth -type d -delete"))


@contextmanager
def boot(system: Path, files: Path, switch: str, number: int) -> Iterator[Shell]:
    with network(str(number)) as name, control_group(name) as group, tempfile.TemporaryDirectory() as disk:
        here(f"""ip -n {switch} link add port{number} type veth peer name eth0 netns {name}
            ip -n {switch} link set port{number} master switch up
            ip -n {name} address add 10.0.0.{number}/24 dev eth0
            ip -n {name} link set eth0 up""")
        script = f"""mount -t cgroup2 none /sys/fs/cgroup
            mount -t tmpfs none /run
            mkdir upper work root
            mount -t overlay none -o lowerdir={system},upperdir=upper,workdir=work,volatile root
            echo 'nameserver 127.0.0.1' >root/etc/resolv.conf
            echo '127.0.0.1 localhost' >root/etc/hosts
            export SYSTEMD_LOG_LEVEL=warning
            exec systemd-nspawn --quiet --boot --directory root --machine {name} --register no --keep-unit --console read-only \
                --resolv-conf off --link-journal no --bind-ro {files}:/mnt --rlimit NOFILE=$(ulimit -Hn) </dev/null >console"""
        enter = f'echo $$ >{group}/cgroup.procs; exec ip netns exec {name} bash -ec "$0"'
        with subprocess.Popen(["bash", "-ec", enter, script], cwd=disk) as container:
            first = f"pgrep --parent {container.pid} --exact systemd"
            try:
                eventually(lambda: here(first))
                shell = Shell("nsenter", "--all", "--target", here(first), "env", "-i", "-C", "/mnt", "PATH=/usr/sbin:/usr/bin")
                eventually(lambda: shell("systemctl is-active multi-user.target"))
                try:
                    yield shell
                except AssertionError:
                    print(shell("journalctl --quiet --unit redynamo --lines 20"))
                    raise
            finally:
                container.send_signal(signal.SIGTERM)


@contextmanager
def machines(files: Path, *systems: Path) -> Iterator[list[Shell]]:
    """Root's shells at 10.0.0.1 and on, in a directory with `files`. What they write is thrown away."""
    with network("switch") as switch, ExitStack() as booted:
        here(f"ip -n {switch} link add switch type bridge; ip -n {switch} link set switch up")
        yield [booted.enter_context(boot(system, files, switch, number)) for number, system in enumerate(systems, 1)]
