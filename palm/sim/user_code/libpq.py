"""Refuses the connections that user code opens with psycopg's low-level `PGconn` class.

Its methods are compiled with Cython, so they raise neither audit nor profile events, and the class is immutable.
"""

from __future__ import annotations

from typing import Any

from palm.sim.user_code.refusals import BLOCKING_LIBPQ, POSTGRES
from palm.sim.user_code.system_calls import refuse


def guard_pgconn(real: Any) -> type:
    """Return a replacement for `psycopg.pq.PGconn`. Connections remain instances of `real`."""

    class AcceptsRealInstances(type):
        def __instancecheck__(cls, instance: object) -> bool:
            return isinstance(instance, real)

    reasons = {"connect": BLOCKING_LIBPQ, "ping": BLOCKING_LIBPQ, "connect_start": POSTGRES}
    methods = {name: staticmethod(refuse(getattr(real, name), reason)) for name, reason in reasons.items()}
    return AcceptsRealInstances("PGconn", (real,), methods)
