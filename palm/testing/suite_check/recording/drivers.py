"""Sees the statements of the database drivers, and copies the database before a request's first write.

The hooks are in the drivers, so they work below any ORM. A copy is read through the application's own connection, which
alone can see a database in memory, and the rows of a test's open transaction.
"""

from __future__ import annotations

import re
import sqlite3
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import cache, wraps
from typing import Any

from palm.sim.user_code.processes.forking import copy_for_each_process
from palm.testing.suite_check.databases import sqlite
from palm.testing.suite_check.databases.postgres import PostgresReader
from palm.testing.suite_check.recording.hooks import Hook
from palm.testing.suite_check.recording.recorder import Recorder
from palm.testing.suite_check.results import NotChecked

_CONNECT_ARGUMENTS = ("timeout", "detect_types", "isolation_level", "check_same_thread", "factory")
_ASYNCPG_METHODS = ("execute", "executemany", "fetch", "fetchmany", "fetchrow", "fetchval")
_DEFERRED_BEGIN = re.compile(r"(?i)\s*BEGIN\b(?!\s+(IMMEDIATE|EXCLUSIVE))")
_IDLE, _STATEMENT_IS_RUNNING = 0, 1  # two of libpq's transaction statuses
_SUPPORTED = frozenset({"psycopg", "psycopg2", "asyncpg", "pysqlite", "aiosqlite", "postgresql", "sqlite"})
"""The names that SQLAlchemy has for these drivers, and Django for their databases."""


class RecordedConnection(sqlite3.Connection):
    """An SQLite connection of the tests. Unlike its base class, it allows weak references.

    Attributes:
        palm_database: The name under which it was opened.
        palm_options: The other arguments of `connect`.
        palm_on_statement: Receives each statement, and returns False if it is the recorder's own.
    """

    palm_database: Any
    palm_options: dict[str, Any]
    palm_on_statement: Callable[[str], bool]

    def set_trace_callback(self, trace_callback: Callable[[str], object] | None) -> None:
        """Keep the recorder's callback beside that of the test, because SQLite has room for only one."""
        own = self.palm_on_statement

        def call_both(sql: str) -> None:
            if own(sql) and trace_callback is not None:
                trace_callback(sql)

        super().set_trace_callback(call_both)


copy_for_each_process(RecordedConnection)  # as before, for the project's tests that use the simulator themselves


class Drivers:
    """The hooks for `sqlite3`, psycopg, psycopg2 and asyncpg, and for noticing other drivers.

    Attributes:
        connect_sqlite: The function behind `sqlite3.connect`. A child replaces this one, because modules may have
            imported that name.
    """

    def __init__(self, recorder: Recorder) -> None:
        self._recorder = recorder
        self._postgres = PostgresReader()
        self.connect_sqlite: Callable[..., Any] = self._connect_sqlite
        self.hooks: dict[str, Hook] = {
            "sqlite3": self._patch_sqlite,
            "psycopg": self._patch_psycopg,
            "psycopg2": self._patch_psycopg2,
            "asyncpg": self._patch_asyncpg,
            "django.db.backends.utils": self._patch_django,
            "sqlalchemy": self._patch_sqlalchemy,
            "pymysql.cursors": self._patch_mysql,
            "MySQLdb.cursors": self._patch_mysql,
        }

    # -- SQLite -------------------------------------------------------------------------------------------------------

    def _patch_sqlite(self, module: Any) -> None:
        self.real_connect_sqlite: Callable[..., Any] = module.connect

        def connect(database: Any, *args: Any, **options: Any) -> Any:
            return self.connect_sqlite(database, *args, **options)

        module.connect = module.dbapi2.connect = connect

    def _connect_sqlite(self, database: Any, *args: Any, **options: Any) -> Any:
        if len(args) > len(_CONNECT_ARGUMENTS):
            return self.real_connect_sqlite(database, *args, **options)
        options = dict(zip(_CONNECT_ARGUMENTS, args, strict=False), **options)
        factory = options.get("factory", sqlite3.Connection)
        if not isinstance(factory, type) or not self._recorder.is_outside_simulation:
            return self.real_connect_sqlite(database, **options)
        connection = self.real_connect_sqlite(database, **options | {"factory": _combined(factory, RecordedConnection)})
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

    # -- PostgreSQL ---------------------------------------------------------------------------------------------------

    def _patch_psycopg(self, module: Any) -> None:
        def on_statement(cursor: Any, statement: Any) -> None:
            connection = cursor.connection

            def query(sql: str) -> str:
                # libpq's own call blocks on an async connection too, and leaves psycopg's state alone.
                result = connection.pgconn.exec_(sql.encode())
                if result.error_message:
                    raise module.DatabaseError(result.error_message.decode(errors="replace"))
                return str(result.get_value(0, 0).decode(connection.info.encoding)) if result.ntuples else ""

            if self._recorder.current is not None and not connection.closed:
                self._on_postgres(_text_of(statement, connection), connection.info, query)

        for kind in (module.Cursor, module.AsyncCursor):
            for name in ("execute", "executemany", "copy"):
                setattr(kind, name, _calling_first(on_statement, getattr(kind, name)))

    def _patch_psycopg2(self, module: Any) -> None:
        extensions, real = module.extensions, module._connect

        def on_statement(cursor: Any, statement: Any) -> None:
            connection = cursor.connection

            def query(sql: str) -> str:
                with extensions.cursor(connection) as plain:
                    plain.execute(sql)
                    return str(plain.fetchone()[0]) if plain.description else ""

            if self._recorder.current is not None and not connection.closed:
                # psycopg2 would begin a transaction for the copy's first query, just as it will for this statement.
                text = _text_of(statement, connection)
                self._on_postgres(text, connection.info, query, begins_transaction=not connection.autocommit)

        class Cursor(extensions.cursor):  # type: ignore[misc, name-defined]  # psycopg2 has no types
            execute = _calling_first(on_statement, extensions.cursor.execute)
            executemany = _calling_first(on_statement, extensions.cursor.executemany)
            copy_expert = _calling_first(on_statement, extensions.cursor.copy_expert)

        class Connection(extensions.connection):  # type: ignore[misc, name-defined]  # as above
            def cursor(self, name: Any = None, cursor_factory: Any = None, *args: Any, **options: Any) -> Any:
                factory = _combined(cursor_factory or self.cursor_factory or extensions.cursor, Cursor)
                return super().cursor(name, factory, *args, **options)

        def connect(dsn: str, connection_factory: Any = None, **options: Any) -> Any:
            # The classes are written in C, so only subclasses can have a hook.
            return real(dsn, _combined(connection_factory or extensions.connection, Connection), **options)

        module._connect = connect

    def _on_postgres(
        self, sql: str, info: Any, query: Callable[[str], str], *, begins_transaction: bool = False
    ) -> None:
        self._recorder.on_postgres_statement(sql, info.dbname)
        request = self._recorder.on_statement(sql, (info.host, info.port, info.dbname))
        if request is not None:
            with self._recorder.copying(request):
                if info.transaction_status == _STATEMENT_IS_RUNNING:  # a query now would discard its result
                    raise NotChecked("it uses one connection for several statements at once")
                is_in_transaction = begins_transaction or info.transaction_status != _IDLE
                request.copies.append(self._postgres.copy(query, is_in_transaction=is_in_transaction))

    def _patch_asyncpg(self, module: Any) -> None:
        real_fetchval = module.Connection.fetchval

        async def on_statement(connection: Any, sql: str) -> None:
            request = self._recorder.on_statement(str(sql), "asyncpg")
            if request is not None:
                with self._recorder.copying(request):
                    is_open = connection.is_in_transaction()
                    copy = self._postgres.acopy(lambda sql: real_fetchval(connection, sql), is_in_transaction=is_open)
                    request.copies.append(await copy)

        def wrap(real: Callable[..., Any], statement_of: Callable[..., tuple[Any, str]]) -> Callable[..., Any]:
            @wraps(real)
            async def method(*args: Any, **options: Any) -> Any:
                __tracebackhide__ = True
                if (request := self._recorder.current) is not None:
                    with self._recorder.guarded(request):
                        await on_statement(*statement_of(*args, **options))
                return await real(*args, **options)

            return method

        def of_connection(connection: Any, *args: Any, **options: Any) -> tuple[Any, str]:
            return connection, _statement_among(args, options)

        def of_prepared(statement: Any, *args: Any, **options: Any) -> tuple[Any, str]:
            return statement._connection, statement.get_query()

        prepared = module.prepared_stmt.PreparedStatement
        for kind, statement_of in ((module.Connection, of_connection), (prepared, of_prepared)):
            for name in _ASYNCPG_METHODS:
                with suppress(AttributeError):
                    setattr(kind, name, wrap(getattr(kind, name), statement_of))

    # -- other databases ----------------------------------------------------------------------------------------------

    def _patch_django(self, module: Any) -> None:
        def on_statement(cursor: Any, sql: Any) -> None:
            if cursor.db.vendor not in _SUPPORTED:
                self._on_unsupported(sql, cursor.db.display_name)

        for name in ("execute", "executemany"):
            setattr(module.CursorWrapper, name, _calling_first(on_statement, getattr(module.CursorWrapper, name)))

    def _patch_sqlalchemy(self, module: Any) -> None:
        def on_statement(connection: Any, cursor: Any, sql: str, *others: Any) -> None:
            dialect = connection.dialect
            if dialect.driver not in _SUPPORTED:
                self._on_unsupported(sql, f"{dialect.name}+{dialect.driver}")

        module.event.listen(module.engine.Engine, "before_cursor_execute", on_statement)

    def _patch_mysql(self, module: Any) -> None:
        def on_statement(cursor: Any, sql: Any) -> None:
            self._on_unsupported(sql, "MySQL")

        module.Cursor.execute = _calling_first(on_statement, module.Cursor.execute)

    def _on_unsupported(self, sql: Any, name: str) -> None:
        if (request := self._recorder.on_statement(_text_of(sql, None), "unsupported")) is not None:
            with self._recorder.guarded(request):
                raise NotChecked(f"it writes to {name}, which is not supported")


def _calling_first(on_statement: Callable[[Any, Any], None], real: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a cursor's method. If that is async, `on_statement` runs when it is called, just before it is awaited."""

    @wraps(real)
    def method(cursor: Any, /, *args: Any, **options: Any) -> Any:
        __tracebackhide__ = True
        on_statement(cursor, _statement_among(args, options))
        return real(cursor, *args, **options)

    return method


def _statement_among(args: tuple[Any, ...], options: dict[str, Any]) -> Any:
    named = (options[name] for name in ("query", "sql", "statement", "command") if name in options)
    return args[0] if args else next(named, "")


def _text_of(statement: Any, connection: Any) -> str:
    """Return the text of a statement, or "" if it is invalid, which the driver will report."""
    if isinstance(statement, bytes):
        return statement.decode(errors="replace")
    if isinstance(statement, str):
        return statement
    try:
        return str(statement.as_string(connection))
    except Exception:  # it is any object that the application has passed
        return ""


@cache
def _combined(factory: Any, hooked: type) -> Any:
    """Return a class that puts `hooked` between the user's subclass and the driver's own class."""
    if not isinstance(factory, type) or issubclass(factory, hooked):
        return factory
    return hooked if issubclass(hooked, factory) else type(factory.__name__, (factory, hooked), {})
