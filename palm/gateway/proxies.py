"""Recognizes the requests that a proxy has forwarded."""

from __future__ import annotations

import re
from collections.abc import Iterable

from aiohttp import HttpVersion11, web

NEEDS_TOKEN = (
    "without a token, the gateway serves only this machine: start it with --token-file FILE, and send the header "
    "Authorization: Bearer TOKEN"
)

_PROXY_HEADER = re.compile(r"forwarded|via|x-forwarded-.+|x-real-ip", re.IGNORECASE)


def is_proxied(request: web.Request) -> bool:
    """Whether a request has a proxy's header, or uses HTTP/1.0. By default, nginx adds no header but uses that."""
    return request.version < HttpVersion11 or has_proxy_header(request.headers)


def has_proxy_header(names: Iterable[str]) -> bool:
    return any(map(_PROXY_HEADER.fullmatch, names))
