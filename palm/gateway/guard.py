"""Access control for HTTP requests: the token must have the route's scope, and cross-origin requests are rejected.

If no token is configured, the gateway listens only on the loopback interface. Even then, a proxy or a web page in a
browser on the same machine can still reach the gateway. Forwarded requests are therefore refused. Checking the `Origin`
header stops cross-site request forgery, and checking the `Host` header stops DNS rebinding.
"""

from __future__ import annotations

from collections.abc import Collection
from urllib.parse import urlsplit

from aiohttp import HttpVersion11, hdrs, web
from multidict import istr

from palm.core.peers.address import is_loopback
from palm.gateway.problems import error_response
from palm.gateway.proxies import NEEDS_TOKEN, is_proxied
from palm.gateway.tokens import Scope, Tokens, require_scope

_GRANTED = web.RequestKey("scopes", Scope)

_FETCH_SITE = istr("Sec-Fetch-Site")

_PROBE_PATHS = frozenset({"/healthz", "/readyz"})

PUBLIC_PATHS = _PROBE_PATHS | {"/"}
"""Paths that need no token. Exempting these paths is safe because they reveal nothing about the cluster. The exemption
is needed because health probes and a browser's first request cannot send a token.
"""


class Guard:
    """Decides whether a request may be handled, before its body is read.

    Args:
        tokens: The accepted tokens.
        public_urls: URLs under which a proxy serves this gateway.
    """

    def __init__(self, tokens: Tokens, public_urls: Collection[str]) -> None:
        self._tokens = tokens
        self._public_hosts = {_without_default_port(urlsplit(url).netloc) for url in public_urls}
        self._accepted_host: str | None = None
        """The most recent `Host` header value that was accepted. The value is cached because nearly every request has
        the same `Host` header.
        """

    def check(self, request: web.Request, required: Scope) -> web.Response | None:
        """Return an error response if the request comes from another origin or lacks a valid token. Return None if the
        request is accepted. Raises Forbidden if the token lacks the scope `required`.
        """
        if not self._tokens.are_required and is_proxied(request) and request.path not in _PROBE_PATHS:
            sign = "uses HTTP/1.0, as proxies do" if request.version < HttpVersion11 else "was forwarded by a proxy"
            return error_response(403, f"the request {sign}, but {NEEDS_TOKEN}")
        headers = request.headers
        host = headers.get(hdrs.HOST, "")
        if host != self._accepted_host:
            if (rejection := self._check_host(host)) is not None:
                return rejection
            self._accepted_host = host
        if (_FETCH_SITE in headers or hdrs.ORIGIN in headers) and _is_cross_origin(request, host, self._public_hosts):
            return error_response(
                403,
                "requests from a web page of another origin are not allowed. If a proxy serves this gateway under the "
                "page's origin, make it pass the Host header with its port, or name that origin with --public-url",
            )
        granted = request[_GRANTED] = self._tokens.scopes_of(headers.get(hdrs.AUTHORIZATION, ""))
        if granted is not Scope.ALL:
            if not granted and request.path not in PUBLIC_PATHS:
                detail = "the token is missing or wrong: send the header Authorization: Bearer TOKEN"
                return error_response(401, detail)
            require_scope(granted, required, f"{request.method} {request.path:.200}")
        return None

    def _check_host(self, host: str) -> web.Response | None:
        try:
            name = urlsplit(f"//{host}").hostname or ""
        except ValueError:
            return error_response(400, "the Host header is malformed")
        if self._tokens.are_required or is_loopback(name):
            return None
        return error_response(403, f"Host is {name!r:.200}, but {NEEDS_TOKEN}")


def granted_scopes(request: web.Request) -> Scope:
    """Return the scopes of the request's token."""
    return request[_GRANTED]


def _is_cross_origin(request: web.Request, host: str, public_hosts: set[str]) -> bool:
    # Sec-Fetch-Site is trustworthy: scripts cannot set it, and it stays correct when a proxy replaces Host.
    site = request.headers.get(_FETCH_SITE)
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
    return not page_host or page_host not in {_without_default_port(host), forwarded, *public_hosts}


def _without_default_port(host: str) -> str:
    return host.lower().removesuffix(":80").removesuffix(":443")
