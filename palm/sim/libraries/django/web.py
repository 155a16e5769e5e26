"""Django's routing and the handlers of its test client, with the additions of REST framework."""

from __future__ import annotations

import copy
import re
import sys
from collections.abc import Callable
from contextlib import suppress
from types import FrameType
from typing import Any

from palm.sim.libraries.web import Wrap, without_converters, wrap_calls
from palm.sim.libraries.wrappers import calling_after

PRIVATE_NAMES = {
    "django.core.handlers.base:BaseHandler.resolve_request": "every handler finds its view with it",
    "django.test.client:ClientHandler": "the test client calls it in place of a WSGI application",
    "django.test.client:AsyncClientHandler": "likewise, for ASGI",
    "django.test.client:FakePayload": "the body of a test client's request",
    "rest_framework.test:ForceAuthClientHandler._force_user": "each request needs its own copy of the user",
    "django.test.client:_body_file": "see `BODY_KEY`",
    "django.db.backends.utils:CursorWrapper": "its module calls the functions of `execute_wrapper`",
    "asgiref.current_thread_executor:CurrentThreadExecutor": "it runs a view on the stack of a waiting middleware",
}
EXECUTOR_MODULE = "asgiref.current_thread_executor"
BODY_KEY = "_body_file"
"""The entry of an ASGI scope in which the async test client passes the body."""

_NAMED_GROUP = re.compile(r"\(\?P<(\w+)>(?:\[[^\]]*\]|\([^()]*\)|[^()])*\)")


def watch_matches(on_match: Callable[[Any], None], base: Any) -> None:
    """Report the `ResolverMatch` of each request."""
    handler = base.BaseHandler
    handler.resolve_request = calling_after(lambda match, *args: on_match(match), handler.resolve_request)


def is_handler_frame(frame: FrameType) -> bool:
    return str(frame.f_globals.get("__name__")).startswith("django.core.handlers.")


def is_query_wrapper(frame: FrameType) -> bool:
    """Whether Django called the frame for `connection.execute_wrapper`, with which a middleware sees every query."""
    return frame.f_back is not None and frame.f_back.f_globals.get("__name__") == "django.db.backends.utils"


def route_of(match: Any) -> str:
    """Return `/tags/<pk>/` for both `^tags/(?P<pk>[^/.]+)/$` and `tags/<int:pk>/`."""
    route = without_converters(_NAMED_GROUP.sub(r"<\1>", match.route))
    return "/" + re.sub(r"\\Z|[\^$\\]", "", route)


def watch_handled_errors(report: Callable[[BaseException], None]) -> None:
    def on_signal(**details: object) -> None:
        if (error := sys.exception()) is not None:
            report(error)

    if (signals := sys.modules.get("django.core.signals")) is not None:
        signals.got_request_exception.connect(on_signal, weak=False)


def wrap_test_handlers(wrap: Wrap, wrap_async: Wrap, client: Any) -> None:
    wrap_calls(wrap, "ClientHandler", client)
    wrap_calls(wrap_async, "AsyncClientHandler", client)


def is_test_handler(app: Any) -> bool:
    client = sys.modules.get("django.test.client")
    return client is not None and isinstance(app, client.ClientHandler | client.AsyncClientHandler)


def is_test_payload(stream: Any) -> bool:
    return type(stream).__name__ == "FakePayload"


def call_test_handler(handler: Any, environ: dict[str, Any]) -> Any:
    try:
        return _with_own_user(handler)(environ)
    finally:
        sys.modules["django.db"].connections.close_all()  # as a real handler does


async def call_async_test_handler(handler: Any, scope: dict[str, Any], body: bytes) -> Any:
    return await handler({**scope, BODY_KEY: sys.modules["django.test.client"].FakePayload(body)})


def _with_own_user(handler: Any) -> Any:
    """Load the user of REST framework's `force_authenticate` for each request, as real authentication does."""
    user = getattr(handler, "_force_user", None)
    if isinstance(user, sys.modules["django.db.models"].Model):
        handler = copy.copy(handler)
        with suppress(user.DoesNotExist):
            handler._force_user = type(user)._base_manager.get(pk=user.pk)
    return handler
