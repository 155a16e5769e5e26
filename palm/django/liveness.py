"""Finds the database connections that the server has dropped, usually without a round trip.

When PostgreSQL ends a session, its socket becomes readable. Only a network that drops a connection silently calls for a
ping, so a connection that has just answered one gets no other.
"""

from __future__ import annotations

import time
from functools import partial
from math import inf
from select import POLLIN, poll
from typing import Any, Callable
from weakref import WeakKeyDictionary

PING_INTERVAL_S = 5.0
"""Far below the idle time after which a firewall or a load balancer forgets a connection."""

_answered_at: WeakKeyDictionary[Any, float] = WeakKeyDictionary()


def is_usable(connection: Any) -> bool:
    """Like the method of an open Django connection."""
    if connection.vendor != "postgresql":
        return bool(connection.is_usable())
    if _needs_ping(connection.connection):
        if not connection.is_usable():
            return False
        _answered_at[connection.connection] = time.monotonic()
    return True


def check_pool(pool: Any) -> None:
    """Replace the dropped connections in one of psycopg's pools."""
    if "check_connection" not in vars(pool):  # which `check` calls for each idle connection
        pool.check_connection = partial(_ping_if_needed, pool.check_connection)
    pool.check()


def _ping_if_needed(ping: Callable[[Any], None], raw: Any) -> None:
    if _needs_ping(raw):
        ping(raw)
        _answered_at[raw] = time.monotonic()


def _needs_ping(raw: Any) -> bool:
    if raw.closed or time.monotonic() - _answered_at.get(raw, -inf) >= PING_INTERVAL_S:
        return True
    poller = poll()
    poller.register(raw.fileno(), POLLIN)
    return bool(poller.poll(0))
