"""The job of `word_count` with ten million words, a million of them distinct, so that the tables are large."""

from __future__ import annotations

from bench.harness.figures import Figure, among
from bench.map_reduce.word_count import compare


def measure(*, smoke: bool, rounds: int) -> Figure:
    return among("word_count_keys", "s", compare(["keys"] * rounds, smoke=smoke, with_dask=False), "Spark", "at most")
