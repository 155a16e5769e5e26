"""The jobs of `bucket_jobs` on other systems. Each public function yields the times of the workloads `jobs`.

Both write straight to the final names, so a crash leaves a part of the output. Neither remembers the files that it has
read, so for `night` they list all files and take the last.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from fnmatch import fnmatch
from functools import partial
from time import perf_counter
from typing import Any
from uuid import uuid4

import msgspec
import pyarrow.compute
import pyarrow.fs
import pyarrow.json
import pyarrow.parquet

from bench.buckets.bucket_data import table_in
from bench.buckets.bucket_workloads import STORES, WORKLOADS, thumbnail_of, with_total
from bench.tables.table_peers import import_daft

THREADS = 32


def daft_seconds(jobs: list[str], source: str, out: str, is_tuned: bool) -> Iterator[float]:
    """By default Daft reads eight files at once. Tuned, it reads as many as the pool, in any order."""
    daft = import_daft()
    endpoint = os.environ["AWS_ENDPOINT_URL"]
    s3 = daft.io.S3Config("us-east-1", endpoint, key_id="bench", access_key="bench", use_ssl=False)
    if is_tuned:
        s3 = s3.replace(max_connections=THREADS)
        daft.set_execution_config(scantask_max_parallel=THREADS, maintain_order=False)
    daft.set_planning_config(default_io_config=daft.io.IOConfig(s3=s3))
    yield from _times_of(partial(_run_on_daft, daft, f"s3://{source}", f"s3://{out}"), jobs)


def pool_seconds(jobs: list[str], source: str, out: str) -> Iterator[float]:
    pyarrow.set_io_thread_count(THREADS)
    with ThreadPoolExecutor(THREADS) as threads:
        yield from _times_of(_Pool(threads, source, out).run, jobs)


def _times_of(run: Callable[[str], None], jobs: list[str]) -> Iterator[float]:
    for name in jobs:
        begin = perf_counter()
        run(name)
        yield perf_counter() - begin


def _run_on_daft(daft: Any, source: str, out: str, name: str) -> None:
    workload = WORKLOADS[name]
    glob = f"{source}/{workload.glob}"
    if name == "whole":
        files = daft.from_glob_path(glob)
        thumbnails = daft.func(thumbnail_of)(files["path"].download())
        files.select(thumbnails.upload(files["path"].replace(source, out))).collect()
        return
    if name == "night":
        orders = daft.read_json(max(file["path"] for file in daft.from_glob_path(glob).to_pylist()))
    elif glob.endswith(".jsonl"):
        orders = daft.read_json(glob)
    else:
        orders = daft.read_parquet(glob, hive_partitioning=name == "hive")
    if name == "totals":
        orders.groupby("store").sum("cents").write_json(out)
        return
    total = daft.func.batch(return_dtype=daft.DataType.int64())(_multiply_series)
    orders.with_column("total", total(orders["quantity"], orders["cents"])).write_parquet(
        out,
        partition_cols=[workload.partition_by] if workload.partition_by else None,
        write_mode="overwrite-partitions" if name == "replace" else "append",
    )


def _multiply_series(quantities: Any, cents: Any) -> Any:
    return pyarrow.compute.multiply(quantities.to_arrow(), cents.to_arrow())


class _Pool:
    """pyarrow on threads, with all rows in memory."""

    def __init__(self, threads: ThreadPoolExecutor, source: str, out: str) -> None:
        self._map = threads.map
        self._source = source
        self._out = out
        self._s3 = pyarrow.fs.S3FileSystem(
            endpoint_override=os.environ["AWS_ENDPOINT_URL"],
            region="us-east-1",
            access_key="bench",
            secret_key="bench",
            allow_delayed_open=True,  # one request for a small file instead of three
        )

    def run(self, name: str) -> None:
        paths = [path for path in self._list(self._source) if fnmatch(path, WORKLOADS[name].glob)]
        match name:
            case "small" | "hive":
                self._write(self._read_all(paths))
            case "night":
                self._convert(max(paths))
            case "large":
                list(self._map(self._convert, paths))
            case "whole":
                list(self._map(self._shrink, paths))
            case "totals":
                totals = self._read_all(paths).group_by("store").aggregate([("cents", "sum")])
                self._upload(f"{self._out}/totals.jsonl", msgspec.json.Encoder().encode_lines(totals.to_pylist()))
            case "partitions" | "replace":
                replaced = self._list(self._out) if name == "replace" else []
                list(self._map(partial(self._write_partition, self._read_all(paths)), range(STORES)))
                list(self._map(self._s3.delete_file, replaced))

    def _list(self, folder: str) -> list[str]:
        selector = pyarrow.fs.FileSelector(folder, allow_not_found=True, recursive=True)
        return [info.path for info in self._s3.get_file_info(selector) if info.is_file]

    def _convert(self, path: str) -> None:
        self._write(self._read(path))

    def _shrink(self, path: str) -> None:
        self._upload(path.replace(self._source, self._out), thumbnail_of(self._download(path)))

    def _read_all(self, paths: list[str]) -> Any:
        return pyarrow.concat_tables(self._map(self._read, paths))

    def _read(self, path: str) -> Any:
        if path.endswith(".jsonl"):
            return pyarrow.json.read_json(pyarrow.BufferReader(self._download(path)))
        return table_in(path, self._download(path))

    def _write_partition(self, orders: Any, store: int) -> None:
        self._write(orders.filter(pyarrow.compute.equal(orders["store"], store)), f"store={store}/")

    def _write(self, orders: Any, folder: str = "") -> None:
        pyarrow.parquet.write_table(with_total(orders), f"{self._out}/{folder}{uuid4()}.parquet", filesystem=self._s3)

    def _download(self, path: str) -> bytes:
        with self._s3.open_input_file(path) as file:
            return bytes(file.read())

    def _upload(self, path: str, content: bytes) -> None:
        with self._s3.open_output_stream(path) as file:
            file.write(content)
