#!/usr/bin/env python3
"""Backup and restore against a real S3 server: MinIO on loopback, which checks signatures.

    benches/backup.py [--binary target/release/redynamo] [--minio minio] [--keys 200000]

Three nodes are backed up. Their backup is restored into five nodes and, anew, into one, while a client writes; every key is
compared. Then the secret key is wrong, and MinIO is killed during an upload. Prints times and the growth of memory (Linux).
"""

import argparse
import contextlib
import json
import os
import pathlib
import random
import re
import subprocess
import sys
import tempfile
import threading
import time

ROOT = pathlib.Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT / "tests" / "clients"))
import nodes  # noqa: E402

ACCESS_KEY, SECRET_KEY = "bench", "bench/secret+key"
BATCH = 500


def value(key):
    """Mostly small values, and one of 50 KB in every fifty."""
    return random.Random(key).randbytes(25_000 if key % 50 == 0 else 50).hex()


def batches(keys):
    return (range(first, min(first + BATCH, keys)) for first in range(0, keys, BATCH))


def heap_mib(node):
    return int(re.search(r"RssAnon:\s*(\d+)", pathlib.Path(f"/proc/{node.process.pid}/status").read_text())[1]) >> 10


class Bench:
    def __init__(self, options, directory):
        self.binary, self.keys, self.directory = options.binary, options.keys, directory
        self.address = f"127.0.0.1:{nodes.free_base(1)}"
        (directory / "minio" / "backups").mkdir(parents=True)
        settings = {"MINIO_ROOT_USER": ACCESS_KEY, "MINIO_ROOT_PASSWORD": SECRET_KEY, "MINIO_UPDATE": "off", "MINIO_BROWSER": "off"}
        self.minio = subprocess.Popen(
            [options.minio, "server", "--quiet", "--address", self.address, directory / "minio"],
            env={"PATH": os.environ["PATH"], "HOME": str(directory), **settings}, stdout=subprocess.DEVNULL)

    @contextlib.contextmanager
    def cluster(self, count):
        words = ["--backup-location", "s3://backups/shop eu+1", "--backup-s3-endpoint", f"http://{self.address}",
                 "--backup-s3-access-key", ACCESS_KEY, "--backup-s3-secret-key", SECRET_KEY]
        with tempfile.TemporaryDirectory(dir=self.directory) as home, contextlib.ExitStack() as ends:
            started = []
            for number in range(count):
                join = ["--join", f"127.0.0.1:{started[0].port + 10000}"] if started else []
                started.append(nodes.single(self.binary, f"{home}/{number}", f"{home}/log", *words, *join))
                ends.callback(started[-1].kill)
            self.run(started[0], "transfers")
            yield started

    def start(self, node, line):
        command = [self.binary, *line.split(), "--port", str(node.port)]
        return subprocess.Popen(command, text=True, stdout=subprocess.PIPE, stderr=subprocess.PIPE)

    def run(self, node, line, code=0):
        process = self.start(node, line)
        output, error = process.communicate()
        assert process.returncode == code, f"{line}: {output}{error}"
        return error.strip() if code else output

    def measure(self, cluster, line):
        """Runs a command while a client counts up through another node."""
        began, before = time.monotonic(), heap_mib(cluster[0])
        process, peak, waits = self.start(cluster[0], line), before, []
        while process.poll() is None:
            asked = time.monotonic()
            reply = nodes.ask(cluster[-1].port, f"INCR live:{began}:{len(waits) % 100}")
            assert reply.startswith(b":%d\r" % (len(waits) // 100 + 1)), reply
            waits.append(time.monotonic() - asked)
            peak = max(peak, heap_mib(cluster[0]))
            time.sleep(0.005)
        assert process.returncode == 0, process.stderr.read()
        print(f"{line}, {len(cluster)} nodes: {time.monotonic() - began:.1f} s, memory +{peak - before} MiB; "
              f"{len(waits)} writes meanwhile, the slowest {max(waits) * 1000:.0f} ms", flush=True)

    def back_up(self):
        with self.cluster(3) as cluster:
            for batch in batches(self.keys):
                reply = nodes.ask(cluster[0].port, *(f"SET key:{key} {value(key)}" for key in batch))
                assert reply == b"+OK\r\n" * (len(batch) + 1), reply
            self.measure(cluster, "backup nightly")
            [listed] = json.loads(self.run(cluster[0], "backups --json"))
            assert listed["complete"], listed
            print(f"{self.keys} keys, {listed['bytes'] >> 20} MiB in {listed['verified']} files")

    def restore(self, cluster, line):
        self.measure(cluster, line)
        for batch in batches(self.keys):
            found = nodes.ask(cluster[-1].port, *(f"GET key:{key}" for key in batch)).decode().split()[1::2]
            assert found == [value(key) for key in batch], batch

    def fail(self, node):
        nodes.ask(node.port, "CONFIG SET backup-s3-secret-key wrong")
        print(self.run(node, "backup refused", code=1))
        nodes.ask(node.port, f"CONFIG SET backup-s3-secret-key {SECRET_KEY}")
        threading.Timer(0.3, self.minio.kill).start()
        print(self.run(node, "backup interrupted", code=1))


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--binary", default=str(ROOT / "target" / "release" / "redynamo"))
    parser.add_argument("--minio", default="minio")
    parser.add_argument("--keys", type=int, default=200_000)
    os.environ.update(NO_PROXY="*", no_proxy="*")
    with tempfile.TemporaryDirectory(prefix="redynamo-backup-") as directory:
        bench = Bench(parser.parse_args(), pathlib.Path(directory))
        try:
            bench.back_up()
            with bench.cluster(5) as cluster:
                bench.restore(cluster, "restore nightly")
            with bench.cluster(1) as cluster:
                bench.restore(cluster, "restore nightly anew")
                bench.fail(cluster[0])
        finally:
            bench.minio.kill()
            bench.minio.wait()


if __name__ == "__main__":
    main()
