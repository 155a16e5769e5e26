"""Builds and runs the statements that insert or update the rows of a `Table`."""

from __future__ import annotations

import re
import zlib
from contextlib import contextmanager
from itertools import groupby
from typing import Any, Iterator, NamedTuple, Sequence

from palm.connectors.row_order import Cells
from palm.connectors.sql.database import quoted
from palm.connectors.sql.table_schema import ID_COLUMN, TableSchema
from palm.errors import JournalError, ResultRejected
from palm.ports.journal import Row, Transaction


class _Statement(NamedTuple):
    """An SQL statement, and the column of each of its parameters."""

    sql: str
    columns: Sequence[str]

    def run(self, tx: Transaction, row: dict[str, Any]) -> list[Row]:
        with self._naming_columns():
            return tx.execute(self.sql, [row[name] for name in self.columns])

    def run_for_all(self, tx: Transaction, rows: list[dict[str, Any]]) -> None:
        with self._naming_columns():
            tx.executemany(self.sql, [[row[name] for name in self.columns] for row in rows])

    @contextmanager
    def _naming_columns(self) -> Iterator[None]:
        try:
            yield
        except JournalError as error:
            if number := re.search(r"portal parameter \$(\d+)", str(error)):
                error.args = (f"{error}, which is column {self.columns[int(number[1]) - 1]!r}",)
            raise


class _Plan(NamedTuple):
    """The statements for the rows that have the same columns. `insert` runs unless `update` has returned a row."""

    update: _Statement | None
    insert: _Statement | None
    """None if the rows set an identity, so that they must exist already."""


class RowWriter:
    """Writes rows within one transaction. `key` has the columns that identify a row, or none for plain inserts."""

    def __init__(self, tx: Transaction, schema: TableSchema, key: list[str]) -> None:
        self._tx = tx
        self._schema = schema
        self._key = key
        self.updates_rows = key not in ([], [ID_COLUMN])
        # PostgreSQL fixes the parameter types of a prepared statement, so other column types need another text.
        self._table = f"/* {zlib.crc32(repr(schema.columns).encode())} */ {schema.sql_name}"

    def write(self, rows: list[tuple[Cells, dict[str, int]]]) -> None:
        """Write rows in order, each with the columns that an update leaves unchanged."""
        for (names, kept), group in groupby(rows, key=lambda row: (tuple(row[0]), tuple(row[1]))):
            self._run(self._plan(names, kept), [cells for cells, _ in group])

    def _run(self, plan: _Plan, rows: list[Cells]) -> None:
        if plan.update is None and plan.insert is not None:
            plan.insert.run_for_all(self._tx, rows)
            return
        for row in rows:
            if plan.update is not None and plan.update.run(self._tx, row):
                continue
            if plan.insert is None:
                raise self._missing_row_error(row)
            plan.insert.run(self._tx, row)

    def _plan(self, names: Sequence[str], kept: Sequence[str]) -> _Plan:
        """Plan for rows that have the columns `names`. An update leaves the columns `kept` unchanged.

        An upsert checks the constraints of the row that it would insert, even if it then updates. A row that lacks
        columns, or has an identity, therefore tries an UPDATE first.
        """
        identities = [name for name in names if self._schema.columns[name].is_identity]
        unchanged = {*self._key, *kept, *identities} if self.updates_rows else set(names)
        changed = [name for name in names if name not in unchanged]
        insert_into = f"INSERT INTO {self._table} ({', '.join(map(quoted, names))})"
        marks = ", ".join("?" * len(names))
        on_conflict = self._conflict_clause(changed)
        upsert = _Statement(f"{insert_into} VALUES ({marks}) {on_conflict}", names)
        if not self.updates_rows:
            return _Plan(update=None, insert=upsert)
        update = self._update(changed, matched=[*self._key, *identities])
        if identities:
            return _Plan(update, insert=None)
        if len(names) == len(self._schema.columns):
            return _Plan(update=None, insert=upsert)
        if self._schema.dialect == "sqlite":
            return _Plan(update, upsert)
        # One statement does both, so that the rows share a round trip.
        insert_if_new = f"{insert_into} SELECT {marks} WHERE NOT EXISTS (TABLE palm_old) {on_conflict}"
        combined = _Statement(f"WITH palm_old AS ({update.sql}) {insert_if_new}", [*update.columns, *names])
        return _Plan(update=None, insert=combined)

    def _conflict_clause(self, changed: list[str]) -> str:
        if not self._key:
            return ""
        assignments = ", ".join(f"{quoted(name)} = excluded.{quoted(name)}" for name in changed)
        action = f"UPDATE SET {assignments}" if changed else "NOTHING"
        return f"ON CONFLICT ({', '.join(map(quoted, self._key))}) DO {action}"

    def _update(self, changed: list[str], matched: list[str]) -> _Statement:
        """Build a statement that updates a row, and returns one if it exists."""
        where = " AND ".join(f"{quoted(name)} = ?" for name in matched)
        if not changed:
            return _Statement(f"SELECT 1 FROM {self._table} WHERE {where}", matched)
        assignments = ", ".join(f"{quoted(name)} = ?" for name in changed)
        return _Statement(f"UPDATE {self._table} SET {assignments} WHERE {where} RETURNING 1", [*changed, *matched])

    def _missing_row_error(self, row: Cells) -> ResultRejected:
        identity = next(name for name in row if self._schema.columns[name].is_identity)
        return ResultRejected(
            f"the table {self._schema.name!r} has no row with this key and {identity!r} = {row[identity]}, "
            "and a new row cannot set that column, which is GENERATED ALWAYS AS IDENTITY"
        )
