"""Wraps the tests' applications for `serve_web`, so that a simulated request stands for a recorded one.

The application gets the recorded WSGI environment or ASGI scope, and not one rebuilt from HTTP, because test clients
put their own marks there, such as Django's exemption from CSRF checks. The simulated request carries only a position.
"""

from __future__ import annotations

import asyncio
import io
import re
from collections.abc import Callable, Sequence
from typing import Any

from palm.sim.libraries.django import web as django
from palm.sim.services.applications import Application
from palm.testing.suite_check.recording.requests import Request
from palm.testing.suite_check.replay.stand_ins import StandIns

POSITION = "palm-position"
"""The header with the position of the recorded request."""
FAILED_MUTATION = "palm-failed-mutation"
"""The header that marks a GraphQL response with errors, whose status is usually 200."""
_GRAPHQL_ERRORS = re.compile(rb'[eE]rrors":\s*\[\s*[{"]')


def wrap_wsgi(requests: Sequence[Request], stand_ins: StandIns) -> Application:
    def replay(environ: dict[str, Any], start_response: Callable[..., Any]) -> list[bytes]:
        request = requests[int(environ["HTTP_PALM_POSITION"])]
        recorded = {**request.context, "wsgi.input": io.BytesIO(request.body), "wsgi.errors": io.StringIO()}
        status = 500
        try:
            status, body = _call_wsgi(request.app, recorded)
        finally:
            stand_ins.end_request(has_succeeded=status < 400)
        start_response(f"{status} -", [(name, "1") for name in _marks_for(request, body)])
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
            status, body = await _call_asgi(request, recorded)
        finally:
            await stand_ins.end_async_request(has_succeeded=status < 400)
        headers = [(name.encode(), b"1") for name in _marks_for(request, body)]
        await send({"type": "http.response.start", "status": status, "headers": headers})
        await send({"type": "http.response.body"})

    return replay


def _marks_for(request: Request, body: bytes) -> list[str]:
    return [FAILED_MUTATION] if request.mutations and _GRAPHQL_ERRORS.search(body) else []


def _call_wsgi(app: Application, environ: dict[str, Any]) -> tuple[int, bytes]:
    """Return the status and the start of the body."""
    if django.is_test_handler(app):
        response = django.call_test_handler(app, environ)
        return response.status_code, getattr(response, "content", b"")
    statuses = []

    def start_response(status: str, *others: object) -> Callable[[bytes], None]:
        statuses.append(int(status[:3]))
        return lambda data: None

    body = app(environ, start_response)
    try:
        # A client reads only the first chunk before it returns, and a stream may have no end.
        start = next(iter(body), b"")
    finally:
        getattr(body, "close", lambda: None)()
    return statuses[-1], start


async def _call_asgi(request: Request, scope: dict[str, Any]) -> tuple[int, bytes]:
    if django.is_test_handler(request.app):
        response = await django.call_async_test_handler(request.app, scope, request.body)
        return response.status_code, getattr(response, "content", b"")
    start = b""
    events = [{"type": "http.request", "body": request.body}]
    statuses, has_ended = [], asyncio.Event()

    async def receive() -> dict[str, Any]:
        if events:
            return events.pop()
        await has_ended.wait()
        return {"type": "http.disconnect"}

    async def send(event: dict[str, Any]) -> None:
        nonlocal start
        start = start or event.get("body", b"")
        if event["type"] == "http.response.start":
            statuses.append(int(event["status"]))
        elif event["type"] == "http.response.body" and not event.get("more_body"):
            has_ended.set()

    await request.app(scope, receive, send)
    return statuses[-1], start
