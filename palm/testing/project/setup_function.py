"""A project's set-up function, and the pooled connections that it leaves open. The next run has other services."""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from palm.sim.libraries.django.project import close_django_connections
from palm.sim.user_code.patching.references import instances_of
from palm.testing.simulate import Simulation

Setup = Callable[[Simulation], object]

_CLOSERS = (
    ("peewee", "Database", "close"),
    ("redis.connection", "ConnectionPool", "disconnect"),
    ("sqlalchemy.engine.base", "Engine", "dispose"),
)


class SetupConnections:
    """The pools that exist now. Searching for them is slow, so that is done once."""

    def __init__(self) -> None:
        self._closers: list[Any] = [close_django_connections]
        for module, name, method in _CLOSERS:
            if kind := getattr(sys.modules.get(module), name, None):
                self._closers += [
                    getattr(connection, method) for connection in instances_of(kind) if not _is_in_memory(connection)
                ]

    def close(self) -> None:
        for close in self._closers:
            with suppress(Exception):  # it has no database yet, or its server is gone
                close()


def _is_in_memory(pool: Any) -> bool:
    """Whether closing the connection would destroy the data."""
    return getattr(getattr(pool, "url", pool), "database", "not SQL") in (None, "", ":memory:")
