"""psycopg 3 and its pools. libpq opens its sockets in C, so the hooks are in the Python code around it."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from contextlib import closing
from functools import cache, partial
from typing import Any, NoReturn

from palm.sim.libraries.wrappers import OnPostgres, Opener, Redirect, SetAttribute, calling_first
from palm.sim.user_code.effects import current_process
from palm.sim.user_code.patching.patches import Patches

PRIVATE_NAMES = {
    "psycopg:Connection._get_connection_params": "the last step before a host's name is resolved",
    "psycopg:AsyncConnection._get_connection_params": "likewise",
    "psycopg.errors:_WaitTimeout": "the callers of a wait catch it",
    "psycopg_pool:ConnectionPool._configure": "a new pool needs the same callback",
    **{f"psycopg.waiting:wait{end}": "it would block in real time" for end in ("", "_async", "_conn", "_conn_async")},
}
_POLL_S = 0.1  # psycopg's own interval, which versions before 3.2 do not pass


def replace_waits(run: Callable[..., Any], run_async: Callable[..., Any], patches: Patches) -> type[Exception]:
    """Have `run` and `run_async` drive psycopg's I/O generators. Returns the error that they raise at a timeout."""
    from psycopg import BaseConnection, __version__, errors, waiting

    def connect(steps: Any, interval: float = _POLL_S, timeout: float | None = None) -> Any:
        with closing(steps):
            return run(steps, None, interval, timeout)

    async def connect_async(steps: Any, interval: float = _POLL_S, timeout: float | None = None) -> Any:
        with closing(steps):
            return await run_async(steps, None, interval or _POLL_S, timeout)

    _silence_finalizer(BaseConnection)
    patches.set(waiting, "wait", run)
    patches.set(waiting, "wait_async", run_async)
    patches.set(waiting, "wait_conn", connect)
    patches.set(waiting, "wait_conn_async", connect_async)
    if __version__.startswith(("3.0.", "3.1.")):
        # Their `timeout` is only an interval for polling. As a limit, it would fail every wait for a lock.
        patches.set(waiting, "wait", lambda steps, fileno, timeout=None: run(steps, fileno, _POLL_S))
        patches.set(waiting, "wait_async", lambda steps, fileno, timeout=None: run_async(steps, fileno, _POLL_S))
    if hasattr(waiting, "wait_connect_gen"):  # later versions connect in C, unless told otherwise
        patches.set(waiting, "wait_connect", waiting.wait_connect_gen)
    return getattr(errors, "_WaitTimeout", TimeoutError)


@cache
def _silence_finalizer(kind: Any) -> None:
    """Keep the connections of dead processes from warning, in some later test, that they were never closed."""
    initialize, finalize = kind.__init__, kind.__del__

    def __init__(self: Any, *args: Any, **named: Any) -> None:
        self._palm_process = current_process()
        initialize(self, *args, **named)

    def __del__(self: Any) -> None:
        if (process := getattr(self, "_palm_process", None)) is None or process.alive:
            finalize(self)

    kind.__init__, kind.__del__ = __init__, __del__


def redirect_connections(redirect: Redirect, set_attribute: SetAttribute, psycopg: Any) -> None:
    def parameters(real: Callable[..., Any], /, conninfo: str, **options: Any) -> Any:
        text, others = redirect(psycopg.conninfo.conninfo_to_dict(conninfo, **options)) or (conninfo, options)
        return real(text, **others)

    for kind in (psycopg.Connection, psycopg.AsyncConnection):
        set_attribute(kind, "_get_connection_params", staticmethod(partial(parameters, kind._get_connection_params)))


def redirect_libpq(redirect: Redirect, refuse: Callable[..., NoReturn], set_attribute: SetAttribute, pq: Any) -> None:
    """Cover the direct users of `PGconn` too. `refuse` replaces the methods that would wait for a socket in C."""

    def connect_start(conninfo: bytes) -> Any:
        strings = sys.modules["psycopg.conninfo"]
        text, others = redirect(strings.conninfo_to_dict(conninfo.decode())) or (conninfo.decode(), {})
        return real.connect_start(strings.make_conninfo(text, **others).encode())

    real, refused = pq.PGconn, staticmethod(refuse)
    methods = {"connect": refused, "ping": refused, "connect_start": staticmethod(connect_start)}
    set_attribute(pq, "PGconn", type("PGconn", (real,), methods))


def watch_statements(on_statement: OnPostgres, psycopg: Any) -> None:
    def query(connection: Any, sql: str) -> str:
        # libpq's own call blocks on an async connection too, and leaves psycopg's state alone.
        result = connection.pgconn.exec_(sql.encode())
        if result.error_message:
            raise psycopg.DatabaseError(result.error_message.decode(errors="replace"))
        return str(result.get_value(0, 0).decode(connection.info.encoding)) if result.ntuples else ""

    def before(cursor: Any, statement: Any) -> None:
        on_statement(cursor.connection, statement, partial(query, cursor.connection), False)

    def before_end(sql: str, connection: Any, _: object) -> None:
        on_statement(connection, sql, partial(query, connection), False)

    def before_exit(transaction: Any, error_type: object) -> None:
        before_end("ROLLBACK" if error_type or transaction.force_rollback else "COMMIT", transaction.connection, None)

    for kind in (psycopg.Connection, psycopg.AsyncConnection):
        for name in ("commit", "rollback"):
            setattr(kind, name, calling_first(partial(before_end, name), getattr(kind, name)))
    for kind, name in ((psycopg.Transaction, "__exit__"), (psycopg.AsyncTransaction, "__aexit__")):
        setattr(kind, name, calling_first(before_exit, getattr(kind, name)))
    for kind in (psycopg.Cursor, psycopg.AsyncCursor):
        for name in ("execute", "executemany", "copy"):
            setattr(kind, name, calling_first(before, getattr(kind, name)))


def connection_opener(url: str, old: Any) -> Opener | None:
    options = {name: getattr(old, name) for name in ("autocommit", "row_factory", "cursor_factory")}
    return None if old.closed else partial(type(old).connect, url, **options)


def pool_opener(url: str, old: Any) -> Opener | None:
    if old.closed:
        return None
    options = {"kwargs": old.kwargs, "configure": old._configure, "min_size": 1, "max_size": old.max_size}
    kind: Any = type(old)
    create = partial(kind, url, connection_class=old.connection_class, **options)

    async def open_async_pool() -> Any:
        pool = create(open=False)
        await pool.open()
        return pool

    return open_async_pool if inspect.iscoroutinefunction(old.open) else partial(create, open=True)
