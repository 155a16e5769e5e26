"""Calls, tasks and store operations made from inside a server function.

Each server process has one client for these requests, created on first use. A call inherits the headers, trace id,
priority and remaining deadline of the message being processed, and ends if that message is cancelled meanwhile.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Any, Callable, Mapping, TypedDict

from palm.client.aclient import AsyncClient
from palm.client.client import Client
from palm.core.client.window import WINDOW
from palm.core.limits import MAX_PAYLOAD_BYTES, WINDOW_BYTES
from palm.core.route import RouteText, Stage, parse_route
from palm.errors import BadRequest, DeadlineExpired, with_definite
from palm.messaging.core import ClientCore
from palm.messaging.middleware import Headers
from palm.messaging.options import Origin
from palm.messaging.store.handles import AsyncStore, Store, StoreOperations
from palm.runtime.user_code.envelope import CURRENT, Work
from palm.runtime.user_code.nested_calls import NestedCalls
from palm.runtime.user_code.process_context import ProcessContext, context_of
from palm.server.local_reads import LocalReads
from palm.server.store_origin import Origins
from palm.tasks.requests import TaskOptions
from palm.wire.metadata import metadata_of


class NestedCallOptions(TypedDict, total=False):
    """The options of a server's `call` and `remote` that do not affect the result type."""

    timeout: float | None
    headers: Headers


class Nested:
    """The blocking client and the asyncio client of one server process, which share one connection."""

    def __init__(self, context: ProcessContext) -> None:
        self.core = new_core(context, "handlers")
        self.core.find_origin = _find_origin
        self.core.call = LocalReads(context, self.core.call).call
        self.client = Client.of(self.core)
        self.aclient = AsyncClient.of(self.core)
        self.origins = Origins()

    def may_be_at_most_once(self, stage: Stage) -> bool:
        engine = self.core.engine
        return engine is None or not engine.directory.is_listed(stage.server) or engine.directory.is_at_most_once(stage)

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


def blocking_client(server: object, method: str, remedy: str = "") -> Client:
    """Return the process's `Client`, for the server's `method`.

    Raises BadRequest if that would stall the event loop of an `async def` function. A thread that the function started
    with `asyncio.to_thread` works on the same message, but does not run the loop and is therefore allowed to block.
    """
    if _current_coroutine() is not None:
        remedy = remedy or f"`self.a{method}`"
        raise BadRequest(f"self.{method} would block the event loop in an async function: use {remedy}")
    return nested(server).client


def _current_coroutine() -> Work | None:
    """Return the current message if this code runs on the event loop of an `async def` function."""
    work = CURRENT.get()
    return work if work is not None and work.awaits and asyncio._get_running_loop() is not None else None


def _find_origin() -> Origin | None:
    """Describe the function that is making a call.

    A coroutine's call does not watch the message: the coroutine's task is cancelled instead, so that `asyncio.shield`
    and background tasks work as usual. Nor does a call that starts after the cancellation, which is clean-up.
    """
    if (work := CURRENT.get()) is None:
        return None
    function, invocation = work.batch.header.target.function, work.invocation
    if invocation is None or _current_coroutine() is not None or work.is_cancelled():
        return Origin(function, None)
    return Origin(function, partial(invocation.is_cancelled, work.index))


def async_client(server: object) -> AsyncClient:
    return nested(server).aclient


def call(server: object, route: RouteText, payload: Any, **options: Any) -> Any:
    client = blocking_client(server, "call", "`await self.acall(...)`, or `self.aremote` in place of `self.remote`")
    options, end_call = _call_options(route, options), _begin_call(server, route)
    try:
        result = client.call(route, payload, **options)
    except BaseException as error:  # re-raised
        end_call(error)
        raise
    end_call(None)
    return result


async def acall(server: object, route: RouteText, payload: Any, **options: Any) -> Any:
    options, end_call = _call_options(route, options), _begin_call(server, route)
    end_wait = None if (work := _current_coroutine()) is None else work.begin_wait()
    try:
        result = await async_client(server).call(route, payload, **options)
    except BaseException as error:  # re-raised
        end_call(error)
        raise
    finally:
        if end_wait is not None:
            end_wait()
    end_call(None)
    return result


def stream(server: object, route: RouteText, payload: Any, **options: Any) -> Any:
    _begin_call(server, route)(None)  # a stream counts as run, whatever its outcome
    return blocking_client(server, "remote").stream(route, payload, **_call_options(route, options))


def astream(server: object, route: RouteText, payload: Any, **options: Any) -> Any:
    _begin_call(server, route)(None)
    results = async_client(server).stream(route, payload, **_call_options(route, options))
    if (work := _current_coroutine()) is not None:
        job = results._reader.job
        end_wait = work.begin_wait(job.cancel)

        def on_change() -> None:
            if job.has_ended:
                end_wait()

        job.watch(on_change)
    return results


def _begin_call(server: object, route: RouteText) -> Callable[[BaseException | None], None]:
    """Add a call to those of the current message, and return the function that takes the call's error, or None."""
    if (work := CURRENT.get()) is None:
        return lambda error: None
    if work.nested_calls is None:
        work.nested_calls = {}
    calls = work.nested_calls.get(work.index) or work.nested_calls.setdefault(work.index, NestedCalls())
    return partial(calls.end, calls.begin(parse_route(route), nested(server).may_be_at_most_once))


def store(server: object) -> Store:
    """Return a blocking handle on the server's own store."""
    return Store(
        _store_operations(server),
        lambda steps: blocking_client(server, "store", "`await self.astore...`")._palm_run_steps_inline(steps),
    )


def astore(server: object) -> AsyncStore:
    """Return an asyncio handle on the server's own store."""
    return AsyncStore(_store_operations(server), async_client(server)._palm_run_steps)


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


def _call_options(route: RouteText, options: dict[str, Any]) -> dict[str, Any]:
    """Add what a call inherits from the message being processed to its `options`, and return them.

    Raises DeadlineExpired if that message's deadline has passed.
    """
    if (work := CURRENT.get()) is None:
        return options
    batch = work.batch
    if batch.metadata or batch.header.metadata or batch.header.trace:
        options["headers"], options["trace"] = _inherited_metadata(work, options.get("headers"))
    remaining_s = None if work.expires is None else (work.expires - work.now()) / 1e9
    if remaining_s is not None and remaining_s <= 0:
        text = f"{parse_route(route)[0]} was not called: the deadline of the current message has passed"
        raise with_definite(DeadlineExpired(text), True)
    return options | {"deadline": remaining_s, "priority": batch.header.effective_priority // 2}


def task_options(options: TaskOptions) -> TaskOptions:
    """Return a task's `options` with the headers and trace id that it inherits from the message being processed."""
    if (work := CURRENT.get()) is None:
        return options
    headers, trace = _inherited_metadata(work, options.get("headers"))
    return options | {"headers": headers, "trace": options.get("trace") or trace}


def _inherited_metadata(work: Work, headers: Headers) -> tuple[Headers, bytes]:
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
