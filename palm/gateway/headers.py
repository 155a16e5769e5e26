"""Chooses the HTTP headers or gRPC metadata of a request that become headers of its messages."""

from __future__ import annotations

import re
from collections.abc import Iterable

from palm.errors import BadRequest
from palm.wire.gateway import Begin

TRACE_HEADERS = {"traceparent": 256, "tracestate": 512, "baggage": 4096}
"""The W3C headers that are always forwarded, with their maximum lengths. A longer one is dropped, so that tracing never
makes a request exceed the limit on headers.
"""

_NAME = re.compile(r"[!#$%&'*+.^_`|~0-9A-Za-z-]+")

Received = Iterable[tuple[str, object]]


class ForwardedHeaders:
    """The names given to `--forward-header`. They match in any case, and functions see them as spelled there."""

    def __init__(self, names: Iterable[str] = ()) -> None:
        self._chosen = {name.lower(): name for name in names}
        for name in self._chosen.values():
            if not _NAME.fullmatch(name):
                raise BadRequest(f"--forward-header {name!r:.80} is not the name of one HTTP header")
        self._spelling = self._chosen | {name: name for name in TRACE_HEADERS}

    def of(self, received: Received) -> dict[str, str] | None:
        """Return the headers for a request's messages. The values of a repeated header are joined by commas."""
        headers: dict[str, str] = {}
        for given, value in received:
            name = self._spelling.get(given.lower())
            if name is not None and isinstance(value, str):
                headers[name] = f"{headers[name]},{value}" if name in headers else value
        for name in headers.keys() & TRACE_HEADERS if headers else ():
            if len(headers[name]) > TRACE_HEADERS[name] or not headers[name].isascii():
                del headers[name]
        return headers or None

    def applied_to(self, begin: Begin, received: Received) -> Begin:
        """Combine a remote client's own headers with those of its request.

        A forwarded name is taken only from the request, so that a client cannot forge a header that a proxy sets.
        """
        own = {name: value for name, value in (begin.headers or {}).items() if name.lower() not in self._chosen}
        return begin._replace(headers={**(self.of(received) or {}), **own} or None)
