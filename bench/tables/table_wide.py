"""A column added to three million rows of 24, as `table_jobs` describes."""

from __future__ import annotations

from collections.abc import Iterator

from bench.harness.figures import Figure
from bench.tables.table_jobs import compare


def measure(*, smoke: bool, rounds: int) -> Iterator[Figure]:
    return compare("wide", share_of_daft=1, smoke=smoke, rounds=rounds)
