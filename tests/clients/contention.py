#!/usr/bin/env python3
"""Job queues, locks and limiters with their default key names, and workers that contend through different nodes.

    tests/clients/contention.py BINARY [--programs bullmq,rq] [--on redis,1,3,5] [--faults calm,kill] [--scale 10] [--apart]

Each round gets fresh servers; redis-server is the control. No job may be lost or run too often, every promise of the library
must hold, and no client may see an error. That also applies while the busiest coordinator of a cluster is killed, with the
clients at the other nodes. A single server is killed together with its clients; after its restart every acknowledged job must
have run or still be queued.

The programs are in contention/. They get `work` or `list`, then `NAME=JOBS ...`, and the ports in PORTS. They print lines of
the form `NAME EVENT [DETAIL]`:

    given ID RUNS   the job was acknowledged, and is to run that often
    ran ID          a worker has begun it
    kept ID         (from `list`) the queue still holds it, with its data
    finished ID     (from `list`) it is stored as finished
    broken TEXT     a promise of the library does not hold
    error TEXT      a client saw an error
    waiting         it waits for a line of input
    done            nothing is left to do

A program waits after it has given a quarter of its jobs, until all have, and again before the last quarter, until the kill is
over. So the kill falls into the work of every program, however slow the machine is.
"""

import argparse
import collections
import contextlib
import dataclasses
import os
import pathlib
import queue
import shutil
import signal
import subprocess
import sys
import threading
import time

import servers
from checks import say
from libraries import HERE, INSTALLED, install_node, install_python, node_programs


@dataclasses.dataclass
class Program:
    script: str
    jobs: int
    # The keys that its workers contend for. They decide which node is killed.
    keys: list[str]
    stores_jobs: bool = True
    stores_finished: bool = True
    # The directory of its Python libraries, if they conflict with the common ones.
    libraries: str | None = None


def bull_keys(name, *more):
    return [f"bull:{name}:{key}" for key in ("id", "wait", "active", "completed", *more)]


PROGRAMS = {
    "bullmq-delays": Program("bullmq.mjs", 160, bull_keys("delays", "delayed")),
    "bullmq-retries": Program("bullmq.mjs", 80, bull_keys("retries", "delayed")),
    "bullmq-one-id": Program("bullmq.mjs", 80, bull_keys("one-id")),
    "bullmq-flows": Program("bullmq.mjs", 40, bull_keys("flows", "waiting-children")),
    "bullmq-concurrency": Program("bullmq.mjs", 80, bull_keys("concurrency", "meta")),
    "bullmq-limiter": Program("bullmq.mjs", 60, bull_keys("limiter", "limiter")),
    "bull": Program("bull.mjs", 120, bull_keys("mail", "delayed")),
    "redlock": Program("locks.mjs", 100, [f"locks:account:{number}" for number in range(3)], stores_jobs=False),
    "bottleneck": Program("locks.mjs", 80, ["b_api_settings", "b_api_job_weights", "b_api_job_expirations"], stores_jobs=False),
    "rq": Program("rq_dependencies.py", 32, [f"rq:{key}:default" for key in ("queue", "wip", "deferred", "finished")]),
    "arq": Program("arq_jobs.py", 100, ["arq:queue"], libraries="python-arq"),
    "laravel": Program(
        "laravel.php", 300, [f"queues:default{key}" for key in ("", ":delayed", ":reserved", ":notify")], stores_finished=False,
    ),
}


def main():
    options = parse()
    # A signal ends the run as an error does: with everything stopped.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    install_python()
    install_node("node", HERE / "package.json")
    chosen = [name for name in PROGRAMS if {name, name.partition("-")[0]} & set(options.programs)]
    passed = []
    for on in options.on:
        for fault in options.faults:
            if fault == "kill" and on in ("redis", "1"):
                fault = "restart"
            names = [name for name in chosen if fault != "restart" or PROGRAMS[name].stores_jobs]
            for group in filter(None, [[name] for name in names] if options.apart else [names]):
                passed.append(run_round(options, on, fault, group))
    if not passed:
        sys.exit("nothing to check: these programs store no jobs that a restart could lose")
    sys.exit(0 if all(passed) else 1)


def parse():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary", type=os.path.abspath)
    lists = {"programs": ["bullmq", *PROGRAMS], "on": ["redis", "1", "3", "5"], "faults": ["calm", "kill"]}
    for name, known in lists.items():
        parser.add_argument(f"--{name}", type=lambda text: text.split(","), default=known, help=f"some of {', '.join(known)}")
    parser.add_argument("--redis", default="redis-server", help="the program of the control")
    parser.add_argument("--scale", type=int, default=1, help="multiplies the numbers of jobs")
    parser.add_argument("--apart", action="store_true", help="a round for each program, so that its own coordinator is killed")
    parser.add_argument("--patience", type=float, default=60, help="seconds without any progress until a round counts as stuck")
    options = parser.parse_args()
    for name, known in lists.items():
        if unknown := set(getattr(options, name)) - set(known):
            parser.error(f"--{name} takes {', '.join(known)}, not {', '.join(sorted(unknown))}")
    if options.scale < 1:
        parser.error("--scale must be at least 1")
    return options


def run_round(options, on, fault, names):
    """Reports a check for each program and one for the servers; returns whether all passed."""
    title = {"redis": "redis-server", "1": "1 node"}.get(on, f"{on} nodes") + f", {fault}"
    records = {name: Record(PROGRAMS[name].jobs * options.scale) for name in names}
    began = time.monotonic()
    # With `everysec`, Redis answers before it has written while the disk is busy.
    durable = ["--appendfsync", "always"] if fault == "restart" else []
    with servers.redis(options.redis, *durable) if on == "redis" else servers.redynamo(options.binary, int(on)) as running:
        drive(running, fault, records, options.patience)
        findings = {name: record.findings() for name, record in records.items()}
        findings["no panic"] = [line for line in running.log.read_text(errors="replace").splitlines() if "panicked" in line]
        if failed := any(findings.values()):
            kept = shutil.copy(running.log, INSTALLED / f"contention-{on}-{fault}-{names[0]}.log")
            say(f"{title}: the servers' log is {kept}")
    for name, found in findings.items():
        say(f"not ok {name}, {title}: {'; '.join(found)}" if found else f"ok {name}, {title}")
    say(f"{title}: {sum(record.runs.total() for record in records.values())} runs in {time.monotonic() - began:.1f} s")
    return not failed


def drive(running, fault, records, patience):
    ports, victim = running.ports, running.ports[0]
    if fault == "kill":
        victim = running.busiest(key for name in records for key in PROGRAMS[name].keys)
        ports = [port for port in ports if port != victim]
    everyone = records.values()
    with contextlib.closing(Clients("work", ports, records, patience)) as clients:
        clients.follow(lambda: all(record.waits or record.ended for record in everyone))
        clients.release()
        if fault != "calm":
            clients.follow(lambda: any(record.is_half_done() for record in everyone))
            running.kill(victim)
        if fault != "restart":
            clients.release()
            clients.follow()
    if fault == "restart":
        running.start(victim)
        with contextlib.closing(Clients("list", ports, records, patience)) as clients:
            clients.follow()
        # Workers may have emptied a queue just before the kill; what it has finished then still shows a loss.
        for name, record in records.items():
            if PROGRAMS[name].stores_finished:
                record.problems["forgotten"] = sorted(record.given.keys() - record.kept - record.finished)


class Record:
    """What one program has reported. It is kept here, so that the store under test has no part in its own verdict."""

    def __init__(self, jobs):
        self.jobs = jobs
        self.given, self.runs, self.kept, self.finished = {}, collections.Counter(), set(), set()
        self.problems = collections.defaultdict(list)
        self.waits = self.ended = False
        self.first_quarter = 0

    def note(self, event, detail):
        match event:
            case "given":
                job, runs = detail.split()
                self.given[job] = int(runs)
            case "ran":
                self.runs[detail] += 1
            case "kept":
                self.kept.add(detail)
            case "finished":
                self.finished.add(detail)
            case "waiting":
                self.waits = True
                self.first_quarter = self.first_quarter or len(self.given)
            case "done":
                self.ended = True
            case _:
                self.problems[event].append(detail)

    def is_half_done(self):
        # Not measured by `jobs`, which counts a flow as one.
        return self.waits and len(self.runs) >= 2 * self.first_quarter

    def findings(self):
        problems = {
            "lost": [job for job, runs in self.given.items() if self.runs[job] < runs and job not in self.kept],
            "run too often": [job for job, runs in self.given.items() if self.runs[job] > runs],
            **self.problems,
        }
        found = [f"{len(cases)} {kind} (first: {cases[0][:300]})" for kind, cases in problems.items() if cases]
        if found or len(self.given) < self.jobs // 4:
            found.append(f"{len(self.given)} jobs were given")
        return found


class Clients:
    """The processes of a round, one for each script."""

    def __init__(self, mode, ports, records, patience):
        self.records, self.patience = records, patience
        self.lines, self.processes, self.readers = queue.SimpleQueue(), [], []
        interpreters = {".mjs": node_programs() / "node", ".py": INSTALLED / "python" / "bin" / "python", ".php": "php"}
        environment = {**os.environ, "PORTS": " ".join(map(str, ports)), "NODE_MODULES": str(INSTALLED / "node")}
        scripts = collections.defaultdict(list)
        for name, record in records.items():
            scripts[pathlib.Path(PROGRAMS[name].script)].append(name)
            record.ended = False
        for script, names in scripts.items():
            own = {"PYTHONPATH": str(INSTALLED / libraries)} if (libraries := PROGRAMS[names[0]].libraries) else {}
            process = subprocess.Popen(
                [interpreters[script.suffix], script, mode, *(f"{name}={records[name].jobs}" for name in names)],
                cwd=HERE / "contention", env=environment | own, text=True, errors="replace",
                stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
            )
            self.processes.append(process)
            self.readers.append(threading.Thread(target=self.read, args=[process, names], daemon=True))
            self.readers[-1].start()

    def read(self, process, names):
        for line in filter(None, map(str.strip, process.stdout)):
            name, event, detail = [*line.split(" ", 2), "", ""][:3]
            if name in names:
                self.lines.put((name, event, detail))
            else:
                # Libraries print the errors that they have no listener for.
                self.lines.put((names[0], "error", line))
        for name in names:
            self.lines.put((name, "exit", f"code {process.wait()}"))

    def release(self):
        for process in self.processes:
            # One that has ended is reported by its reader.
            with contextlib.suppress(BrokenPipeError):
                os.write(process.stdin.fileno(), b"\n")

    def follow(self, enough=lambda: False):
        """Records events until `enough()`, or until every program has ended or is stuck."""
        deadline = time.monotonic() + self.patience
        while not enough() and (working := [record for record in self.records.values() if not record.ended]):
            if time.monotonic() > deadline:
                for record in working:
                    record.note("stuck", f"no progress for {self.patience:g} s")
                    record.ended = True
                return
            try:
                name, event, detail = self.lines.get(timeout=1)
            except queue.Empty:
                continue
            record = self.records[name]
            if event == "exit":
                if not record.ended:
                    record.note("early exit", detail)
                record.ended = True
                continue
            record.note(event, detail)
            # Errors and repeated runs could go on for ever.
            if event in ("given", "kept") or (event == "ran" and record.runs[detail] <= record.given.get(detail, 1)):
                deadline = time.monotonic() + self.patience

    def close(self):
        for process in self.processes:
            process.kill()
            process.stdin.close()
        for reader in self.readers:
            reader.join(self.patience)
        while not self.lines.empty():
            name, event, detail = self.lines.get()
            # Clients that have lost their only server are right to complain.
            if event not in ("error", "exit"):
                self.records[name].note(event, detail)


if __name__ == "__main__":
    main()
