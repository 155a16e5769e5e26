"""Decides who may use the gateway: with a token, only those who have it, and never a web page of another origin.

Without a token the gateway listens on loopback only. But a browser on that machine reaches it for every page that it
shows. So requests with another `Origin` are refused, and those with a foreign `Host` too, against DNS rebinding.
"""

from __future__ import annotations

import hmac
from urllib.parse import urlsplit

from aiohttp import web
from aiohttp.typedefs import Handler, Middleware

from palm.core.peers.address import is_loopback
from palm.core.text.lines import in_utf8
from palm.errors import BadRequest
from palm.gateway.problems import refusal

OPEN = frozenset({"/", "/healthz", "/readyz"})
"""Addresses that need no token, as they show nothing of the cluster: probes have none, nor has a browser that opens the
page."""


def token_in(file: str) -> str:
    """Read the token from a file. Raises BadRequest if there is none."""
    try:
        with open(file, "rb") as opened:
            token = in_utf8(opened.read()).decode("ascii").strip()
    except OSError as error:
        raise BadRequest(f"the token's file {file}: {error.strerror}") from error
    except UnicodeDecodeError as error:
        raise BadRequest(f"{file} holds no token: other characters than ASCII are in it") from error
    if not token or not token.isprintable() or " " in token:
        raise BadRequest(f"{file} holds no token: one line without spaces is needed (openssl rand -hex 32)")
    return token


def guarded(token: str) -> Middleware:
    @web.middleware
    async def guard(request: web.Request, handler: Handler) -> web.StreamResponse:
        return _refused(request, token) or await handler(request)

    return guard


def _refused(request: web.Request, token: str) -> web.Response | None:
    try:
        host = urlsplit(f"//{request.headers.get('Host', '')}")
        name = host.hostname or ""
    except ValueError:
        return refusal(400, "the Host header is no host")
    if not token and not is_loopback(name):
        return refusal(403, f"Host is {name!r:.200}: without a token the gateway answers to localhost only")
    if _is_foreign(request, host.netloc):
        return refusal(403, "a page of another origin may not ask: call the gateway from its own origin, or a server")
    if token and request.path not in OPEN and not holds(request.headers.get("Authorization", ""), token):
        return refusal(
            401, "the token is missing or wrong: Authorization: Bearer TOKEN", {"WWW-Authenticate": "Bearer"}
        )
    return None


def _is_foreign(request: web.Request, host: str) -> bool:
    origin = request.headers.get("Origin")
    if origin is not None:
        # Not the scheme: TLS may end at a proxy before us.
        return origin.partition("://")[2].lower() != host.lower()
    if request.headers.get("Sec-Fetch-Site", "none") in ("none", "same-origin"):
        return False
    # Images and scripts say no Origin. To follow a link to our page is no request of the other page's.
    return request.path != "/" or request.headers.get("Sec-Fetch-Mode") != "navigate"


def holds(authorization: str, token: str) -> bool:
    """Whether the header contains the token."""
    scheme, _, given = authorization.partition(" ")
    return scheme.lower() == "bearer" and hmac.compare_digest(given.strip().encode(errors="replace"), token.encode())
