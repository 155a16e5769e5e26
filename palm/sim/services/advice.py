"""Builds the error message for user code that connects to an address where no simulated service listens."""

from __future__ import annotations

from contextvars import ContextVar

from palm.sim.services.service import Directory
from palm.sim.user_code.unsupported import refusals
from palm.sim.user_code.unsupported.refusals import DATABASE, NO_NETWORK, POSTGRES
from palm.sim.user_code.user_files import calling_packages

_KINDS_BY_CLIENT = {
    **dict.fromkeys(("aiohttp", "http", "httpcore", "httpx", "requests", "urllib", "urllib3"), "http"),
    **dict.fromkeys(("aiomysql", "asyncmy", "mysql", "pymysql"), "sql"),
    **dict.fromkeys(("asyncpg", "pg8000", "psycopg"), "postgres"),
    **dict.fromkeys(("aiosmtplib", "smtplib"), "smtp"),
    "redis": "redis",
}
_KINDS_BY_PORT = {80: "http", 443: "http", 8000: "http", 8080: "http", 6379: "redis", 3306: "sql", 5432: "postgres"}
_USE_A_SERVER = "put the outside world behind a server of its own"
INHERITED_KIND: ContextVar[str | None] = ContextVar("palm.sim.client_kind", default=None)
"""The `client_kind` of the code that created the current asyncio task. httpx connects in a task that only has anyio on
its stack.
"""


def client_kind() -> str | None:
    """Return the kind of service that the calling client library talks to, or None if no known library is calling."""
    kinds = (_KINDS_BY_CLIENT[package] for package in calling_packages() if package in _KINDS_BY_CLIENT)
    return next(kinds, INHERITED_KIND.get())


def wanted_kind(port: int) -> str | None:
    """Return the kind of service that the calling code expects, judging by its client library or else by the port."""
    return client_kind() or _KINDS_BY_PORT.get(port)


def no_service_at(host: str, port: int, directory: Directory | None) -> str:
    """Return the error message for connecting to an address where no simulated service listens, with advice that
    depends on the client library in use.
    """
    kind = wanted_kind(port)
    if kind in ("sql", "postgres"):
        return DATABASE if kind == "sql" else POSTGRES
    known = [] if directory is None else [service.name for service in directory.services.values()]
    problem = f"a socket cannot be opened in the simulator: no simulated service listens on {host}:{port}"
    if known:
        problem += f" (only on {', '.join(known)})"
    if kind is None:
        return f"{problem}, and only HTTP, Redis, PostgreSQL, S3 and SMTP can be simulated; {NO_NETWORK}"
    if kind != "smtp" and host.endswith(".amazonaws.com") and "s3" in host:
        kind = "s3"
    advise = _advice_for_scenario if refusals.is_scenario else _advice_for_test
    return f"{problem}; {advise(kind, host, port)}"


def _advice_for_test(kind: str, host: str, port: int) -> str:
    if kind == "smtp":
        return f'add `sim.smtp("{host}:{port}")` to the test'
    if kind == "s3":
        return "pass the URL that `sim.s3()` returns as `endpoint_url`, or set AWS_ENDPOINT_URL_S3 to it"
    if kind == "redis":
        return f'add `sim.redis("redis://{host}:{port}")` to the test, or {_USE_A_SERVER}'
    return f'add `sim.http("{_http_url(host, port)}", app)` to the test, or {_USE_A_SERVER}'


def _advice_for_scenario(kind: str, host: str, port: int) -> str:
    if kind == "redis":
        entry = f'cache: {{url: "redis://{host}:{port}"}}'
    elif kind == "smtp":
        entry = f'mail: {{url: "smtp://{host}:{port}"}}'
    elif kind == "http":
        entry = f'api: {{url: "{_http_url(host, port)}", run: "fake.py:app"}}'
    else:
        return f"`world.services` cannot declare {kind.upper()}, so {_USE_A_SERVER}"
    return f"add `{entry}` to `world.services` in the scenario file, or {_USE_A_SERVER}"


def _http_url(host: str, port: int) -> str:
    return {80: f"http://{host}", 443: f"https://{host}"}.get(port, f"http://{host}:{port}")
