"""Parses the blocks of a scenario file that declare external services (`world.services`) and environment
variables (`world.env`).
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from itertools import combinations
from typing import Annotated, NamedTuple
from urllib.parse import urlsplit

from palm.errors import BadRequest
from palm.scenario.files import read_source
from palm.scenario.parsers import FieldKey, block_of, map_of, scalar, text_if
from palm.scenario.postgres_urls import SCHEME, parse_destination
from palm.scenario.sources import APP, SETUP, CodeRef
from palm.scenario.yaml_strict import Node, node_at
from palm.sim.services.postgres.addresses import Destination
from palm.sim.services.service import LOOPBACK, parse_url

_SCHEMES = ("http", "https", "redis", "rediss", "smtp")


class Address(NamedTuple):
    host: str
    port: int


def address_of(host: str, port: int) -> Address:
    """Return an address that equals those of the host's other spellings."""
    host = host.lower().rstrip(".")
    return Address(LOOPBACK if host in ("localhost", "::1") else host, port)


def _parse_url(text: str) -> str:
    if parse_destination(text) is None:
        try:
            parse_url(text, _SCHEMES)
        except BadRequest:
            raise ValueError from None
    return text


_URL = scalar(
    "a URL such as http://bank, redis://cache:6379, smtp://mail:25 or postgresql://db/shop",
    _parse_url,
    pattern=f"^(https?|rediss?|smtp|{SCHEME})://",
)


@dataclass(frozen=True, slots=True, kw_only=True)
class ServiceBlock:
    """An HTTP, Redis, mail or PostgreSQL service. The key `run` names the WSGI or ASGI application of an HTTP
    service. The key `setup` names a function that receives the URL of a PostgreSQL database, and creates its tables.
    """

    url: Annotated[str, FieldKey("url", _URL)]
    run: Annotated[CodeRef | None, FieldKey("run", APP)] = None
    setup: Annotated[CodeRef | None, FieldKey("setup", SETUP)] = None
    line: int = 0

    @property
    def database(self) -> Destination | None:
        """The declared PostgreSQL database, or None for another kind of service."""
        return parse_destination(self.url)

    @property
    def kind(self) -> str:
        if self.database is not None:
            return "PostgreSQL"
        if self.url.lower().startswith("smtp"):
            return "mail"
        return "HTTP" if self.url.lower().startswith("http") else "Redis"

    @property
    def address(self) -> Address:
        """The declared host and port of an HTTP, Redis or mail service."""
        _, host, port = parse_url(self.url, _SCHEMES)
        return address_of(host, port)

    @property
    def path(self) -> str:
        """The path at which an HTTP service's application is mounted, without a trailing slash."""
        return urlsplit(self.url).path.rstrip("/")


def _check_service(service: ServiceBlock, node: Node) -> None:
    if service.kind == "HTTP" and service.run is None:
        node.position.reject("an HTTP service needs the key 'run' with its application, such as bank.py:app")
    if service.kind != "HTTP" and service.run is not None:
        node_at(node, "run").position.reject(f"a {service.kind} service does not accept the key 'run'")
    if service.kind != "PostgreSQL" and service.setup is not None:
        node_at(node, "setup").position.reject("only a PostgreSQL service accepts the key 'setup'")
    for key, code in (("run", service.run), ("setup", service.setup)):
        if code is not None and not read_source(node_at(node, key), code.file).may_define(code.class_name):
            node.position.reject(f"{code.file.name} does not define a function or application named {code.class_name}")


def check_together(services: Mapping[str, ServiceBlock], node: Node) -> None:
    """Raise ScenarioError if two of the services cannot run in one simulation."""
    for (first_name, first), (name, second) in combinations(services.items(), 2):
        position, kinds = node_at(node, name).position, {first.kind, second.kind}
        if kinds == {"PostgreSQL"}:
            position.reject(f"the simulator has only one PostgreSQL database, which {first_name!r} already declares")
        if "PostgreSQL" in kinds or first.address != second.address:
            continue
        if len(kinds) > 1:
            position.reject(f"the service {first_name!r} already listens on this host and port")
        if kinds == {"HTTP"} and first.path == second.path:
            position.reject(f"the service {first_name!r} already serves this URL")


SERVICES = map_of(block_of(ServiceBlock, "service", check=_check_service))


ENV = map_of(
    scalar(
        "text", text_if(lambda text: "\0" not in text, "it contains a null character"), ("str", "int", "float", "bool")
    )
)
