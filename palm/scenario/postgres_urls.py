"""Recognizes the URL of a scenario's PostgreSQL database in its environment variables, and replaces it."""

from __future__ import annotations

import re
from urllib.parse import parse_qsl, unquote, urlsplit

from palm.sim.services.postgres.addresses import Destination, destination_of

SCHEME = r"postgres(ql)?(\+\w+)?"
"""The pattern of a URL's scheme, to which SQLAlchemy adds the driver, as in `postgresql+asyncpg`."""

_URL = re.compile(rf"""{SCHEME}://(?:[^\s/@"]*@)?[^\s"',;]*""")
_SERVER_PARAMETER = re.compile(r"(host|hostaddr|port|dbname|user|password|ssl\w*|channel_binding|require_auth)=")
"""Matches a query parameter that selects the real server, or authenticates with it."""


def parse_destination(url: str) -> Destination | None:
    """Return the database that a URL names, or None if the text is not a valid PostgreSQL URL."""
    if not _URL.match(url):
        return None
    try:
        parts = urlsplit(url)
        parameters = {"host": parts.hostname, "port": parts.port, "user": parts.username}
    except ValueError:
        return None
    return destination_of({**parameters, "dbname": unquote(parts.path[1:]), **dict(parse_qsl(parts.query))})


def destinations_in(text: str) -> list[Destination | None]:
    """Return the database of each PostgreSQL URL in the text, or None for an invalid one."""
    return [parse_destination(match[0]) for match in _URL.finditer(text)]


def replace_urls(text: str, declared: Destination, run_url: str) -> str:
    """Point each URL of the declared database in `text` at the run's own. Its driver and settings are kept."""

    def replace(match: re.Match[str]) -> str:
        if parse_destination(match[0]) != declared:
            return match[0]
        parts = urlsplit(match[0])
        settings = [pair for pair in parts.query.split("&") if not _SERVER_PARAMETER.match(pair)]
        return urlsplit(run_url)._replace(scheme=parts.scheme, query="&".join(settings)).geturl()

    return _URL.sub(replace, text)
