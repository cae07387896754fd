"""A private Podman that stands in for Docker. It pulls nothing, and its containers reach only each other."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from machines import BARE, control_group, network
from manual import Shell, eventually

BASE = "localhost/bare-debian"


def with_storage(directory: Path) -> Shell:
    """A shell in which Buildah and Podman keep all their state in a new directory."""
    directory.mkdir()
    (directory / "storage.conf").write_text(f"""[storage]
        driver = "overlay"
        graphroot = "{directory}/storage"
        runroot = "{directory}/run"
        options.overlay.skip_mount_home = "true"
    """)
    (directory / "containers.conf").write_text(f"""[containers]
        cgroups = "disabled"
        log_driver = "k8s-file"
        default_ulimits = ["nofile=4096:4096", "nproc=4096:4096"]
        [engine]
        cgroup_manager = "cgroupfs"
        events_logger = "file"
        lock_type = "file"
        tmp_dir = "{directory}/tmp"
        [network]
        network_backend = "netavark"
        network_config_dir = "{directory}/networks"
    """)
    return Shell("env", f"CONTAINERS_STORAGE_CONF={directory}/storage.conf", f"CONTAINERS_CONF={directory}/containers.conf",
                 "BUILDAH_ISOLATION=chroot")


def builder(directory: Path) -> Shell:
    """A shell in which Buildah has the image BASE."""
    # Buildah leaves a stage mounted.
    shell = Shell("unshare", "--mount", *with_storage(directory).way)
    shell(f'new=$(buildah from scratch); buildah add "$new" {BARE} /; buildah commit --rm "$new" {BASE}')
    return shell


@contextmanager
def engine(directory: Path, files: Path) -> Iterator[Shell]:
    """A shell in `files` with the commands `docker` and `docker compose`."""
    storage = with_storage(directory)
    socket = f"unix://{directory}/socket"
    (directory / "resolv.conf").write_text("nameserver 127.0.0.1\n")
    (directory / "config.json").write_text("{}")
    (directory / "bashrc").write_text(f"""docker() {{
        if [ "$1" = compose ]; then docker-compose --host {socket} "${{@:2}}"; else podman --url {socket} "$@"; fi
    }}""")
    script = f"""mount --bind {directory}/resolv.conf /etc/resolv.conf
        mount -t cgroup2 none /sys/fs/cgroup
        mount -t tmpfs none /run
        podman system service --time 0 {socket} 2>log & wait"""
    with network("engine") as name, control_group(name) as group:
        inside = [*storage.way, "ip", "netns", "exec", name]
        shell = Shell(*inside, "env", "-C", str(files), f"BASH_ENV={directory}/bashrc", f"DOCKER_CONFIG={directory}")
        # In the root control group, Podman would move all of the machine's processes to another. And its monitors would
        # outlive it by minutes, were they not in a PID namespace.
        confined = ["sh", "-ec", f'echo $$ >{group}/cgroup.procs; exec "$@"', "sh", *inside,
                    "unshare", "--pid", "--kill-child", "--mount-proc"]
        with subprocess.Popen([*confined, "bash", "-ec", script], cwd=directory) as service:
            try:
                eventually(lambda: shell("docker ps"))
                try:
                    yield shell
                finally:
                    shell("docker rm --all --force --time 0")
            finally:
                service.kill()
