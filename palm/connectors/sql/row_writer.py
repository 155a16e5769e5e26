"""Builds and runs the statements that insert or update the rows of a `Table`."""

from __future__ import annotations

import re
import zlib
from functools import cache, partial
from typing import Collection, NamedTuple, Sequence

from palm.connectors.row_order import Cells
from palm.connectors.sql.database import quoted
from palm.connectors.sql.table_schema import ID_COLUMN, TableSchema
from palm.errors import JournalError, ResultRejected
from palm.named_jobs.connector import SentRows
from palm.named_jobs.isolation import with_suspect
from palm.ports.journal import Statement, Transaction


class _Template(NamedTuple):
    """An SQL statement, and the column of each of its parameters."""

    sql: str
    columns: Sequence[str]

    def bind(self, row: Cells) -> Statement:
        return self.sql, tuple(map(row.__getitem__, self.columns))


class _Plan(NamedTuple):
    """How to write the rows that have the same columns."""

    statement: _Template
    identity: str = ""
    """The identity column that the rows set, if any. `statement` then returns nothing for a row that is missing."""
    fallback: _Template | None = None
    """On SQLite, the insert to run if `statement` returns nothing."""


class RowWriter:
    """Writes the rows of one output within a transaction. On PostgreSQL, they share one round trip.

    Args:
        key: The columns that identify a row, or none for plain inserts.
        checks_deferred: Whether a write ends by checking PostgreSQL's deferred constraints.
    """

    def __init__(
        self, tx: Transaction, schema: TableSchema, key: list[str], rows: list[Cells], *, checks_deferred: bool
    ) -> None:
        self._tx = tx
        self._schema = schema
        self._key = key
        self._indexes = {id(row): index for index, row in enumerate(rows)}
        self._checks = [("SET CONSTRAINTS ALL IMMEDIATE", ())] if checks_deferred else []
        self.sent = SentRows([], [])
        self.updates_rows = key not in ([], [ID_COLUMN])
        # PostgreSQL fixes the parameter types of a prepared statement, so other column types need another text.
        self._table = f"/* {zlib.crc32(repr(schema.columns).encode())} */ {schema.sql_name}"

    def write(self, arranged: Sequence[tuple[Cells, Collection[str]]]) -> None:
        """Write the rows in this order, each with the columns that an update leaves unchanged."""
        plan_for = cache(self._plan)
        plans = [plan_for(tuple(row), tuple(kept)) for row, kept in arranged]
        rows = [row for row, _ in arranged]
        if any(plan.fallback for plan in plans):
            for plan, row in zip(plans, rows, strict=True):
                self._write_alone(plan, row)
        else:
            self._write_together(plans, rows)

    def insert(self, rows: list[Cells], *, inserted: Collection[int], may_be_stored: bool) -> None:
        """Insert rows, and change none that exist. A taken key raises, except for the rows at the indexes `inserted`.

        With `may_be_stored`, a row is also left out if the table has one with the same values.
        """
        plan_for = cache(partial(self._plan_insert, may_be_stored=may_be_stored))
        self._write_together([plan_for(tuple(row), index in inserted) for index, row in enumerate(rows)], rows)

    def _plan_insert(self, names: Sequence[str], is_inserted: bool, *, may_be_stored: bool) -> _Plan:
        insert_into, marks = self._insert_parts(names)
        if is_inserted:
            return _Plan(_Template(f"{insert_into} VALUES ({marks}) {self._conflict_clause([])}", names))
        if not may_be_stored:
            return _Plan(_Template(f"{insert_into} VALUES ({marks})", names))
        same_row = f"SELECT 1 FROM {self._table} WHERE {' AND '.join(map(self._has_value, names))}"
        return _Plan(_Template(f"{insert_into} SELECT {marks} WHERE NOT EXISTS ({same_row})", [*names, *names]))

    def _has_value(self, name: str) -> str:
        if self._schema.dialect == "sqlite":
            return f"{quoted(name)} IS ?"
        value = f"CAST(? AS {self._schema.columns[name].type})"
        if name in self._key:
            return f"{quoted(name)} = {value}"
        return f"{quoted(name)}::text IS NOT DISTINCT FROM {value}::text"  # some types, such as json, have no `=`

    def _insert_parts(self, names: Sequence[str]) -> tuple[str, str]:
        return f"INSERT INTO {self._table} ({', '.join(map(quoted, names))})", ", ".join("?" * len(names))

    def _write_alone(self, plan: _Plan, row: Cells) -> None:
        try:
            has_row = self._tx.execute(*plan.statement.bind(row))
            if plan.fallback and not has_row:
                self._tx.execute(*plan.fallback.bind(row))
        except JournalError as error:
            self._explain(error, plan, row)
            raise

    def _write_together(self, plans: list[_Plan], rows: list[Cells]) -> None:
        self.sent.result_indexes[:] = [self._indexes[id(row)] for row in rows]
        self.sent.statements[:] = [plan.statement.bind(row) for plan, row in zip(plans, rows, strict=True)]
        try:
            answers = self._tx.execute_batch([*self.sent.statements, *self._checks])
        except JournalError as error:
            position = error.statement_index
            if position is not None and position < len(rows):
                self._explain(error, plans[position], rows[position])
            raise
        for plan, row, has_row in zip(plans, rows, answers, strict=False):
            if plan.identity and not has_row:
                raise self._missing_row_error(row, plan.identity)

    def _explain(self, error: JournalError, plan: _Plan, row: Cells) -> None:
        """Add the row to its statement's error, and the column if PostgreSQL names a parameter."""
        with_suspect(error, self._indexes[id(row)])
        # Only the text has this number. Parsing it is safe here, because it only improves the message.
        if number := re.search(r"portal parameter \$(\d+)", str(error)):
            columns = dict(enumerate(plan.statement.columns, 1))
            if column := columns.get(int(number[1])):  # the text may also come from a value
                error.args = (f"{error}, which is column {column!r}",)

    def _plan(self, names: Sequence[str], kept: Sequence[str]) -> _Plan:
        """Plan for rows that have the columns `names`. An update leaves the columns `kept` unchanged.

        An upsert checks the constraints of the row that it would insert, even if it then updates. A row that lacks
        columns, or has an identity, therefore tries an UPDATE first.
        """
        identities = [name for name in names if self._schema.columns[name].is_identity]
        unchanged = {*self._key, *kept, *identities} if self.updates_rows else set(names)
        changed = [name for name in names if name not in unchanged]
        insert_into, marks = self._insert_parts(names)
        on_conflict = self._conflict_clause(changed)
        upsert = _Template(f"{insert_into} VALUES ({marks}) {on_conflict}", names)
        if not self.updates_rows:
            return _Plan(upsert)
        update = self._update(changed, matched=[*self._key, *identities])
        if identities:
            return _Plan(update, identity=identities[0])
        if len(names) == len(self._schema.columns):
            return _Plan(upsert)
        if self._schema.dialect == "sqlite":
            return _Plan(update, fallback=upsert)
        # One statement does both, so that the rows share a round trip.
        insert_if_new = f"{insert_into} SELECT {marks} WHERE NOT EXISTS (TABLE palm_old) {on_conflict}"
        combined = _Template(f"WITH palm_old AS ({update.sql}) {insert_if_new}", [*update.columns, *names])
        return _Plan(combined)

    def _conflict_clause(self, changed: list[str]) -> str:
        if not self._key:
            return ""
        assignments = ", ".join(f"{quoted(name)} = excluded.{quoted(name)}" for name in changed)
        action = f"UPDATE SET {assignments}" if changed else "NOTHING"
        return f"ON CONFLICT ({', '.join(map(quoted, self._key))}) DO {action}"

    def _update(self, changed: list[str], matched: list[str]) -> _Template:
        """Build a statement that updates a row, and returns one if it exists."""
        where = " AND ".join(f"{quoted(name)} = ?" for name in matched)
        if not changed:
            return _Template(f"SELECT 1 FROM {self._table} WHERE {where}", matched)
        assignments = ", ".join(f"{quoted(name)} = ?" for name in changed)
        return _Template(f"UPDATE {self._table} SET {assignments} WHERE {where} RETURNING 1", [*changed, *matched])

    def _missing_row_error(self, row: Cells, identity: str) -> ResultRejected:
        error = ResultRejected(
            f"the table {self._schema.name!r} has no row with this key and {identity!r} = {row[identity]}, "
            "and a new row cannot set that column, which is GENERATED ALWAYS AS IDENTITY"
        )
        return with_suspect(error, self._indexes[id(row)])
