"""Calls and store operations made from inside a server function.

Each server process has one client for these, created on first use. A call inherits the trace id and the remaining
deadline of the message being processed.
"""

from __future__ import annotations

from functools import partial
from typing import Any, Callable

from palm.client.aclient import AsyncClient
from palm.client.client import Client
from palm.client.client_core import ClientCore, Steps, Wake
from palm.client.store import AsyncStore, Operations, Store
from palm.core.client.window import WINDOW
from palm.core.limits import MAX_PAYLOAD_BYTES, WINDOW_BYTES
from palm.core.route import RouteText, parse_route
from palm.errors import BadRequest, DeadlineExpired
from palm.runtime.user_code.envelope import CURRENT, Envelope, Work
from palm.runtime.user_code.process_context import ProcessContext, inside_of
from palm.server.store_origin import Origins


class Nested:
    """The blocking and asyncio clients of one server process. They share one connection."""

    def __init__(self, inside: ProcessContext) -> None:
        self.core = ClientCore(
            inside.world("handlers"),
            timeout=None,
            ready_timeout=None,
            window=WINDOW,
            window_bytes=WINDOW_BYTES,
            max_payload_bytes=MAX_PAYLOAD_BYTES,
        )
        self.client = Client.of(self.core)
        self.aclient = AsyncClient.of(self.core)
        self.origins = Origins()

    def stop(self, stopped: Callable[[], None]) -> None:
        if self.core.close():
            self.core.world.stop(stopped)
        else:
            stopped()


def nested(server: object) -> Nested:
    """Return the clients (`Nested`) that this server object's process uses for calls and store operations."""
    return inside_of(server).keep(Nested, Nested)


def call(server: object, route: RouteText, payload: Any, returns: Any, timeout: float | None) -> Any:
    work = CURRENT.get()
    if work is not None and work.awaits:
        raise BadRequest(
            "self.call would block the event loop in an async function: use `await self.acall(...)`, "
            "or `self.aremote` in place of `self.remote`"
        )
    deadline, trace, priority = _inherited(work, route)
    client = nested(server).client
    return client.call(
        route, payload, returns=returns, timeout=timeout, deadline=deadline, trace=trace, priority=priority
    )


async def acall(server: object, route: RouteText, payload: Any, returns: Any, timeout: float | None) -> Any:
    deadline, trace, priority = _inherited(CURRENT.get(), route)
    client = nested(server).aclient
    return await client.call(
        route, payload, returns=returns, timeout=timeout, deadline=deadline, trace=trace, priority=priority
    )


def stream(server: object, route: RouteText, payload: Any, returns: Any, timeout: float | None) -> Any:
    work = CURRENT.get()
    if work is not None and work.awaits:
        raise BadRequest("self.remote would block the event loop in an async function: use `self.aremote`")
    deadline, trace, priority = _inherited(work, route)
    return nested(server).client.stream(
        route, payload, returns=returns, timeout=timeout, deadline=deadline, trace=trace, priority=priority
    )


def astream(server: object, route: RouteText, payload: Any, returns: Any, timeout: float | None) -> Any:
    deadline, trace, priority = _inherited(CURRENT.get(), route)
    return nested(server).aclient.stream(
        route, payload, returns=returns, timeout=timeout, deadline=deadline, trace=trace, priority=priority
    )


def store(server: object) -> Store:
    """Return a blocking handle on the server's own store."""
    client = nested(server).client

    def perform(steps: Callable[[Wake], Steps[object]]) -> object:
        work = CURRENT.get()
        if work is not None and work.awaits:
            raise BadRequest("self.store would block the event loop in an async function: use `await self.astore...`")
        return client.perform(steps)

    return Store(_store_operations(server), perform)


def astore(server: object) -> AsyncStore:
    """Return an asyncio handle on the server's own store."""
    return AsyncStore(_store_operations(server), nested(server).aclient.perform)


def _store_operations(server: object) -> Operations:
    own = nested(server)
    attach = partial(own.origins.attach, server)
    return Operations(own.core, inside_of(server).server, "", _time_left(), attach)


def _time_left() -> float | None:
    """Return the seconds left until the current message's deadline (at least 1 ms), or None if it has none."""
    work = CURRENT.get()
    return None if work is None or work.expires is None else max(0.001, (work.expires - work.now()) / 1e9)


def _inherited(work: Work | None, route: RouteText) -> tuple[float | None, bytes, int]:
    """Return the current message's remaining seconds, trace id and priority. Raises DeadlineExpired if no time is
    left."""
    if work is None:
        return None, b"", 0
    trace, priority = Envelope(work, work.index).trace, work.batch.header.urgency // 2
    if work.expires is None:
        return None, trace, priority
    left = work.expires - work.now()
    if left <= 0:
        raise DeadlineExpired(f"{parse_route(route)[0]} was not called: the deadline of the current message has passed")
    return left / 1e9, trace, priority
