"""The word count of `examples/reduce` over the standard library's top-level modules, compared with Spark and Dask.

All split each file with the same function and then add up the counts by word, on a warm cluster with two workers. The
peers need the extra `bench`, and Spark needs Java.
"""

from __future__ import annotations

import itertools
import os
import re
import shutil
import sys
import sysconfig
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from operator import add
from pathlib import Path
from random import Random
from time import perf_counter

import palm
from bench.harness.figures import Figure, among, by_system, is_installed
from bench.harness.processes import Fleet, ask

WORD = re.compile(rb"[A-Za-z_]+")
SERVER = "examples/reduce/words.py:Words"

WARM_UP_COUNTS = 8
"""Spark keeps getting faster for several counts, while its JVM compiles."""

Count = Callable[[list[bytes]], Mapping[bytes, int]]


def measure(*, smoke: bool, rounds: int) -> Iterator[Figure]:
    results = compare(["one"] * rounds + ["copies"] * rounds, smoke=smoke, with_dask=True)
    small = {system: seconds[:rounds] for system, seconds in results.items()}
    yield among("word_count", "s", small, "Spark", "at most", 0.5)
    large = {system: seconds[rounds:] for system, seconds in results.items()}
    figure = among("word_count_copies", "s", large, "Spark", "at most", 0.75)
    is_ahead = figure.palm < figure.systems["Dask"] if "Dask" in large else None
    yield replace(figure, target=f"{figure.target}, and less than Dask", met=figure.met and is_ahead)


def compare(inputs: list[str], *, smoke: bool, with_dask: bool) -> dict[str, list[float]]:
    """Count each of the named inputs with every system, and return each system's times."""
    with Fleet() as fleet:
        etcd = fleet.registry()
        fleet.server("words", etcd, SERVER, "--workers", "2")
        ask("bench.harness.client:instances", etcd=etcd, server="words", count=3)
        systems = {"PALM": fleet.rounds(f"{__name__}:on_palm", etcd=etcd, inputs=inputs, smoke=smoke)}
        if is_installed("Spark", "pyspark") and shutil.which("java"):
            systems["Spark"] = fleet.rounds(f"{__name__}:on_spark", inputs=inputs, smoke=smoke)
        if with_dask and is_installed("Dask", "distributed"):
            systems["Dask"] = fleet.rounds(f"{__name__}:on_dask", inputs=inputs, smoke=smoke)
        return by_system(len(inputs), systems)


def on_palm(etcd: str, inputs: list[str], smoke: bool) -> Iterator[float]:
    with palm.Client(etcd) as client:
        yield from _seconds(lambda texts: count_on(client, texts), inputs, smoke)


def count_on(client: palm.Client, texts: Iterable[bytes]) -> dict[bytes, int]:
    return dict(client.map(texts, "words.add", returns=tuple[bytes, int]))


def on_spark(inputs: list[str], smoke: bool) -> Iterator[float]:
    os.environ.update(PYSPARK_PYTHON=sys.executable, SPARK_LOCAL_IP="127.0.0.1")
    from pyspark import SparkConf, SparkContext

    settings = {"spark.ui.enabled": "false", "spark.ui.showConsoleProgress": "false", "spark.log.level": "ERROR"}
    settings |= {"spark.driver.host": "127.0.0.1", "spark.driver.bindAddress": "127.0.0.1", "spark.driver.memory": "2g"}
    with SparkContext("local[2]", "word_count", conf=SparkConf().setAll(settings.items())) as spark:
        pattern = WORD  # a global would make Spark's workers import this module

        def count(texts: list[bytes]) -> dict[bytes, int]:
            counts = spark.parallelize(texts, 2).flatMap(lambda text: Counter(pattern.findall(text)).items())
            return dict(counts.reduceByKey(add).collect())

        yield from _seconds(count, inputs, smoke)


def on_dask(inputs: list[str], smoke: bool) -> Iterator[float]:
    import dask.bag
    from distributed import Client

    pattern = WORD  # as for Spark

    def total(tables: Iterable[Counter[bytes]]) -> Counter[bytes]:
        totals = Counter[bytes]()
        for table in tables:
            totals.update(table)
        return totals

    with Client(n_workers=2, threads_per_worker=1, dashboard_address=None, host="127.0.0.1", silence_logs=50) as client:

        def count(texts: list[bytes]) -> Counter[bytes]:
            tables = dask.bag.from_sequence(texts, npartitions=8).map(lambda text: Counter(pattern.findall(text)))
            totals: Counter[bytes] = tables.reduction(total, total).compute(scheduler=client)
            return totals

        yield from _seconds(count, inputs, smoke)


def modules(smoke: bool) -> list[bytes]:
    paths = sorted(Path(sysconfig.get_paths()["stdlib"]).glob("*.py"))
    return [path.read_bytes() for path in paths[: 3 if smoke else None]]


def copies_of(texts: list[bytes], copies: int) -> Iterator[bytes]:
    """Yield the texts again and again, as different objects, which pickle cannot share."""
    return (b"%s %d" % (text, copy) for copy in range(copies) for text in texts)


def counts_of(texts: list[bytes], copies: int) -> dict[bytes, int]:
    return {word: count * copies for word, count in Counter(WORD.findall(b" ".join(texts))).items()}


def _input(name: str, smoke: bool) -> tuple[list[bytes], dict[bytes, int]]:
    """Return the texts of an input, and the counts of their words."""
    if name != "keys":
        texts, copies = modules(smoke), 20 if name == "copies" else 1
        return list(copies_of(texts, copies)), counts_of(texts, copies)
    vocabulary = list(map(bytes, itertools.product(b"abcdefghij", repeat=3 if smoke else 6)))
    words = Random(1).choices(vocabulary, k=10 * len(vocabulary))
    return [b" ".join(words[start : start + 10_000]) for start in range(0, len(words), 10_000)], dict(Counter(words))


def _seconds(count: Count, inputs: list[str], smoke: bool) -> Iterator[float]:
    """Warm up, and then yield the time of counting each input."""
    for _ in range(1 if smoke else WARM_UP_COUNTS):
        count(modules(smoke))
    for name, repeats in itertools.groupby(inputs):
        texts, expected = _input(name, smoke)
        for _ in repeats:
            begin = perf_counter()
            totals = count(texts)
            took_s = perf_counter() - begin
            assert dict(totals) == expected, "the counts are wrong"
            yield took_s
