"""Reads what a request says beside its body: the route, the timeout, and the trace that it belongs to."""

from __future__ import annotations

import re

from aiohttp import web

from palm.client.client_core import check_seconds
from palm.core.route import RouteText
from palm.errors import BadRequest
from palm.gateway.guard import granted_scopes
from palm.gateway.tokens import require_route

TIMEOUT = "Palm-Timeout"

_TRACEPARENT = re.compile(r"(?!ff)[0-9a-f]{2}-(?!0{32})([0-9a-f]{32})-(?!0{16})[0-9a-f]{16}-[0-9a-f]{2}(?:-.*)?")


def route(request: web.Request) -> RouteText:
    """Return the route: `srv.f`, or `first.f,second.g`. Raises Forbidden if the token may not call it."""
    text = request.match_info["route"]
    stages = [stage.strip() for stage in text.split(",")] if "," in text else text.strip()
    require_route(granted_scopes(request), stages)
    return stages


def timeout(request: web.Request) -> float | None:
    """The timeout in seconds. Raises BadRequest."""
    text = request.headers.get(TIMEOUT)
    if text is None:
        return None
    try:
        return check_seconds(TIMEOUT, float(text))
    except ValueError as error:
        raise BadRequest(f"{TIMEOUT} is {text!r:.80}; a number of seconds above 0 is needed") from error


def trace(request: web.Request) -> bytes:
    """The trace id of `traceparent` (W3C). A malformed one is ignored, as the specification demands."""
    found = _TRACEPARENT.fullmatch(request.headers.get("traceparent", "").strip())
    return bytes.fromhex(found[1]) if found else b""


def flag(request: web.Request, name: str) -> bool:
    """The value of `?name` or `?name=true`. Raises BadRequest if it is neither yes nor no."""
    value = request.query.get(name, "false").lower()
    if value not in ("", "1", "true", "0", "false"):
        raise BadRequest(f"{name} is {value!r:.80}; it takes true or false")
    return value in ("", "1", "true")
