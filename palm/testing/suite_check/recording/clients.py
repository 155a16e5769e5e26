"""Records each request at the first point where it can be seen on its way into the application.

For a known test client, that is its call of the application, so a replay includes the middleware around the framework.
Any other request, such as one to a server in a thread, is recorded when it enters Django, Flask or Starlette. The
clients themselves stay, because tests depend on their `force_login`, `response.context` and the like.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial, wraps
from typing import Any

from palm.sim.libraries import flask, starlette, web
from palm.sim.libraries.django import ninja
from palm.sim.libraries.django import web as django
from palm.sim.user_code.patching.imports import Hook
from palm.testing.suite_check.recording.bodies import (
    ResponseBody,
    add_to_body,
    add_to_response,
    content_length,
    may_read_ahead,
    record_input,
)
from palm.testing.suite_check.recording.endpoints import Endpoints, view_name
from palm.testing.suite_check.recording.recorder import Recorder
from palm.testing.suite_check.recording.requests import Request

_CLIENTS_OWN_KEYS = frozenset({"wsgi.input", "wsgi.errors", *flask.OWN_KEYS})
_NINJAS_CLIENT = "django-ninja's test client skips the middleware and `ATOMIC_REQUESTS`; use Django's client"


class Clients:
    """The hooks in the test clients and the frameworks."""

    def __init__(self, recorder: Recorder) -> None:
        self._recorder = recorder
        self._running_lifespans = 0
        wsgi, asgi = (partial(self._wrap, record) for record in (self._record_wsgi, self._record_asgi))
        wsgi_entry, asgi_entry = (partial(wrap, is_client_known=False) for wrap in (wsgi, asgi))
        django_wraps = (partial(self._wrap, record) for record in (self._record_django, self._record_async_django))
        self.hooks: dict[str, Hook] = {
            "django.test.client": partial(django.wrap_test_handlers, *django_wraps),
            "werkzeug.test": self._patch_werkzeug,
            "webtest.lint": partial(web.wrap_webtest, wsgi),
            "starlette.testclient": partial(starlette.wrap_test_client, asgi),
            "httpx": partial(web.wrap_httpx, wsgi, asgi),
            "httpx2": partial(web.wrap_httpx, wsgi, asgi),
            "django.core.handlers.wsgi": partial(web.wrap_calls, wsgi_entry, "WSGIHandler"),
            "django.core.handlers.asgi": partial(web.wrap_calls, asgi_entry, "ASGIHandler"),
            "flask.app": partial(web.wrap_calls, wsgi_entry, "Flask"),
            "starlette.applications": partial(web.wrap_calls, asgi_entry, "Starlette"),
            "starlette.routing": partial(starlette.wrap_lifespans, self._around_lifespan),
            "ninja.operation": partial(ninja.wrap_views, self._around_ninja_view),
            **Endpoints(recorder).hooks,
        }

    def _wrap(self, record: Callable[..., Any], app: Any, call: Any, *, is_client_known: bool = True) -> Any:
        can_record = self._recorder.can_record if is_client_known else self._recorder.can_record_unknown_client
        return partial(record, app, call, is_client_known) if can_record else call

    # -- WSGI ---------------------------------------------------------------------------------------------------------

    def _record_wsgi(self, app: Any, call: Any, is_client_known: bool, environ: Any, start_response: Any) -> Any:
        __tracebackhide__ = True
        request = self._wsgi_request(app, environ)
        request.is_client_known = is_client_known
        has_started = reads_ahead = False

        def start_and_record(status: str, *args: Any, **options: Any) -> Any:
            nonlocal has_started, reads_ahead
            has_started = True
            with self._recorder.guarded(request):
                request.status = int(status[:3])
                headers = args[0] if args and isinstance(args[0], list) else []  # an iterator would be used up
                # Test clients read the first chunk at once. Another caller may expect a download to be lazy.
                reads_ahead = may_read_ahead(request, headers) and (is_client_known or request.is_refused)
                add_to_response(request, [content_length(headers).encode()])
            return start_response(status, *args, **options)

        with self._recorder.recording(request):
            body = call(environ, start_and_record)
            if has_started and not isinstance(body, Iterator):  # a test may look at the response that Django returns
                self._watch_body(request, body)
                return body
            watched = ResponseBody(body, request, self._recorder)
            if reads_ahead or not has_started:
                watched.read_ahead(request)
            return watched

    def _patch_werkzeug(self, module: Any) -> None:
        real = module.run_wsgi_app

        @wraps(real)
        def run_wsgi_app(app: Any, environ: Any, *args: Any, **options: Any) -> Any:
            __tracebackhide__ = True
            if not self._recorder.can_record or not isinstance(environ, dict):
                return real(app, environ, *args, **options)
            request = self._wsgi_request(app, environ)
            with self._recorder.recording(request):
                response = real(app, environ, *args, **options)
                with self._recorder.guarded(request):
                    request.status = int(response[1][:3])
                    if isinstance(response[0], Iterator):  # a buffered body is a list
                        response = ResponseBody(response[0], request, self._recorder), *response[1:]
                    else:
                        self._watch_body(request, response[0])
                if isinstance(response[0], ResponseBody) and may_read_ahead(request, response[2]):
                    response[0].read_ahead(request)
            return response

        module.run_wsgi_app = run_wsgi_app

    def _wsgi_request(self, app: Any, environ: dict[str, Any]) -> Request:
        kept = {key: value for key, value in environ.items() if key not in _CLIENTS_OWN_KEYS}
        method, path = environ.get("REQUEST_METHOD", "GET"), environ.get("PATH_INFO", "/")
        request = Request(method, path, app, kept, is_asgi=False)
        if (stream := environ.get("wsgi.input")) is not None:
            with self._recorder.guarded(request):
                environ["wsgi.input"] = record_input(request, stream)
        return request

    # -- ASGI ---------------------------------------------------------------------------------------------------------

    async def _record_asgi(
        self, app: Any, call: Any, is_client_known: bool, scope: Any, receive: Any, send: Any
    ) -> Any:
        __tracebackhide__ = True
        if scope.get("type") != "http":
            return await call(scope, receive, send)
        request = Request(scope.get("method", "GET"), scope.get("path", "/"), app, dict(scope), is_asgi=True)
        request.is_client_known = is_client_known
        request.has_lifespan = self._running_lifespans > 0

        async def receive_and_record() -> Any:
            event = await receive()
            if isinstance(body := event.get("body"), bytes):
                add_to_body(request, body)
            return event

        async def send_and_record(event: dict[str, Any]) -> None:
            if event["type"] == "http.response.start":
                request.status = event["status"]
            add_to_response(request, [event.get("body")])
            await send(event)

        with self._recorder.recording(request):
            try:
                return await call(scope, receive_and_record, send_and_record)
            finally:
                with self._recorder.guarded(request):
                    request.route = starlette.route_of(request.path, scope) or request.route
                    request.view = request.view or view_name(scope.get("endpoint"))

    @contextmanager
    def _around_lifespan(self) -> Iterator[None]:
        self._running_lifespans += 1
        try:
            yield
        finally:
            self._running_lifespans -= 1

    # -- Django, whose test client has handlers of its own ------------------------------------------------------------

    def _record_django(self, handler: Any, call: Any, is_client_known: bool, environ: dict[str, Any]) -> Any:
        __tracebackhide__ = True
        request = self._wsgi_request(handler, environ)
        with self._recorder.recording(request):
            response = call(environ)
            self._note_django_response(request, response, "wsgi_request")
        return response

    async def _record_async_django(self, handler: Any, call: Any, is_client_known: bool, scope: dict[str, Any]) -> Any:
        __tracebackhide__ = True
        request = Request(scope["method"], scope["path"], handler, dict(scope), is_asgi=True)
        with self._recorder.guarded(request):
            if django.BODY_KEY in scope:
                record_input(request, request.context.pop(django.BODY_KEY))
        with self._recorder.recording(request):
            response = await call(scope)
            self._note_django_response(request, response, "asgi_request")
        return response

    def _note_django_response(self, request: Request, response: Any, attribute: str) -> None:
        with self._recorder.guarded(request):
            request.status = response.status_code
            request.app = copy.copy(request.app)  # the test may authenticate as another user for its next request
            if match := getattr(response, attribute).resolver_match:  # a middleware may have replaced it
                request.route = django.route_of(match)
            self._watch_body(request, response)

    def _watch_body(self, request: Request, response: Any) -> None:
        """Record a list of chunks, or a response of Django."""
        is_streaming = getattr(response, "streaming", None)
        if isinstance(response, list | tuple):
            add_to_response(request, response)
        elif is_streaming is False:
            add_to_response(request, [getattr(response, "content", None)])
        elif is_streaming and not getattr(response, "is_async", False):
            response.streaming_content = ResponseBody(response.streaming_content, request, self._recorder)

    @contextmanager
    def _around_ninja_view(self, method: str, route: str, view: Any) -> Iterator[list[Any]]:
        responses: list[Any] = []
        if not self._recorder.can_record_unknown_client:
            yield responses
            return
        route = "/" + route.lstrip("/")
        request = Request(method, route, None, {}, is_asgi=False, route=route, problem=_NINJAS_CLIENT)
        with self._recorder.recording(request):
            try:
                yield responses
            finally:
                with self._recorder.guarded(request):
                    request.view = view_name(view)
                    request.status = responses[0].status_code if responses else 500
                if not request.writes:
                    request.problem = ""
