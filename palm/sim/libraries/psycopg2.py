"""psycopg2. Its classes are written in C, so only subclasses can have hooks."""

from __future__ import annotations

import os
import sys
import threading
import time
from collections.abc import Callable
from functools import cache, cached_property, partial, wraps
from importlib import import_module
from math import inf
from typing import Any

from palm.sim.libraries.wrappers import OnPostgres, Opener, Redirect, SetAttribute, calling_first, combined
from palm.sim.user_code.environment import current_environment
from palm.sim.user_code.patching.patches import Patches

PRIVATE_NAMES = {
    "psycopg2:_connect": "`connect` calls it, even if a module has imported that by name",
    "psycopg2._psycopg:_connect": "the same function, without the recorder's hooks",
}


def replace_waits(run: Callable[..., Any], patches: Patches) -> None:
    """Have `run` do the waiting, for a generator like those of psycopg 3."""

    def wait(connection: Any) -> None:
        def steps() -> Any:
            while flags := connection.poll():  # POLL_READ and POLL_WRITE equal psycopg 3's flags
                while not (yield (connection.fileno(), flags) if is_connecting else flags):
                    if is_connecting and time.monotonic() >= deadline:
                        raise psycopg2.OperationalError("connection to server failed: timeout expired\n")

        is_connecting = connection.status == 0  # STATUS_SETUP
        deadline = time.monotonic() + _connect_timeout_s(connection) if is_connecting else inf
        run(steps(), None if is_connecting else connection.fileno(), interval=1.0)

    extensions = import_module("psycopg2.extensions")  # an ImportError if the tests have mocked psycopg2
    psycopg2 = import_module("psycopg2")
    locking = _connection_class(_locked, ("execute", "executemany", "callproc"), ("commit", "rollback", "close"))
    patches.set(psycopg2, "_connect", partial(_connect_as, locking, psycopg2._psycopg._connect))
    patches.undo.append(partial(extensions.set_wait_callback, extensions.get_wait_callback()))
    extensions.set_wait_callback(wait)


def _connect_timeout_s(connection: Any) -> float:
    """Return the connection's `connect_timeout`, which libpq leaves to the caller when it does not wait by itself."""
    options = sys.modules["psycopg2.extensions"].parse_dsn(connection.dsn)
    text = options.get("connect_timeout", os.environ.get("PGCONNECT_TIMEOUT", "")).strip()
    return max(2, int(text)) if text.isdecimal() and int(text) else inf  # libpq's minimum


def _locked(real: Callable[..., Any]) -> Callable[..., Any]:
    """Take a simulated lock first. At psycopg2's own mutex, a second thread would block the whole simulation."""

    def method(self: Any, *args: Any, **options: Any) -> Any:
        with getattr(self, "connection", self)._palm_lock:
            return real(self, *args, **options)

    return method


def watch_statements(on_statement: OnPostgres, psycopg2: Any) -> None:
    def query(connection: Any, sql: str) -> str:
        with psycopg2.extensions.cursor(connection) as plain:
            plain.execute(sql)
            return str(plain.fetchone()[0]) if plain.description else ""

    def before(cursor: Any, statement: Any) -> None:
        on_statement(cursor.connection, statement, partial(query, cursor.connection), not cursor.connection.autocommit)

    def before_end(sql: str, connection: Any, _: object) -> None:
        on_statement(connection, sql, partial(query, connection), False)

    watching = _connection_class(partial(calling_first, before), ("execute", "executemany", "copy_expert"))
    for name in ("commit", "rollback"):
        setattr(watching, name, calling_first(partial(before_end, name), getattr(watching, name)))
    psycopg2._connect = partial(_connect_as, watching, psycopg2._connect)


@cache
def _connection_class(wrap: Callable[[Any], Any], of_cursor: tuple[str, ...], own: tuple[str, ...] = ()) -> type:
    """Return a class that applies `wrap` to the named methods of its cursors, and to its `own`."""
    extensions = sys.modules["psycopg2.extensions"]
    base, plain = extensions.connection, extensions.cursor
    hooked = type("Cursor", (plain,), {name: wrap(getattr(plain, name)) for name in of_cursor})

    def cursor(self: Any, name: Any = None, cursor_factory: Any = None, *args: Any, **options: Any) -> Any:
        factory = combined(cursor_factory or self.cursor_factory or plain, hooked)
        return base.cursor(self, name, factory, *args, **options)

    members = {"cursor": cursor, "_palm_lock": cached_property(lambda self: threading.RLock())}
    return type("Connection", (base,), members | {name: wrap(getattr(base, name)) for name in own})


def _connect_as(kind: type, real: Callable[..., Any], dsn: str, connection_factory: Any = None, **options: Any) -> Any:
    return real(dsn, combined(connection_factory or kind, kind), **options)


def redirect_connections(redirect: Redirect, set_attribute: SetAttribute, psycopg2: Any) -> None:
    def connect(dsn: str, *args: Any, **options: Any) -> Any:
        return real(_redirected(redirect, dsn), *args, **options)

    real = psycopg2._connect
    set_attribute(psycopg2, "_connect", connect)


def redirect_all(redirect: Redirect, set_attribute: SetAttribute, psycopg2: Any) -> None:
    """Do as `redirect_connections` does, and also cover the code that bypasses `connect`."""
    real_connect, connection = psycopg2.connect, psycopg2.extensions.connection

    @wraps(real_connect)
    def connect(*args: Any, **options: Any) -> Any:
        redirect({})  # it may start the service, which replaces `_connect`, so it must come first
        return real_connect(*args, **options)

    def initialize(self: Any, dsn: str, *args: Any, **options: Any) -> None:
        connection.__init__(self, _redirected(redirect, dsn), *args, **options)

    psycopg2.extensions.connection = type("connection", (connection,), {"__init__": initialize})
    set_attribute(psycopg2, "connect", connect)
    redirect_connections(redirect, set_attribute, psycopg2)
    set_attribute(psycopg2._psycopg, "_connect", psycopg2._connect)


def _redirected(redirect: Redirect, dsn: str) -> Any:
    extensions = sys.modules["psycopg2.extensions"]
    text, others = redirect(extensions.parse_dsn(dsn)) or (dsn, {})
    return extensions.make_dsn(text, **others)


def skip_real_connections(bridge_of: Callable[[int], object], patches: Patches) -> None:
    """Make psycopg2's pools close the real connections that they would give to a server.

    Refusing their use would be too late, because psycopg2 sends a statement before the simulator sees it.
    """

    def skipping(real: Callable[..., Any]) -> Callable[..., Any]:
        def getconn(pool: Any, key: object = None) -> Any:
            connection = real(pool, key)
            if current_environment() is None:
                return connection
            # This ends when the pool is empty at the latest, because a new connection is simulated.
            while connection.closed or bridge_of(connection.fileno()) is None:
                pool.putconn(connection, key, close=True)
                connection = real(pool, key)
            return connection

        return getconn

    if (module := sys.modules.get("psycopg2.pool")) is not None:
        patches.wrap(module.SimpleConnectionPool, "getconn", skipping)
        patches.wrap(module.ThreadedConnectionPool, "getconn", skipping)


def connection_opener(url: str, old: Any) -> Opener | None:
    autocommit, cursor_factory = old.autocommit, old.cursor_factory

    def open_connection() -> Any:
        connection = sys.modules["psycopg2"].connect(url, cursor_factory=cursor_factory)
        connection.autocommit = autocommit
        return connection

    return None if old.closed else open_connection
