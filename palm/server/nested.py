"""Calls and store operations made from inside a server function.

Each server process has one client for these requests, created on first use. A call inherits the headers, trace id,
priority and remaining deadline of the message being processed.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Any, Callable, Mapping

from palm.client.aclient import AsyncClient
from palm.client.client import Client
from palm.client.client_core import ClientCore
from palm.client.middleware import Headers
from palm.client.steps import Steps, Wake
from palm.client.store.handles import AsyncStore, Store, StoreOperations
from palm.core.client.window import WINDOW
from palm.core.limits import MAX_PAYLOAD_BYTES, WINDOW_BYTES
from palm.core.route import RouteText, parse_route
from palm.errors import BadRequest, DeadlineExpired, with_definite
from palm.runtime.user_code.envelope import CURRENT, Work
from palm.runtime.user_code.process_context import ProcessContext, context_of
from palm.server.store_origin import Origins
from palm.wire.metadata import metadata_of


class Nested:
    """The blocking client and the asyncio client of one server process, which share one connection."""

    def __init__(self, context: ProcessContext) -> None:
        self.core = new_core(context, "handlers")
        self.client = Client.of(self.core)
        self.aclient = AsyncClient.of(self.core)
        self.origins = Origins()

    def stop(self, stopped: Callable[[], None]) -> None:
        if self.core.close():
            self.core.world.stop(stopped)
        else:
            stopped()


def new_core(context: ProcessContext, name: str) -> ClientCore:
    """Create an unconnected client in a server's process."""
    return ClientCore(
        context.world(name),
        timeout=None,
        ready_timeout=None,
        window=WINDOW,
        window_bytes=WINDOW_BYTES,
        max_payload_bytes=MAX_PAYLOAD_BYTES,
        journal=context.journal,
        namespace=context.namespace,
    )


def nested(server: object) -> Nested:
    """Return the `Nested` object of the process that runs this server object. `Nested` holds the PALM clients through
    which the server calls other servers and accesses the store.
    """
    return context_of(server).get_or_create(Nested, Nested)


def is_on_event_loop(work: Work | None) -> bool:
    """Whether a blocking call would stall an `async def` function's event loop. The result is False in a thread that
    the function started with `asyncio.to_thread`. Such a thread works on the same message as the function, but does not
    run the event loop and is therefore allowed to block.
    """
    return work is not None and work.awaits and asyncio._get_running_loop() is not None


def call(
    server: object, route: RouteText, payload: Any, returns: Any, timeout: float | None, headers: Headers = None
) -> Any:
    work = CURRENT.get()
    if is_on_event_loop(work):
        raise BadRequest(
            "self.call would block the event loop in an async function: use `await self.acall(...)`, "
            "or `self.aremote` in place of `self.remote`"
        )
    options = _inherited(work, route, headers)
    client = nested(server).client
    return client.call(route, payload, returns=returns, timeout=timeout, **options)


async def acall(
    server: object, route: RouteText, payload: Any, returns: Any, timeout: float | None, headers: Headers = None
) -> Any:
    options = _inherited(CURRENT.get(), route, headers)
    client = nested(server).aclient
    return await client.call(route, payload, returns=returns, timeout=timeout, **options)


def stream(
    server: object, route: RouteText, payload: Any, returns: Any, timeout: float | None, headers: Headers = None
) -> Any:
    work = CURRENT.get()
    if is_on_event_loop(work):
        raise BadRequest("self.remote would block the event loop in an async function: use `self.aremote`")
    options = _inherited(work, route, headers)
    return nested(server).client.stream(route, payload, returns=returns, timeout=timeout, **options)


def astream(
    server: object, route: RouteText, payload: Any, returns: Any, timeout: float | None, headers: Headers = None
) -> Any:
    options = _inherited(CURRENT.get(), route, headers)
    return nested(server).aclient.stream(route, payload, returns=returns, timeout=timeout, **options)


def store(server: object) -> Store:
    """Return a blocking handle on the server's own store."""
    client = nested(server).client

    def run_steps(steps: Callable[[Wake], Steps[object]]) -> object:
        if is_on_event_loop(CURRENT.get()):
            raise BadRequest("self.store would block the event loop in an async function: use `await self.astore...`")
        return client._palm_run_steps_inline(steps)

    return Store(_store_operations(server), run_steps)


def astore(server: object) -> AsyncStore:
    """Return an asyncio handle on the server's own store."""
    return AsyncStore(_store_operations(server), nested(server).aclient._palm_run_steps)


def _store_operations(server: object) -> StoreOperations:
    clients = nested(server)
    attach = partial(clients.origins.attach, server)
    return StoreOperations(clients.core, context_of(server).server, "", _time_left(), attach)


def _time_left() -> float | None:
    """Return the seconds left until the current message's deadline (at least 1 ms), or None if the message has no
    deadline.
    """
    work = CURRENT.get()
    return None if work is None or work.expires is None else max(0.001, (work.expires - work.now()) / 1e9)


def _inherited(work: Work | None, route: RouteText, headers: Headers) -> dict[str, Any]:
    """Return the call options that are inherited from the message being processed.

    Raises DeadlineExpired if that message's deadline has passed.
    """
    if work is None:
        return {"headers": headers}
    batch, trace = work.batch, b""
    if batch.metadata or batch.header.metadata or batch.header.trace:
        headers, trace = inherited_metadata(work, headers)
    remaining_s = None if work.expires is None else (work.expires - work.now()) / 1e9
    if remaining_s is not None and remaining_s <= 0:
        text = f"{parse_route(route)[0]} was not called: the deadline of the current message has passed"
        raise with_definite(DeadlineExpired(text), True)
    return {
        "deadline": remaining_s,
        "trace": trace,
        "priority": batch.header.effective_priority // 2,
        "headers": headers,
    }


def inherited_metadata(work: Work, headers: Headers) -> tuple[Headers, bytes]:
    """Return the headers and the trace id for a call that a server function makes. The headers are the current
    message's headers merged with the argument `headers`, and the trace id is the current message's trace id.

    A batch function handles messages from several callers at once. Calls made by a batch function inherit only the
    headers that are equal in all messages of the batch. This rule ensures that one caller's credentials are never used
    on behalf of another caller.
    """
    metadata = metadata_of(work.batch, work.index)
    inherited = metadata.headers
    for other in work.together if inherited else ():
        other_headers = metadata_of(other.batch, other.index).headers
        inherited = {name: value for name, value in inherited.items() if other_headers.get(name) == value}
    if inherited and (headers is None or isinstance(headers, Mapping)):  # the client raises an error for other types
        headers = {**inherited, **(headers or {})}
    return headers, metadata.trace
