"""Copies a test's PostgreSQL database through the application's connection, into the simulator's own server.

Replays must commit, so they cannot use the test's database. And a test's rows are often in a transaction that never
commits, so no other connection could read them.
"""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Collection, Generator, Iterator
from typing import TYPE_CHECKING

import msgspec

from palm.errors import HarnessError
from palm.sim.libraries.sqlalchemy.unflushed import RowEdit
from palm.sim.services.postgres.server import NAME
from palm.sim.services.postgres.sql import rewrite
from palm.testing.findings.facts import parse_postgres_row
from palm.testing.findings.inspector import Inspector
from palm.testing.suite_check.databases import postgres_catalog
from palm.testing.suite_check.databases.edits import postgres_literal, postgres_statements
from palm.testing.suite_check.databases.rows import (
    KEY_GAP,
    MAX_DATABASE_BYTES,
    TOO_LARGE,
    Row,
    RowChanges,
    Table,
    bare_name,
    subtract,
)
from palm.testing.suite_check.results import NotChecked

if TYPE_CHECKING:
    from palm.testing.simulate import Simulation

_Queries = Generator[str, str, "PostgresCopy"]
"""Yields queries and receives their values, so that blocking and async drivers share the code."""


class _TableDefinition(msgspec.Struct):
    name: str
    columns: str | None
    key: tuple[str, ...]
    references: dict[str, str]


class _Schema(msgspec.Struct):
    search_path: str | None
    definitions: list[str]
    tables: list[_TableDefinition]
    sequences: list[str]
    indirect_names: list[str]


class PostgresReader:
    """Takes copies. It keeps the latest schema, which takes much longer to read than a test's rows."""

    def __init__(self) -> None:
        self._schema: tuple[str, _Schema] | None = None

    def copy(self, query: Callable[[str], str], *, is_in_transaction: bool) -> PostgresCopy:
        """Copy the database with `query`, which returns a statement's value. Raises NotChecked if it is too large."""
        queries = self._read_and_roll_back(is_in_transaction)
        try:
            sql = next(queries)
            while True:
                try:
                    value = query(sql)
                except Exception as error:  # the generator rolls back, and raises it again
                    sql = queries.throw(error)
                else:
                    sql = queries.send(value)
        except StopIteration as stop:
            copy: PostgresCopy = stop.value
            return copy

    async def acopy(self, query: Callable[[str], Awaitable[str]], *, is_in_transaction: bool) -> PostgresCopy:
        """The async form of `copy`."""
        queries = self._read_and_roll_back(is_in_transaction)
        try:
            sql = next(queries)
            while True:
                try:
                    value = await query(sql)
                except Exception as error:  # as above
                    sql = queries.throw(error)
                else:
                    sql = queries.send(value)
        except StopIteration as stop:
            copy: PostgresCopy = stop.value
            return copy

    def _read_and_roll_back(self, is_in_transaction: bool) -> _Queries:
        """Keep a failed query from aborting the test's transaction. The rollback also releases the queries' locks."""
        yield "SAVEPOINT palm_copy" if is_in_transaction else "BEGIN"
        try:
            # Another connection of the test may hold a lock that it releases only after this request.
            yield "SET LOCAL lock_timeout = '1s'"
            return (yield from self._read())
        finally:
            yield "ROLLBACK TO SAVEPOINT palm_copy" if is_in_transaction else "ROLLBACK"
            if is_in_transaction:
                yield "RELEASE SAVEPOINT palm_copy"

    def _read(self) -> _Queries:
        size_bytes, version = json.loads((yield postgres_catalog.STATE))
        if size_bytes > MAX_DATABASE_BYTES:
            raise NotChecked(TOO_LARGE)
        if self._schema is None or self._schema[0] != version:
            self._schema = version, msgspec.json.decode((yield postgres_catalog.SCHEMA), type=_Schema)
        schema = self._schema[1]
        # Unlike JSON, the text of a row keeps every value of every type.
        values = [f"(SELECT array_agg(palm_row.*)::text FROM ONLY {table.name} palm_row)" for table in schema.tables]
        values += [f"(SELECT last_value || ', ' || is_called FROM {name})" for name in schema.sequences]
        return PostgresCopy(schema, (yield f"SELECT to_json(ARRAY[{', '.join(values)}]::text[])::text"))


class PostgresCopy:
    """Implements `DatabaseCopy`."""

    def __init__(self, schema: _Schema, contents: str) -> None:
        self._schema = schema
        self._contents = contents
        self.indirect_names: Collection[str] = schema.indirect_names
        self._later: tuple[PostgresCopy, Collection[str]] | None = None
        self.tables: dict[str, Table] = {}
        self.edits: list[RowEdit] = []
        self._rows: dict[str, list[str]] = {}

    def with_new_rows(self, later: PostgresCopy, skipped_tables: Collection[str]) -> PostgresCopy:
        merged = PostgresCopy(self._schema, self._contents)
        merged._later = later, skipped_tables
        merged.edits = self.edits
        return merged

    def open(self, sim: Simulation) -> None:
        self.tables = {table.name: Table(table.key, table.references) for table in self._schema.tables}
        sim.postgres()
        self._query = Inspector(sim).query_postgres
        search_path = self._schema.search_path or "public"
        self._query(f"ALTER DATABASE {NAME} SET search_path = {search_path}; SET search_path = {search_path}")
        self._create_schema()
        self._query("SET session_replication_role = replica")  # which switches off triggers and foreign keys
        edits = [sql for edit in self.edits for sql in postgres_statements(edit)]
        self._restore_script = ";".join([self._script_for_rows(), *edits])
        if self._later is not None:
            later, skipped_tables = self._later
            self._restore_script += f";{later._script_for_new_rows(skipped_tables)}"
        self.restore()
        self._rows = self._read()

    def restore(self) -> None:
        self._query(self._restore_script)

    def skip_keys(self) -> None:
        skipped = f"nextval(seqrelid) + {KEY_GAP} * row_number() OVER (ORDER BY seqrelid)"
        self._query(f"SELECT setval(seqrelid, least({skipped}, seqmax)) FROM pg_sequence")

    def rows(self) -> Iterator[Row]:
        return (parse_postgres_row(row) for rows in self._rows.values() for row in rows)

    def changes(self) -> dict[str, RowChanges]:
        changes = {}
        for name, rows in self._read().items():
            differences = subtract(rows, self._rows[name]), subtract(self._rows[name], rows)
            added, removed = (list(map(parse_postgres_row, of)) for of in differences)
            if added or removed:
                changes[name] = RowChanges(added, removed)
        return changes

    def _create_schema(self) -> None:
        """Run the definitions. One that fails may depend on a later one, so it is tried again after the others."""
        self._query("SET check_function_bodies = off")
        pending = self._schema.definitions
        while pending:
            errors = {}
            for definition in pending:
                try:
                    self._query(rewrite(definition.encode()).decode())  # so that defaults read the simulated clock
                except HarnessError as error:
                    errors[definition] = error
            if len(errors) == len(pending):
                raise NotChecked(f"its schema cannot be copied: {errors[pending[0]]}")
            pending = list(errors)

    def _script_for_rows(self) -> str:
        deletions = [f"DELETE FROM ONLY {table.name}" for table in self._schema.tables]
        return ";".join([*deletions, *(insert for _, insert in self._inserts()), *self._sequence_positions()])

    def _script_for_new_rows(self, skipped_tables: Collection[str]) -> str:
        script = []
        for table, insert in self._inserts():
            if table.key and bare_name(table.name) not in skipped_tables:
                key = ", ".join('"{}"'.format(column.replace('"', '""')) for column in table.key)
                script.append(f"{insert} WHERE ({key}) NOT IN (SELECT {key} FROM {table.name})")
        return ";".join([*script, *self._sequence_positions()])

    def _inserts(self) -> Iterator[tuple[_TableDefinition, str]]:
        for table, rows in zip(self._schema.tables, json.loads(self._contents), strict=False):
            if rows is not None:
                source = f"unnest({postgres_literal(rows)}::{table.name}[])"
                yield table, f"INSERT INTO {table.name} ({table.columns}) SELECT {table.columns} FROM {source}"

    def _sequence_positions(self) -> Iterator[str]:
        positions = json.loads(self._contents)[len(self._schema.tables) :]
        for name, position in zip(self._schema.sequences, positions, strict=True):
            yield f"SELECT setval({postgres_literal(name)}, {position})"

    def _read(self) -> dict[str, list[str]]:
        values = [f"to_json(ARRAY(SELECT to_json(palm_row.*)::text FROM ONLY {name} palm_row))" for name in self.tables]
        [rows] = self._query(f"SELECT to_json(ARRAY[{', '.join(values)}]::json[])")
        return dict(zip(self.tables, json.loads(rows), strict=True))
