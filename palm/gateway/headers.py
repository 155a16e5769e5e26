"""Selects which HTTP headers or gRPC metadata of a request are forwarded to server functions as message headers."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping

from multidict import CIMultiDictProxy, istr

from palm.errors import BadRequest
from palm.wire.gateway import Begin
from palm.wire.metadata import trace_in

TRACE_HEADERS = {"traceparent": 256, "tracestate": 512, "baggage": 4096}
"""The W3C tracing headers that are always forwarded, with their maximum lengths. A header that is too long is dropped,
so that tracing never makes a message exceed PALM's size limit for headers.
"""

_NAME = re.compile(r"[!#$%&'*+.^_`|~0-9A-Za-z-]+")

HeaderItems = Iterable[tuple[str, object]]


class ForwardedHeaders:
    """The request headers to forward to server functions, as named with `--forward-header`.

    Names are matched case-insensitively. Functions see each name as it was spelled on the command line.
    """

    def __init__(self, names: Iterable[str] = ()) -> None:
        self._configured = {name.lower(): name for name in names}
        for name in self._configured.values():
            if not _NAME.fullmatch(name):
                raise BadRequest(f"--forward-header {name!r:.80} is not the name of one HTTP header")
        self._spelling = self._configured | {name: name for name in TRACE_HEADERS}
        self._names = tuple(map(istr, self._spelling))

    def __contains__(self, name: str) -> bool:
        return name.lower() in self._configured

    def select(self, received: HeaderItems) -> dict[str, str] | None:
        """Select the request headers to forward with the request's messages. The values of a repeated header are joined
        by commas.
        """
        headers: dict[str, str] = {}
        for received_name, value in received:
            name = self._spelling.get(received_name.lower())
            if name is not None and isinstance(value, str):
                headers[name] = f"{headers[name]},{value}" if name in headers else value
        for name in headers.keys() & TRACE_HEADERS if headers else ():
            if len(headers[name]) > TRACE_HEADERS[name] or not headers[name].isascii():
                del headers[name]
        if headers and not trace_in(headers):  # a malformed or repeated `traceparent` starts a new trace
            headers.pop("traceparent", None)
            headers.pop("tracestate", None)
        return headers or None

    def select_http(self, received: CIMultiDictProxy[str]) -> dict[str, str] | None:
        """Like `select`, but faster for an HTTP request that has no header to forward."""
        return self.select(received.items()) if any(map(received.__contains__, self._names)) else None

    def differing(self, ours: Mapping[str, str], theirs: Mapping[str, str]) -> list[str]:
        """Return the names in `--forward-header` whose values differ between the headers of two messages."""
        names = [name for lower, name in self._configured.items() if lower not in TRACE_HEADERS]
        return [name for name in names if ours.get(name) != theirs.get(name)]

    def merge_into(self, begin: Begin, received: HeaderItems) -> Begin:
        """Merge the message headers that a WebSocket or gRPC client sent with the forwarded headers of its request.

        A header named in `--forward-header` is taken only from the request, so that a client cannot forge a header that
        a proxy sets.
        """
        client_headers = {
            name: value for name, value in (begin.headers or {}).items() if name.lower() not in self._configured
        }
        return begin._replace(headers={**(self.select(received) or {}), **client_headers} or None)
