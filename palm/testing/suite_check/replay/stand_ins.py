"""Gives each simulated process its own connections and sessions, in place of those that the test has opened.

Tests hand such objects to their application in every conceivable way: through overrides, globals, settings and pools.
Two processes cannot share one, and in a child it leads nowhere. Instead of finding each reference, the object itself is
changed, to forward every use to a new one that the running process has opened on the replay's database.
"""

from __future__ import annotations

import copy
import inspect
import sqlite3
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial, wraps
from typing import Any

from palm.runtime.user_code.declarations.introspection import lazy_signature
from palm.sim.libraries import asyncpg, psycopg, psycopg2, sqlite
from palm.sim.libraries.sqlalchemy import engines, orm
from palm.sim.libraries.wrappers import Opener, loaded_class
from palm.sim.user_code.effects import current_process
from palm.sim.user_code.patching.references import instances_of

_SPECIAL_METHODS = ("__enter__", "__exit__", "__aenter__", "__aexit__", "__contains__", "__iter__")


class StandIns:
    """Changes all connections, sessions and pools that exist now. `postgres_url` is that of the replay, or ""."""

    def __init__(self, postgres_url: str) -> None:
        self._url = postgres_url
        self._own: dict[object, dict[int, Any]] = {}
        """For each process, the objects that it has opened, by the ids of the originals."""
        self._opened_async: dict[int, Opener] = {}
        self._originals: list[object] = []
        """Kept forever. Finalizing an SQLite connection would roll back the test's transaction, in the test's file."""
        self._has_async_engine = False
        self._change_all()

    def _change_all(self) -> None:
        openers = {kind: (opener_of, is_async) for kind, opener_of, is_async in self._openers() if kind is not None}
        found = instances_of(*openers)
        self._originals += found
        # In the order of the table, because a session's settings refer to a connection that is still unchanged.
        for kind, (opener_of, is_async) in openers.items():
            for value in found:
                if issubclass(type(value), kind) and (open_one := opener_of(value)):
                    self._forward(value, open_one, is_async=is_async)

    def _openers(self) -> Iterator[tuple[type | None, Callable[[Any], Opener | None], bool]]:
        """Yield each class, the function that returns an instance's opener, and whether that opener is async."""
        yield engines.engine_class(), self._change_engine, False
        yield loaded_class("sqlalchemy.orm.session", "Session"), orm.session_opener, False
        yield loaded_class("sqlalchemy.engine.base", "Connection"), lambda old: old.engine.connect, False
        yield loaded_class("aiosqlite", "Connection"), sqlite.aiosqlite_opener, True
        yield sqlite.RecordedConnection, sqlite.connection_opener, False
        if url := self._url:
            yield loaded_class("psycopg", "Connection"), partial(psycopg.connection_opener, url), False
            yield loaded_class("psycopg", "AsyncConnection"), partial(psycopg.connection_opener, url), True
            yield loaded_class("psycopg2.extensions", "connection"), partial(psycopg2.connection_opener, url), False
            yield loaded_class("psycopg_pool", "ConnectionPool"), partial(psycopg.pool_opener, url), False
            yield loaded_class("psycopg_pool", "AsyncConnectionPool"), partial(psycopg.pool_opener, url), True
            yield loaded_class("asyncpg", "Pool"), partial(asyncpg.pool_opener, url), True
            yield loaded_class("asyncpg.connection", "Connection"), partial(asyncpg.connection_opener, url), True

    def _change_engine(self, engine: Any) -> None:
        self._has_async_engine |= getattr(engine.dialect, "is_async", False)
        if not engines.has_own_pool(engine):
            engines.treat_as_file(engine)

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
            return await engines.call_with_async_driver(function, *args)
        return function(*args)

    def with_own_rows(self, override: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap a FastAPI override such as `lambda: user`, so that each request loads that row for itself."""
        is_plain = inspect.isfunction(override) and not lazy_signature(override).parameters
        is_generator = inspect.isgeneratorfunction(override) or inspect.isasyncgenfunction(override)
        if not is_plain or is_generator or "sqlalchemy.orm" not in sys.modules:
            return override

        async def load() -> Any:
            value = await override() if inspect.iscoroutinefunction(override) else override()
            state = orm.state_of(value)
            if state is None or state.identity is None:
                return value
            if state.session is None:
                return copy.deepcopy(value)
            return await self._call(state.session.get, type(value), state.identity)

        return load

    def _forward(self, old: Any, open_one: Opener, *, is_async: bool) -> None:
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


def _is_closed(connection: Any) -> bool:
    try:
        # SQLite has no attribute `closed`. `total_changes` is never negative, and is read only to see if that raises.
        return bool(getattr(connection, "closed", False)) or getattr(connection, "total_changes", 0) < 0
    except (sqlite3.ProgrammingError, ValueError):  # the errors of sqlite3 and aiosqlite once they are closed
        return True
