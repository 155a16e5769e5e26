"""`Server`, the base class for servers whose functions use Django's ORM or caches."""

from __future__ import annotations

import threading
from typing import Iterator

from django.core.cache import caches
from django.db import close_old_connections, connections, reset_queries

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
            yield
        finally:
            close_old_connections()
