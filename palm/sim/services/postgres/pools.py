"""Keeps servers away from the connections that a module's pool has opened outside the simulation.

Such a connection leads to a real database, or to that of an earlier simulation.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any
from weakref import WeakSet

from palm.sim.services.postgres.addresses import destination_of
from palm.sim.services.postgres.bridge import Bridges
from palm.sim.services.postgres.redirects import Redirects
from palm.sim.user_code.environment import current_environment
from palm.sim.user_code.patching.patches import Patches
from palm.sim.user_code.processes.forking import engine_class


def separate_engine_pools(redirects: Redirects, patches: Patches) -> None:
    """Give each simulated process a new pool for each SQLAlchemy engine that is redirected.

    That engine's own pool stays untouched, and is back in use when `patches` are restored. An engine that was made for
    the database of an earlier simulation gets one new pool instead, as if it had been disposed of.
    """
    pools: dict[tuple[object, object], Any] = {}
    new_pools: WeakSet[object] = WeakSet()

    def get_pool(engine: Any) -> Any:
        original = vars(engine)["pool"]
        if engine.dialect.name != "postgresql":
            return original
        url, key = engine.url, (engine, _caller())
        if url.port == redirects.server.port:
            if original not in new_pools:
                set_pool(engine, original.recreate())
            return vars(engine)["pool"]
        if key not in pools:
            if not redirects.is_off_limits(destination_of({"host": url.host, "port": url.port, **url.query})):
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


def skip_real_psycopg2_connections(bridges: Bridges, patches: Patches) -> None:
    """Make psycopg2's pools close the real connections that they would give to a server.

    Refusing their use would be too late, because psycopg2 sends a statement before the simulator sees it.
    """

    def skipping(real: Callable[..., Any]) -> Callable[..., Any]:
        def getconn(pool: Any, key: object = None) -> Any:
            connection = real(pool, key)
            if current_environment() is None:
                return connection
            # This ends when the pool is empty at the latest, because a new connection is simulated.
            while connection.closed or bridges.find(connection.fileno()) is None:
                pool.putconn(connection, key, close=True)
                connection = real(pool, key)
            return connection

        return getconn

    if (module := sys.modules.get("psycopg2.pool")) is not None:
        patches.wrap(module.SimpleConnectionPool, "getconn", skipping)
        patches.wrap(module.ThreadedConnectionPool, "getconn", skipping)
