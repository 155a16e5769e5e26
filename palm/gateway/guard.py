"""Access control for HTTP requests: the token must have the route's scope, and cross-origin requests are rejected.

Without a token the gateway listens on loopback only, but any web page in a browser on the same machine can still reach
the gateway. Checking the `Origin` header stops cross-site request forgery, and checking the `Host` header stops DNS
rebinding.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from urllib.parse import urlsplit

from aiohttp import web
from aiohttp.typedefs import Handler, Middleware

from palm.core.peers.address import is_loopback
from palm.gateway.problems import error_response
from palm.gateway.tokens import Scope, Tokens, require_scope

_GRANTED = web.RequestKey("scopes", Scope)

PUBLIC_PATHS = frozenset({"/", "/healthz", "/readyz"})
"""Paths that need no token. These paths reveal nothing about the cluster, and neither health probes nor a browser's
first request can send a token.
"""


def access_control(tokens: Tokens, scopes: Mapping[Handler, Scope], public_urls: Collection[str]) -> Middleware:
    """Return middleware that rejects unauthorized requests before their body is read.

    Args:
        tokens: The accepted tokens.
        scopes: The scope that each handler requires. For any other handler, every valid token is enough.
        public_urls: URLs under which a proxy serves this gateway.
    """
    public_hosts = {_without_default_port(urlsplit(url).netloc) for url in public_urls}

    @web.middleware
    async def check_access(request: web.Request, handler: Handler) -> web.StreamResponse:
        rejection = _check_origin(request, public_hosts, tokens.are_required)
        if rejection is not None:
            return rejection
        granted = request[_GRANTED] = tokens.scopes_of(request.headers.get("Authorization", ""))
        if not granted and request.path not in PUBLIC_PATHS:
            detail = "the token is missing or wrong: send the header Authorization: Bearer TOKEN"
            return error_response(401, detail, {"WWW-Authenticate": "Bearer"})
        if granted != Scope.ALL:
            required = scopes.get(request.match_info.handler, Scope.NONE)
            require_scope(granted, required, f"{request.method} {request.path:.200}")
        return await handler(request)

    return check_access


def granted_scopes(request: web.Request) -> Scope:
    """Return the scopes of the request's token."""
    return request[_GRANTED]


def _check_origin(request: web.Request, public_hosts: set[str], has_tokens: bool) -> web.Response | None:
    host = _without_default_port(request.headers.get("Host", ""))
    try:
        name = urlsplit(f"//{host}").hostname or ""
    except ValueError:
        return error_response(400, "the Host header is malformed")
    if not (has_tokens or is_loopback(name) or host in public_hosts):
        return error_response(
            403, f"Host is {name!r:.200}: without a token, the gateway serves only localhost and --public-url"
        )
    if _is_cross_origin(request, host, public_hosts):
        return error_response(
            403,
            "requests from a web page of another origin are not allowed. If a proxy serves this gateway under the "
            "page's origin, make it pass the Host header with its port, or name that origin with --public-url",
        )
    return None


def _is_cross_origin(request: web.Request, host: str, public_hosts: set[str]) -> bool:
    # Sec-Fetch-Site is trustworthy: scripts cannot set it, and it stays correct when a proxy replaces Host.
    site = request.headers.get("Sec-Fetch-Site")
    if site == "same-origin":
        return False
    if site not in (None, "none"):
        return request.path != "/" or request.headers.get("Sec-Fetch-Mode") != "navigate"  # a link to the dashboard
    origin = request.headers.get("Origin")
    if origin is None:
        return False
    # A page of another origin cannot set X-Forwarded-Host, because its preflight request is rejected.
    forwarded = _without_default_port(request.headers.get("X-Forwarded-Host", "").partition(",")[0].strip())
    # The scheme is ignored, because TLS may end at a proxy.
    page_host = _without_default_port(origin.partition("://")[2])
    return not page_host or page_host not in {host, forwarded, *public_hosts}


def _without_default_port(host: str) -> str:
    return host.lower().removesuffix(":80").removesuffix(":443")
