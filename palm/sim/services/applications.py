"""Calls WSGI and ASGI applications. The caller provides the process, and carries the requests and responses."""

from __future__ import annotations

import asyncio
import inspect
import io
import sys
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any, NamedTuple, Protocol
from urllib.parse import unquote, unquote_to_bytes

from palm.runtime.user_code.declarations.introspection import lazy_signature
from palm.sim.services.service import LOOPBACK

MAX_SHOWN_BYTES = 80

Application = Callable[..., Any]
Headers = list[tuple[bytes, bytes]]


class Mount(NamedTuple):
    """The address at which an application is served. `prefix` is a path without a trailing slash."""

    scheme: str
    host: str
    port: int
    prefix: str = ""


class Request(NamedTuple):
    """An HTTP request. `path` is still percent-encoded, and includes the prefix at which the application is mounted.
    The names of the headers are in lower case.
    """

    method: str
    path: str
    query: bytes
    headers: Headers
    body: bytes


class Response(Protocol):
    """The destination of one response. The status and headers are sent with the first chunk at the latest."""

    status: int
    headers: Headers
    is_started: bool
    is_over: bool
    is_disconnected: bool
    ended: asyncio.Event
    """Set when the response is complete or the client has disconnected."""

    def start(self) -> None:
        """Called when an ASGI application has set the status and headers. A WSGI application may still replace them."""

    def write(self, data: bytes) -> None:
        """Send a chunk of the body. In a thread, this may block until the client has read earlier chunks."""

    async def drain(self) -> None:
        """Wait until the client is ready for more chunks."""

    def end_body(self) -> None:
        """Called after the last chunk, before a WSGI application cleans up."""

    def finish(self) -> None: ...


def is_asgi(app: Application) -> bool:
    if inspect.iscoroutinefunction(_called(app)) or inspect.iscoroutinefunction(type(app).__call__):
        return True
    required = [
        parameter
        for parameter in signature_of(app).parameters.values()
        if parameter.default is parameter.empty and parameter.kind <= parameter.POSITIONAL_OR_KEYWORD
    ]
    return len(required) == 3


def signature_of(app: Application) -> inspect.Signature:
    return lazy_signature(_called(app))


def _called(app: Any) -> Application:
    # Sentry's middleware chooses its `__call__` for each object, and keeps it in a slot, where `inspect` does not look.
    called: Application = app.__call__ if inspect.ismemberdescriptor(type(app).__call__) else app
    return called


def preview(body: bytes) -> str:
    """Return the start of a body as one line of text, or its size if it is binary."""
    text = " ".join(body[:MAX_SHOWN_BYTES].decode(errors="replace").split())
    if not text.isprintable() or "\ufffd" in text[:-1]:
        return f"({len(body)} bytes)"
    return text + ("..." if len(body) > MAX_SHOWN_BYTES else "")


def call_wsgi(app: Callable[..., Iterable[bytes]], mount: Mount, request: Request, response: Response) -> None:
    """Handle one request in the calling thread. The application's exceptions propagate."""

    def start_response(status: str, headers: list[tuple[str, str]], exc_info: Any = None) -> Any:
        if exc_info is not None and response.is_started:
            raise exc_info[1]
        response.status = int(status[:3])
        response.headers = [(name.encode("latin-1"), value.encode("latin-1")) for name, value in headers]
        return response.write

    body = app(_environ(mount, request), start_response)
    try:
        for part in body:
            if response.is_disconnected:
                return
            if part:
                response.write(part)
        response.end_body()
    finally:
        getattr(body, "close", lambda: None)()
    response.finish()


def _environ(mount: Mount, request: Request) -> dict[str, Any]:
    environ: dict[str, Any] = {
        "REQUEST_METHOD": request.method,
        "SCRIPT_NAME": mount.prefix,
        "PATH_INFO": unquote_to_bytes(request.path[len(mount.prefix) :]).decode("latin-1"),
        "QUERY_STRING": request.query.decode("latin-1"),
        "RAW_URI": request.path + (f"?{request.query.decode('latin-1')}" if request.query else ""),
        "SERVER_NAME": mount.host,
        "SERVER_PORT": str(mount.port),
        "SERVER_PROTOCOL": "HTTP/1.1",
        "REMOTE_ADDR": LOOPBACK,
        "wsgi.version": (1, 0),
        "wsgi.url_scheme": mount.scheme,
        "wsgi.input": io.BytesIO(request.body),
        "wsgi.errors": sys.stderr,
        "wsgi.multithread": True,
        "wsgi.multiprocess": False,
        "wsgi.run_once": False,
    }
    for name, value in request.headers:
        key = name.decode().upper().replace("-", "_")
        if key not in ("CONTENT_LENGTH", "TRANSFER_ENCODING"):
            key = key if key == "CONTENT_TYPE" else f"HTTP_{key}"
            environ[key] = ",".join(filter(None, (environ.get(key), value.decode("latin-1"))))
    environ["CONTENT_LENGTH"] = str(len(request.body))
    return environ


class Asgi:
    """An ASGI application on one event loop. Creating this object starts the application's lifespan.

    Attributes:
        started: Completes after the application's startup, with the error message if it failed and otherwise with "".
        lifespan: The task that runs the lifespan protocol.
    """

    def __init__(self, app: Application, loop: asyncio.AbstractEventLoop) -> None:
        self._app = app
        self._state: dict[str, Any] = {}
        self._lifespan_events: asyncio.Queue[dict[str, str]] = asyncio.Queue()
        self._lifespan_events.put_nowait({"type": "lifespan.startup"})
        self.started: asyncio.Future[str] = loop.create_future()
        self.lifespan = loop.create_task(self._run_lifespan())

    def shut_down(self) -> None:
        """Ask the application to end its lifespan."""
        self._lifespan_events.put_nowait({"type": "lifespan.shutdown"})

    async def call(self, mount: Mount, request: Request, response: Response) -> None:
        """Handle one request. The application's exceptions propagate."""
        events = [{"type": "http.request", "body": request.body, "more_body": False}]

        async def receive() -> dict[str, Any]:
            if events:
                return events.pop()
            await response.ended.wait()
            return {"type": "http.disconnect"}

        async def send(event: dict[str, Any]) -> None:
            if event["type"] == "http.response.start":
                response.status, response.headers = event["status"], list(event.get("headers", ()))
                response.start()
            elif event["type"] == "http.response.body":
                response.write(event.get("body", b""))
                if event.get("more_body"):
                    await response.drain()
                else:
                    response.end_body()
                    response.finish()

        scope = {
            "type": "http",
            "asgi": {"version": "3.0"},
            "http_version": "1.1",
            "scheme": mount.scheme,
            "server": (mount.host, mount.port),
            "client": (LOOPBACK, 49152),
            "root_path": mount.prefix,
            "method": request.method,
            "path": unquote(request.path),
            "raw_path": request.path.encode("latin-1"),
            "query_string": request.query,
            "headers": request.headers,
            "state": dict(self._state),
        }
        if failure := await self.started:
            raise RuntimeError(f"the application failed to start: {failure}")
        await self._app(scope, receive, send)
        if not response.is_over and not response.is_disconnected:
            raise RuntimeError("the application returned without completing its response")

    async def _run_lifespan(self) -> None:
        async def send(event: dict[str, Any]) -> None:
            if event["type"].startswith("lifespan.") and not self.started.done():
                failed = event["type"] == "lifespan.startup.failed"
                self.started.set_result(event.get("message") or "no reason given" if failed else "")

        scope = {"type": "lifespan", "asgi": {"version": "3.0"}, "state": self._state}
        with suppress(Exception):  # by the specification, the application then does not support the lifespan protocol
            await self._app(scope, self._lifespan_events.get, send)
        if not self.started.done():
            self.started.set_result("")
