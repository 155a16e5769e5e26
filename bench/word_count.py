"""The word count of `examples/reduce` over the standard library's top-level modules, compared with Spark.

Both split each file with the same function and then add up the counts by word, on a warm cluster with two cores. Spark
needs the extra `bench` and Java.
"""

from __future__ import annotations

import os
import re
import shutil
import sys
import sysconfig
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from operator import add
from pathlib import Path
from time import perf_counter

import palm
from bench.figures import Figure, among, by_system, is_installed
from bench.processes import Fleet

WORD = re.compile(rb"[A-Za-z_]+")

WARM_UP_COUNTS = 8
"""Spark keeps getting faster for several counts, while its JVM compiles."""


def measure(*, smoke: bool, rounds: int) -> Figure:
    with Fleet() as fleet:
        etcd = fleet.registry()
        for name in ("Words", "Count"):
            fleet.server(name.lower(), etcd, f"examples/reduce/words.py:{name}")
        start = partial(fleet.rounds, files=3 if smoke else 1000)
        systems = {"PALM": start(f"{__name__}:on_palm", etcd=etcd)}
        if is_installed("Spark", "pyspark") and shutil.which("java"):
            systems["Spark"] = start(f"{__name__}:on_spark")
        systems["plain loop"] = start(f"{__name__}:in_loop")
        return among("word_count", "s", by_system(rounds, systems), "Spark", "at most", 0.67)


def on_palm(etcd: str, files: int) -> Iterator[float]:
    with palm.Client(etcd) as client:

        def count(sources: list[bytes]) -> dict[bytes, int]:
            results = client.map(sources, ["words.of", "count.add"])
            return {word: int(total) for word, total in map(bytes.split, results)}

        yield from _seconds(count, files)


def on_spark(files: int) -> Iterator[float]:
    os.environ.update(PYSPARK_PYTHON=sys.executable, SPARK_LOCAL_IP="127.0.0.1")
    from pyspark import SparkConf, SparkContext

    settings = {"spark.ui.enabled": "false", "spark.ui.showConsoleProgress": "false", "spark.log.level": "ERROR"}
    settings |= {"spark.driver.host": "127.0.0.1", "spark.driver.bindAddress": "127.0.0.1"}
    with SparkContext("local[2]", "word_count", conf=SparkConf().setAll(settings.items())) as spark:
        pattern = WORD  # a global would make Spark's workers import this module

        def count(sources: list[bytes]) -> dict[bytes, int]:
            counts = spark.parallelize(sources, 2).flatMap(lambda source: Counter(pattern.findall(source)).items())
            return dict(counts.reduceByKey(add).collect())

        yield from _seconds(count, files)


def in_loop(files: int) -> Iterator[float]:
    yield from _seconds(_count_locally, files)


def _count_locally(sources: list[bytes]) -> Counter[bytes]:
    totals = Counter[bytes]()
    for source in sources:
        totals.update(WORD.findall(source))
    return totals


def _seconds(count: Callable[[list[bytes]], Mapping[bytes, int]], files: int) -> Iterator[float]:
    """Warm up, and then yield the time of one count after another."""
    sources = [path.read_bytes() for path in sorted(Path(sysconfig.get_paths()["stdlib"]).glob("*.py"))[:files]]
    expected = dict(_count_locally(sources))
    for _ in range(WARM_UP_COUNTS):
        count(sources)
    while True:
        begin = perf_counter()
        totals = count(sources)
        took_s = perf_counter() - begin
        assert dict(totals) == expected, "the counts are wrong"
        yield took_s
