"""`Probes`: collects the evidence about a run that its timeline lacks, namely locks and the results of reads."""

from __future__ import annotations

import re
import sqlite3
import weakref
from collections.abc import Hashable, Iterator, MutableMapping
from contextlib import closing, contextmanager, suppress
from typing import Any

from palm.sim.libraries.django import queries as django_orm
from palm.sim.libraries.sqlalchemy import queries as sqlalchemy_orm
from palm.sim.services.postgres.wire import pop_messages
from palm.sim.timeline.model import Execution, Step, Timeline
from palm.sim.timeline.targets import with_values
from palm.sim.user_code.effects import Effect
from palm.sim.user_code.environment import outside_user_code
from palm.sim.user_code.filesystem import sqlite as simulated_sqlite
from palm.testing.suite_check.replay.locks.caches import watch_caches
from palm.testing.suite_check.replay.locks.mocks import MockedLocks
from palm.testing.suite_check.replay.locks.table import ROW, LockTable
from palm.testing.suite_check.replay.statements import sql_of, verb_of

MAX_COMPARED_ROWS = 1000

_FIRST_TABLE = re.compile(r'\sFROM\s+("?\w+"?)')


class Probes:
    """Creating this object patches libraries for good, so only a child may do that."""

    def __init__(self, timeline: Timeline) -> None:
        self.locks = LockTable(timeline, self._end_sqlite_snapshot)
        self._current_call = timeline.current_execution
        self._connections: MutableMapping[Execution | None, sqlite3.Connection] = weakref.WeakValueDictionary()
        """The SQLite connection that each request has used last. Many applications rely on its finalizer."""
        self._dropped_locks: dict[Execution | None, tuple[str, bool]] = {}
        simulated_sqlite.before_statement = self._before_sqlite_statement
        for orm in (django_orm, sqlalchemy_orm):
            orm.watch_dropped_locks(self._expect_locking_read, self.locks.release_rows)
        watch_caches(self.locks)
        MockedLocks(self.locks)

    def result_of(self, step: Step, effect: Effect) -> list[int] | None:
        """Return a hash of each row that a read has just returned, or None if they are unknown."""
        if step.kind == "postgres":
            messages = pop_messages(bytearray(effect.reply))
            return [hash(message.body) for message in messages if message.kind == b"D"]
        # SQLite produces rows only while the application fetches them, so this needs a query of its own.
        connection = self._connections.get(step.execution)
        rows = None if connection is None else _query(connection, *step.statements[0])
        return None if rows is None else [hash(repr(row)) for row in rows]

    @contextmanager
    def _expect_locking_read(self, name: str, is_in_transaction: bool) -> Iterator[None]:
        call = self._current_call()
        self._dropped_locks[call] = name, is_in_transaction
        try:
            yield
        finally:
            self._dropped_locks.pop(call, None)

    def _before_sqlite_statement(self, connection: sqlite3.Connection, sql: str, parameters: Any, writes: bool) -> None:
        call = self._current_call()
        self._connections[call] = connection
        if call in self._dropped_locks and not writes:
            name, is_in_transaction = self._dropped_locks.pop(call)
            self.locks.take(name, ROW, _locked_rows(connection, sql, parameters))
            if not is_in_transaction:
                self.locks.release_rows()

    def _end_sqlite_snapshot(self) -> None:
        """Begin the request's transaction again if it has only read, so that it sees commits as in PostgreSQL.

        Otherwise SQLite would not let the lock's holder commit while this request waits for it.
        """
        call = self._current_call()
        connection = self._connections.get(call)
        if call is None or connection is None:
            return
        statements = [step for step in call.effects if step.kind == "sqlite"]
        start = max((index for index, step in enumerate(statements) if not step.is_in_transaction), default=0)
        transaction = statements[start:]
        if transaction and transaction[0].writes and not any(map(verb_of, transaction)):
            with outside_user_code(), suppress(sqlite3.Error):  # it is closed, or belongs to another thread
                simulated_sqlite.restart_transaction(connection, [sql_of(step) for step in transaction if step.writes])


def _locked_rows(connection: sqlite3.Connection, sql: str, parameters: Any) -> list[Hashable]:
    """Return the keys of the rows that a query would lock. If those are unknown, only the same query locks them."""
    if _query(connection, sql, parameters) == []:
        return []
    keys: list[Hashable] = [with_values(sql, parameters)]
    if table := _FIRST_TABLE.search(sql):
        with_row_ids = f"{sql[: table.start()]}, {table[1]}._rowid_{sql[table.start() :]}"
        keys += [(table[1], row[-1]) for row in _query(connection, with_row_ids, parameters) or ()]
    return keys


def _query(connection: sqlite3.Connection, sql: str, parameters: Any) -> list[Any] | None:
    """Return the rows of a query, which the simulator does not record, or None if it fails."""
    try:
        with outside_user_code(), closing(sqlite3.Cursor(connection)) as cursor:
            return cursor.execute(sql, parameters).fetchmany(MAX_COMPARED_ROWS)
    except Exception:  # the application's converters may raise anything
        return None
