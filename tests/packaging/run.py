#!/usr/bin/env python3
"""Packs a binary of packaging/binary, and installs and uses the results as docs/deploying.md says: `run.py BINARY [CHECK...]`.

Needs root, docker-compose, and Debian's debootstrap, systemd-container, rpm, buildah, podman, crun, netavark, aardvark-dns,
iptables and redis-tools. The times that it prints are figures for the manual, and decide nothing.
"""

import signal
import sys
import tempfile
import time
import traceback
from pathlib import Path

import containers
from machines import BARE, EQUIPPED, bootstrap, machines
from manual import ROOT, Shell, eventually, here

BUILD = ROOT / "packaging/build"
SETTINGS = "/etc/redynamo/redynamo.conf"
PID = "systemctl show --value --property MainPID redynamo"


def first_answer(files: Path) -> None:
    with machines(files, BARE) as [machine]:
        began = time.monotonic()
        machine.follow("install")
        machine.follow("single")
        print(f"from the .deb to the first answer: {time.monotonic() - began:.1f} s")
        machine.shows(f"stat -c %U /proc/$({PID})", "redynamo")
        machine.shows(f"cat /proc/$({PID})/status", "...CapBnd:\t0000000000000000...NoNewPrivs:\t1...Seccomp:\t2...")
        print(machine("systemd-analyze security --threshold 20 redynamo").splitlines()[-1])
        machine(f"echo 'maxmemry 1gb' >>{SETTINGS}")
        machine("systemctl restart redynamo", fails=True)
        eventually(lambda: machine.shows("journalctl -u redynamo", "...Did you mean 'maxmemory'?..."))


def three_nodes(files: Path) -> None:
    with machines(files, BARE, BARE, BARE, EQUIPPED) as [*nodes, application]:
        began = time.monotonic()
        for node in nodes:
            node.follow("install")
            node.follow("each")
        nodes[1].follow("any")
        application.follow("application")
        print(f"from the .deb to an application on three nodes: {time.monotonic() - began:.1f} s")
        application("redis-cli -e -a opensesame -h 10.0.0.1 set kept yes")
        for number, node in enumerate(nodes, 1):
            node("apt-get install --yes ./next/*.deb; systemctl stop redynamo")
            eventually(lambda: application.follow("application"))
            node.follow("restart")
            application.shows(f"REDISCLI_AUTH=opensesame redis-cli -h 10.0.0.{number} get kept", "yes")


def one_becomes_three(files: Path) -> None:
    with machines(files, EQUIPPED, BARE, BARE) as nodes:
        first = nodes[0]
        for node in nodes:
            node.follow("install")
        first.follow("single")
        first.shows("redis-cli set kept yes", "OK")
        for node in nodes:
            node.follow("each")
        first.follow("restart")
        first.follow("any")
        first.shows("REDISCLI_AUTH=opensesame redis-cli -h 10.0.0.3 get kept", "yes")


def life_of_a_package(machine: Shell, install: str, upgrade: str, remove: str) -> None:
    machine(install)
    machine.shows("systemctl is-active redynamo", "inactive", fails=True)
    machine(f"printf 'unixsocket /run/redynamo/socket\nlogfile /var/log/redynamo/log\n' >>{SETTINGS}")
    machine.follow("single")
    # The sandbox must leave room for these.
    machine("""redis-cli -e -s /run/redynamo/socket eval "return redis.call('set', 'kept', 'yes')" 0
        redis-cli -e config set maxclients 777; redis-cli -e config rewrite
        redynamo backup nightly; redynamo export /tmp/all.rdb; grep Ready /var/log/redynamo/log""")

    before = machine(PID)
    machine(upgrade)
    machine.shows(PID, before)
    machine.shows(f"stat -c %U:%a /etc/redynamo {SETTINGS} /var/lib/redynamo", "redynamo:750\nredynamo:640\nredynamo:750")
    machine("systemctl is-enabled redynamo; systemctl restart redynamo")
    machine.shows("redis-cli get kept; redis-cli config get maxclients", "yes\nmaxclients\n777")
    machine("systemctl kill --signal KILL redynamo")
    eventually(lambda: machine.shows("systemctl show --property NRestarts redynamo; redis-cli get kept", "NRestarts=1\nyes"))

    machine(remove)
    machine("redis-cli ping", fails=True)
    machine.shows("find /usr /etc/systemd -name '*redynamo*'", "")
    machine(f"{install}; echo 'appendonly yes' >{SETTINGS}")
    machine.follow("single")
    machine.shows("redis-cli get kept", "yes")


def deb(files: Path) -> None:
    with machines(files, EQUIPPED) as [machine]:
        life_of_a_package(machine, "dpkg -i *.deb", "dpkg -i next/*.deb", "dpkg --purge redynamo")


def rpm(files: Path) -> None:
    here.shows(f"rpm -qp --requires {files}/*.rpm | grep -Ev '^(rpmlib|config)' | sort -u", "/bin/sh\n/usr/sbin/useradd")
    # Debian has those two, but not in the database of rpm.
    tool = "rpm --dbpath /var/lib/rpm --nodeps"
    with machines(files, EQUIPPED) as [machine]:
        life_of_a_package(machine, f"{tool} -i *.rpm", f"{tool} -U next/*.rpm", f"{tool} -e redynamo")


def help_files(files: Path) -> None:
    with machines(files, EQUIPPED) as [machine]:
        machine.follow("install")
        for page in ("man1/redynamo.1", "man5/redynamo.conf.5"):
            machine.shows(f"zcat /usr/share/man/{page}.gz | mandoc -T lint -W warning | sed '/missing date/d'", "")
        machine.shows("mman redynamo", "...Show the cluster...status; exit code 1...")
        machine.shows("mman redynamo.conf", "...Port for clients...")
        machine("source /usr/share/bash-completion/completions/redynamo; complete -p redynamo")
        for typed, completed in [("doc", "doctor"), ("import --dry", "--dry-run"), ("--appendfsync e", "everysec"),
                                 ("--dir /var/lib/redyn", "/var/lib/redynamo")]:
            machine.shows(f"fish -c 'complete -C \"redynamo {typed}\"'", f"{completed}...")
            machine.shows(f"""zsh -f <<'END'
                zmodload zsh/zpty; zpty shell zsh -f
                zpty -w shell 'autoload compinit; compinit -D; redynamo() {{ echo "<$@[-1]>" $((6 * 7)) }}'
                zpty -w shell $'redynamo {typed}\\t'
                zpty -r shell shown '*> 42*'; print -r $shown\nEND""", f"...<{completed}> 42...")


def archive(files: Path) -> None:
    """The binary needs nothing of its host, and loads none of the host's modules to resolve names."""
    with machines(files, EQUIPPED) as [machine]:
        machine.shows("mkdir /empty; tar -C /empty -xf *-linux-*.tar.gz; chroot /empty /bin/redynamo --version", "redynamo v=...")
        machine("""tar -C /usr -xf *-linux-*.tar.gz
            systemd-run redynamo --dir /tmp/data; redynamo wait
            dnsmasq --no-resolv --no-hosts --local /test/ --host-record by-dns.test,127.0.0.1
            echo '127.0.0.1 by-file.test' >>/etc/hosts
            echo 'hosts: myhostname [NOTFOUND=return]' >/etc/nsswitch.conf""")
        for name in ("by-file.test", "by-dns.test"):
            machine.shows(f"redynamo ping -u redis://{name}", "+PONG")
        machine.shows("redynamo ping -u redis://missing.test", "missing.test:6379 does not answer...", fails=True)


def image(files: Path) -> None:
    builder = containers.builder(files / "builder")
    builder(f"{BUILD} --fast --binary {files}/program --out {files} --base {containers.BASE} image")
    with containers.engine(files / "engine", files) as shell:
        shell.shows("docker compose config", "...into .env...", fails=True)
        shell.follow("compose")
        shell.shows("docker compose exec -T node-1 id -u", "999")
        shell("docker healthcheck run $(docker compose ps --quiet node-2)")
        shell.shows("redis-cli -p 6380 get greeting", "NOAUTH...")
        shell("docker compose down; docker compose up --detach")
        eventually(lambda: shell.shows("REDISCLI_AUTH=opensesame redis-cli -p 6380 get greeting", "hello there"))
        name = shell("docker compose config --images").split()[0]
        print("the image:", shell(f"docker images --format '{{{{.Size}}}}' {name} | uniq"))

        shell(f"docker run --pull never --detach --name idle {name} bash -c 'sleep 600'")
        shell("docker healthcheck run idle", fails=True)
        shell(f"docker run --pull never --detach --name alone {name} redis-server --appendonly yes; docker exec alone redynamo wait")
        shell.shows("docker exec alone valkey-cli ping", "PONG")
        shell.shows("docker inspect --format '{{range .Mounts}}{{.Destination}}{{end}}' alone", "/data")
        shell.shows("docker stop --time 60 alone; docker wait alone", "alone\n0")


def checksums(files: Path) -> None:
    assert here(f"cd {files}; sha256sum --check SHA256SUMS | grep -c '^redynamo.*OK$'") == str(len([*files.glob("redynamo*")]))


def refusals(files: Path) -> None:
    for words, cause in [("dep", "'dep' is unknown"), ("--binary", "lacks its value"), ("--binary /bin/true deb", "is not redynamo")]:
        shown = here(f"{BUILD} --out {files}/refused {words}", fails=True)
        assert cause in shown and "\n" not in shown and not (files / "refused").exists(), shown


CHECKS = [first_answer, three_nodes, one_becomes_three, deb, rpm, help_files, archive, image, checksums, refusals]


def main() -> int:
    known = {check.__name__: check for check in CHECKS}
    names = sys.argv[2:] or list(known)
    if len(sys.argv) < 2 or set(names) - set(known):
        sys.exit(f"usage: run.py BINARY [{' '.join(known)}]")
    # So that machines and namespaces are cleaned up.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    bootstrap()
    failed = 0
    with tempfile.TemporaryDirectory() as directory:
        files = Path(directory)
        files.chmod(0o755)
        (files / "program").symlink_to(Path(sys.argv[1]).resolve())
        build = f"{BUILD} --fast --binary {files}/program"
        here(f"{build} --out {files} tar deb rpm; {build} --out {files}/next --revision 2 deb rpm")
        for name in names:
            try:
                known[name](files)
            except AssertionError:
                failed += 1
                print(f"not ok {name}\n{traceback.format_exc()}", flush=True)
            else:
                print(f"ok {name}", flush=True)
    print(f"{len(names) - failed} passed, {failed} failed")
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main())
