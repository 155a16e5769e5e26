"""The server and database that a PostgreSQL client asks for, in a form that can be compared."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any, NamedTuple

_LOCAL_HOSTS = ("", "127.0.0.1", "::1")


class Destination(NamedTuple):
    """A connection's target. For a client that tries several servers in turn, the first stands for all."""

    host: str
    port: str
    database: str

    @property
    def address(self) -> str:
        return f"{self.host}:{self.port}"


def destination_of(parameters: Mapping[str, Any]) -> Destination:
    """Return the destination of libpq's connection parameters, with the defaults that libpq would apply."""

    def setting(name: str, variable: str) -> str:
        return str(parameters.get(name) or os.environ.get(variable, ""))

    hosts = setting("host", "PGHOST") or setting("hostaddr", "PGHOSTADDR")
    host = hosts.partition(",")[0].lower()
    if host in _LOCAL_HOSTS or host.startswith("/"):  # a path is the folder of a Unix socket
        host = "localhost"
    port = setting("port", "PGPORT").partition(",")[0] or "5432"
    return Destination(host, port, setting("dbname", "PGDATABASE") or setting("user", "PGUSER"))
