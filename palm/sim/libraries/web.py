"""The common parts of the hooks for web frameworks, and the hooks for clients that suit any framework."""

from __future__ import annotations

import copy
import inspect
import re
from collections.abc import Callable
from functools import partial, wraps
from typing import Any

Wrap = Callable[[Any, Any], Any]
"""Receives a WSGI or ASGI application and the function that runs it. Returns a function to call in place of that."""

_CONVERTER = re.compile(r"<[^<>]+:(\w+)>")


def without_converters(route: str) -> str:
    """Turn `/tags/<int:pk>` into `/tags/<pk>`."""
    return _CONVERTER.sub(r"<\1>", route)


def wrap_calls(wrap: Wrap, class_name: str, module: Any) -> None:
    """Apply `wrap` to each call of the applications of a class."""
    kind = getattr(module, class_name)
    real = kind.__call__

    def call(app: Any, *args: Any, **options: Any) -> Any:
        __tracebackhide__ = True
        return wrap(app, partial(real, app))(*args, **options)

    async def call_async(app: Any, *args: Any, **options: Any) -> Any:
        __tracebackhide__ = True
        return await call(app, *args, **options)

    # Servers inspect this method to tell the version of ASGI.
    kind.__call__ = wraps(real)(call_async if inspect.iscoroutinefunction(real) else call)


def wrap_transport(wrap: Wrap, kind: Any, method: str) -> None:
    """Apply `wrap` to the application of an httpx transport, for each request."""
    real = getattr(kind, method)

    def handle(transport: Any, request: Any) -> Any:
        __tracebackhide__ = True
        app = wrap(transport.app, transport.app)
        if app is not transport.app:
            transport = copy.copy(transport)
            transport.app = app
        return real(transport, request)

    async def handle_async(transport: Any, request: Any) -> Any:
        __tracebackhide__ = True
        return await handle(transport, request)

    setattr(kind, method, wraps(real)(handle_async if inspect.iscoroutinefunction(real) else handle))


def wrap_httpx(wrap_wsgi: Wrap, wrap_asgi: Wrap, httpx: Any) -> None:
    wrap_transport(wrap_asgi, httpx.ASGITransport, "handle_async_request")
    wrap_transport(wrap_wsgi, httpx.WSGITransport, "handle_request")


def wrap_webtest(wrap: Wrap, lint: Any) -> None:
    """WebTest puts its checking middleware around the application again for each request."""
    real = lint.middleware

    @wraps(real)
    def middleware(application: Any, *args: Any, **options: Any) -> Any:
        return wrap(application, real(application, *args, **options))

    lint.middleware = middleware
