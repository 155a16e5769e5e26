"""asyncpg. It uses Python's sockets, so the simulator needs to replace none of its waits."""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any

from palm.sim.libraries.wrappers import Opener, Redirect, SetAttribute, resembling, statement_among

PRIVATE_NAMES = {
    "asyncpg.connect_utils:_parse_connect_arguments": "it combines the URL, the arguments and the environment",
    "asyncpg.prepared_stmt:PreparedStatement._connection": "the database is copied through it",
    "asyncpg.prepared_stmt:PreparedStatement._query": "`get_query` raises once the connection is released",
    **{f"asyncpg:Pool.{name}": "a new pool needs the same callback" for name in ("_init", "_setup")},
    **{f"asyncpg:Pool.{name}": "older versions have no method for it" for name in ("_closed", "_closing", "_maxsize")},
}
POOL_RESET = "SELECT pg_advisory_unlock_all(); CLOSE ALL; UNLISTEN *; RESET ALL;"
"""The statements that a pool sends when it gets a connection back."""


def redirect_connections(redirect: Redirect, set_attribute: SetAttribute, asyncpg: Any) -> None:
    real = asyncpg.connect_utils._parse_connect_arguments

    def parse(**arguments: Any) -> Any:
        without_tls = {**arguments, "ssl": False}  # production's certificates need not exist here
        addresses, wanted, _ = real(**without_tls)
        first = addresses[0]
        host, port = first.rsplit(".", 1) if isinstance(first, str) else first  # a Unix socket ends in `.PORT`
        if target := redirect({"host": host, "port": port, "dbname": wanted.database}):
            login = {name: target[1][name] for name in ("host", "port", "user", "password")}
            arguments = {**without_tls, **login, "database": target[1]["dbname"]}
        return real(**arguments)

    set_attribute(asyncpg.connect_utils, "_parse_connect_arguments", parse)


def watch_statements(on_statement: Callable[[Any, str, Callable[[str], Any]], Awaitable[None]], asyncpg: Any) -> None:
    """Await `on_statement` with the connection, its next statement, and a function for unwatched queries."""
    real_fetchval, prepared = asyncpg.Connection.fetchval, asyncpg.prepared_stmt.PreparedStatement

    def wrap(real: Callable[..., Any]) -> Callable[..., Any]:
        async def method(self: Any, /, *args: Any, **options: Any) -> Any:
            __tracebackhide__ = True
            connection, sql = self, statement_among(args, options)
            if isinstance(self, prepared):
                connection, sql = self._connection, self._query
            await on_statement(connection, str(sql), partial(real_fetchval, connection))
            return await real(self, *args, **options)

        # The methods of a prepared statement are plain functions that return a coroutine.
        return resembling(real, lambda *args, **options: method(*args, **options))

    for kind in (asyncpg.Connection, prepared):
        for name in ("execute", "executemany", "fetch", "fetchmany", "fetchrow", "fetchval"):
            with suppress(AttributeError):
                setattr(kind, name, wrap(getattr(kind, name)))


def connection_opener(url: str, old: Any) -> Opener | None:
    return None if old.is_closed() else partial(sys.modules["asyncpg"].connect, url)


def pool_opener(url: str, old: Any) -> Opener | None:
    options = {"min_size": 0, "max_size": old._maxsize, "init": old._init, "setup": old._setup}
    return None if old._closed or old._closing else partial(sys.modules["asyncpg"].create_pool, url, **options)
