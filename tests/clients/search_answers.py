#!/usr/bin/env python3
"""Replays the answers of Redis Stack that the valkey-search project has recorded, and compares them with a node's.

    tests/clients/search_answers.py [--binary target/release/redynamo] [--nodes 1] [--every 1] [--from DIRECTORY]

A query that is refused here is counted apart, and so is one that only Redis refused. So are two rules that Redis 8.8 has
changed since. Any other difference fails the run.
The recordings come from git, or from a directory that holds them: VALKEY_SEARCH_GIT names another place to clone from.
"""

import argparse
import collections
import gzip
import itertools
import json
import math
import os
import pathlib
import pickle
import re
import runpy
import sys
import types
from typing import Any

import libraries
import nodes
import servers

GIT = os.environ.get("VALKEY_SEARCH_GIT", "https://github.com/valkey-io/valkey-search")
COMMIT = "cbad9d689198623b3cc65151916672d339b1e5ec"
RECORDINGS = ["aggregate", "expr", "text-search"]
# Redis Stack gave NaN for every division by zero, and took an empty string for the number 0.
CHANGED_SINCE = re.compile(r'\)/\(-?0\)$|@n1/@n2|\(""[,)]')


class PlainUnpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        raise pickle.UnpicklingError(f"the recordings should hold only plain values, not {module}.{name}")


def fetch() -> pathlib.Path:
    source = libraries.INSTALLED / "valkey-search"
    libraries.install_once("valkey-search", pathlib.Path(__file__), [
        ["git", "init", "--quiet", source],
        ["git", "-C", source, "fetch", "--quiet", "--depth=1", "--filter=blob:none", GIT, COMMIT],
        ["git", "-C", source, "checkout", "--quiet", COMMIT, "--", "integration/compatibility"],
    ])
    return source / "integration" / "compatibility"


def load(client: nodes.Client, data_sets: dict[str, Any], name: str, kind: str, schema: str) -> None:
    is_text = name in data_sets["TEXT_DATASETS"]
    data = (data_sets["compute_text_data_sets"](name, schema_type=schema) if is_text else data_sets["compute_data_sets"]())[name]
    commands: list[list[object]] = [["FLUSHALL"], *(line.split() for line in data[f"{kind} creates"])]
    for key, value in data[f"{kind} sets"]:
        commands += [["HSET", key, *itertools.chain(*value.items())] if kind == "hash" else ["JSON.SET", key, "$", json.dumps(value)]]
    if failures := [it for it in client.pipeline(commands) if isinstance(it, nodes.Failure)]:
        sys.exit(f"{name} cannot be loaded: {failures[0]}")


def plain(value: Any) -> Any:
    """A value without what depends on the release or the processor: the order of lists, and the last digits of numbers."""
    if isinstance(value, list):
        return sorted(map(plain, value), key=repr)
    text = value.decode(errors="replace") if isinstance(value, bytes) else value
    try:
        return "nan" if math.isnan(float(text)) else f"{float(text) + 0.0:.5g}"
    except (TypeError, ValueError):
        return text


def rows(command: list[Any], reply: list[Any]) -> list[Any]:
    """The results of a reply. Their order is defined only as far as the values that they are sorted by differ."""
    def fields(pairs: list[Any]) -> dict[str, Any]:
        return {plain(name): plain(value) for name, value in zip(pairs[::2], pairs[1::2], strict=True)}

    words = [str(it).lower() for it in command]
    if words[0] == "ft.search":
        width = 1 + ("nocontent" not in words) + ("withsortkeys" in words)
        results = [reply[at:at + width] for at in range(1, len(reply), width)]
        found = [{"key": plain(it[0]), "total": reply[0]} | (fields(it[-1]) if isinstance(it[-1], list) else {}) for it in results]
    else:
        found = [fields(it) for it in reply[1:]]
    sorted_by = [words[words.index("sortby") + 1 + (words[0] != "ft.search")].lstrip("@")] if "sortby" in words else []
    return [[row.get(name) for row in found for name in sorted_by], sorted(repr(sorted(row.items())) for row in found)]


def judge(recorded: dict[str, Any], reply: Any) -> str:
    has_changed = any(CHANGED_SINCE.search(str(it)) for it in recorded["cmd"])
    if isinstance(reply, nodes.Failure):
        return "refused by both" if recorded["exception"] else "changed since" if has_changed else "refused here"
    if recorded["exception"]:
        return "refused by Redis"
    if rows(recorded["cmd"], reply) == rows(recorded["cmd"], recorded["result"]):
        return "equal"
    return "changed since" if has_changed else "different"


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("recordings", nargs="*", default=RECORDINGS)
    parser.add_argument("--binary", default=str(libraries.INSTALLED.parent / "release" / "redynamo"))
    parser.add_argument("--nodes", type=int, default=1)
    parser.add_argument("--every", type=int, default=1, help="replay only each n-th query")
    parser.add_argument("--from", dest="directory", type=pathlib.Path)
    options = parser.parse_args()
    directory = options.directory or fetch()
    # The module of the data sets imports a client that is not needed here.
    sys.modules["valkey"] = types.ModuleType("valkey")
    data_sets, total = runpy.run_path(str(directory / "data_sets.py")), collections.Counter[str]()
    with servers.redynamo(os.path.abspath(options.binary), options.nodes) as running:
        client = nodes.Client(running.ports[0])
        for name in options.recordings:
            with gzip.open(directory / f"{name}-answers.pickle.gz") as file:
                recording = PlainUnpickler(file).load()
            # Newer recordings also hold a hash of their generators.
            recording = recording["answers"] if isinstance(recording, dict) else recording
            answers = [it for it in recording if not it.get("excluded")][::options.every]
            groups, counts = collections.defaultdict(list), collections.Counter[str]()
            for it in answers:
                groups[it["data_set_name"], it["key_type"], it.get("schema_type", "default")].append(it)
            for data_set, group in groups.items():
                load(client, data_sets, *data_set)
                for recorded in group:
                    reply = client.ask(*recorded["cmd"])
                    counts[outcome := judge(recorded, reply)] += 1
                    if outcome in ("different", "refused here"):
                        print(f"    {outcome}: {recorded['cmd']}\n      Redis: {recorded['result']!s:.600}\n      here:  {reply!s:.600}")
            print(f"{name}: {', '.join(f'{count} {outcome}' for outcome, count in counts.most_common())}", flush=True)
            total += counts
    sys.exit(1 if total["different"] or not total["equal"] else 0)


if __name__ == "__main__":
    main()
