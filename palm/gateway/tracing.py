"""Gives each HTTP request that runs functions an OpenTelemetry span. This module is imported only if tracing is on."""

from __future__ import annotations

from aiohttp import web
from aiohttp.typedefs import Handler
from opentelemetry.trace import StatusCode

from palm.gateway.headers import TRACE_HEADERS, ForwardedHeaders
from palm.otel import server_span

_W3C_HEADERS = ForwardedHeaders()


@web.middleware
async def trace_requests(request: web.Request, handler: Handler) -> web.StreamResponse:
    resource = request.match_info.route.resource
    if resource is None or "route" not in request.match_info:
        return await handler(request)
    attributes = {
        "http.request.method": request.method,
        "http.route": resource.canonical,
        "url.path": request.path,
        "url.scheme": request.scheme,
    }
    carrier = request.headers.copy()  # other propagators read other headers
    for name in TRACE_HEADERS:
        carrier.popall(name, None)
    carrier.update(_W3C_HEADERS.select_http(request.headers) or {})
    with server_span(f"{request.method} {resource.canonical}", carrier, attributes) as span:
        response = await handler(request)
        span.set_attribute("http.response.status_code", response.status)
        if response.status >= 500:
            span.set_attribute("error.type", str(response.status))
            span.set_status(StatusCode.ERROR)
        return response
