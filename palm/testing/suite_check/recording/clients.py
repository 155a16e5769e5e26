"""Records requests at the point where a test client calls the application.

The client itself stays, because tests depend on its `force_login`, `response.context` and the like.
"""

from __future__ import annotations

import copy
import io
import re
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import replace
from functools import wraps
from typing import Any

from palm.sim.user_code.patching.imports import Hook
from palm.testing.suite_check.recording.recorder import Recorder
from palm.testing.suite_check.recording.requests import Request

MAX_BODY_BYTES = 32 << 20

_CLIENTS_OWN_KEYS = frozenset(
    {"wsgi.input", "wsgi.errors", "werkzeug.request", "werkzeug.debug.preserve_context", "flask._preserve_context"}
)
"""The entries of a WSGI environment that belong to one call, or make Flask keep its context for the test."""
_NAMED_GROUP = re.compile(r"\(\?P<(\w+)>(?:\[[^\]]*\]|\([^()]*\)|[^()])*\)")
_CONVERTER = re.compile(r"<[^<>]+:(\w+)>")


class Clients:
    """The hooks for the test clients of Django, Werkzeug, Starlette and httpx."""

    def __init__(self, recorder: Recorder) -> None:
        self._recorder = recorder
        self._running_lifespans = 0
        self.hooks: dict[str, Hook] = {
            "django.test.client": self._patch_django,
            "werkzeug.test": self._patch_werkzeug,
            "werkzeug.routing": self._patch_werkzeug_routing,
            "starlette.testclient": self._patch_starlette,
            "starlette.routing": self._patch_lifespan,
            "httpx": self._patch_httpx,
            "httpx2": self._patch_httpx,
        }

    # -- WSGI ---------------------------------------------------------------------------------------------------------

    def _patch_django(self, module: Any) -> None:
        real, real_async = module.ClientHandler.__call__, module.AsyncClientHandler.__call__

        @wraps(real)
        def call(handler: Any, environ: dict[str, Any]) -> Any:
            __tracebackhide__ = True
            if not self._recorder.can_record:
                return real(handler, environ)
            request = self._wsgi_request(handler, environ)
            with self._recorder.recording(request):
                response = real(handler, environ)
                self._note_django_response(request, response, "wsgi_request")
            return response

        @wraps(real_async)
        async def call_async(handler: Any, scope: dict[str, Any]) -> Any:
            __tracebackhide__ = True
            if not self._recorder.can_record:
                return await real_async(handler, scope)
            request = Request(scope["method"], scope["path"], handler, dict(scope), is_asgi=True)
            self._read_body(request, request.context.pop("_body_file", None))
            with self._recorder.recording(request):
                response = await real_async(handler, scope)
                self._note_django_response(request, response, "asgi_request")
            return response

        module.ClientHandler.__call__, module.AsyncClientHandler.__call__ = call, call_async

    def _note_django_response(self, request: Request, response: Any, attribute: str) -> None:
        with self._recorder.guarded(request):
            request.status = response.status_code
            request.app = copy.copy(request.app)  # the test may authenticate as another user for its next request
            if match := getattr(response, attribute).resolver_match:
                request.route = _readable_django_route(match.route)
            if response.streaming and not getattr(response, "is_async", False):
                response.streaming_content = _Body(response.streaming_content, request, self._recorder)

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
                        response = _Body(response[0], request, self._recorder), *response[1:]
            return response

        module.run_wsgi_app = run_wsgi_app

    def _patch_werkzeug_routing(self, module: Any) -> None:
        """Observe the application's own match. Matching again would run its converters, which may query a database."""
        real = module.MapAdapter.match

        @wraps(real)
        def match(adapter: Any, *args: Any, **options: Any) -> Any:
            found = real(adapter, *args, **options)
            request = self._recorder.current
            if request is not None and not request.route and isinstance(found[0], module.Rule):
                request.route = adapter.script_name.rstrip("/") + _CONVERTER.sub(r"<\1>", found[0].rule)
            return found

        module.MapAdapter.match = match

    def _wsgi_request(self, app: Any, environ: dict[str, Any]) -> Request:
        kept = {key: value for key, value in environ.items() if key not in _CLIENTS_OWN_KEYS}
        method, path = environ.get("REQUEST_METHOD", "GET"), environ.get("PATH_INFO", "/")
        request = Request(method, path, app, kept, is_asgi=False)
        self._read_body(request, environ.get("wsgi.input"))
        return request

    def _read_body(self, request: Request, stream: Any) -> None:
        """Read a request's body, and leave the stream as it was."""
        with self._recorder.guarded(request):
            if stream is None:
                return
            if type(stream).__name__ == "FakePayload":  # Django's cannot seek
                request.body = copy.deepcopy(stream).read()
            else:
                start = stream.tell()
                request.body = stream.read(MAX_BODY_BYTES + 1)
                stream.seek(start, io.SEEK_SET)
            _check_size(request)

    # -- ASGI ---------------------------------------------------------------------------------------------------------

    def _patch_starlette(self, module: Any) -> None:
        real = module._TestClientTransport.handle_request

        @wraps(real)
        def handle_request(transport: Any, sent: Any) -> Any:
            __tracebackhide__ = True
            return real(self._with_recording(transport), sent)

        module._TestClientTransport.handle_request = handle_request

    def _patch_httpx(self, module: Any) -> None:
        real = module.ASGITransport.handle_async_request

        @wraps(real)
        async def handle_async_request(transport: Any, sent: Any) -> Any:
            __tracebackhide__ = True
            return await real(self._with_recording(transport), sent)

        module.ASGITransport.handle_async_request = handle_async_request

    def _patch_lifespan(self, module: Any) -> None:
        real = module.Router.lifespan

        @wraps(real)
        async def lifespan(*args: Any) -> None:
            __tracebackhide__ = True
            self._running_lifespans += 1
            try:
                await real(*args)
            finally:
                self._running_lifespans -= 1

        module.Router.lifespan = lifespan

    def _with_recording(self, transport: Any) -> Any:
        """Return a copy of a transport that records its next request."""
        if not self._recorder.can_record:
            return transport
        recording = copy.copy(transport)
        recording.app = self._recording_app(transport.app)
        return recording

    def _recording_app(self, app: Any) -> Callable[..., Awaitable[None]]:
        async def recording_app(scope: dict[str, Any], receive: Any, send: Any) -> None:
            __tracebackhide__ = True
            if scope["type"] != "http":
                return await app(scope, receive, send)  # type: ignore[no-any-return]  # the application is untyped
            request = Request(scope["method"], scope["path"], app, dict(scope), is_asgi=True)
            request.has_lifespan = self._running_lifespans > 0

            async def receive_and_record() -> Any:
                event = await receive()
                if not request.problem and isinstance(body := event.get("body"), bytes):
                    request.body += body
                    _check_size(request)
                return event

            async def send_and_record(event: dict[str, Any]) -> None:
                if event["type"] == "http.response.start":
                    request.status = event["status"]
                await send(event)

            with self._recorder.recording(request):
                try:
                    await app(scope, receive_and_record, send_and_record)
                finally:
                    with self._recorder.guarded(request):
                        request.route = _asgi_route(request.path, scope)

        return recording_app


class _Body(Iterator[bytes]):
    """The body of a WSGI response, which runs the application's code after the client has returned."""

    def __init__(self, chunks: Iterator[bytes], request: Request, recorder: Recorder) -> None:
        self._chunks, self._recorder = chunks, recorder
        self._request = replace(request, copies=[])  # a test may keep its responses, and a copy is large

    def __next__(self) -> bytes:
        __tracebackhide__ = True
        with self._recorder.streaming(self._request):
            return next(self._chunks)

    def close(self) -> None:
        __tracebackhide__ = True
        with self._recorder.streaming(self._request):
            getattr(self._chunks, "close", lambda: None)()


def _check_size(request: Request) -> None:
    if len(request.body) > MAX_BODY_BYTES:
        request.problem = f"its body is larger than {MAX_BODY_BYTES >> 20} MB"


def _readable_django_route(route: str) -> str:
    """Turn both `^tags/(?P<pk>[^/.]+)/$` and `tags/<int:pk>/` into `/tags/<pk>/`."""
    route = _CONVERTER.sub(r"<\1>", _NAMED_GROUP.sub(r"<\1>", route))
    return "/" + re.sub(r"\\Z|[\^$\\]", "", route)


def _asgi_route(path: str, scope: dict[str, Any]) -> str:
    """Put the names of a path's parameters in place of their values. A route's own pattern lacks its routers' prefixes.

    Returns "" if the framework has left no parameters in the scope, or has converted one beyond recognition.
    """
    if "path_params" not in scope:
        return ""
    # From the right, because the `1` of `/api/1/users/1` is more likely a parameter there.
    for name, value in reversed(scope["path_params"].items()):
        matches = list(re.finditer(rf"(?<![^\W_]){re.escape(str(value))}(?![^\W_])(?![^{{]*}})", path))
        if not matches:
            return ""
        path = f"{path[: matches[-1].start()]}{{{name}}}{path[matches[-1].end() :]}"
    return path
