"""The input and output folders of the model of nightly jobs, as their users see them. PALM is not used here."""

from __future__ import annotations

import csv
import io
import json
import os
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict, astuple
from functools import cache, lru_cache
from pathlib import Path
from typing import Any, NamedTuple

import duckdb
import pyarrow
import pyarrow.parquet

from tests.connectors.night_servers import Order

_ORDER_SCHEMA = pyarrow.schema({"id": "int64", "place": "int64", "fate": "string"})
_SQL_TYPES = {"name": "VARCHAR", "is_open": "BOOLEAN", "number": "BIGINT", "day": "DATE"}
_READERS = {".parquet": "read_parquet", ".jsonl": "read_ndjson", ".csv": "read_csv"}


class Key(NamedTuple):
    """Identifies a row of the output: the job that wrote it, and its order's id."""

    writer: str
    id: int


def encode_orders(orders: Sequence[Order], suffix: str) -> bytes:
    if suffix == ".parquet":
        table = pyarrow.Table.from_pylist(list(map(asdict, orders)), _ORDER_SCHEMA)
        pyarrow.parquet.write_table(table, file := io.BytesIO(), row_group_size=3)
        return file.getvalue()
    if suffix == ".jsonl":
        return "".join(f"{json.dumps(asdict(order))}\n" for order in orders).encode()
    csv.writer(text := io.StringIO()).writerows([_ORDER_SCHEMA.names, *map(astuple, orders)])
    return text.getvalue().encode()


class Lake:
    """A folder of output files with one suffix, in Hive's folders for the columns `partition_by`."""

    def __init__(self, root: Path, suffix: str, partition_by: Sequence[str]) -> None:
        self.root, self.suffix, self.partition_by = root, suffix, partition_by

    def paths(self) -> list[str]:
        """Return every file, hidden or not."""
        found = [Path(folder, name) for folder, _, names in os.walk(self.root) for name in names]
        return sorted(str(path.relative_to(self.root)) for path in found)

    def hidden_paths(self) -> set[str]:
        return {path for path in self.paths() if "/." in f"/{path}"}

    def files(self) -> dict[str, Counter[Key]]:
        """Return the rows of each visible file. It fails for a file that is incomplete."""
        visible = [path for path in self.paths() if "/." not in f"/{path}"]
        return {path: _keys_in((self.root / path).read_bytes(), self.suffix) for path in visible}

    def query(self) -> Counter[tuple[Any, ...]]:
        """Return the writer, id and partition of each row that DuckDB reads. Its `**` enters hidden folders too."""
        if not any(path.endswith(self.suffix) for path in self.paths()):
            return Counter()
        types = {column: _SQL_TYPES[column] for column in self.partition_by}
        options = f"hive_partitioning = true, hive_types = {types}" if types else "hive_partitioning = false"
        if self.suffix == ".csv":
            options += ", header = true, delim = ',', quote = '\"', escape = '\"'"
        columns = ", ".join(["writer", "id", *self.partition_by])
        sql = f"SELECT {columns} FROM {_READERS[self.suffix]}(?, {options})"
        try:
            return Counter(_database().execute(sql, [f"{self.root}/**/*{self.suffix}"]).fetchall())
        except duckdb.Error as error:
            raise AssertionError(f"DuckDB reads nothing: {error}") from error


@cache
def _database() -> duckdb.DuckDBPyConnection:
    return duckdb.connect(config={"threads": 1, "enable_external_file_cache": False})


@lru_cache(maxsize=256)
def _keys_in(content: bytes, suffix: str) -> Counter[Key]:
    if suffix == ".parquet":
        table = pyarrow.parquet.ParquetFile(io.BytesIO(content)).read(["writer", "id"], use_threads=False)
        rows = table.to_pylist()
    elif suffix == ".jsonl":
        rows = list(map(json.loads, content.splitlines()))
    else:
        rows = list(csv.DictReader(io.StringIO(content.decode(), newline="")))
    return Counter(Key(row["writer"], int(row["id"])) for row in rows)
