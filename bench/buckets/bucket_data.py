"""Writes the input of a job on a bucket, and checks its output."""

from __future__ import annotations

import io
import re
from typing import Any

import msgspec
import numpy
import pyarrow.parquet

from bench.buckets.bucket import Bucket
from bench.buckets.bucket_workloads import STORES, WORKLOADS, thumbnail_of, with_total

IMAGE_BYTES = 150_000
OLD_FILES_PER_FOLDER = 30
ROW_GROUP_ROWS = 125_000


class Input:
    """Replaces the content of the bucket with a workload's input, of `files` files with at most `max_rows` rows.

    Attributes:
        size_bytes: The size of the files that the next job must read.
    """

    def __init__(self, bucket: Bucket, name: str, files: int, max_rows: int | None = None) -> None:
        self.size_bytes = 0
        self._bucket = bucket
        self._name = name
        self._workload = WORKLOADS[name]
        self._rows = min(self._workload.rows, max_rows or self._workload.rows)
        self._files = 0
        bucket.clear("")
        if name == "night":  # like files that the job has read, these only need to be listed
            for number in range(files * OLD_FILES_PER_FOLDER):
                bucket.put(f"in/{number % files:05}/{number}.done", b"\n")
        else:
            self._add(files)

    def begin_round(self) -> None:
        if self._name == "night":
            self._add(1)
        elif self._name != "replace":
            self._bucket.clear("out/")

    def check(self, out: str) -> None:
        written = self._bucket.files(f"{out}/")
        orders = _orders(0, self._files * self._rows)
        if self._name == "whole":
            assert written == {name: thumbnail_of(image) for name, image in self._bucket.files("in/").items()}
        elif self._name == "totals":
            rows = msgspec.json.Decoder().decode_lines(b"\n".join(written.values()))
            totals = [tuple(row.values() if isinstance(row, dict) else row) for row in rows]
            assert sorted(totals) == list(enumerate(numpy.bincount(orders["store"], orders["cents"])))
        else:
            found = pyarrow.concat_tables(table_in(name, content) for name, content in written.items()).sort_by("id")
            expected = with_total(orders)
            if self._name == "hive":
                expected = expected.append_column("day", [orders["id"].to_numpy() // self._rows])
            for column in expected.column_names:
                assert numpy.array_equal(found[column], expected[column]), f"{out} has a wrong column {column}"

    def _add(self, files: int) -> None:
        self.size_bytes = 0
        for number in range(self._files, self._files + files):
            content = self._content_of(number)
            self._bucket.put(f"in/{self._workload.key.format(number)}", content)
            self.size_bytes += len(content)
        self._files += files

    def _content_of(self, number: int) -> bytes:
        random = numpy.random.default_rng(number)
        if self._name == "whole":
            return random.bytes(IMAGE_BYTES)
        orders = _orders(number * self._rows, self._rows)
        if self._workload.key.endswith(".jsonl"):
            return msgspec.json.Encoder().encode_lines(orders.to_pylist())
        for pair in range(9 if self._name == "large" else 0):
            orders = orders.append_column(f"stock{pair}", [random.integers(1_000, size=self._rows, dtype="int32")])
            orders = orders.append_column(f"weight{pair}", [random.random(self._rows, numpy.float32)])
        file = io.BytesIO()
        pyarrow.parquet.write_table(orders, file, row_group_size=ROW_GROUP_ROWS)
        return file.getvalue()


def table_in(name: str, content: bytes) -> Any:
    """Read a Parquet file, with the columns of its folders."""
    table = pyarrow.parquet.ParquetFile(pyarrow.BufferReader(content)).read()
    for column, value in re.findall(r"(\w+)=(\d+)/", name):
        table = table.select([own for own in table.column_names if own != column])
        table = table.append_column(column, pyarrow.repeat(int(value), len(table)))
    return table


def _orders(first_id: int, count: int) -> Any:
    ids = numpy.arange(first_id, first_id + count)
    return pyarrow.table({"id": ids, "store": ids % STORES, "quantity": 1 + ids % 7, "cents": 50 + ids % 4_001})
