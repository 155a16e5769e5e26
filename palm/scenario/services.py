"""Parses the blocks of a scenario file that declare simulated external services (`world.services`) and environment
variables (`world.env`).
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from palm.errors import BadRequest
from palm.scenario.parsers import FieldKey, block_of, map_of, scalar, text_if
from palm.scenario.sources import APP, CodeRef
from palm.scenario.yaml_strict import Node, node_at
from palm.sim.services.service import DEFAULT_PORTS, parse_url


def _parse_url(text: str) -> str:
    try:
        parse_url(text, tuple(DEFAULT_PORTS))
    except BadRequest:
        raise ValueError from None
    return text


_URL = scalar("a URL such as http://bank or redis://cache:6379", _parse_url, pattern="^(https?|rediss?)://")


@dataclass(frozen=True, slots=True, kw_only=True)
class ServiceBlock:
    """A simulated HTTP or Redis service. The key `run` names the WSGI or ASGI application of an HTTP service, and is
    omitted for Redis.
    """

    url: Annotated[str, FieldKey("url", _URL)]
    run: Annotated[CodeRef | None, FieldKey("run", APP)] = None
    line: int = 0


def _check_service(service: ServiceBlock, node: Node) -> None:
    is_http = service.url.lower().startswith("http")
    if is_http and service.run is None:
        node.position.reject("an HTTP service needs the key 'run' with its application, such as bank.py:app")
    if not is_http and service.run is not None:
        node_at(node, "run").position.reject("a Redis service does not accept the key 'run'")


SERVICES = map_of(block_of(ServiceBlock, "service", check=_check_service))


ENV = map_of(
    scalar(
        "text", text_if(lambda text: "\0" not in text, "it contains a null character"), ("str", "int", "float", "bool")
    )
)
