#!/usr/bin/env python3
"""The figures of docs/search.md: `benches/search.py [BINARY] [tags] [vectors]`. The vectors need numpy."""

import importlib
import os
import pathlib
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterable

sys.path.append(str(pathlib.Path(__file__).resolve().parent.parent / "tests" / "clients"))

import nodes


def median_ms(runs: int, *jobs: Callable[[int], object]) -> list[float]:
    """The jobs take turns, so that they meet the same noise."""
    times: list[list[float]] = [[] for _ in jobs]
    for run in range(runs):
        for job, taken in zip(jobs, times, strict=True):
            began = time.perf_counter()
            job(run)
            taken.append(1000 * (time.perf_counter() - began))
    return [statistics.median(taken) for taken in times]


def load(client: nodes.Client, index: str, schema: str, count: int, fields: Callable[[int], Iterable[object]]) -> None:
    client.ask("FT.CREATE", index, "PREFIX", 1, f"{index}:", "SCHEMA", *schema.split())
    began = time.monotonic()
    for first in range(0, count, 500):
        client.pipeline([("HSET", f"{index}:{n}", *fields(n)) for n in range(first, first + 500)])
    written = time.monotonic()
    client.ask("FT.INFO", index)
    print(f"{count} documents: written in {written - began:.1f} s, indexed {time.monotonic() - written:.1f} s later")


def tags(client: nodes.Client) -> None:
    def query(index: str, count: int) -> Callable[[int], None]:
        def ask(run: int) -> None:
            reply = client.ask("FT.SEARCH", index, f"@tag:{{t{run * 7919 % (count // 10)}}}")
            assert reply[0] == 10, reply

        load(client, index, "tag TAG", count, lambda n: ("tag", f"t{n % (count // 10)}", "name", f"name {n}"))
        return ask

    few, many = median_ms(3000, query("few", 1000), query("many", 1_000_000))
    print(f"a tag with ten results: {few:.3f} ms among a thousand, {many:.3f} ms among a million, ratio {many / few:.2f}")


def vectors(client: nodes.Client) -> None:
    os.environ["OPENBLAS_NUM_THREADS"] = "1"
    numpy = importlib.import_module("numpy")
    rows = numpy.random.default_rng(1).standard_normal((100_000, 768), dtype="float32")
    load(client, "v", "v VECTOR FLAT 6 TYPE FLOAT32 DIM 768 DISTANCE_METRIC IP", len(rows), lambda n: ("v", rows[n].tobytes()))

    def ours(run: int) -> set[int]:
        words = ("*=>[KNN 10 @v $q]", "NOCONTENT", "DIALECT", 2, "PARAMS", 2, "q", rows[run].tobytes())
        return {int(key[2:]) for key in client.ask("FT.SEARCH", "v", *words)[1:]}

    def theirs(run: int) -> set[int]:
        return set(numpy.argpartition(rows @ rows[run], -10)[-10:].tolist())

    [cold] = median_ms(1, ours)
    assert ours(1) == theirs(1)
    here, there = median_ms(50, ours, theirs)
    print(f"ten nearest of 100,000: {here:.1f} ms, numpy {there:.1f} ms, ratio {here / there:.2f}; uncached {cold:.0f} ms")


for part in (tags, vectors):
    if part.__name__ in sys.argv[2:] or not sys.argv[2:]:
        binary = sys.argv[1] if sys.argv[1:] else "target/release/redynamo"
        with tempfile.TemporaryDirectory() as directory, nodes.plain(binary, directory) as node:
            part(nodes.Client(node.port, timeout=None))
