"""Gives each simulated process its own connections and sessions, in place of those that the test has opened.

Tests hand such objects to their application in every conceivable way: through overrides, globals, settings and pools.
Two processes cannot share one, and in a child it leads nowhere. Instead of finding each reference, the object itself is
changed, to forward every use to a new one that the running process has opened on the replay's database.
"""

from __future__ import annotations

import copy
import gc
import inspect
import sqlite3
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial, wraps
from typing import Any

from palm.sim.user_code.effects import current_process
from palm.sim.user_code.processes.forking import has_own_pool
from palm.testing.suite_check.recording.drivers import RecordedConnection

_SPECIAL_METHODS = ("__enter__", "__exit__", "__aenter__", "__aexit__", "__contains__", "__iter__")


class StandIns:
    """Changes all connections, sessions and pools that exist now. `postgres_url` is that of the replay, or ""."""

    def __init__(self, postgres_url: str) -> None:
        self._url = postgres_url
        self._own: dict[object, dict[int, Any]] = {}
        """For each process, the objects that it has opened, by the ids of the originals."""
        self._opened_async: dict[int, Callable[[], Any]] = {}
        self._originals: list[object] = []
        """Kept forever. Finalizing an SQLite connection would roll back the test's transaction, in the test's file."""
        self._has_async_engine = False
        self._change_all()

    def _change_all(self) -> None:
        changes = {kind: change for kind, change in self._changes() if kind is not None}
        kinds = tuple(changes)
        objects = gc.get_objects()
        subclasses = {kind for kind in set(map(type, objects)) if issubclass(kind, kinds)}
        found = [value for value in objects if type(value) in subclasses]
        self._originals += found
        # In the order of the table, because a session's settings refer to a connection that is still unchanged.
        for kind, change in changes.items():
            for value in found:
                if issubclass(type(value), kind):
                    change(value)

    def _changes(self) -> Iterator[tuple[type | None, Callable[[Any], None]]]:
        yield _class("sqlalchemy.engine.base", "Engine"), self._change_engine
        yield _class("sqlalchemy.orm.session", "Session"), self._change_session
        yield _class("sqlalchemy.engine.base", "Connection"), lambda old: self._forward(old, old.engine.connect)
        yield _class("aiosqlite", "Connection"), self._change_aiosqlite
        yield RecordedConnection, self._change_sqlite
        if self._url:
            yield _class("psycopg", "Connection"), self._change_psycopg
            yield _class("psycopg", "AsyncConnection"), self._change_psycopg
            yield _class("psycopg2.extensions", "connection"), self._change_psycopg2
            yield _class("psycopg_pool", "ConnectionPool"), self._change_psycopg_pool
            yield _class("psycopg_pool", "AsyncConnectionPool"), self._change_psycopg_pool
            yield _class("asyncpg", "Pool"), self._change_asyncpg_pool
            yield _class("asyncpg.connection", "Connection"), self._change_asyncpg

    # -- the life of a request ----------------------------------------------------------------------------------------

    def forget_processes(self) -> None:
        self._originals += self._own.values()  # finalizers would try to use the connections of dead processes
        self._own = {}

    async def open_async(self) -> None:
        """Open the running process's async connections, which cannot wait until one of their attributes is read."""
        own = self._own.setdefault(current_process(), {})
        # An engine's connections are only in its pool, of which each process has its own.
        for key, open_one in () if self._has_async_engine else self._opened_async.items():
            if key not in own:
                own[key] = await open_one()

    def end_request(self, *, has_succeeded: bool) -> None:
        """End the running process's transactions.

        The test saw the request's writes without a commit, so the code that its override has replaced may be the one
        that commits in production.
        """
        for own in self._transactions():
            own.commit() if has_succeeded else own.rollback()

    async def end_async_request(self, *, has_succeeded: bool) -> None:
        for own in self._transactions():
            result = await self._call(own.commit if has_succeeded else own.rollback)
            if inspect.isawaitable(result):
                await result

    def _transactions(self) -> list[Any]:
        # A session comes before the connection that it has opened.
        opened = self._own.get(current_process(), {}).values()
        return [own for own in opened if hasattr(own, "commit") and not _is_closed(own)]

    async def _call(self, function: Callable[..., Any], *args: Any) -> Any:
        """Call a blocking method of SQLAlchemy, which may have an async driver behind it."""
        if self._has_async_engine:
            return await sys.modules["sqlalchemy.util"].greenlet_spawn(function, *args)
        return function(*args)

    def with_own_rows(self, override: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap a FastAPI override such as `lambda: user`, so that each request loads that row for itself."""
        is_plain = inspect.isfunction(override) and not inspect.signature(override).parameters
        is_generator = inspect.isgeneratorfunction(override) or inspect.isasyncgenfunction(override)
        if not is_plain or is_generator or "sqlalchemy.orm" not in sys.modules:
            return override

        async def load() -> Any:
            value = await override() if inspect.iscoroutinefunction(override) else override()
            state = getattr(value, "__dict__", {}).get("_sa_instance_state")
            if state is None or state.identity is None:
                return value
            if state.session is None:
                return copy.deepcopy(value)
            return await self._call(state.session.get, type(value), state.identity)

        return load

    # -- SQLAlchemy ---------------------------------------------------------------------------------------------------

    def _change_engine(self, engine: Any) -> None:
        self._has_async_engine |= getattr(engine.dialect, "is_async", False)
        if not has_own_pool(engine):
            # The database is a file now, so each process can have its own pool. Connecting does not read the URL.
            if hasattr(engine.url, "set"):
                engine.url = engine.url.set(database="replay")
            else:  # before SQLAlchemy 1.4
                engine.url.database = "replay"

    def _change_session(self, old: Any) -> None:
        kind, base = type(old), sys.modules["sqlalchemy.orm.session"].Session
        options = {name: getattr(old, name) for name in ("autoflush", "expire_on_commit", "info")}
        options["bind"] = getattr(old.bind, "engine", None)
        binds = getattr(old, "binds", None) or getattr(old, "_Session__binds", {})
        options["binds"] = {key: bind.engine for key, bind in binds.items()}
        # Without the test's own changes, such as `session.commit = session.flush` and its listeners.
        attributes = {name: value for name, value in vars(old).items() if not hasattr(base, name)}

        def open_session() -> Any:
            session = object.__new__(kind)
            vars(session).update(attributes)
            base.__init__(session, **options)
            return session

        self._forward(old, open_session)

    # -- drivers ------------------------------------------------------------------------------------------------------

    def _change_sqlite(self, old: Any) -> None:
        try:
            settings = {name: getattr(old, name) for name in ("isolation_level", "row_factory", "text_factory")}
        except sqlite3.ProgrammingError:  # it is closed
            return
        database, options = old.palm_database, old.palm_options
        checks_foreign_keys = 0
        with suppress(sqlite3.ProgrammingError):  # it belongs to another thread, and so cannot be used here
            [(checks_foreign_keys,)] = sqlite3.Cursor(old).execute("PRAGMA foreign_keys")
            old.set_authorizer(lambda *args: sqlite3.SQLITE_DENY)  # for its cursors, which would use the test's file

        def open_connection() -> Any:
            connection = sqlite3.connect(database, **options | {"check_same_thread": False})
            connection.execute(f"PRAGMA foreign_keys = {checks_foreign_keys}")
            for name, value in settings.items():
                setattr(connection, name, value)
            return connection

        self._forward(old, open_connection)

    def _change_aiosqlite(self, old: Any) -> None:
        if isinstance(inner := getattr(old, "_connection", None), RecordedConnection):
            database, options, row_factory = inner.palm_database, inner.palm_options, inner.row_factory

            async def open_connection() -> Any:
                connection = await sys.modules["aiosqlite"].connect(database, **options)
                connection.row_factory = row_factory
                return connection

            self._forward(old, open_connection, is_async=True)

    def _change_psycopg(self, old: Any) -> None:
        if not old.closed:
            options = {name: getattr(old, name) for name in ("autocommit", "row_factory", "cursor_factory")}
            is_async = inspect.iscoroutinefunction(old.commit)
            self._forward(old, partial(type(old).connect, self._url, **options), is_async=is_async)

    def _change_psycopg2(self, old: Any) -> None:
        autocommit, cursor_factory = old.autocommit, old.cursor_factory

        def open_connection() -> Any:
            connection = sys.modules["psycopg2"].connect(self._url, cursor_factory=cursor_factory)
            connection.autocommit = autocommit
            return connection

        if not old.closed:
            self._forward(old, open_connection)

    def _change_psycopg_pool(self, old: Any) -> None:
        if old.closed:
            return
        options = {"kwargs": old.kwargs, "configure": old._configure, "min_size": 1, "max_size": old.max_size}
        kind: Any = type(old)
        create = partial(kind, self._url, connection_class=old.connection_class, **options)

        async def open_async_pool() -> Any:
            pool = create(open=False)
            await pool.open()
            return pool

        is_async = inspect.iscoroutinefunction(old.open)
        self._forward(old, open_async_pool if is_async else partial(create, open=True), is_async=is_async)

    def _change_asyncpg_pool(self, old: Any) -> None:
        if not old.is_closing():
            options = {"min_size": 0, "max_size": old.get_max_size(), "init": old._init, "setup": old._setup}
            self._forward(old, partial(sys.modules["asyncpg"].create_pool, self._url, **options), is_async=True)

    def _change_asyncpg(self, old: Any) -> None:
        if not old.is_closed():
            self._forward(old, partial(sys.modules["asyncpg"].connect, self._url), is_async=True)

    # -- forwarding ---------------------------------------------------------------------------------------------------

    def _forward(self, old: Any, open_one: Callable[[], Any], *, is_async: bool = False) -> None:
        """Change the class of `old`, so that each process uses the result of its own call of `open_one` instead."""
        kind, key = type(old), id(old)
        if is_async:
            self._opened_async[key] = open_one

        def own() -> Any:
            process = current_process()
            opened = self._own.setdefault(process, {})
            if key not in opened:
                if process is None or is_async:
                    raise AttributeError(f"this {kind.__name__} belongs to the test")
                opened[key] = open_one()
            return opened[key]

        def forwarding(name: str) -> Callable[..., Any]:
            return wraps(getattr(kind, name))(lambda _, *args: getattr(own(), name)(*args))

        members = {
            "__slots__": (),
            "__module__": __name__,  # the simulator does not look for state inside PALM's own classes
            "__getattribute__": lambda _, name: kind if name == "__class__" else getattr(own(), name),
            "__setattr__": lambda _, name, value: setattr(own(), name, value),
            "__del__": lambda _: None,
            **{name: forwarding(name) for name in _SPECIAL_METHODS if hasattr(kind, name)},
        }
        with suppress(TypeError):  # its class is written in C, because it was opened before the hooks were in place
            object.__setattr__(old, "__class__", type(kind.__name__, (kind,), members))


def _class(module: str, name: str) -> type | None:
    kind = getattr(sys.modules.get(module), name, None)
    return kind if isinstance(kind, type) else None  # a test may have mocked it


def _is_closed(connection: Any) -> bool:
    try:
        # SQLite has no attribute `closed`. `total_changes` is never negative, and is read only to see if that raises.
        return bool(getattr(connection, "closed", False)) or getattr(connection, "total_changes", 0) < 0
    except (sqlite3.ProgrammingError, ValueError):  # the errors of sqlite3 and aiosqlite once they are closed
        return True
