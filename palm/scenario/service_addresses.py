"""Finds the addresses of a scenario's services in the values of `world.env`, and replaces them with a run's own.

A value names a service by a URL, by `host:port`, or by placeholders such as `{mail.host}` and `{mail.port}`. The URLs
of PostgreSQL follow libpq's rules, and are left to `postgres_urls`.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from urllib.parse import urlsplit

from palm.scenario.services import Address, ServiceBlock, address_of
from palm.sim.services.service import DEFAULT_PORTS, LOOPBACK

_URL = re.compile(r"""://[^\s"',;?]*""")
_ADDRESS = re.compile(
    r"""
    (?<![\w.+-])
    (?: (?P<scheme>[a-zA-Z][\w+]*) :// (?P<credentials>[^\s/?"]*@)? )?
    (?P<host> [\w.-]+ | \[[\w:]+\] )
    (?: : (?P<port>\d{1,5}) (?![\w@]) )?
    (?(scheme) (?P<path>/[^\s"',;?]*)? (?: \? (?P<query>[^\s"',;]*) )? )
    """,
    re.VERBOSE,
)
_WITHOUT_TLS = {"https": "http", "rediss": "redis"}
_REDIS_SECURITY = re.compile(r"(ssl\w*|username|password)=")


def fill_placeholders(text: str, name: str, service: ServiceBlock, url: str) -> str:
    """Replace the placeholders of the service `name` with the parts of the URL at which it runs."""
    parts = urlsplit(url)
    default_port = DEFAULT_PORTS["postgresql" if service.database else parts.scheme]
    values = {"host": parts.hostname, "port": parts.port or default_port}
    if service.database is not None:
        values |= {"user": parts.username, "password": parts.password, "name": parts.path[1:]}
    for key, value in values.items():
        text = text.replace(f"{{{name}.{key}}}", str(value or ""))
    return text


def with_declared_urls(env: Mapping[str, str], services: Mapping[str, ServiceBlock]) -> dict[str, str]:
    """Write out URLs such as `https://{bank.host}/v1`, so that they are checked and replaced like any other."""

    def write_out(match: re.Match[str]) -> str:
        text = match[0]
        for name, service in services.items():
            text = fill_placeholders(text, name, service, service.url)
        return text

    return {variable: _URL.sub(write_out, value) for variable, value in env.items()}


def is_named_in(values: Collection[str], name: str, service: ServiceBlock) -> bool:
    """Return whether the values give the whole address of an HTTP, Redis or mail service."""
    text = "\n".join(values)
    if f"{{{name}.host}}" in text and f"{{{name}.port}}" in text:
        return True
    paths = [match["path"] or "" for match in _ADDRESS.finditer(text) if _address_in(match) == service.address]
    if service.kind != "HTTP":
        return bool(paths)
    # Several applications can share a host. The URL of one says nothing about how the code finds another.
    return any(_is_below(path, service.path) or _is_below(service.path, path) for path in paths)


def redirect(text: str, ports: Mapping[Address, int]) -> str:
    """Point each of these addresses at its port on loopback, which has no TLS. URLs keep their paths."""

    def replace(match: re.Match[str]) -> str:
        port = ports.get(_address_in(match))
        if port is None:
            return match[0]
        if not match["scheme"]:
            return f"{LOOPBACK}:{port}"
        schemes = [_WITHOUT_TLS.get(scheme, scheme) for scheme in _schemes_in(match)]
        credentials, query = match["credentials"] or "", match["query"]
        if "redis" in schemes:  # a Redis server without passwords rejects a client that sends one
            settings = [pair for pair in (query or "").split("&") if not _REDIS_SECURITY.match(pair)]
            credentials, query = "", "&".join(settings) or None
        url = f"{'+'.join(schemes)}://{credentials}{LOOPBACK}:{port}{match['path'] or ''}"
        return url if query is None else f"{url}?{query}"

    return _ADDRESS.sub(replace, text)


def keeps_real_address(value: str, declared: Collection[Address]) -> bool:
    """Return whether `redirect` leaves the URL of an undeclared service, or the bare host of a declared one."""
    if address_of(value, 0).host in {address.host for address in declared}:
        return True
    schemes = DEFAULT_PORTS.keys() - {"postgresql"}
    urls = [match for match in _ADDRESS.finditer(value) if schemes.intersection(_schemes_in(match))]
    return any(_address_in(url) not in declared for url in urls)


def _address_in(match: re.Match[str]) -> Address:
    default_ports = [DEFAULT_PORTS[scheme] for scheme in _schemes_in(match) if scheme in DEFAULT_PORTS]
    return address_of(match["host"].strip("[]"), int(match["port"] or next(iter(default_ports), 0)))


def _schemes_in(match: re.Match[str]) -> list[str]:
    """Split a scheme such as `smtp+tls` or `async+redis`."""
    return (match["scheme"] or "").lower().split("+")


def _is_below(path: str, prefix: str) -> bool:
    return f"{path}/".startswith(f"{prefix.rstrip('/')}/")
