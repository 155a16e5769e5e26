"""Recognizes a connection that was refused because of a limit. libpq reports only a text for it, and no error code."""

from __future__ import annotations

import re
from typing import Collection, NamedTuple

_SETTINGS = {
    "too many clients already": "PostgreSQL's max_connections",
    "remaining connection slots are reserved": "PostgreSQL's max_connections",
    "too many connections for role": "the role's CONNECTION LIMIT",
    "too many connections for database": "the database's CONNECTION LIMIT",
    "no more connections allowed": "PgBouncer's max_client_conn",
    "max_db_client_connections": "PgBouncer's max_db_client_connections",
    "max_user_client_connections": "PgBouncer's max_user_client_connections",
}

FULL_POOL_HINT = (
    "If this is PgBouncer, its pool may be full: raise default_pool_size, run fewer worker processes, or use "
    "transaction mode"
)
"""For a connection whose first query gets no answer. A pooler queues its clients instead of refusing them."""

_ADDRESS = re.compile(r'server at "([^"]+)"(?: \(([^)]+)\))?, port (\d+)|socket "([^"]*)/\.s\.PGSQL\.(\d+)"')
_LIMITED_NAME = re.compile(r'too many connections for (role|database) "([^"]*)"')


class Login(NamedTuple):
    """The scope of a connection's limits. Behind a pooler, it has both the pooler's and the server's address."""

    hosts: Collection[str]
    ports: Collection[int]
    role: str
    database: str

    def may_share_limit(self, refusal: str) -> bool:
        """Return False if the refusal names another server, role or database. Some drivers name no server."""
        if limited := _LIMITED_NAME.search(refusal):
            own_name = self.role if limited[1] == "role" else self.database
            if limited[2] != own_name:
                return False
        addresses = _ADDRESS.findall(refusal)
        for host, ip, port, folder, socket_port in addresses:
            if int(port or socket_port) in self.ports and _machines([host, ip, folder]) & _machines(self.hosts):
                return True
        return not addresses


def _machines(hosts: Collection[str]) -> set[str]:
    """Give this machine one name, however it is reached. A path is the folder of a Unix socket."""
    return {"localhost" if host in ("127.0.0.1", "::1") or host.startswith("/") else host for host in hosts if host}


def reached_limit(error: Exception) -> str | None:
    """Return the name of the connection limit that has caused the error, if one has."""
    return next((setting for text, setting in _SETTINGS.items() if text in str(error)), None)


def advice_for(limit: str) -> str:
    return (
        f"Raise {limit}, run fewer worker processes with a higher concurrency (each process uses 2 connections), "
        "or connect through a pooler such as PgBouncer in transaction mode"
    )
