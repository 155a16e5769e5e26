"""The routing and the error handling of Flask and Werkzeug."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from palm.sim.libraries.web import without_converters
from palm.sim.libraries.wrappers import calling_after, calling_first, running_inside

OWN_KEYS = ("werkzeug.request", "werkzeug.socket", "werkzeug.debug.preserve_context", "flask._preserve_context")
"""The entries of a WSGI environment that belong to one call, or make Flask keep its context for the test."""


def watch_routes(on_route: Callable[[str], None], routing: Any) -> None:
    """Observe the application's own match. Matching again would run its converters, which may query a database."""

    def after(found: Any, adapter: Any, *args: object) -> None:
        if isinstance(found[0], routing.Rule):
            on_route(adapter.script_name.rstrip("/") + without_converters(found[0].rule))

    routing.MapAdapter.match = calling_after(after, routing.MapAdapter.match)


def watch_views(on_view: Callable[[Any], None], flask: Any) -> None:
    request = flask.request

    def before(app: Any, _: object) -> None:
        if request:
            on_view(app.view_functions.get(request.endpoint))

    flask.Flask.full_dispatch_request = calling_first(before, flask.Flask.full_dispatch_request)


def watch_errors(on_raised: Callable[[BaseException], None], on_unhandled: Callable[[BaseException], None]) -> None:
    """Report an exception before the application's handlers get it, and again if Flask has to turn it into a 500."""
    if (flask := sys.modules.get("flask")) is not None:
        kind = flask.Flask  # older versions have signals only if blinker is installed
        kind.handle_user_exception = calling_first(lambda app, error: on_raised(error), kind.handle_user_exception)
        kind.handle_exception = calling_first(lambda app, error: on_unhandled(error), kind.handle_exception)
        # Flask-CORS and Flask-RESTX have bound those two methods at their set-up, so also watch the calls before them.
        kind.preprocess_request = running_inside(partial(_reporting, on_raised), kind.preprocess_request)
        kind.dispatch_request = running_inside(partial(_reporting, on_raised), kind.dispatch_request)
        kind.full_dispatch_request = running_inside(partial(_reporting, on_unhandled), kind.full_dispatch_request)


@contextmanager
def _reporting(on_error: Callable[[BaseException], None], *args: object) -> Iterator[None]:
    try:
        yield
    except Exception as error:  # reported, and raised again
        on_error(error)
        raise
