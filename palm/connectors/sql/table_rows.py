"""Turns a job's results into the rows of a `Table`, and their fields into the parameters of a statement."""

from __future__ import annotations

from functools import cache
from itertools import repeat
from typing import Any, Callable, Iterable, Sequence

import palm.connectors.files  # noqa: F401  # before its modules; `palm.on_demand` says why
from palm.connectors.files.formats.writers import foreign_columns
from palm.connectors.row_order import Cells
from palm.connectors.sql.column_mapping import for_postgres, for_sqlite, in_json_form
from palm.connectors.sql.table_schema import ID_COLUMN, TableSchema
from palm.errors import ResultRejected
from palm.named_jobs.isolation import with_suspect
from palm.named_jobs.row_values import as_text
from palm.payloads.column_types import ColumnType


class TableRows:
    """The results of one write, each as a mapping from its fields to their values.

    A result is given twice: *raw*, as JSON has it, and *typed*, with dates, decimals and so on as Python's objects.
    The column's type decides which of them is stored. A result that does not fit the table raises ResultRejected.
    """

    def __init__(self, schema: TableSchema, raw: list[Any], typed: list[Any], types: ColumnType) -> None:
        self._schema = schema
        self._raw = _map_results(self._as_row, raw)
        self.typed = _map_results(self._as_row, typed)
        self.types = _types_by_column(types, schema.result_columns)
        self._hints = self.types if isinstance(self.types, dict) else {}
        json_fields = {field for field, hint in self._hints.items() if hint == "json"}
        self._recoded_fields = json_fields.union(foreign_columns(self.types))
        self._convert = for_sqlite if schema.dialect == "sqlite" else for_postgres
        self._column_for = cache(schema.column_for)

    def add_ids(self, ids: Sequence[str], job_token: str) -> None:
        """Fill `ID_COLUMN`. A source's own ids are unique only within one job, and several jobs may share the table."""
        for id, raw_row, row in zip(ids, self._raw, self.typed, strict=True):
            raw_row[ID_COLUMN] = row[ID_COLUMN] = id if job_token in id else f"{job_token}:{id}"

    def to_cells(self, key: list[str]) -> list[Cells]:
        """Convert each row to the parameters of its statement, by column name."""
        return _map_results(self._convert_row, self._raw, self.typed, repeat(key))

    def _as_row(self, result: Any) -> dict[str, Any]:
        if isinstance(result, dict) and result:
            return result
        names = self._schema.result_columns
        if len(names) == 1:
            return {names[0]: result}
        if names and isinstance(result, list) and len(result) == len(names):
            return dict(zip(names, result, strict=True))
        if names and "value" not in names:
            raise ResultRejected(
                f"the result {result!r:.60} is not a row of the table {self._schema.name!r}: "
                "return an object with its columns"
            )
        return {"value": result}

    def _convert_row(self, raw_row: dict[str, Any], row: dict[str, Any], key: list[str]) -> Cells:
        table = self._schema.name
        cells = {}
        for field, raw in raw_row.items():
            column = self._column_for(field)
            value = row[field]
            sql_type = column.type_for(value, self._hints.get(field))
            if field in self._recoded_fields:
                raw, value = in_json_form(raw, value, self._hints[field], sql_type)
            try:
                cells[column.name] = self._convert(raw, value, sql_type)
            except (ValueError, ArithmeticError):
                raise ResultRejected(
                    f"the column {column.name!r} {column.type} of the table {table!r} cannot hold "
                    f"{as_text(raw)!r:.60} without changing it"
                ) from None
        if len(cells) < len(row):
            raise ResultRejected(f"several of the fields {tuple(row)} belong in the same column of {table!r}")
        for name in key:
            if cells.get(name) is None:  # repeating the upsert would insert the row twice
                raise ResultRejected(f"the result has no value for {name!r}, the key of the table {table!r}")
        return cells


def _map_results(convert: Callable[..., dict[str, Any]], *arguments: Iterable[Any]) -> list[dict[str, Any]]:
    """Like `map`, but a rejection names its result as the suspect."""
    rows = []
    try:
        for row in map(convert, *arguments):
            rows.append(row)
    except ResultRejected as error:
        with_suspect(error, len(rows))
        raise
    return rows


def _types_by_column(types: ColumnType, names: list[str]) -> ColumnType:
    """Give the types of a tuple's items the names of the columns that the items go into."""
    positions = [str(position) for position in range(len(names))]
    if isinstance(types, dict) and len(names) > 1 and list(types) == positions:
        return dict(zip(names, types.values(), strict=True))
    return types
