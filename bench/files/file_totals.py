"""Totals of two million CSV rows for 10,000 keys, as `file_jobs` describes."""

from __future__ import annotations

from collections.abc import Iterator

from bench.files.file_jobs import compare
from bench.harness.figures import Figure


def measure(*, smoke: bool, rounds: int) -> Iterator[Figure]:
    return compare("totals", smoke=smoke, rounds=rounds)
