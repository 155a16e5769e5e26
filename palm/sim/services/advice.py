"""Builds the error message for user code that connects to an address where no simulated service listens."""

from __future__ import annotations

import sys
from types import FrameType

from palm.sim.services.service import Directory
from palm.sim.user_code.refusals import DATABASE, NO_NETWORK

_HTTP_CLIENTS = frozenset({"aiohttp", "http", "httpcore", "httpx", "requests", "urllib", "urllib3"})
_DATABASE_CLIENTS = frozenset({"aiomysql", "asyncmy", "asyncpg", "mysql", "pg8000", "pymysql"})
_KINDS_BY_PORT = {80: "http", 443: "http", 8000: "http", 8080: "http", 6379: "redis", 3306: "sql", 5432: "sql"}


def no_service_at(host: str, port: int, directory: Directory | None) -> str:
    """Return the error message for connecting to an address where no simulated service listens, with advice that
    depends on the client library in use.
    """
    kind = _calling_client() or _KINDS_BY_PORT.get(port)
    if kind == "sql":
        return DATABASE
    known = [] if directory is None else [service.name for service in directory.services.values()]
    problem = f"a socket cannot be opened in the simulator: no simulated service listens on {host}:{port}"
    if known:
        problem += f" (only on {', '.join(known)})"
    if kind is None:
        return f"{problem}, and only HTTP and Redis can be simulated; {NO_NETWORK}"
    if kind == "redis":
        call = f'sim.redis("redis://{host}:{port}")'
    else:
        url = {80: f"http://{host}", 443: f"https://{host}"}.get(port, f"http://{host}:{port}")
        call = f'sim.http("{url}", app)'
    return (
        f"{problem}; add `{call}` to the test, or the service to `world.services` in the scenario file; "
        "or put the outside world behind a server of its own"
    )


def _calling_client() -> str | None:
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        package = frame.f_globals.get("__name__", "").partition(".")[0]
        if package == "redis":
            return "redis"
        if package in _HTTP_CLIENTS:
            return "http"
        if package in _DATABASE_CLIENTS:
            return "sql"
        frame = frame.f_back
    return None
