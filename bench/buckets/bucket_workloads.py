"""The jobs of the benchmarks on a bucket: their input, and the functions that all systems call."""

from __future__ import annotations

from typing import Any, NamedTuple

import pyarrow.compute

STORES = 100


class Workload(NamedTuple):
    glob: str
    key: str
    """The name of a file, with a gap for its number."""
    files: int
    rows: int
    """The rows in each file."""
    times_daft: float = 1
    """The target, in multiples of Daft's time."""
    partition_by: str | None = None


WORKLOADS = {
    "small": Workload("*.jsonl", "{:05}.jsonl", 250, 100, times_daft=2),
    "hive": Workload("*/*.parquet", "day={}/orders.parquet", 182, 100),
    "night": Workload("*/*.jsonl", "{:05}/orders.jsonl", 100, 100, times_daft=3),
    "whole": Workload("*.jpg", "{:05}.jpg", 100, 0, times_daft=4),
    "totals": Workload("*.jsonl", "{:05}.jsonl", 40, 1_000, times_daft=4),
    "large": Workload("*.parquet", "{:05}.parquet", 2, 500_000),
    "partitions": Workload("*.parquet", "{:05}.parquet", 4, 25_000, partition_by="store"),
    "replace": Workload("*.parquet", "{:05}.parquet", 4, 25_000, partition_by="store"),
}


def with_total(orders: Any) -> Any:
    return orders.append_column("total", pyarrow.compute.multiply(orders["quantity"], orders["cents"]))


def thumbnail_of(image: bytes) -> bytes:
    return image[:5_000]
