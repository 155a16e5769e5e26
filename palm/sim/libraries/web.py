"""The common parts of the hooks for web frameworks, and the hooks for clients that suit any framework."""

from __future__ import annotations

import copy
import re
import sys
from collections.abc import Callable
from functools import partial, wraps
from typing import Any

from palm.sim.libraries.wrappers import calling_after, resembling

Wrap = Callable[[Any, Any], Any]
"""Receives a WSGI or ASGI application and the function that runs it. Returns a function to call in place of that."""

_CONVERTER = re.compile(r"<[^<>]+:(\w+)>")
_RESPONSE_CLASSES = (("django.http.response", "HttpResponseBase"), ("starlette.responses", "Response"))


def without_converters(route: str) -> str:
    """Turn `/tags/<int:pk>` into `/tags/<pk>`."""
    return _CONVERTER.sub(r"<\1>", route)


def watch_responses(on_status: Callable[[int], None]) -> None:
    """Report the status of each new response of Django or Starlette, while the code that creates it is running."""
    for module, name in _RESPONSE_CLASSES:
        if module in sys.modules:
            kind = getattr(sys.modules[module], name)
            kind.__init__ = calling_after(lambda _, response, *args: on_status(response.status_code), kind.__init__)


def wrap_calls(wrap: Wrap, class_name: str, module: Any) -> None:
    """Apply `wrap` to each call of the applications of a class."""
    kind = getattr(module, class_name)
    real = kind.__call__

    def call(self: Any, *args: Any, **options: Any) -> Any:
        __tracebackhide__ = True
        return wrap(self, partial(real, self))(*args, **options)

    kind.__call__ = resembling(real, call)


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

    setattr(kind, method, resembling(real, handle))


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
