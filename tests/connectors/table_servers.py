"""A server whose functions take and return tables, and a table with every kind of column."""

from __future__ import annotations

from collections.abc import Iterator
from decimal import Decimal
from pathlib import Path
from typing import Any, NamedTuple

import numpy
import pandas
import pyarrow as pa
import pyarrow.parquet as pq

import palm


class Pair(NamedTuple):
    word: str
    times: int


class Tables(palm.RegisteredServer):
    """`picky` fails for the chunks that have the id `refused`."""

    refused = -1

    def same(self, table: pa.Table) -> pa.Table:
        return table

    def frame(self, frame: pandas.DataFrame) -> pandas.DataFrame:
        return frame

    def odd(self, frame: pandas.DataFrame) -> pandas.DataFrame:
        return frame[frame["id"].isin([1, 2, 5, 6, 9])]

    def indexed(self, frame: pandas.DataFrame) -> pandas.DataFrame:
        return frame.set_index("id")

    def embed(self, frame: pandas.DataFrame) -> pandas.DataFrame:
        return frame.assign(vector=list(numpy.ones((len(frame), 3), "float32")))

    def tensors(self, table: pa.Table) -> pa.Table:
        images = numpy.ones((len(table), 2, 3), "float32")
        return table.append_column("image", pa.FixedShapeTensorArray.from_numpy_ndarray(images))

    def picky(self, table: pa.Table) -> pa.Table:
        if Tables.refused in table["id"].to_pylist():
            raise ValueError("refused")
        return table

    def halves(self, table: pa.Table) -> Iterator[pa.Table]:
        yield table.slice(0, len(table) // 2)
        yield table.slice(len(table) // 2)

    def size(self, table: pa.Table) -> dict[str, int]:
        return {"rows": len(table)}

    def parse(self, chunk: bytes) -> pa.Table:
        return pq.ParquetFile(pa.BufferReader(chunk)).read(use_threads=False)

    @palm.function(batch=4)
    def vectors(self, numbers: list[int]) -> numpy.ndarray:
        return numpy.array([[number, 0.1] for number in numbers], "float32")

    def text(self, text: str) -> str:
        return text

    def pair(self, number: int) -> Pair:
        return Pair("boat", number)


def every_type(rows: int, first: int = 0) -> Any:
    """Return a table in which each column but `id` has a null in every fourth row."""
    values: dict[str, tuple[Any, Any]] = {
        "float32": ([0.1, float("nan"), float("-inf")], pa.float32()),
        "int8": ([1, -128, 127], pa.int8()),
        "uint64": ([0, 2**64 - 1, 2**53 + 1], pa.uint64()),
        "bool": ([True, False, True], pa.bool_()),
        "nanoseconds": ([1, 10**18 + 1, -1], pa.timestamp("ns", "Europe/Berlin")),
        "time": ([1, 2, 10**9], pa.time64("ns")),
        "duration": ([1, -2, 3], pa.duration("ns")),
        "decimal": ([Decimal("1.50"), Decimal("-0.01"), Decimal(10**7)], pa.decimal128(10, 2)),
        "text": (["", "Zoë", "null"], pa.large_string()),
        "bytes": ([b"", b"\xff", b"a"], pa.binary()),
        "category": (["a", "b", "a"], pa.dictionary(pa.int32(), pa.string())),
        "list": ([[], [1, None], [2]], pa.list_(pa.int16())),
        "struct": ([{"a": 1, "b": [0.5]}] * 3, pa.struct([("a", pa.int32()), ("b", pa.list_(pa.float32()))])),
        "map": ([[("k", 1)], [], [("k", 1), ("k", 2)]], pa.map_(pa.string(), pa.int8())),
    }
    ids = range(first, first + rows)
    columns = {name: pa.array([[*some, None][id % 4] for id in ids], kind) for name, (some, kind) in values.items()}
    vectors = pa.array([[id, 0.1] for id in ids], pa.list_(pa.float32(), 2))
    return pa.table({"id": pa.array(ids, pa.int64()), **columns, "vector": vectors})


def read_output(path: Path) -> Any:
    """Return the rows of a Parquet file, or of those in a folder, in the order of their ids."""
    files = sorted(path.rglob("*.parquet")) if path.is_dir() else [path]
    tables = [pq.ParquetFile(file).read(use_threads=False) for file in files]
    table = pa.concat_tables(tables, promote_options="default")
    return table.sort_by("id") if "id" in table.column_names else table


def contents_of(table: Any) -> tuple[Any, ...]:
    """Return a table's types and values in a form in which NaN equals itself."""
    columns = [column.cast("int64") if "[ns" in str(column.type) else column for column in table.columns]
    return table.column_names, table.schema.types, [repr(column.to_pylist()) for column in columns]
