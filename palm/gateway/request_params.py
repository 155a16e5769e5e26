"""Parses the path, query and headers of a request: the route, its options and the response format."""

from __future__ import annotations

import re
from collections.abc import Callable
from http import HTTPStatus
from typing import NamedTuple, TypeVar

from aiohttp import web
from multidict import istr

from palm.core.route import RouteText
from palm.errors import BadRequest, did_you_mean
from palm.gateway.guard import granted_scopes
from palm.gateway.problems import RequestRejected
from palm.gateway.tokens import require_route
from palm.messaging.options import check_priority, check_seconds
from palm.wire.metadata import trace_in

TIMEOUT = "Palm-Timeout"
PRIORITY = "Palm-Priority"
AFFINITY = "Palm-Affinity"

_QUERY_PARAMETERS = "query_parameters"
_TRACEPARENT = istr("traceparent")
_PATH_PREFIX = re.compile(r"(/[\w~-][\w.~-]*)+", re.ASCII)
_QUOTED = re.compile(r'"(?:[^"\\]|\\.)*"?')
_UNSTORABLE = re.compile(r"[\0\ud800-\udfff]")
_WEIGHT = re.compile(r";\s*q\s*=\s*(\d+\.?\d*|\.\d+)")

_TEXT_RANGES = ("*/*", "text/*", "text/plain")
_JSON_RANGES = ("*/*", "application/*", "application/json", "application/x-ndjson")
"""The `Accept` header values (media ranges) that match a JSON response, from the least specific to the most
specific.
"""

Handler = TypeVar("Handler")


def query_parameters(*names: str) -> Callable[[Handler], Handler]:
    """Declare the query parameters of a route's handler. A handler without this decorator accepts none."""

    def declare(handler: Handler) -> Handler:
        setattr(handler, _QUERY_PARAMETERS, names)
        return handler

    return declare


def check_query(request: web.Request, handler: object) -> None:
    """Raise BadRequest if the request has a query parameter that the route's handler does not declare."""
    known: tuple[str, ...] = getattr(handler, _QUERY_PARAMETERS, ())
    for name in request.query:
        if name not in known:
            hint = did_you_mean(name[:80], known)
            raise BadRequest(f"unknown query parameter {name!r:.80}{hint}; expected {', '.join(known) or 'none'}")


def check_text(request: web.Request) -> None:
    """Raise BadRequest if the path or a query parameter has text that a database cannot store or compare."""
    for name, text in ("the path", request.path), *request.query.items():
        if _UNSTORABLE.search(text):
            raise BadRequest(f"{name} is {text!a:.80}; it must be UTF-8 text without a NUL character")


def route(request: web.Request, text: str | None = None) -> RouteText:
    """Return the route in the URL path, such as `srv.f` or `first.f,second.g`. Raises Forbidden if the request's token
    may not call that route. `text` is the part of the URL path that names the route. If `text` is not given, the value
    that aiohttp's router extracted from the path is used.
    """
    if text is None:
        text = request.match_info["route"]
    stages = [stage.strip() for stage in text.split(",")] if "," in text else text.strip()
    require_route(granted_scopes(request), stages)
    return stages


def switch(request: web.Request, name: str) -> bool:
    """Return a query parameter that is `true`, as by default, or `false`."""
    values = {value.lower() for value in request.query.getall(name, ["true"])}
    if values not in ({"true"}, {"false"}):
        raise BadRequest(f"{name} is {', '.join(sorted(values))!r:.80}; it must be true or false")
    return "true" in values


def path_prefix(request: web.Request) -> str:
    """Return the path under which a proxy serves the gateway, from the `X-Forwarded-Prefix` header, or ""."""
    prefix = request.headers.get("X-Forwarded-Prefix", "").rstrip("/")
    return prefix if _PATH_PREFIX.fullmatch(prefix) else ""


def timeout(request: web.Request, default_s: float | None) -> float | None:
    """Return the `Palm-Timeout` header in seconds, or `default_s` if it is absent. Raises BadRequest if the value is
    not a positive number.
    """
    text = request.headers.get(TIMEOUT)
    if text is None:
        return default_s
    try:
        return check_seconds(TIMEOUT, float(text))
    except ValueError as error:
        raise BadRequest(f"{TIMEOUT} is {text!r:.80}; it must be a positive number of seconds") from error


def priority(request: web.Request) -> int:
    """Return the `Palm-Priority` header, or 0 if it is absent. Raises BadRequest if the value is not a valid
    priority.
    """
    text = request.headers.get(PRIORITY)
    if text is None:
        return 0
    try:
        return check_priority(int(text))
    except ValueError as error:
        raise BadRequest(f"{PRIORITY} is {text!r:.80}; it must be an integer") from error


def trace(request: web.Request) -> bytes:
    """Return the trace id in the W3C `traceparent` header. A malformed or repeated header is ignored."""
    return trace_in(request.headers) if len(request.headers.getall(_TRACEPARENT, ())) == 1 else b""


def flag(request: web.Request, name: str) -> bool:
    """Return a boolean query parameter, where `?name` and `?name=true` mean True. Raises BadRequest if the value is not
    a boolean.
    """
    value = request.query.get(name, "false").lower()
    if value not in ("", "1", "true", "0", "false"):
        raise BadRequest(f"{name} is {value!r:.80}; it must be true or false")
    return value in ("", "1", "true")


def prefers_text(request: web.Request) -> bool:
    """Return whether the `Accept` header ranks plain text above JSON lines (RFC 9110, section 12.5.1).

    JSON lines are the default, even if the header lists neither format. Raises RequestRejected if the header excludes
    both formats with `q=0`.
    """
    entries = _QUOTED.sub("", ",".join(request.headers.getall("Accept", []))).lower().split(",")
    text, json = _preference(entries, _TEXT_RANGES), _preference(entries, _JSON_RANGES)
    if text is not None and text.weight and (json is None or text > json):
        return True
    if json is not None and not json.weight:
        raise RequestRejected(HTTPStatus.NOT_ACCEPTABLE, "Accept allows neither application/x-ndjson nor text/plain")
    return False


class _Preference(NamedTuple):
    """A sort key for how strongly an `Accept` header prefers a format.

    If two formats have equal `q` weights, the more specific media range wins. If the media ranges are also equally
    specific, the range that is listed first wins.
    """

    weight: float
    specificity: int
    negative_position: int


def _preference(entries: list[str], ranges: tuple[str, ...]) -> _Preference | None:
    """Find the most specific entry of the `Accept` header that matches one of the media ranges in `ranges`. Return that
    entry's sort key (a `_Preference`), or None if no entry matches.
    """
    names = [entry.partition(";")[0].strip() for entry in entries]
    for name in reversed(ranges):
        if name in names:
            index = names.index(name)
            weight = _WEIGHT.search(entries[index])
            return _Preference(min(1.0, float(weight[1])) if weight else 1.0, -name.count("*"), -index)
    return None
