"""Sees the statements of the database drivers, and copies the database before a request's first write.

The hooks are in the drivers, so they work below any ORM. A copy is read through the application's own connection, which
alone can see a database in memory, and the rows of a test's open transaction.
"""

from __future__ import annotations

import re
import sqlite3
import weakref
from collections.abc import Callable
from functools import partial
from typing import Any

from palm.sim.libraries import asyncpg, caches, psycopg, psycopg2
from palm.sim.libraries.django.project import watch_other_databases
from palm.sim.libraries.sqlalchemy.engines import watch_other_drivers
from palm.sim.libraries.sqlite import CONNECT_ARGUMENTS, RecordedConnection
from palm.sim.libraries.wrappers import calling_first, combined, text_of
from palm.sim.user_code.patching.imports import Hook
from palm.sim.user_code.processes.forking import copy_for_each_process
from palm.testing.suite_check.databases import sqlite
from palm.testing.suite_check.databases.postgres import PostgresReader
from palm.testing.suite_check.recording.recorder import Recorder
from palm.testing.suite_check.results import NotChecked

_DEFERRED_BEGIN = re.compile(r"(?i)\s*BEGIN\b(?!\s+(IMMEDIATE|EXCLUSIVE))")
_IDLE, _STATEMENT_IS_RUNNING = 0, 1  # two of libpq's transaction statuses

copy_for_each_process(RecordedConnection)  # for the project's tests that use the simulator themselves


class Drivers:
    """The hooks for `sqlite3`, psycopg, psycopg2 and asyncpg, and for noticing other drivers and caches.

    Attributes:
        connect_sqlite: The function behind `sqlite3.connect`. A child replaces this one, because modules may have
            imported that name.
    """

    def __init__(self, recorder: Recorder, on_sql: Callable[[str], None] | None) -> None:
        """`on_sql` receives the statements for SQLite and PostgreSQL, even those outside of a request."""
        self._recorder, self._on_sql = recorder, on_sql
        self._postgres = PostgresReader()
        self.connect_sqlite: Callable[..., Any] = self._connect_sqlite
        self.hooks: dict[str, Hook] = {
            "sqlite3": self._patch_sqlite,
            "psycopg": partial(psycopg.watch_statements, self._on_postgres),
            "psycopg2": partial(psycopg2.watch_statements, self._on_postgres),
            "asyncpg": partial(asyncpg.watch_statements, self._on_asyncpg),
            "django.db.backends.utils": partial(watch_other_databases, self._on_unsupported),
            "sqlalchemy": partial(watch_other_drivers, self._on_unsupported),
            "pymysql.cursors": self._patch_mysql,
            "MySQLdb.cursors": self._patch_mysql,
        }
        for module, methods in caches.METHODS.items():
            self.hooks[module] = partial(caches.watch_uses, recorder.on_cache_use, methods)

    def _patch_sqlite(self, module: Any) -> None:
        self.real_connect_sqlite: Callable[..., Any] = module.connect

        def connect(database: Any, *args: Any, **options: Any) -> Any:
            return self.connect_sqlite(database, *args, **options)

        module.connect = module.dbapi2.connect = connect

    def _connect_sqlite(self, database: Any, *args: Any, **options: Any) -> Any:
        if len(args) > len(CONNECT_ARGUMENTS):
            return self.real_connect_sqlite(database, *args, **options)
        options = dict(zip(CONNECT_ARGUMENTS, args, strict=False), **options)
        factory = options.get("factory", sqlite3.Connection)
        if not isinstance(factory, type) or not self._recorder.is_outside_simulation:
            return self.real_connect_sqlite(database, **options)
        connection = self.real_connect_sqlite(database, **options | {"factory": combined(factory, RecordedConnection)})
        connection.palm_database, connection.palm_options = database, options
        self._trace_sqlite(connection)
        return connection

    def _trace_sqlite(self, connection: RecordedConnection) -> None:
        """Have SQLite report each statement as it begins, which covers every kind of cursor and thread."""
        name = sqlite.name_of(connection.palm_database, connection.palm_options.get("uri", False))
        reference = weakref.ref(connection)  # a cycle would keep a dropped connection open, and its locks with it
        previous_sql = ""

        def on_statement(sql: str) -> bool:
            nonlocal previous_sql
            if self._recorder.is_copying:
                return False
            if self._on_sql is not None:
                self._on_sql(sql)
            request = self._recorder.on_statement(sql, name)
            if request is not None and (own := reference()) is not None:
                with self._recorder.copying(request):
                    # Right after a plain BEGIN, the transaction has neither changes nor a lock.
                    is_committed = not own.in_transaction or _DEFERRED_BEGIN.match(previous_sql)
                    copy = sqlite.SqliteCopy.of_committed if is_committed else sqlite.SqliteCopy.of
                    request.copies.append(copy(own, name))
            previous_sql = sql
            return True

        connection.palm_on_statement = on_statement
        connection.set_trace_callback(None)

    def _on_postgres(self, connection: Any, statement: Any, query: Callable[[str], str], query_begins: bool) -> None:
        if self._on_sql is not None:
            self._on_sql(text_of(statement, connection))
        if self._recorder.current is None or connection.closed:
            return
        sql, info = text_of(statement, connection), connection.info
        self._recorder.on_postgres_statement(sql, info.dbname)
        request = self._recorder.on_statement(sql, (info.host, info.port, info.dbname))
        if request is not None:
            with self._recorder.copying(request):
                if info.transaction_status == _STATEMENT_IS_RUNNING:  # a query now would discard its result
                    raise NotChecked("it uses one connection for several statements at once")
                is_in_transaction = query_begins or info.transaction_status != _IDLE
                request.copies.append(self._postgres.copy(query, is_in_transaction=is_in_transaction))

    async def _on_asyncpg(self, connection: Any, sql: str, query: Callable[[str], Any]) -> None:
        if self._on_sql is not None:
            self._on_sql(sql)
        if (current := self._recorder.current) is None:
            return
        with self._recorder.guarded(current):
            if (request := self._recorder.on_statement(sql, "asyncpg")) is not None:
                with self._recorder.copying(request):
                    is_open = connection.is_in_transaction()
                    request.copies.append(await self._postgres.acopy(query, is_in_transaction=is_open))

    def _patch_mysql(self, module: Any) -> None:
        module.Cursor.execute = calling_first(lambda _, sql: self._on_unsupported(sql, "MySQL"), module.Cursor.execute)

    def _on_unsupported(self, sql: Any, name: str) -> None:
        if (request := self._recorder.on_statement(text_of(sql, None), "unsupported")) is not None:
            with self._recorder.guarded(request):
                raise NotChecked(f"it writes to {name}, which is not supported")
