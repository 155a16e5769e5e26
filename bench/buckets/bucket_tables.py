"""Jobs on a few Parquet files in a bucket that is 30 ms away, measured as in `bucket_jobs`."""

from __future__ import annotations

from collections.abc import Iterator

from bench.buckets.bucket_jobs import compare
from bench.harness.figures import Figure


def measure(*, smoke: bool, rounds: int) -> Iterator[Figure]:
    return compare("bucket_tables", ["large", "partitions", "replace"], smoke=smoke, rounds=rounds)
