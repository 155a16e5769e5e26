"""`Server`, the base class for servers whose functions use Django's ORM or caches."""

from __future__ import annotations

import threading
from contextlib import contextmanager
from typing import Any, Iterator

from django.core.cache import caches
from django.db import close_old_connections, connections, reset_queries
from django.db.transaction import TransactionManagementError

from palm.runtime.user_code.middleware import ServerCall, middleware
from palm.server.servers import RegisteredServer

_POSTGRES_IN_TRANSACTION, _POSTGRES_IN_FAILED_TRANSACTION = 2, 3  # libpq's values, in psycopg 2 and 3

_thread = threading.local()


class Server(RegisteredServer):
    """A server that manages Django's connections around each message, as Django does around each request."""

    @middleware
    def _manage_django_connections(self, call: ServerCall) -> Iterator[None]:
        # Django keeps its caches in context variables, and each message has a new context. Without this, each message
        # would create its own cache objects, with their own connections.
        own_caches = vars(_thread)
        for alias in caches:
            caches[alias] = own_caches.get(alias) or own_caches.setdefault(alias, caches.create_connection(alias))
        reset_queries()
        close_old_connections()
        for connection in connections.all(initialized_only=True):
            if connection.connection is not None and not connection.is_usable():
                connection.close()  # the server dropped it while it was idle
        check_pools()
        try:
            with forbid_open_transactions():
                yield
        finally:
            close_old_connections()


def check_pools() -> None:
    """Replace the dropped connections in psycopg's pools. `CONN_HEALTH_CHECKS` would back off after finding each."""
    for alias, database in connections.settings.items():
        pool: Any = getattr(connections[alias], "pool", None) if database["OPTIONS"].get("pool") else None
        if hasattr(pool, "check") and not pool.closed:
            pool.check()


@contextmanager
def forbid_open_transactions() -> Iterator[None]:
    """Roll back each transaction that is left open, and raise if that may lose writes."""
    outer = [connection for connection in connections.all(initialized_only=True) if connection.in_atomic_block]
    try:
        yield
        for connection in _in_transaction(outer):
            if _may_have_written(connection):
                raise TransactionManagementError(
                    f"the function left a transaction open on the database {connection.alias!r}, so it was rolled back"
                )
    finally:
        for connection in _in_transaction(outer):
            connection.close()
            del connections[connection.alias]  # Django never reopens a connection that was closed in an atomic block


def _in_transaction(ignored: list[Any]) -> Iterator[Any]:
    """Yield the connections with an open transaction. Django knows only of `atomic` blocks, so ask the driver too."""
    for connection in connections.all(initialized_only=True):
        if connection not in ignored and (
            connection.in_atomic_block
            or getattr(connection.connection, "in_transaction", False)  # SQLite
            or postgres_status(connection) in (_POSTGRES_IN_TRANSACTION, _POSTGRES_IN_FAILED_TRANSACTION)
        ):
            yield connection


def _may_have_written(connection: Any) -> bool:
    """Return False for a transaction that has only read, as psycopg begins for any query when autocommit is off."""
    if connection.in_atomic_block or postgres_status(connection) != _POSTGRES_IN_TRANSACTION:
        return True
    with connection.cursor() as cursor:
        cursor.execute("SELECT txid_current_if_assigned()")
        return cursor.fetchone()[0] is not None


def postgres_status(connection: Any) -> int | None:
    """Return libpq's transaction status, or None unless this is an open connection to PostgreSQL."""
    is_open = connection.vendor == "postgresql" and connection.connection is not None
    return connection.connection.info.transaction_status if is_open else None
