"""The servers and the client of the benchmarks on a bucket."""

from __future__ import annotations

from collections.abc import Iterator
from time import perf_counter
from typing import Any

import pyarrow

import palm
from bench.buckets.bucket_workloads import WORKLOADS, thumbnail_of, with_total
from bench.harness.processes import journal_folder

CHUNK_ROWS = 50_000


class Shop(palm.RegisteredServer):
    def price(self, orders: pyarrow.Table) -> pyarrow.Table:
        return with_total(orders)

    def shrink(self, image: bytes) -> bytes:
        return thumbnail_of(image)


class Totals(palm.MapReduceServer):
    def map(self, order: dict[str, Any]) -> list[tuple[int, int]]:
        return [(order["store"], order["cents"])]

    def add(self, first: int, second: int) -> int:
        return first + second


def seconds(jobs: list[str], source: str, out: str, etcd: str, direct: bool) -> Iterator[float]:
    """Run the workloads `jobs` with one client, and yield the time of each."""
    with journal_folder() as state, palm.Client(etcd, journal=f"{state}/journal.db") as client:
        for number, name in enumerate(jobs):
            files, function, into = _job_for(name, f"s3://{source}", f"s3://{out}")
            job = name if name == "night" else f"{name}-{number}"
            begin = perf_counter()
            client.run(job, files, function, into=into, direct=direct)
            yield perf_counter() - begin


def _job_for(name: str, source: str, out: str) -> tuple[palm.Files, str, palm.Files]:
    workload = WORKLOADS[name]
    glob = f"{source}/{workload.glob}"
    if name == "whole":
        return palm.Files(glob), "work.shrink", palm.Files(f"{out}/{{id}}")
    if name == "totals":
        return palm.Files(glob), "totals.add", palm.Files(f"{out}/{{id}}.jsonl")
    into = palm.Files(f"{out}/{{id}}.parquet", partition_by=workload.partition_by, replace=name == "replace")
    return palm.Files(glob, chunk=CHUNK_ROWS, incremental=name == "night"), "work.price", into
