"""Wraps the tests' applications for `serve_web`, so that a simulated request stands for a recorded one.

The application gets the recorded WSGI environment or ASGI scope, and not one rebuilt from HTTP, because test clients
put their own marks there, such as Django's exemption from CSRF checks. The simulated request carries only a position.
"""

from __future__ import annotations

import asyncio
import copy
import io
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

from palm.sim.services.applications import Application
from palm.testing.suite_check.recording.requests import Request
from palm.testing.suite_check.replay.stand_ins import StandIns

POSITION = "palm-position"
"""The header with the position of the recorded request."""


def wrap_wsgi(requests: Sequence[Request], stand_ins: StandIns) -> Application:
    def replay(environ: dict[str, Any], start_response: Callable[..., Any]) -> list[bytes]:
        request = requests[int(environ["HTTP_PALM_POSITION"])]
        recorded = {**request.context, "wsgi.input": io.BytesIO(request.body), "wsgi.errors": io.StringIO()}
        status = 500
        try:
            status = _call_django(request, recorded) if _is_django(request) else _call_wsgi(request.app, recorded)
        finally:
            stand_ins.end_request(has_succeeded=status < 400)
        start_response(f"{status} -", [])
        return []

    return replay


def wrap_asgi(requests: Sequence[Request], stand_ins: StandIns, runs_lifespan: Callable[[], bool]) -> Application:
    for app in {id(request.app): request.app for request in requests}.values():
        overrides = getattr(app, "dependency_overrides", {})
        overrides.update({key: stand_ins.with_own_rows(override) for key, override in overrides.items()})

    async def replay(scope: dict[str, Any], receive: Any, send: Any) -> None:
        if scope["type"] == "lifespan":
            if runs_lifespan():
                await requests[-1].app(scope, receive, send)
            return
        request = requests[int(dict(scope["headers"])[POSITION.encode()])]
        state = scope["state"] if runs_lifespan() else dict(request.context.get("state", {}))
        recorded = {**request.context, "state": state}
        status = 500
        if not runs_lifespan():  # otherwise the lifespan has replaced them
            await stand_ins.open_async()
        try:
            status = await (_call_async_django if _is_django(request) else _call_asgi)(request, recorded)
        finally:
            await stand_ins.end_async_request(has_succeeded=status < 400)
        await send({"type": "http.response.start", "status": status})
        await send({"type": "http.response.body"})

    return replay


def on_handled_errors(report: Callable[[BaseException], None]) -> None:
    """Have `report` called with the exceptions that Django and Flask turn into a 500 response."""
    if (signals := sys.modules.get("django.core.signals")) is not None:

        def on_signal(**details: object) -> None:
            if (error := sys.exception()) is not None:
                report(error)

        signals.got_request_exception.connect(on_signal, weak=False)
    if (flask := sys.modules.get("flask")) is not None:
        real = flask.Flask.handle_exception  # older versions have signals only if blinker is installed

        def handle_exception(app: Any, error: BaseException) -> Any:
            report(error)
            return real(app, error)

        flask.Flask.handle_exception = handle_exception


def _call_wsgi(app: Application, environ: dict[str, Any]) -> int:
    statuses = []

    def start_response(status: str, *others: object) -> Callable[[bytes], None]:
        statuses.append(int(status[:3]))
        return lambda data: None

    body = app(environ, start_response)
    try:
        # A client reads only the first chunk before it returns, and a stream may have no end.
        next(iter(body), None)
    finally:
        getattr(body, "close", lambda: None)()
    return statuses[-1]


async def _call_asgi(request: Request, scope: dict[str, Any]) -> int:
    events = [{"type": "http.request", "body": request.body}]
    statuses, has_ended = [], asyncio.Event()

    async def receive() -> dict[str, Any]:
        if events:
            return events.pop()
        await has_ended.wait()
        return {"type": "http.disconnect"}

    async def send(event: dict[str, Any]) -> None:
        if event["type"] == "http.response.start":
            statuses.append(int(event["status"]))
        elif event["type"] == "http.response.body" and not event.get("more_body"):
            has_ended.set()

    await request.app(scope, receive, send)
    return statuses[-1]


# -- Django, whose test client has handlers of its own ----------------------------------------------------------------


def _is_django(request: Request) -> bool:
    client = sys.modules.get("django.test.client")
    return client is not None and isinstance(request.app, client.ClientHandler | client.AsyncClientHandler)


def _call_django(request: Request, environ: dict[str, Any]) -> int:
    try:
        return int(_with_own_user(request.app)(environ).status_code)
    finally:
        sys.modules["django.db"].connections.close_all()  # as a real handler does


async def _call_async_django(request: Request, scope: dict[str, Any]) -> int:
    scope["_body_file"] = sys.modules["django.test.client"].FakePayload(request.body)
    return int((await request.app(scope)).status_code)


def _with_own_user(handler: Any) -> Any:
    """Load the user of REST framework's `force_authenticate` for each request, as real authentication does."""
    user = getattr(handler, "_force_user", None)
    if isinstance(user, sys.modules["django.db.models"].Model):
        handler = copy.copy(handler)
        with suppress(user.DoesNotExist):
            handler._force_user = type(user)._base_manager.get(pk=user.pk)
    return handler
