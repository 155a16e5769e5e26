"""SQLite in the simulator. The databases are real, but faults can be injected before and after each statement and
commit.

Waiting for a locked database takes simulated time, and killing a simulated process rolls back its open transactions.
The simulation covers every library that calls `sqlite3.connect` from user code, including SQLAlchemy and aiosqlite.
"""

from __future__ import annotations

import os
import re
import reprlib
import sqlite3
import sys
import weakref
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import cache, partial
from itertools import chain, repeat
from typing import Any, Literal, Self, TypeVar
from urllib.parse import unquote, urlsplit

from palm.sim.kernel import NANOSECONDS
from palm.sim.libraries.sqlite import CONNECT_ARGUMENTS
from palm.sim.user_code import direct_writes, effects
from palm.sim.user_code.effects import Process, current_process
from palm.sim.user_code.environment import current_environment
from palm.sim.user_code.filesystem import file_backups
from palm.sim.user_code.filesystem.files import prepare_change
from palm.sim.user_code.filesystem.run_folder import name_in_run_folder
from palm.sim.user_code.filesystem.sqlite_clock import use_simulated_clock
from palm.sim.user_code.filesystem.sqlite_threads import (
    ServerThread,
    bind_to_opener,
    bind_to_threads,
    check_thread,
)
from palm.sim.user_code.patching.patches import Patches
from palm.sim.user_code.unsupported.real_io import RealIO, watch_sqlite
from palm.sim.user_code.user_files import is_palm_file

T = TypeVar("T")

BUSY_DELAYS_MS = (1, 2, 5, 10, 15, 20, 25, 25, 25, 50, 50, 100)
"""The pauses between attempts to lock a database, as in SQLite's own busy handler. The last pause is used for all
further attempts.
"""
_MAX_SHOWN_CHARACTERS = 200
_FIRST_WORD = re.compile(r"(?:\s+|--[^\n]*|/\*.*?\*/)*+(\w*)", re.DOTALL)
_DATA_KEYWORDS = ("SELECT", "INSERT", "UPDATE", "DELETE", "REPLACE", "WITH")
_CHANGES = re.compile(r"\b(INSERT|UPDATE|DELETE)\b", re.IGNORECASE)

relocate: Callable[[Any, bool], Any] | None = None
"""If set, it receives the `database` and `uri` arguments of `connect`, and returns the database to open instead."""
before_statement: Callable[[sqlite3.Connection, str, Any, bool], None] | None = None
"""If set, it receives each statement's connection, text and parameters, and whether it writes. It may block."""


def install(patches: Patches) -> None:
    """Replace `sqlite3.connect`."""
    patches.wrap(sqlite3, "connect", _connect)
    patches.set(sqlite3.dbapi2, "connect", sqlite3.connect)


def _connect(real: Callable[..., Any]) -> Callable[..., Any]:
    def connect(database: Any, *args: Any, **kwargs: Any) -> Any:
        if current_environment() is None:
            connection = real(database, *args, **kwargs)
            if not is_palm_file(sys._getframe(1).f_code.co_filename):
                watch_sqlite(connection)
                use_simulated_clock(connection)
            return connection
        options = dict(zip((*CONNECT_ARGUMENTS, "cached_statements", "uri"), args, strict=False), **kwargs)
        if relocate is not None:
            database = relocate(database, options.get("uri", False))
        path = path_of(database, options.get("uri", False))
        if path:
            for suffix in ("", "-journal", "-wal", "-shm"):
                prepare_change(path + suffix)
                if RealIO.active is not None:
                    RealIO.active.versions.ignore(path + suffix)
        factory = _simulated(_Connection, options.get("factory") or sqlite3.Connection)
        connection = real(database, **options | {"timeout": 0, "factory": factory})
        # Power failures are not simulated, and waiting for the disk would take most of a run's time.
        with suppress(sqlite3.DatabaseError):  # it is locked or damaged, which the first statement will report
            sqlite3.Cursor(connection).execute("PRAGMA synchronous = OFF")
        use_simulated_clock(connection)
        connection.set_trace_callback(partial(_on_statement, connection._palm))
        connection._palm.timeout_ns = round(options.get("timeout", 5.0) * NANOSECONDS)
        connection._palm.has_file = bool(path)
        if options.get("check_same_thread", True):
            bind_to_opener(connection)
        connection._palm.is_temporary = bool(name_in_run_folder(path)) or file_backups.is_restored(path)
        return connection

    return connect


def path_of(database: Any, is_uri: bool) -> str:
    """Return the absolute path of a database, or "" if it is in memory."""
    name = os.fsdecode(database)
    if is_uri and name.startswith("file:"):
        name = "" if "mode=memory" in name else unquote(urlsplit(name).path)
    return "" if name in ("", ":memory:") else os.path.realpath(name)


def has_file(connection: object) -> bool:
    """Whether simulated code has opened this connection, to a database that is not in memory."""
    return isinstance(connection, _Connection) and connection._palm.has_file


def restart_transaction(connection: Any, openings: Iterable[str]) -> None:
    """Give up the read lock of a transaction that has not written. `openings` are its `BEGIN` and its savepoints."""
    if connection.in_transaction:
        for sql in ("ROLLBACK", *openings):
            sqlite3.Cursor(connection).execute(sql)
        connection._palm.has_read = False


@cache
def _simulated(mixin: type, factory: Any) -> Any:
    """Return a class that combines the simulator's `mixin` with the user's own subclass of `Connection` or `Cursor`."""
    if not isinstance(factory, type):
        return factory if mixin is _Cursor else mixin
    if issubclass(mixin, factory):
        return mixin
    methods = {name: getattr(factory, name) for name in ("execute", "executemany", "executescript")}
    wrappers = {name: _reporting(method) for name, method in methods.items() if _skips_mixin(method)}
    return type(factory.__name__, (factory, mixin), wrappers)


def _skips_mixin(method: Any) -> bool:
    """Whether a method calls its base class by name, as in `sqlite3.Cursor.execute(self, sql)`, and not by `super`."""
    names = getattr(getattr(method, "__code__", None), "co_names", ())
    return method.__name__ in names and "super" not in names


def _reporting(method: Callable[..., T]) -> Callable[..., T]:
    def report(self: Any, sql: str, *args: Any, **options: Any) -> T:
        given = [list(arg) if isinstance(arg, Iterator) else arg for arg in args]  # a retry needs the rows again
        connection = self if isinstance(self, _Connection) else self.connection
        keyword = "SCRIPT" if method.__name__ == "executescript" else ""
        return _run(connection, sql, given[0] if given else (), partial(method, self, sql, *given, **options), keyword)

    return report


def _on_statement(state: _State, sql: str) -> None:
    """Record a statement that has bypassed this module, so that no fault can be injected into it."""
    process = current_process()
    if state.is_reported or process is None or not process.state.is_server or RealIO.active is None:
        return
    if _first_keyword(sql) in _DATA_KEYWORDS:
        action = "ran SQL that the simulator cannot see: get cursors from `connection.cursor()`, and call their methods"
        RealIO.active.record(sys._getframe(1), action, "sqlite3", is_external=False)


class _State:
    """The simulator's state for one SQLite connection."""

    def __init__(self) -> None:
        self.timeout_ns = 0
        self.has_file = False
        self.is_temporary = False
        self.opener: ServerThread | None = None
        """The thread to which the connection is bound, if any."""
        self.opening_modules: set[str] = set()
        """The library modules that may have pooled the connection when it was opened. `name.*` is a whole package."""
        self.is_reported = False
        """Whether the statement that is running has been reported as an effect."""
        self.has_read = False
        """Whether the open transaction has read but not yet written."""
        self.user: Process | None = None
        """The process that used the connection last. Several simulated processes may share a connection through a
        module-level pool.
        """
        self.cursors: weakref.WeakSet[sqlite3.Cursor] = weakref.WeakSet()


class _Connection(sqlite3.Connection):
    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self._palm = _State()
        super().__init__(*args, **kwargs)

    def cursor(self, factory: Any = sqlite3.Cursor) -> Any:
        cursor = super().cursor(_simulated(_Cursor, factory))
        self._palm.cursors.add(cursor)
        return cursor

    def execute(self, sql: str, parameters: Any = (), /) -> Any:
        return _Connection.cursor(self).execute(sql, parameters)

    def executemany(self, sql: str, rows: Iterable[Any], /) -> Any:
        return _Connection.cursor(self).executemany(sql, rows)

    def executescript(self, script: str, /) -> Any:
        return _Connection.cursor(self).executescript(script)

    def commit(self) -> None:
        if self._has_own_transaction():
            _run(self, "COMMIT", (), super().commit)

    def rollback(self) -> None:
        if self._has_own_transaction():
            super().rollback()

    def _has_own_transaction(self) -> bool:
        process = current_process()
        return self.in_transaction and (process is None or self._palm.user in (None, process))

    def __exit__(self, kind: Any, error: Any, traceback: Any, /) -> Literal[False]:
        if kind is not None:
            _Connection.rollback(self)
            return False
        try:
            _Connection.commit(self)
        except sqlite3.Error:
            _Connection.rollback(self)
            raise
        return False


class _Cursor(sqlite3.Cursor):
    def execute(self, sql: str, parameters: Any = (), /) -> Self:
        return _run(self.connection, sql, parameters, partial(super().execute, sql, parameters))

    def executemany(self, sql: str, rows: Iterable[Any], /) -> Self:
        listed = list(rows)  # a retry needs them again
        return _run(self.connection, sql, listed, partial(super().executemany, sql, listed))

    def executescript(self, script: str, /) -> Self:
        run = partial(super().executescript, script)
        return _run(self.connection, script, (), run, keyword="SCRIPT")  # type: ignore[return-value]  # it returns self


bind_to_threads(_Connection, _Cursor)


def _run(connection: Any, sql: str, parameters: Any, run: Callable[[], T], keyword: str = "") -> T:
    check_thread(connection)
    process = current_process()
    if process is None and connection._palm.has_file and direct_writes.changes_rows(str(sql)):
        direct_writes.note_on_import()
    if process is None or not isinstance(sql, str) or connection._palm.is_reported:
        return run()
    state: _State = connection._palm
    keyword = keyword or _first_keyword(sql)
    if keyword in ("PRAGMA", "ROLLBACK"):
        return _pragma(connection, run) if "busy_timeout" in sql.lower() else _retrying(run, process, state.timeout_ns)
    writes = keyword not in ("SELECT", "EXPLAIN", "VALUES", "WITH") or (
        keyword == "WITH" and bool(_CHANGES.search(sql))
    )
    if before_statement is not None:
        before_statement(connection, sql, parameters, writes)
    with effects.effect("sqlite", _describe(sql, parameters), writes=writes, takes_time=True) as effect:
        if effect is not None:
            effect.statements = [(sql, parameters)]
            effect.is_in_transaction = connection._has_own_transaction()
        if state.user is not process:
            _retrying(partial(_check_unused, connection, process), process, state.timeout_ns)
            state.user = process
            process.at_end(partial(_release, weakref.ref(connection), process))
        was_open = connection.in_transaction
        # SQLite does not let a reader wait to become a writer, because two of them would deadlock.
        upgrades = was_open and state.has_read and keyword not in ("COMMIT", "END")
        result = _retrying(partial(_run_reported, state, run), process, 0 if upgrades else state.timeout_ns)
        state.has_read = was_open and not writes
        if effect is not None:  # with `autocommit=False`, a commit opens the next transaction
            effect.is_uncommitted = connection.in_transaction and keyword not in ("COMMIT", "END", "SCRIPT")
        if effect is not None and (rows := getattr(result, "rowcount", -1)) >= 0:
            committed = "" if connection.in_transaction else ", committed"
            effect.outcome = f"{rows} row{'' if rows == 1 else 's'}{committed}"
        return result


def _run_reported(state: _State, run: Callable[[], T]) -> T:
    state.is_reported = True
    try:
        return run()
    finally:
        state.is_reported = False


def _check_unused(connection: _Connection, process: Process) -> None:
    """Raise "database is locked" if another simulated process has a transaction open on this connection.

    Simulated processes can share a connection object, but must behave like real processes, which each have their own
    connection.
    """
    if connection.in_transaction and connection._palm.user not in (None, process):
        error = sqlite3.OperationalError("database is locked")
        error.sqlite_errorcode = sqlite3.SQLITE_BUSY
        raise error


def _first_keyword(sql: str) -> str:
    match = _FIRST_WORD.match(sql)
    return match[1].upper() if match else ""


def _describe(sql: str, parameters: Any) -> str:
    text = " ".join(sql[: _MAX_SHOWN_CHARACTERS * 4].split())
    if len(text) > _MAX_SHOWN_CHARACTERS:
        text = text[:_MAX_SHOWN_CHARACTERS] + "..."
    return f"{text} {reprlib.repr(parameters)}" if parameters else text


def _retrying(run: Callable[[], T], process: Process, timeout_ns: int) -> T:
    """Run a statement, and wait in simulated time while another connection has locked the database."""
    delays_ms = chain(BUSY_DELAYS_MS, repeat(BUSY_DELAYS_MS[-1]))
    while True:
        try:
            return run()
        except sqlite3.OperationalError as error:
            is_busy = getattr(error, "sqlite_errorcode", None) == sqlite3.SQLITE_BUSY
            if not is_busy or timeout_ns <= 0 or not process.stacks.can_park:
                raise
        delay_ns = min(timeout_ns, next(delays_ms) * 1_000_000)
        process.block(delay_ns)
        timeout_ns -= delay_ns


def _pragma(connection: _Connection, run: Callable[[], T]) -> T:
    """Handle a `PRAGMA busy_timeout` statement. SQLite's real timeout stays at zero, so that the simulator can wait for
    a locked database in simulated time instead.
    """
    state, cursor = connection._palm, sqlite3.Cursor(connection)
    cursor.execute(f"PRAGMA busy_timeout = {state.timeout_ns // 1_000_000}")
    try:
        return run()
    finally:
        state.timeout_ns = cursor.execute("PRAGMA busy_timeout").fetchone()[0] * 1_000_000
        cursor.execute("PRAGMA busy_timeout = 0").close()


def _release(reference: weakref.ref[_Connection], process: Process) -> None:
    """Release the locks of a process that has ended."""
    connection = reference()
    if connection is None or connection._palm.user is not process:
        return
    try:
        for cursor in list(connection._palm.cursors):
            sqlite3.Cursor.close(cursor)  # one that was not read to its end holds a shared lock
        sqlite3.Connection.rollback(connection)
    except sqlite3.ProgrammingError:  # user code has closed it
        return
    if connection._palm.is_temporary:
        process.stacks.at_close(partial(sqlite3.Connection.close, connection))
