"""A vector of 384 floats for each of 200,000 texts, as `table_jobs` describes."""

from __future__ import annotations

from collections.abc import Iterator

from bench.harness.figures import Figure
from bench.tables.table_jobs import compare


def measure(*, smoke: bool, rounds: int) -> Iterator[Figure]:
    return compare("vectors", share_of_daft=0.8, smoke=smoke, rounds=rounds)
