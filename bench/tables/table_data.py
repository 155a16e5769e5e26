"""Writes the input of the benchmarks of tables, and checks their output with DuckDB."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

import duckdb
import numpy
import pyarrow
import pyarrow.parquet

from bench.tables.table_functions import DIMENSIONS, FUNCTIONS

ROWS = {"wide": 3_000_000, "vectors": 200_000}
ROW_GROUP_ROWS = 125_000
MEASURES = 9
"""The number of integer columns, and of float columns, that `wide` only passes on."""

_TEXTS = pyarrow.array([f"parcel {number}, {'by road ' * (number % 40)}" for number in range(977)])


class Parcels(NamedTuple):
    """Parquet files with an id and a text. For `wide` they have 24 columns, with a time stamp and a list."""

    workload: str
    rows: int
    files: int = 8

    def write(self, folder: Path) -> None:
        folder.mkdir()
        for number, ids in enumerate(numpy.array_split(numpy.arange(self.rows), self.files)):
            with pyarrow.parquet.ParquetWriter(folder / f"{number}.parquet", self._table(ids[:1]).schema) as writer:
                for start in range(0, len(ids), ROW_GROUP_ROWS):
                    writer.write_table(self._table(ids[start : start + ROW_GROUP_ROWS]))

    def expected_summary(self, folder: Path) -> object:
        """Return what `summary` must give for the output of a job that reads `folder`."""
        if self.workload == "wide":
            return _summary("id, quantity * cents, share0, len(text)", folder)
        return _summary(f"id, len(text), {DIMENSIONS}::BIGINT", folder)

    def summary(self, out: Path) -> object:
        if self.workload == "wide":
            return _summary("id, total, share0, len(text)", out)
        return _summary("id, vector[1]::BIGINT, len(vector)", out)

    def check_types(self, out: Path) -> None:
        """Check that the files have exactly the columns that the function returns."""
        expected = FUNCTIONS[self.workload](self._table(numpy.arange(1))).schema
        for file in out.glob("*.parquet"):
            assert pyarrow.parquet.read_schema(file).types == expected.types, "a column's type has changed"

    def _table(self, ids: numpy.ndarray) -> pyarrow.Table:
        columns = {"id": ids, "text": _TEXTS.take(ids % len(_TEXTS))}
        if self.workload == "wide":
            random, rows = numpy.random.default_rng(int(ids[0])), len(ids)
            tags = random.integers(50, size=2 * rows, dtype=numpy.int32)
            columns["quantity"] = ids % 9 + 1
            columns["cents"] = ids % 4000
            columns["sent_at"] = pyarrow.array(ids * 1_000_000, pyarrow.timestamp("us", "UTC"))
            columns["tags"] = pyarrow.ListArray.from_arrays(numpy.arange(0, len(tags) + 1, 2), tags)
            for number in range(MEASURES):
                columns[f"count{number}"] = random.integers(1000, size=rows, dtype=numpy.int32)
                columns[f"share{number}"] = random.random(rows, numpy.float32)
        return pyarrow.table(columns)


def _summary(columns: str, folder: Path) -> object:
    with duckdb.connect() as database:
        return database.sql(f"SELECT count(*), sum(hash({columns})) FROM '{folder}/*.parquet'").fetchall()
