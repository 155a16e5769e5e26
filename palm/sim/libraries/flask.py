"""The routing and the error handling of Flask and Werkzeug."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import wraps
from typing import Any

from palm.sim.libraries.web import without_converters

OWN_KEYS = ("werkzeug.request", "werkzeug.socket", "werkzeug.debug.preserve_context", "flask._preserve_context")
"""The entries of a WSGI environment that belong to one call, or make Flask keep its context for the test."""


def watch_routes(on_route: Callable[[str], None], routing: Any) -> None:
    """Observe the application's own match. Matching again would run its converters, which may query a database."""
    real = routing.MapAdapter.match

    @wraps(real)
    def match(adapter: Any, *args: Any, **options: Any) -> Any:
        found = real(adapter, *args, **options)
        if isinstance(found[0], routing.Rule):
            on_route(adapter.script_name.rstrip("/") + without_converters(found[0].rule))
        return found

    routing.MapAdapter.match = match


def watch_views(on_view: Callable[[Any], None], flask: Any) -> None:
    real, request = flask.Flask.full_dispatch_request, flask.request

    @wraps(real)
    def full_dispatch_request(app: Any, *args: Any, **options: Any) -> Any:
        __tracebackhide__ = True
        if request:
            on_view(app.view_functions.get(request.endpoint))
        return real(app, *args, **options)

    flask.Flask.full_dispatch_request = full_dispatch_request


def watch_handled_errors(report: Callable[[BaseException], None]) -> None:
    if (flask := sys.modules.get("flask")) is not None:
        real = flask.Flask.handle_exception  # older versions have signals only if blinker is installed

        def handle_exception(app: Any, error: BaseException) -> Any:
            report(error)
            return real(app, error)

        flask.Flask.handle_exception = handle_exception
