#!/usr/bin/env python3
"""The figures of docs/search.md: `benches/search.py BINARY [queries] [growth] [beside] [vectors] [millions]`.

The last two need usearch, and what `embeddings.py` needs.
"""

import contextlib
import importlib
import itertools
import pathlib
import random
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

sys.path.append(str(pathlib.Path(__file__).resolve().parent.parent / "tests" / "clients"))

import embeddings
import nodes

SCHEMA = "title TEXT body TEXT kind TAG group TAG price NUMERIC time NUMERIC SORTABLE"
VOCABULARY = 50_000
Fields = Callable[[int], Iterable[object]]


class Store:
    def __init__(self, node: Any) -> None:
        self.node, self.client = node, nodes.Client(node.port, timeout=None)

    def figure(self, section: str, *names: str) -> float:
        info = dict(line.split(":", 1) for line in self.client.ask("INFO", section).split() if ":" in line)
        return sum(float(info[name]) for name in names)

    def cpu_ms(self) -> float:
        return 1000 * self.figure("cpu", "used_cpu_user", "used_cpu_sys")

    def rest(self) -> None:
        """Waits for flushes and merges, which would count towards the next figure."""
        while True:
            before = self.cpu_ms()
            time.sleep(1)
            if self.cpu_ms() - before < 60:
                return

    def write(self, index: str, numbers: range, fields: Fields) -> None:
        for first in numbers[::500]:
            self.client.pipeline([("HSET", f"{index}:{n}", *fields(n)) for n in range(first, first + 500)])

    def create(self, index: str, schema: str) -> None:
        self.client.ask("FT.CREATE", index, "PREFIX", 1, f"{index}:", "SCHEMA", *schema.split())

    def load(self, index: str, numbers: range, fields: Fields) -> None:
        before = self.cpu_ms()
        self.write(index, numbers, fields)
        self.client.ask("FT.SEARCH", index, "*", "LIMIT", 0, 0)
        self.rest()
        print(f"loading a document, up to {numbers.stop}: {(self.cpu_ms() - before) / len(numbers):.3f} ms", flush=True)

    def cost_ms(self, ask: Callable[[int], object], seconds: float = 2) -> float:
        """Returns the node's CPU for each call, after a first one that fills the caches."""
        ask(0)
        before, end, runs = self.cpu_ms(), time.monotonic() + seconds, 0
        while runs < 3 or time.monotonic() < end:
            ask(runs)
            runs += 1
        return (self.cpu_ms() - before) / runs


@contextlib.contextmanager
def started(*settings: str) -> Iterator[Store]:
    with tempfile.TemporaryDirectory() as directory, nodes.plain(sys.argv[1], directory, *settings) as node:
        yield Store(node)


class Texts:
    """Documents of 23 words, whose frequencies follow Zipf's law."""

    def __init__(self) -> None:
        self.random = random.Random(1)
        self.words = ["".join(self.random.choices("abcdefghiklmnoprstuvw", k=self.random.randint(5, 9))) for _ in range(VOCABULARY)]
        self.weights = list(itertools.accumulate(1 / rank for rank in range(1, VOCABULARY + 1)))

    def text(self, least: int, most: int) -> str:
        return " ".join(self.random.choices(self.words, cum_weights=self.weights, k=self.random.randint(least, most)))

    def fields(self, n: int) -> Iterable[object]:
        below = self.random.randrange
        values = {"title": self.text(2, 4), "body": self.text(10, 30), "kind": f"k{below(3)}", "group": f"g{n // 10}"}
        return itertools.chain(*values.items(), ("price", below(1000), "time", n))

    def queries(self) -> dict[str, Sequence[object]]:
        return {
            "count of *": ("*", "LIMIT", 0, 0),
            "the newest ten of a third": ("@kind:{k1}", "SORTBY", "time", "DESC"),
            "a word in 17 %": (self.words[10],),
            "two common words": (f"{self.words[3]} {self.words[4]}",),
            "a tag and a range": ("@kind:{k1} @price:[100 199]",),
            "a fuzzy word": (f"%{self.words[500]}%",),
            "a tag with ten results": ("@group:{g77}",),
        }


def costs(store: Store, texts: Texts) -> dict[str, float]:
    def cost(words: Sequence[object]) -> float:
        assert store.client.ask("FT.SEARCH", "t", *words)[0] >= 10
        return store.cost_ms(lambda _: store.client.ask("FT.SEARCH", "t", *words))

    return {name: cost(words) for name, words in texts.queries().items()}


def queries() -> None:
    with started() as store:
        texts = Texts()
        store.create("t", SCHEMA)
        store.load("t", range(100_000), texts.fields)
        grouping = ("FT.AGGREGATE", "t", "*", "GROUPBY", 1, "@kind", "REDUCE", "COUNT", 0)
        print(f"GROUPBY with a count: {store.cost_ms(lambda _: store.client.ask(*grouping)):.2f} ms")
        store.load("t", range(100_000, 200_000), texts.fields)
        for name, cost in costs(store, texts).items():
            print(f"{name}: {cost:.2f} ms")


def growth() -> None:
    with started() as store:
        texts = Texts()
        store.create("t", SCHEMA)
        store.load("t", range(100_000), texts.fields)
        few = costs(store, texts)
        store.load("t", range(100_000, 1_000_000), texts.fields)
        for name, cost in costs(store, texts).items():
            print(f"{name}: {few[name]:.2f} ms among 100,000, {cost:.2f} ms among a million, ratio {cost / few[name]:.1f}")


def beside() -> None:
    """Searches beside a load at full speed."""
    with started() as store:
        texts, waits = Texts(), {"t": [0.0], "other": [0.0]}
        for index in waits:
            store.create(index, SCHEMA)
        prepared = [tuple(texts.fields(n)) for n in range(100_000)]
        writer = threading.Thread(target=Store(store.node).write, args=("t", range(len(prepared)), prepared.__getitem__))
        writer.start()
        while writer.is_alive():
            for index, taken in waits.items():
                began = time.monotonic()
                store.client.ask("FT.SEARCH", index, texts.words[10])
                taken.append(time.monotonic() - began)
                time.sleep(0.2)
        for index, taken in waits.items():
            print(f"{len(taken) - 1} searches of '{index}' while 't' is loaded: at most {1000 * max(taken):.0f} ms")


def nearest(store: Store, query: str, vector: Any) -> set[int]:
    words = (query, "NOCONTENT", "DIALECT", 2, "PARAMS", 2, "q", vector.tobytes())
    return {int(key[2:]) for key in store.client.ask("FT.SEARCH", "v", *words)[1:]}


def recall(found: Iterable[set[int]], rows: Any, asked: Any, step: int = 1) -> float:
    """Compares with the exact neighbours among every `step`th row."""
    due = [set((step * (rows[::step] @ it).argpartition(-10)[-10:]).tolist()) for it in asked]
    return sum(len(one & other) for one, other in zip(found, due, strict=True)) / (10 * len(due))


def measure_nearest(store: Store, rows: Any, asked: Any) -> float:
    """Returns the recall without a filter."""

    def measure(step: int) -> float:
        query = ("*" if step == 1 else f"@every:{{{step}}}") + "=>[KNN 10 @v $q]"
        share = recall([nearest(store, query, it) for it in asked], rows, asked, step)
        cost = store.cost_ms(lambda run: nearest(store, query, asked[run % len(asked)]))
        print(f"the ten nearest of {len(rows)}, filtered to 1 in {step}: recall {share:.3f}, {cost:.2f} ms", flush=True)
        return share

    unfiltered, *_ = map(measure, (1, 2, 10, 100))
    return unfiltered


def load_vectors(store: Store, rows: Any) -> None:
    def fields(n: int) -> Iterable[object]:
        return ("v", rows[n].tobytes(), "every", ",".join(str(step) for step in (1, 2, 10, 100) if n % step == 0))

    store.create("v", f"every TAG v VECTOR HNSW 6 TYPE FLOAT32 DIM {rows.shape[1]} DISTANCE_METRIC COSINE")
    store.load("v", range(len(rows)), fields)


def vectors() -> None:
    real = embeddings.load()
    rows, asked = real[:100_000], real[-300:]
    with started() as store:
        load_vectors(store, rows)
        wanted = measure_nearest(store, rows, asked)
    peer = importlib.import_module("usearch.index").Index(ndim=rows.shape[1], metric="cos", dtype="f32")
    peer.add(None, rows)
    for peer.expansion_search in range(16, 1000, 8):
        began = time.process_time()
        keys = peer.search(asked, 10, threads=1).keys
        cost = 1000 * (time.process_time() - began) / len(asked)
        if (share := recall((set(it.tolist()) for it in keys), rows, asked)) >= wanted:
            return print(f"usearch, with an expansion of {peer.expansion_search}: recall {share:.3f}, {cost:.2f} ms")


def millions() -> None:
    """There are not so many texts, so each further vector mixes a real one with a lesser share of two others."""
    real, numpy = embeddings.load(), importlib.import_module("numpy")
    first, asked, draw = real[:100_000], real[-300:], numpy.random.default_rng(1)
    rows = numpy.concatenate([first] + [first + 0.6 * (draw.permutation(first) + draw.permutation(first)) for _ in range(9)])
    rows /= numpy.linalg.norm(rows, axis=1, keepdims=True)
    with started("--maxmemory", str(rows.nbytes // 4)) as store:
        load_vectors(store, rows)
        measure_nearest(store, rows, asked)
        print(f"{store.figure('memory', 'used_memory_rss') / 1e6:.0f} MB of memory for {rows.nbytes / 1e6:.0f} MB of vectors")


if __name__ == "__main__":
    for part in (queries, growth, beside, vectors, millions):
        if part.__name__ in sys.argv[2:] or not sys.argv[2:]:
            part()
