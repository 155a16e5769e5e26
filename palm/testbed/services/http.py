"""Serves a scenario's fake web applications with uvicorn.

They are called through the simulator's WSGI and ASGI adapters, so they get the same paths and lifespan in both worlds.
"""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import uvicorn

from palm.sim.services.applications import Application, Asgi, Headers, Mount, Request, call_wsgi, is_asgi
from palm.sim.services.service import LOOPBACK

MAX_WSGI_THREADS = 1024
"""A job's default window, because the simulator never makes one request wait for another."""

Event = dict[str, Any]
Receive = Callable[[], Awaitable[Event]]
Send = Callable[[Event], Awaitable[None]]


def serve_in_background(applications: Mapping[Mount, Application]) -> None:
    """Serve each application at its port and path, until the process exits. Connections are accepted on return."""
    ports = {mount.port for mount in applications}
    listeners = [socket.create_server((LOOPBACK, port)) for port in ports]
    threading.Thread(target=asyncio.run, args=[_serve(applications, listeners)], daemon=True).start()


async def _serve(applications: Mapping[Mount, Application], listeners: list[socket.socket]) -> None:
    config = uvicorn.Config(
        _Router(applications),
        lifespan="off",
        ws="none",
        log_config=None,
        access_log=False,
        date_header=False,  # as in the simulator, a response has only the fake's own headers
        server_header=False,
    )
    await uvicorn.Server(config).serve(listeners)


class _Router:
    """The ASGI application that passes each request to the fake with its port and the longest matching path."""

    def __init__(self, applications: Mapping[Mount, Application]) -> None:
        loop = asyncio.get_running_loop()
        self._threads = ThreadPoolExecutor(MAX_WSGI_THREADS)
        self._handlers: dict[Mount, Callable[[Mount, Request, _Response], Awaitable[None]]] = {
            mount: Asgi(app, loop).call if is_asgi(app) else partial(self._call_wsgi, app)
            for mount, app in applications.items()
        }

    async def __call__(self, scope: Event, receive: Receive, send: Send) -> None:
        body = await _read_body(receive)
        if body is None:
            return
        path = scope["raw_path"].decode("latin-1")
        request = Request(scope["method"], path, scope["query_string"], scope["headers"], body)
        response = _Response()
        watching = asyncio.create_task(response.watch_client(receive))
        sending = asyncio.create_task(response.send_events(send))
        try:
            await self._dispatch(scope["server"][1], request, response)  # uvicorn logs an exception, and answers 500
        finally:
            watching.cancel()
            response.close()
            await sending

    async def _dispatch(self, port: int, request: Request, response: _Response) -> None:
        on_port = [mount for mount in self._handlers if mount.port == port]
        matching = [mount for mount in on_port if f"{request.path}/".startswith(f"{mount.prefix}/")]
        if matching:
            mount = max(matching, key=lambda mount: len(mount.prefix))
            await self._handlers[mount](mount, request, response)
        else:
            response.status = 404
            response.write(f"no application is mounted at {request.path}".encode())
            response.finish()

    async def _call_wsgi(self, app: Application, mount: Mount, request: Request, response: _Response) -> None:
        await asyncio.wrap_future(self._threads.submit(call_wsgi, app, mount, request, response))


async def _read_body(receive: Receive) -> bytes | None:
    """Return a request's body, or None if the client disconnects first."""
    body = bytearray()
    while (event := await receive())["type"] == "http.request":
        body += event["body"]
        if not event["more_body"]:
            return bytes(body)
    return None


class _Response:
    """Turns a response into ASGI events, on any thread. Implements `palm.sim.services.applications.Response`."""

    def __init__(self) -> None:
        self.status = 0
        self.headers: Headers = []
        self.is_started = self.is_over = self.is_disconnected = False
        self.ended = asyncio.Event()
        self._loop = asyncio.get_running_loop()
        self._events = asyncio.Queue[Event | None]()

    def start(self) -> None:
        """Do nothing, because the status is sent with the first chunk."""

    def write(self, data: bytes) -> None:
        if not self.is_started:
            self.is_started = True
            # As in the simulator, a connection carries one request.
            headers = [(name, value) for name, value in self.headers if name.lower() != b"connection"]
            headers.append((b"connection", b"close"))
            self._put({"type": "http.response.start", "status": self.status, "headers": headers})
        if self.status not in (204, 304):
            self._put({"type": "http.response.body", "body": data, "more_body": True})

    async def drain(self) -> None:
        await asyncio.sleep(0)  # lets `send_events` run

    def end_body(self) -> None:
        """Do nothing, because `finish` ends the response."""

    def finish(self) -> None:
        self.write(b"")
        self._put({"type": "http.response.body"})
        self.is_over = True

    def close(self) -> None:
        """Let `send_events` return after the events so far."""
        self._put(None)

    async def send_events(self, send: Send) -> None:
        while event := await self._events.get():
            await send(event)

    async def watch_client(self, receive: Receive) -> None:
        await receive()  # after the body, the only event is the end of the connection or of the response
        self.is_disconnected = True
        self.ended.set()

    def _put(self, event: Event | None) -> None:
        self._loop.call_soon_threadsafe(self._events.put_nowait, event)
