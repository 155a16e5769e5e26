"""`Server`, the base class for servers whose functions use Django's ORM or caches."""

from __future__ import annotations

import threading
from contextlib import contextmanager
from typing import Iterator

from django.core.cache import caches
from django.db import close_old_connections, connections, reset_queries
from django.db.transaction import TransactionManagementError

from palm.runtime.user_code.middleware import ServerCall, middleware
from palm.server.servers import RegisteredServer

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
        try:
            with forbid_open_transactions():
                yield
        finally:
            close_old_connections()


@contextmanager
def forbid_open_transactions() -> Iterator[None]:
    """Roll back each `atomic` block that is entered but not exited, and raise so that its lost writes are noticed."""
    outer = [connection for connection in connections.all(initialized_only=True) if connection.in_atomic_block]
    try:
        yield
    finally:
        left_open = [one for one in connections.all(initialized_only=True) if one.in_atomic_block and one not in outer]
        for connection in left_open:
            connection.close()
            del connections[connection.alias]  # Django never reopens a connection that was closed in an atomic block
    if left_open:
        raise TransactionManagementError(
            f"the function left an atomic block open on the database {left_open[0].alias!r}, so it was rolled back"
        )
