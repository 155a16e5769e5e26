"""Gives each simulated process its own connections of an engine, which a module usually creates on import.

Three ways differ on purpose. `replace_pool` serves the engines among a process's globals, `separate_engine_pools`
those that lead to a real PostgreSQL server, and `with_own_pool` those of a web process or a scenario's program,
wherever it keeps them.
"""

from __future__ import annotations

import sys
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from greenlet import GreenletExit

from palm.sim.libraries.wrappers import loaded_class
from palm.sim.services.postgres.addresses import Destination, destination_of
from palm.sim.user_code.effects import current_process
from palm.sim.user_code.environment import current_environment
from palm.sim.user_code.patching.patches import Patches

ASYNCPG_DIALECT = "sqlalchemy.dialects.postgresql.asyncpg"
"""The module that the text of an error names if the driver is asyncpg."""
PRIVATE_NAMES = {"sqlalchemy.util:greenlet_spawn": "only inside it can a blocking method use an async driver"}

engine_class = partial(loaded_class, "sqlalchemy.engine.base", "Engine")


async def call_with_async_driver(function: Callable[..., Any], *args: Any) -> Any:
    return await sys.modules["sqlalchemy.util"].greenlet_spawn(function, *args)


def has_own_pool(engine: Any) -> bool:
    """Whether each process needs its own pool. A database in memory exists only in its one connection."""
    return engine.dialect.name != "sqlite" or engine.url.database not in (None, "", ":memory:")


def replace_pool(engine: Any) -> None:
    """Make an engine open its own connections, as SQLAlchemy advises after a fork."""
    if has_own_pool(engine):
        engine.pool = engine.pool.recreate()  # `dispose(close=False)` needs SQLAlchemy 1.4.33


def with_own_pool(find_owner: Callable[[], object], real: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `Engine.raw_connection`, so that each owner other than None has its own pools."""
    pools: dict[tuple[object, object], Any] = {}

    def raw_connection(engine: Any, **options: Any) -> Any:
        if (owner := find_owner()) is None or not has_own_pool(engine):
            return real(engine, **options)
        if (key := (owner, engine.pool)) not in pools:
            pools[key] = engine.pool.recreate()
        return pools[key].connect()

    return raw_connection


def treat_as_file(engine: Any) -> None:
    """Let each process have its own pool, once the database in memory is a file. Connecting ignores the URL."""
    if hasattr(engine.url, "set"):
        engine.url = engine.url.set(database="replay")
    else:  # before SQLAlchemy 1.4
        engine.url.database = "replay"


def watch_other_drivers(on_statement: Callable[[Any, str], None], sqlalchemy: Any) -> None:
    """Report each statement of a driver that PALM has no hooks for, with the driver's name."""

    def before(connection: Any, cursor: Any, sql: str, *others: Any) -> None:
        if connection.dialect.driver not in ("psycopg", "psycopg2", "asyncpg", "pysqlite", "aiosqlite"):
            on_statement(sql, f"{connection.dialect.name}+{connection.dialect.driver}")

    sqlalchemy.event.listen(sqlalchemy.engine.Engine, "before_cursor_execute", before)


def separate_engine_pools(port: int, is_off_limits: Callable[[Destination], bool], patches: Patches) -> None:
    """Give each simulated process a new pool for each engine that is redirected to the simulated database's `port`.

    That engine's own pool stays untouched, and is back in use when `patches` are restored. An engine that was made for
    the database of an earlier simulation gets one new pool instead, as if it had been disposed of.
    """
    pools: dict[tuple[object, object], Any] = {}
    new_pools: weakref.WeakSet[object] = weakref.WeakSet()

    def get_pool(engine: Any) -> Any:
        original = vars(engine)["pool"]
        if engine.dialect.name != "postgresql":
            return original
        url, key = engine.url, (engine, _caller())
        if url.port == port:
            if original not in new_pools:
                set_pool(engine, original.recreate())
            return vars(engine)["pool"]
        if key not in pools:
            if not is_off_limits(destination_of({"host": url.host, "port": url.port, **url.query})):
                return original
            pools[key] = original.recreate()
        return pools[key]

    def set_pool(engine: Any, pool: Any) -> None:
        new_pools.add(pool)
        key = engine, _caller()
        if key in pools:
            pools[key] = pool
        else:
            vars(engine)["pool"] = pool

    if (kind := engine_class()) is not None:
        patches.set(kind, "pool", property(get_pool, set_pool))


def _caller() -> object:
    environment = current_environment()
    return None if environment is None else environment.process or environment


def watch_sqlalchemy_pools() -> None:
    """Invalidate the connections that processes have not returned to their pools when the simulation closes.

    Otherwise SQLAlchemy would try to roll them back when it collects them, and log a traceback. Call this function
    while a connection is being opened, because user code may import SQLAlchemy at any time before that.
    """
    pool = loaded_class("sqlalchemy.pool", "Pool")
    if pool is not None and not sys.modules["sqlalchemy.event"].contains(pool, "connect", _on_connect):
        sys.modules["sqlalchemy.event"].listen(pool, "connect", _on_connect)
        sys.modules["sqlalchemy.event"].listen(engine_class(), "handle_error", _on_error)


def _on_error(context: Any) -> None:
    """Discard a connection whose request an injected fault has refused, as SQLAlchemy does after a real reset.

    asyncpg passes the simulator's ConnectionRefusedError on, which SQLAlchemy does not know as a disconnect.
    """
    if current_process() is None or not isinstance(context.original_exception, ConnectionRefusedError):
        return
    if context.connection is not None and context.connection.dialect.driver == "asyncpg":
        context.is_disconnect = True


def _on_connect(connection: object, entry: Any) -> None:
    if (process := current_process()) is not None:
        process.stacks.at_close(partial(_invalidate_if_in_use, weakref.ref(entry)))


def _invalidate_if_in_use(reference: Callable[[], Any]) -> None:
    if getattr(entry := reference(), "in_use", False):
        with suppress(Exception, GreenletExit):  # the user's own listeners are aborted
            entry.invalidate()
